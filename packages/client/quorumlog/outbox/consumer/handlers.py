"""Schedules the calls of a consumer's function: which key runs when, in which thread, and for how long.

The relay hands over the next messages of a key or a partition, as a job. Jobs wait in one queue, and up to
`concurrency` run at once, each as a `Series` of transactions. If the service lets messages share
transactions, the waiting jobs are divided among the free threads instead, as a `Batch` for each.
With an asynchronous database, tasks take the place of threads.

A thread cannot be interrupted. So a call that exceeds the timeout keeps its thread until it returns, and its
message is not attempted again by this process meanwhile. Only its end shows whether it has failed, or has
merely waited for a lock. So that is what counts, as the result of the message's next attempt.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextvars import copy_context
from dataclasses import dataclass, field
from itertools import takewhile
from math import ceil
from typing import Any, Final

from ... import io
from ...databases import Database, Source, use
from ..connections import use_like_a_request
from ..relay.fairness import URL_SHARES
from ..results import SUCCESS, AttemptResult, Verdict, deferred, failed
from ..table import Message
from .attempts import Function, Series
from .batches import BATCH_S_MAX, MESSAGES_MAX, Batch

CLAIMED_S: Final = 1.0
"""A process claims about as many messages as it can attempt in this time, and leaves the rest to others."""
WAIT_S_MAX: Final = 10.0
"""A claimed message is given back if it has not begun by then, since its lease must outlast its attempt."""

logger = logging.getLogger("quorumlog.outbox")


@dataclass(eq=False)
class _Job:
    """The messages of one key or partition that the relay has handed over."""

    messages: list[Message]
    """Those that have no result yet."""
    alone: int
    """How many of the next ones must not share a transaction."""
    results: list[AttemptResult] = field(default_factory=list)
    claimed_at: float = field(default_factory=time.monotonic)
    is_over: asyncio.Event = field(default_factory=asyncio.Event)


class Handler:
    """The transport for `consumer://`, if the consumer has a function."""

    def __init__(
        self,
        connect: Source,
        function: Callable[..., Any],
        timeout_s: float,
        concurrency: int,
        shares: bool,
    ) -> None:
        """Raises TypeError if the function has the wrong parameters."""
        self._concurrency = concurrency
        self._connect = connect
        self._function = Function(function)
        self._timeout_s = timeout_s
        self._shares = shares
        self._is_asynchronous = False
        self._waiting: deque[_Job] = deque()
        self._running: set[asyncio.Task[None]] = set()
        self._overdue: set[str] = set()
        """The ids of the messages whose calls have timed out, and still hold their threads."""
        self._late_failures: dict[str, AttemptResult] = {}
        """How such calls have failed, by message id. Some are never fetched, so it has a limit."""
        self._idle_threads: list[io.DaemonThread] = []
        self._duration_s = 0.0
        """A moving average of the time that an attempt takes; 0 before the first."""

    def adapt_to(self, database: Database) -> None:
        """Learn what kind of database the service has, from a connection that has been used."""
        self._is_asynchronous = database.is_asynchronous
        if database.is_sqlite:
            self._concurrency = 1  # it has one writer at a time
        self._stop_sharing(database.why_not_shareable())

    def cost(self) -> int:
        """Return how many of the relay's shares a message takes."""
        per_thread = URL_SHARES // self._concurrency
        return min(ceil(per_thread * (self._duration_s or CLAIMED_S) / CLAIMED_S), per_thread)

    def problem(self) -> str:
        """Say so if all threads are held by calls that have timed out."""
        if len(self._overdue) < self._concurrency:
            return ""
        return f"no thread is free: all calls of the function have exceeded {self._timeout_s:g} s"

    async def close(self) -> None:
        self._waiting.clear()
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        while self._idle_threads:
            self._idle_threads.pop().shutdown()

    async def deliver(self, first: Message) -> list[AttemptResult]:
        """Attempt a message and some of its successors, up to the first that does not succeed."""
        if first.id in self._overdue:
            return [self._put_off(first)]
        if failure := self._late_failures.pop(first.id, None):
            return [failure]
        job = _Job([first, *first.successors], alone=0 if first.is_new else 1)
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._start)  # when all jobs of this poll have arrived
        self._waiting.append(job)
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                await job.is_over.wait()
        except TimeoutError:
            if job not in self._waiting:
                await job.is_over.wait()
        finally:
            if not job.is_over.is_set() and job in self._waiting:
                self._waiting.remove(job)
            job.is_over.set()
        return job.results or [self._put_off(first)]

    def _put_off(self, message: Message) -> AttemptResult:
        """Return the result for a message that cannot be attempted now."""
        if message.id in self._overdue:
            return deferred("an earlier call of the function has still not returned")
        return deferred(self.problem() or message.reason)  # a backlog alone does not make it stuck

    def _stop_sharing(self, reason: str) -> None:
        if self._shares and reason:
            self._shares = False
            logger.warning("messages do not share transactions, despite share_transactions: %s", reason)

    def _start(self) -> None:
        """Give the waiting jobs to the free threads."""
        while self._waiting and (free := self._concurrency - len(self._running)) > 0:
            task = asyncio.create_task(self._supervise(*self._take(free)))
            self._running.add(task)
            task.add_done_callback(self._running.remove)
            task.add_done_callback(lambda _: self._start())

    def _take(self, free: int) -> tuple[list[_Job], Series | Batch]:
        """Take the work for one of `free` threads out of the queue."""
        first = self._waiting[0]
        if first.alone or not self._shares:
            self._waiting.popleft()
            messages = first.messages[: first.alone] if self._shares else first.messages
            return [first], Series(self._function, messages, self._timeout_s)
        jobs_max = ceil(len(self._waiting) / free)
        if self._duration_s:  # for a quick function, a few full batches are cheaper than one for each thread
            jobs_max = max(jobs_max, int(BATCH_S_MAX / self._duration_s))
        jobs: list[_Job] = []
        parts, room = [], MESSAGES_MAX
        while room and len(jobs) < jobs_max and self._waiting and not self._waiting[0].alone:
            jobs.append(self._waiting.popleft())
            parts.append(jobs[-1].messages[:room])
            room -= len(parts[-1])
        if room == MESSAGES_MAX - 1:
            return jobs, Series(self._function, parts[0], self._timeout_s)
        return jobs, Batch(self._function, parts, self._timeout_s)

    async def _supervise(self, jobs: Sequence[_Job], work: Series | Batch) -> None:
        """Run the work, and settle its jobs when it ends or times out. Return when its thread is free."""
        began_at, running = time.monotonic(), self._launch(work)
        try:
            while not running.done() and (left_s := work.began_at + self._timeout_s - time.monotonic()) > 0:
                await asyncio.wait([running], timeout=left_s)
            if not running.done():
                self._overdue.add(message_id := work.current.id)
                running.add_done_callback(lambda _: self._end_overdue(message_id, work))
            self._settle(jobs, work, self._interruption(running), time.monotonic() - began_at)
            if not running.done():
                if self._is_asynchronous:
                    running.cancel()
                self._start()
                await asyncio.wait([running])
        finally:
            running.cancel()

    def _end_overdue(self, message_id: str, work: Series | Batch) -> None:
        self._overdue.discard(message_id)
        last = work.results[-1] if isinstance(work, Series) and work.results else SUCCESS
        if last.verdict is Verdict.FAILED and not self._is_asynchronous:
            if len(self._late_failures) >= URL_SHARES:
                self._late_failures.clear()
            self._late_failures[work.current.id] = last

    def _launch(self, work: Series | Batch) -> asyncio.Future[None]:
        if self._is_asynchronous:
            return asyncio.create_task(work.run(self._use_in_task))
        thread = self._idle_threads.pop() if self._idle_threads else io.DaemonThread("outbox handler")
        running = asyncio.wrap_future(thread.submit(copy_context().run, lambda: io.run(work.run(self._use))))
        running.add_done_callback(
            lambda _: thread.shutdown() if running.cancelled() else self._idle_threads.append(thread)
        )
        return running

    # Each transaction gets a copy of the context variables, so that none sees what another has set.

    async def _use(self, body: Callable[[Database], Coroutine[Any, Any, Any]]) -> Any:
        return copy_context().run(use_like_a_request, self._connect, body)

    async def _use_in_task(self, body: Callable[[Database], Coroutine[Any, Any, Any]]) -> Any:
        return await asyncio.create_task(use(self._connect, body))

    def _interruption(self, running: asyncio.Future[None]) -> AttemptResult | None:
        """Return the result for a call that has not come to a proper end; None if the work has."""
        if not running.done():
            timeout = f"the function has not returned within {self._timeout_s:g} s"
            return failed(timeout) if self._is_asynchronous else deferred(timeout)
        if running.cancelled():
            return failed("the function was cancelled")
        error = running.exception()  # such as SystemExit
        return self._function.failure(error, Verdict.FAILED) if error else None

    def _settle(
        self, jobs: Sequence[_Job], work: Series | Batch, interruption: AttemptResult | None, elapsed_s: float
    ) -> None:
        """End the jobs that are over, and queue the others again."""
        outcomes = work.outcomes(interruption)
        if isinstance(work, Batch):
            self._stop_sharing(work.why_not_shareable)
        duration_s = elapsed_s / max(sum(len(each.results) + each.alone for each in outcomes), 1)
        self._duration_s += (duration_s - self._duration_s) / 8 if self._duration_s else duration_s
        for job, (results, alone) in zip(jobs, outcomes, strict=True):
            job.results += results
            rest = job.messages[len(results) :]
            job.messages = list(takewhile(lambda each: each.id not in self._overdue, rest))
            job.alone = max(job.alone - len(results), alone)
            is_late = time.monotonic() - job.claimed_at >= (CLAIMED_S if job.results else WAIT_S_MAX)
            if is_late or not job.messages or (results and results[-1] != SUCCESS):
                job.is_over.set()
            elif not job.is_over.is_set():  # or the relay has stopped
                self._waiting.append(job)
