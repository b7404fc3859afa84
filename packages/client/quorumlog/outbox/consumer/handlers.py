"""Schedules the calls of a consumer's function on threads, and enforces their timeout.

The relay hands over the next messages of a key or partition as a job. Jobs wait in one queue, and up to
`concurrency` run concurrently, each as a `Series` of transactions. If the service lets messages share
transactions, the waiting jobs are instead divided among the free threads, with one `Batch` each. With an
asynchronous database, tasks replace threads.

A thread cannot be interrupted, so a call that exceeds the timeout keeps its thread until it returns, and this
process does not retry the message meanwhile. Only the call's eventual result shows whether it failed or
merely waited for a lock, so that result is reported for the message's next attempt.

A `Batch` calls the function for several messages in one transaction, each in a savepoint. If another message
could have caused a failure, the failure is not counted, and the message *runs alone*: it is retried in its
own transaction (`attempts.py`).

    in a batch                                       result
    -----------------------------------------------  ---------------------------------------------------------
    the function returns, or refuses                 the outcome commits with the batch
    it raises another exception, or refuses after    its savepoint is rolled back, and it runs alone
    a database error
    the barrier already has the message              it runs alone, and gets the recorded outcome
    the transaction fails as a whole, or times out   each message that was started runs alone
    the function commits on its own                  the earlier messages get their rows. Its own row is left
                                                     unfinished for an operator, as the barrier does
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from math import ceil
from typing import Any, Final

from ... import io
from ...barrier_batches import Call, SharedBarrier
from ...databases import Database, Source, transact, use
from ...databases.drivers import has_failed
from ...databases.outages import causes
from ...errors import Refused
from ..relay.fairness import URL_SHARES
from ..results import SUCCESS, AttemptResult, ResultKind, deferred, failed
from ..table import Message, use_in_request_scope
from .attempts import Function, Outcome, Series, Use, refusal_result

CLAIM_WINDOW_S: Final = 1.0
"""A process claims about as many messages as it can attempt in this time, and leaves the rest to others."""
WAIT_S_MAX: Final = 10.0
"""A claimed message is released after waiting this long, since its lease must outlast the attempt."""

MESSAGES_MAX: Final = 60
"""Messages per batch. Each takes a savepoint, and more than 64 slow down every PostgreSQL session."""
BATCH_S_MAX: Final = 0.05
"""After this long, a batch starts no more messages."""
LOCK_WAIT_MS: Final = 10
"""How long a batch waits for a PostgreSQL lock. It holds other messages' locks meanwhile, so it must yield
well before the server's deadlock detection, which could pick the service's own transaction as the victim."""

logger = logging.getLogger("quorumlog.outbox")


@dataclass(eq=False)
class _Job:
    """The messages of one key or partition that the relay has handed over."""

    messages: list[Message]
    """The messages that have no result yet."""
    solo_count: int
    """How many of the next messages must not share a transaction."""
    results: list[AttemptResult] = field(default_factory=list)
    claimed_at: float = field(default_factory=time.monotonic)
    finished: asyncio.Event = field(default_factory=asyncio.Event)


class Handler:
    """The transport for `consumer://`, if the consumer has a function."""

    def __init__(
        self,
        connect: Source,
        function: Callable[..., Any],
        timeout_s: float,
        concurrency: int,
        share_transactions: bool,
    ) -> None:
        """Wrap `function`. Raises TypeError if it has the wrong parameters."""
        self._concurrency = concurrency
        self._connect = connect
        self._function = Function(function)
        self._timeout_s = timeout_s
        self._is_sharing = share_transactions
        self._is_asynchronous = False
        self._waiting: deque[_Job] = deque()
        self._running: set[asyncio.Task[None]] = set()
        self._overdue: set[str] = set()
        """The ids of the messages whose calls timed out but still hold their threads."""
        self._late_failures: dict[str, AttemptResult] = {}
        """The errors with which overdue calls ended, by message id. Bounded, since some are never read."""
        self._idle_threads: list[io.DaemonThread] = []
        self._duration_s = 0.0
        """A moving average of the attempt duration, or 0 before the first attempt."""

    def adapt_to(self, database: Database) -> None:
        """Adapt to the service's kind of database, given a connection that has already been used."""
        self._is_asynchronous = database.is_asynchronous
        if database.is_sqlite:
            self._concurrency = 1  # SQLite has a single writer
        self._stop_sharing(database.why_not_shareable())

    def cost(self) -> int:
        """Return a message's cost in the relay's slot shares (`fairness.py`). Slower functions cost more."""
        per_thread = URL_SHARES // self._concurrency
        return min(ceil(per_thread * (self._duration_s or CLAIM_WINDOW_S) / CLAIM_WINDOW_S), per_thread)

    def problem(self) -> str | None:
        """Return an error message if every thread is held by a timed-out call."""
        if len(self._overdue) < self._concurrency:
            return None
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
            return [self._defer(first)]
        if failure := self._late_failures.pop(first.id, None):
            return [failure]
        job = _Job([first, *first.successors], solo_count=0 if first.is_new else 1)
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._start)  # after all of this poll's jobs have arrived
        self._waiting.append(job)
        try:
            async with asyncio.timeout(WAIT_S_MAX):
                await job.finished.wait()
        except TimeoutError:
            if job not in self._waiting:
                await job.finished.wait()
        finally:
            if not job.finished.is_set() and job in self._waiting:
                self._waiting.remove(job)
            job.finished.set()
        return job.results or [self._defer(first)]

    def _defer(self, message: Message) -> AttemptResult:
        if message.id in self._overdue:
            return deferred("an earlier call of the function has still not returned")
        return deferred(self.problem() or message.reason)  # a backlog alone does not mark it as stuck

    def _stop_sharing(self, reason: str | None) -> None:
        if self._is_sharing and reason:
            self._is_sharing = False
            logger.warning("messages do not share transactions, despite share_transactions: %s", reason)

    def _start(self) -> None:
        while self._waiting and (free := self._concurrency - len(self._running)) > 0:
            task = asyncio.create_task(self._supervise(*self._dequeue(free)))
            self._running.add(task)
            task.add_done_callback(self._running.remove)
            task.add_done_callback(lambda _: self._start())

    def _dequeue(self, free: int) -> tuple[list[_Job], Series | Batch]:
        first = self._waiting[0]
        if first.solo_count or not self._is_sharing:
            self._waiting.popleft()
            messages = first.messages[: first.solo_count] if self._is_sharing else first.messages
            return [first], Series(self._function, messages, self._timeout_s)
        jobs_max = ceil(len(self._waiting) / free)
        if self._duration_s:  # for a fast function, a few full batches are cheaper than one per thread
            jobs_max = max(jobs_max, int(BATCH_S_MAX / self._duration_s))
        jobs: list[_Job] = []
        parts, capacity = [], MESSAGES_MAX
        while capacity and len(jobs) < jobs_max and self._waiting and not self._waiting[0].solo_count:
            jobs.append(self._waiting.popleft())
            parts.append(jobs[-1].messages[:capacity])
            capacity -= len(parts[-1])
        if capacity == MESSAGES_MAX - 1:
            return jobs, Series(self._function, parts[0], self._timeout_s)
        return jobs, Batch(self._function, parts, self._timeout_s)

    async def _supervise(self, jobs: Sequence[_Job], work: Series | Batch) -> None:
        """Run the work, and settle its jobs when it finishes or times out. Return when its thread is free."""
        started_at, running = time.monotonic(), self._launch(work)
        try:
            while not running.done() and (wait_s := work.started_at + self._timeout_s - time.monotonic()) > 0:
                await asyncio.wait([running], timeout=wait_s)
            if not running.done():
                self._overdue.add(message_id := work.current.id)
                running.add_done_callback(lambda _: self._on_overdue_done(message_id, work))
            self._settle(jobs, work, self._interruption(running), time.monotonic() - started_at)
            if not running.done():
                if self._is_asynchronous:
                    running.cancel()
                self._start()
                await asyncio.wait([running])
        finally:
            running.cancel()

    def _on_overdue_done(self, message_id: str, work: Series | Batch) -> None:
        self._overdue.discard(message_id)
        last = work.results[-1] if isinstance(work, Series) and work.results else SUCCESS
        if last.kind is ResultKind.FAILED and not self._is_asynchronous:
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

    # Each transaction gets a copy of the context variables, to isolate it from the others.

    async def _use(self, body: Callable[[Database], Coroutine[Any, Any, Any]]) -> Any:
        return copy_context().run(use_in_request_scope, self._connect, body)

    async def _use_in_task(self, body: Callable[[Database], Coroutine[Any, Any, Any]]) -> Any:
        return await asyncio.create_task(use(self._connect, body))

    def _interruption(self, running: asyncio.Future[None]) -> AttemptResult | None:
        """Return the result for a call that did not finish normally, or None if it did."""
        if not running.done():
            timeout = f"the function has not returned within {self._timeout_s:g} s"
            return failed(timeout) if self._is_asynchronous else deferred(timeout)
        if running.cancelled():
            return failed("the function was cancelled")
        error = running.exception()  # such as SystemExit
        return self._function.failure(error, ResultKind.FAILED) if error else None

    def _settle(
        self, jobs: Sequence[_Job], work: Series | Batch, interruption: AttemptResult | None, elapsed_s: float
    ) -> None:
        """Finish the completed jobs, and requeue the others."""
        outcomes = work.outcomes(interruption)
        if isinstance(work, Batch):
            self._stop_sharing(work.why_not_shareable)
        attempted = sum(len(outcome.results) + outcome.solo_count for outcome in outcomes)
        duration_s = elapsed_s / max(attempted, 1)
        self._duration_s += (duration_s - self._duration_s) / 8 if self._duration_s else duration_s
        for job, (results, solo_count) in zip(jobs, outcomes, strict=True):
            job.results += results
            remaining = job.messages[len(results) :]
            job.messages = list(takewhile(lambda message: message.id not in self._overdue, remaining))
            job.solo_count = max(job.solo_count - len(results), solo_count)
            is_late = time.monotonic() - job.claimed_at >= (CLAIM_WINDOW_S if job.results else WAIT_S_MAX)
            if is_late or not job.messages or (results and results[-1] != SUCCESS):
                job.finished.set()
            elif not job.finished.is_set():  # already set if the relay stopped
                self._waiting.append(job)


