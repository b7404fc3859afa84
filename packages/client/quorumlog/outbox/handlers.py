"""Delivers messages to a consumer's function: it decides which share a batch, and how many batches run.

Both follow from how long the function has recently taken. A quick one gets one full batch at a time, which is
cheapest and cannot deadlock with itself. A slow one gets smaller batches, down to a single message, and more
of them at once. A batch that is overdue gives back the keys that it has not begun.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from ..databases import Database, Source
from ..io import DaemonThread
from ..responses import _parse, _payload_type
from ..tracing import resume_trace
from ..values import signature_of
from .batches import BATCH_S_MAX, MESSAGES_MAX, SUCCESS, Batch, Outcome, Part, result_of
from .connections import use_database
from .fairness import DELIVERIES_MAX, SLOT
from .inbox import received
from .table import WAITING, AttemptResult, Message

BATCHES_MAX: Final = DELIVERIES_MAX[-1]
"""Each has a thread and a connection. A participant gets as many calls at once."""
S_PER_BATCH: Final = 0.004
"""One more batch runs at a time for each such amount that the function takes, since it then mostly waits."""
OVERDUE_S: Final = 0.25
SLOT_S: Final = 0.25
"""The work that a slot of the relay stands for. So a process claims only what it can do within seconds."""


@dataclass(eq=False)
class _Job:
    """The messages of one key that the relay has handed over."""

    messages: list[Message]
    done: asyncio.Future[list[AttemptResult]]
    results: list[AttemptResult] = field(default_factory=list)
    alone: int = 0
    """How many of the next messages must run alone."""


class Handler:
    """The transport for `consumer://`, if the consumer has a function."""

    def __init__(self, connect: Source, function: Callable[..., Any], timeout_s: float) -> None:
        """Raises TypeError if the function has the wrong parameters."""
        self._connect = connect
        self._function = function
        self._takes_message = _required_arguments(function) == 3
        self._payload_type = _payload_type(function)
        self._timeout_s = timeout_s
        self._waiting: deque[_Job] = deque()
        self._batches: set[asyncio.Task[None]] = set()
        self._on_time = 0
        """The batches that are running, and are not overdue."""
        self._idle_threads: list[DaemonThread] = []
        self._duration_s = 0.0
        """A moving average of the function's duration."""
        self._may_share = False
        """Whether a message has succeeded. Until then, each runs alone, in case the function commits."""
        self._batches_max = BATCHES_MAX

    def cost(self) -> int:
        """Return the share of a slot that a message takes."""
        return min(int(SLOT * self._duration_s / SLOT_S) + 1, SLOT) if self._may_share else SLOT

    async def close(self) -> None:
        self._waiting.clear()
        for task in self._batches:
            task.cancel()
        await asyncio.gather(*self._batches, return_exceptions=True)
        self._on_time = 0
        while self._idle_threads:
            self._idle_threads.pop().shutdown()

    async def deliver_in_order(self, first: Message) -> list[AttemptResult]:
        """Attempt a message and its successors, up to the first that does not succeed."""
        loop = asyncio.get_running_loop()
        job = _Job([first, *first.successors], loop.create_future(), alone=int(first.state != WAITING))
        if not self._waiting:
            loop.call_soon(self._start_batches)  # after the other messages of this poll have arrived
        self._waiting.append(job)
        return await job.done

    def _start_batches(self) -> None:
        wanted = int(self._duration_s / S_PER_BATCH) + 1
        while self._waiting and self._on_time < wanted and len(self._batches) < self._batches_max:
            self._on_time += 1
            task = asyncio.create_task(self._run(self._take_parts()))
            self._batches.add(task)
            task.add_done_callback(self._batches.remove)
            task.add_done_callback(lambda _: self._start_batches())

    def _take_parts(self) -> dict[_Job, Part]:
        """Take the messages of the next batch out of the queue."""
        parts: dict[_Job, Part] = {}
        room = (
            min(int(BATCH_S_MAX / (self._duration_s or BATCH_S_MAX)), MESSAGES_MAX) if self._may_share else 1
        )
        if self._waiting[0].alone or room <= 1:
            job = self._waiting.popleft()
            return {job: [job.messages[len(job.results)]]}
        while self._waiting and room and not self._waiting[0].alone:
            job = self._waiting.popleft()
            parts[job] = job.messages[len(job.results) :][:room]
            room -= len(parts[job])
        return parts

    async def _run(self, parts: Mapping[_Job, Part]) -> None:
        jobs, batch = dict(enumerate(parts)), Batch(self._call, list(parts.values()))
        thread = self._idle_threads.pop() if self._idle_threads else DaemonThread("outbox handler")

        async def run(database: Database) -> dict[int, Outcome]:
            if database.is_sqlite:
                self._batches_max = 1  # it has one writer at a time
            return await batch.run(database)

        running = asyncio.create_task(use_database(self._connect, run, thread))
        try:
            await asyncio.wait([running], timeout=min(OVERDUE_S, self._timeout_s))
            self._on_time -= 1
            if not running.done():
                self._settle({jobs.pop(index): Outcome() for index in batch.withdraw()})
                self._start_batches()
                await asyncio.wait([running], timeout=self._timeout_s - OVERDUE_S)
            outcomes = self._outcomes(batch, running)
            self._settle({job: outcomes.get(index, Outcome()) for index, job in jobs.items()})
            if running.cancel():
                self._start_batches()
                await asyncio.wrap_future(thread.submit(bool))  # a thread cannot be interrupted
        except BaseException:
            running.cancel()
            thread.shutdown()
            raise
        self._idle_threads.append(thread)

    def _outcomes(self, batch: Batch, running: asyncio.Task[dict[int, Outcome]]) -> Mapping[int, Outcome]:
        """Return the outcomes of a batch that has ended, or timed out."""
        if not running.done() or running.cancelled():
            timeout = f"the function has not returned within {self._timeout_s:g} s"
            failure = AttemptResult("", "the function was cancelled" if running.done() else timeout)
            return {0: Outcome([failure])} if batch.is_alone else batch.undone()
        try:
            outcomes = running.result()
        except Exception as error:  # the database is down, which does not count against the messages
            outage = Outcome([result_of(error)._replace(verdict="ONGOING")])
            return dict.fromkeys(range(len(batch.parts)), outage)
        has_succeeded = any(SUCCESS in each.results for each in outcomes.values())
        self._may_share = (self._may_share or has_succeeded) and not batch.has_met_commit
        return outcomes

    def _settle(self, outcomes: Mapping[_Job, Outcome]) -> None:
        """End the jobs that are over, and queue the others again."""
        for job, (results, alone) in outcomes.items():
            job.results += results
            job.alone = max(job.alone - len(results), alone)
            if job.done.done():  # the relay has stopped
                continue
            if len(job.results) == len(job.messages) or (results and results[-1] != SUCCESS):
                job.done.set_result(job.results)
            else:
                self._waiting.append(job)

    def _call(self, message: Message, handle: Any) -> Awaitable[None] | None:
        """Call the function, time it, and discard its result."""
        began = time.monotonic()
        resume_trace(message.trace)
        payload = _parse(message.payload.encode(), self._payload_type)
        answer = self._function(handle, payload, *([received(message)] if self._takes_message else []))

        def note_duration() -> None:
            duration_s = time.monotonic() - began
            self._duration_s += (duration_s - self._duration_s) / 8 if self._duration_s else duration_s

        async def finish() -> None:
            await answer
            note_duration()

        if inspect.isawaitable(answer):
            return finish()
        note_duration()
        return None


def _required_arguments(function: Callable[..., Any]) -> int:
    """Return with how many positional arguments the function is called: 2, or 3 if it needs them."""
    for count in (2, 3):
        try:
            signature_of(function).bind(*[None] * count)
        except TypeError:
            continue
        return count
    raise TypeError("a consumer's function takes (handle, payload), or (handle, payload, message)")