class Batch:
    """Messages sharing one transaction. `run` and `outcomes` may be called from different threads."""

    def __init__(self, function: Function, parts: Sequence[Sequence[Message]], timeout_s: float) -> None:
        """Create a batch. Each of the `parts` holds consecutive messages of one job."""
        self.current = parts[0][0]
        """The most recently started message."""
        self.started_at = time.monotonic()
        self.why_not_shareable: str | None = None
        """Why the function must not share transactions, if the batch discovered a reason."""
        self._function = function
        self._parts = parts
        self._timeout_s = timeout_s
        self._barrier = SharedBarrier()
        self._results: list[list[AttemptResult | None]] = [[] for _ in parts]
        """The results of each part's started messages. None means that the message must run alone."""
        self._has_begun = self._is_committed = False

    async def run(self, use: Use) -> None:
        try:
            await use(self._transact)
        except Exception:
            end = partial(self._barrier.end_if_committed, culprit=_row_key(self.current))
            with suppress(Exception):  # the messages run alone next, which reports a persistent error
                if await use(partial(transact, body=end)):
                    self.why_not_shareable = "the function has committed by itself"

    def outcomes(self, interruption: AttemptResult | None) -> list[Outcome]:
        """Return the outcome of each part. An interruption is not blamed on any message."""
        if not self._is_committed:
            first, *others = map(len, self._results)
            return [Outcome(solo_count=started) for started in (max(first, 1), *others)]
        return [
            Outcome(list(filter(None, results)), solo_count=results.count(None)) for results in self._results
        ]

    async def _transact(self, database: Database) -> None:
        await transact(database, self._run_batch)
        self._is_committed = True

    async def _run_batch(self, database: Database) -> None:
        if self._has_begun:
            raise RuntimeError("a batch is not repeated after a conflict")
        self._has_begun = True
        await database.limit_lock_waits()
        if database.is_postgres:  # the timeouts release every message's locks if one call hangs
            limit_ms = ceil(min(self._timeout_s, 24 * 3600) * 1000)
            limits = (
                f"CASE WHEN current_setting('{name}') = '0' THEN set_config('{name}', '{limit_ms}', true) END"
                for name in ("idle_in_transaction_session_timeout", "statement_timeout")
            )
            await database.select(
                f"SELECT set_config('lock_timeout', '{LOCK_WAIT_MS}', true), {', '.join(limits)}"
            )
        recorded = await self._barrier.begin(
            database, [_row_key(message) for part in self._parts for message in part]
        )
        await database.set_savepoint()
        await self._attempt_parts(database, recorded)
        await database.release_savepoint()
        await self._barrier.end(database)

    async def _attempt_parts(self, database: Database, recorded: set[Call]) -> None:
        """Attempt each part up to the first message that does not succeed, until the time is up."""
        until = time.monotonic() + min(BATCH_S_MAX, self._timeout_s)
        for part, results in zip(self._parts, self._results, strict=True):
            for message in part:
                self.current = message
                results.append(None)
                if _row_key(message) not in recorded:
                    results[-1] = await self._attempt(database, message)
                    database.expire_objects()
                if reason := database.why_not_shareable():  # the function added a listener
                    self.why_not_shareable = reason
                    raise RuntimeError(reason)
                if time.monotonic() > until:
                    return
                if results[-1] != SUCCESS:
                    break

    async def _attempt(self, database: Database, message: Message) -> AttemptResult | None:
        """Call the function in the savepoint, and set the next one. Return None if a solo run is needed."""
        try:
            await database.do(partial(self._function.call, message))
        except Exception as error:
            is_aborted = has_failed(database.driver_connection)
            await database.roll_back_to_savepoint()
            await database.set_savepoint()
            if not isinstance(error, Refused) or is_aborted or any(map(database.driver_error, causes(error))):
                return None
            result = refusal_result(error)
            if message.is_reversible:  # only then is a refusal final
                self._barrier.note_refusal(_row_key(message), result.refusal)
            return result
        await database.renew_savepoint()
        self._barrier.note_success(_row_key(message))
        return SUCCESS


def _row_key(message: Message) -> Call:
    return Call(message.id, *message.branch)
