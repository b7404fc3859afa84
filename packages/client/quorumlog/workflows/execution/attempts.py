"""Executes one step or compensation, retries it according to its policy, and reports its failures.

The coordinator counts all failed attempts and keeps some for operators. A report is sent as an `error` entry,
but is not part of the journal and is never returned.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import Context
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from traceback import TracebackException
from typing import Any, Final

from ..._protocol.entries import Entry
from ..._protocol.hints import tx_command
from ..._protocol.limits import MESSAGE_CHARACTERS_MAX, TRACEBACK_CHARACTERS_MAX
from ..._protocol.redaction import redact
from ..._protocol.refusals import Refusal
from ...contexts import adopt_context
from ...databases import InvalidUsage
from ...errors import Refused, RolledBack, Stopped, UnclearAnswer, find_refusals
from ...http import Reply
from ...outages import Health, Permit, health_of
from ...tracing import has_tracer, span
from ...values import NotStorable
from ..determinism.mutations import LOST
from ..introspection.lines import definition_of
from ..introspection.tasks import places_in_traceback, start_task
from ..journal.journal import Journal
from ..options import SECONDS_MAX
from ..replay.identity import is_workflow_call, workflow_method
from ..replay.outcomes import stopped_fields
from ..replay.scopes import Operation, Work
from ..serialization.exceptions import text_of
from ..serialization.failures import failure_fields
from ..serialization.refusals import refusal_fields
from ..signals import Gone, Halted, Held, NotRecorded, ResultLost
from .children import Resends
from .restores import check_refusal
from .retry_queues import RetryQueue
from .state import CALLER, ExecutionState

OVERDUE_MAX: Final = 10
"""The limit on a step's timed-out attempts still running in threads. At the limit, the next attempt waits."""
_TRACED: Final = ("step", "transaction", "post")
"""The step types that get a span. The others, such as `run.now`, execute no user code."""
_ID_REUSED: Final = (
    "its id was used before by a workflow with other arguments, so the {step} in step {id} was not executed."
    " The earlier work stands, unless it was undone. Check this workflow's steps, and run `{stop}`, or"
    " `tx rollback` to compensate them"
)
INTERRUPTED: Final = "its worker stopped during the last attempt"
"""The error that is stored for a step whose last permitted attempt has no result."""

RETRIES_COUNTED_MAX: Final = 1_000
"""Bounds the work of adding up the backoffs that a huge `attempts_max` allows."""
UNTHROTTLED_MAX: Final = 5
THROTTLE_S: Final = 1.0
"""The minimum interval between a step's reports after its first few failures, however short its backoff."""

_LIBRARY: Final = Path(__file__).parents[2]

logger = logging.getLogger("quorumlog.workflows")


@dataclass(slots=True)
class EqualMessages:
    """The messages with the same recipient, name and value that one attempt sends."""

    automatic_ids: int = 0
    """How many automatic ids they have used. Each id stands for one message."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held during a request, since its answer may decide whether an id is used."""


class Attempts:
    """The task that executes a step. Its result is the entry to append, or None if it was stopped first.

    * The task is either in an attempt or between two, and `_backoff` is not None exactly while it waits for
      the next one. Timed-out attempts may still run beside either, in `_overdue`.
    * `_is_interrupted` implies `_is_stopped`, and that the task was cancelled once. Neither is ever reset,
      and a stopped step begins no further attempt. `completion` implies `_is_stopped`.
    * `_permit` belongs to `_queue`. It is held for one attempt, and released before the next backoff.
    * `_failures` counts only this task's attempts, and decides the backoff and the need for attention. The
      count for `Retry.attempts` is in the journal, and survives the worker.
    """

    def __init__(
        self,
        execution: ExecutionState,
        operation: Operation,
        undo: Work | None = None,
        *,
        is_late: bool = False,
    ) -> None:
        """Start the task. With `undo`, it executes `undo` as the step's compensation.

        With `is_late`, it makes one unrecorded attempt during a rollback, to get the result for the undo.
        """
        work = undo or operation.work
        assert work is not None
        self.execution = execution
        self.operation = operation
        self.is_undo = undo is not None
        self.is_late = is_late
        self.awaited_children = 0
        self.only_waits = work.only_waits
        self.timeout: Timeout | None = None
        """The timeout of the current attempt."""
        self.completion: Entry | None = None
        """The outcome supplied by an operator. It applies unless an attempt succeeds."""
        self._unsure = int(execution.claimed["claim"] > 1 if undo else operation.may_have_run)
        """How many attempts may have had an effect. Those of earlier workers count as one."""
        self._overdue: set[asyncio.Task[Any]] = set()
        self._work = work
        self._name = operation.entry.undo if undo else operation.entry.name
        self._failures = 0
        self._sent: defaultdict[str, EqualMessages] | None = None
        self._resends = Resends.NONE
        self._reports: FailureReports | None = None
        self._is_stopped = self._is_interrupted = False
        self._backoff: asyncio.Event | None = None
        self._queue: RetryQueue | None = None
        """Where the retries of a `post` wait. Those of a step with a limit of attempts do not."""
        self._url = ""
        self._permit: Permit | None = None
        self._retry_after_s = 0.0
        """The delay that the response to the current attempt of a `post` has requested."""
        self._flag_s = inf
        """When a step that waits longer than its backoff begins to need attention."""
        self._is_retry_requested = False
        context = operation.context or Context()
        self.task = start_task(self._run(), context.copy())

    @property
    def is_working(self) -> bool:
        """Whether user code is running and is not just waiting for a child workflow."""
        return not (self.only_waits or self._backoff or self.awaited_children)

    @property
    def is_plain_call(self) -> bool:
        """Whether the step only calls a workflow, like `child.run`, with no timeout or attempt limit."""
        is_plain = self._work.timeout_s is None and self._work.retry.attempts is None
        return is_plain and not self.is_undo and is_workflow_call(self.operation.entry)

    @property
    def only_awaits_child(self) -> bool:
        """Whether the step is only a call, and is waiting for its child. It can be repeated at no cost."""
        return self.awaited_children > 0 and self.is_plain_call

    @property
    def can_call(self) -> bool:
        return not self.task.done()

    @property
    def outcome(self) -> Entry | None:
        """The entry to append, if any. Valid once the task has finished without an error."""
        result = None if self.task.cancelled() else self.task.result()
        entry = result
        if self.completion and (result is None or result.kind in ("failed", "refused")):
            entry = self.completion._replace(unsure=int(self._unsure > 0))
        return entry and self.execution.unusable_results.entry_to_store(entry)

    def stop(self, *, interrupt: bool = False) -> None:
        """Start no further attempts. `interrupt` also cancels a running attempt, unless it is in a thread."""
        self._is_stopped = True
        if self._reports is not None:  # a worker does not wait out a backoff when it shuts down
            self._reports.flush()
        if (interrupt or self.only_waits or self._backoff) and not self._is_interrupted:
            self._is_interrupted = True
            self.task.cancel()

    def complete(self, result: str) -> None:
        """Start no further attempts, because an operator did the work. `result` is JSON."""
        fields = {} if self.is_undo else {"kind": "done", "data": result}
        self.completion = self._new_outcome(self.execution.environment.unix_ms(), 0, fields)
        self.stop()

    def retry_now(self) -> None:
        """End the backoff. A step that needs attention reports its next failure too."""
        self._failures = min(self._failures, self.execution.attempts_max - 1)
        if self._backoff is not None:
            self._is_retry_requested = True
            self._backoff.set()

    def record_reply(self, url: str, reply: Reply, timeout_s: float) -> None:
        """Record what the response to a `post` says about its service, and about the next attempt."""
        health, self._retry_after_s = health_of(reply.status, reply.verdict), reply.retry_after_s
        self._unsure -= not reply.was_sent or reply.verdict == "FAILURE"
        queues, has_permit = self.execution.retry_queues, self._permit is not None
        if health is not Health.UP and self._work.retry.attempts is None and not has_permit:
            self._queue, self._url = queues.get(url), url
        elif health is Health.UP and not has_permit and (queue := queues.find(url)):
            queue.record_success(url)
            queue.serve()
        self._release_permit(health, timeout_s)

    def _release_permit(self, health: Health | None = None, timeout_s: float = 0.0) -> None:
        if self._queue is not None and (permit := self._permit) is not None:
            self._permit = None
            self._queue.release(permit, health, (self.execution.gid, self.operation.id), timeout_s)
            self._queue.serve()

    def equal_messages(self, content: str) -> EqualMessages:
        self._sent = self._sent or defaultdict(EqualMessages)
        return self._sent[content]

    @property
    def may_repeat(self) -> bool:
        """Whether a message with an id may repeat one that an earlier attempt sent without an id."""
        return self._resends in (Resends.UNDECIDED, Resends.REPEATS)

    @property
    def may_lose_message(self) -> bool:
        """Whether a message may be a new one, although an earlier attempt sent an equal one without an id.

        It is a repeat if the step is only `send_message`, or runs again only for its result.
        """
        if self._resends in (Resends.NONE, Resends.REPEATS) or self.is_late:
            return False
        function = self.operation.undo if self.is_undo else self.operation.function
        return function is None or workflow_method(function) is None

    def note_child(self, gid: str) -> Entry:
        step = self.operation.entry
        return Entry("child", step.id, name=gid, seen=step.seen, patches=step.patches)

    async def wait_for_child[Result](self, waiting: Awaitable[Result]) -> Result:
        self.awaited_children += 1
        should_abort = self.execution.replay.rollback is not None or self.execution.is_draining
        if should_abort and not self.is_undo:
            self.stop(interrupt=True)
        self.execution.notify_progress()
        try:
            return await waiting
        finally:
            self.awaited_children -= 1

    async def _run(self) -> Entry | None:
        CALLER.set(self)
        adopt_context()  # a blocking workflow has set it in its own thread
        try:
            return await (self._attempt_late() if self.is_late else self._retry())
        finally:
            self._release_permit()
            CALLER.set(None)  # break the reference cycle between this object and its task
            if self._reports is not None:
                self._reports.close()

    async def _attempt_late(self) -> Entry | None:
        with suppress(Exception, Gone):  # the step's outcome then stays unknown
            return self._new_outcome(0, 1, await self._attempt(1, is_unsure=True))
        return None

    async def _retry(self) -> Entry | None:
        operation, environment, limit = self.operation, self.execution.environment, self._work.retry.attempts
        attempts = operation.attempts if limit else 0
        is_resumed = operation.id in self.execution.replay.recorded
        if limit and attempts >= limit:
            error_on_crash = RuntimeError(INTERRUPTED)
            return self._new_outcome(environment.unix_ms(), attempts, failure_fields(error_on_crash))
        while not self._is_stopped:
            attempts, began = attempts + 1, environment.unix_ms()
            try:
                # The first attempt is recorded by the `begun` entry.
                if limit and (attempts > 1 or is_resumed):
                    await self.execution.record_attempt(operation, attempts)
                is_unsure, operation.may_have_run = operation.may_have_run, True
                return self._new_outcome(began, attempts, await self._attempt(attempts, is_unsure=is_unsure))
            except Gone:  # the attempt never ran: the step was stopped, or the claim ended
                if limit:
                    self.execution.withdraw_attempt(operation, attempts)
                break
            except Halted as error:
                if isinstance(error, ResultLost):
                    self.execution.append(Entry("attempt", operation.id, attempts=attempts, error=LOST))
                # Report it: an operator can only complete work that appears in the history.
                if isinstance(error, ResultLost) or self.is_undo:
                    self._report(error, began, None)
                raise
            except Exception as error:
                is_last = attempts == limit or self._work.retry.is_final(error)
                is_retried = not (is_last or self._is_stopped)
                backoff_s = self._work.retry.backoff_s(self._failures) if is_retried else None
                self._report(error, began, None if backoff_s is None else max(backoff_s, self._retry_after_s))
                if is_last or not self._is_stopped:
                    attention = self._log_failure(error)
                if is_last:
                    return self._new_outcome(began, attempts, failure_fields(error))
                if backoff_s is not None:
                    await self._back_off(backoff_s, attention)
        return None

    def _new_outcome(self, began: int, attempts: int, fields: dict[str, Any]) -> Entry:
        entry = (
            Entry("undone", self.operation.id, "undo", self._name) if self.is_undo else self.operation.entry
        )
        return entry._replace(
            began=began, ended=self.execution.environment.unix_ms(), attempts=attempts, **fields
        )

    async def _attempt(self, number: int, *, is_unsure: bool) -> dict[str, Any]:
        """Return the fields of the outcome. Raises Halted, or an error that should be retried."""
        step, self._sent = f"{self.operation.entry.type} {self._name}", None
        self._resends = self.execution.children.resends(self.operation.entry, is_undo=self.is_undo)
        try:
            with self._span(number) if has_tracer() else nullcontext():
                result = await self.execution.redelivery.attempt(
                    self.operation, self._call_with_restore_check, is_undo=self.is_undo
                )
        except NotRecorded as error:
            raise self.execution.not_recorded_error(error) from error
        except (NotStorable, InvalidUsage) as error:  # no retry would help
            line = definition_of(self.operation.function, self.execution.function)
            raise Halted(f"{step} in step {self.operation.id}: {error}{line.remark}") from error
        except Exception as error:
            refusals = find_refusals(error, lambda each: isinstance(each, RolledBack))
            if self.is_undo or not refusals:
                raise
            return self._refusal_fields(error, refusals, is_unsure=is_unsure)
        if self.is_undo:
            return {}
        if isinstance(result, Entry):  # the outcome of a call to another workflow
            return {name: getattr(result, name) for name in ("kind", "data", "error", "may_be_committed")}
        try:
            data = self.execution.encode(
                result, f"the result of {step}", self._work.returns, self.operation.function
            )
            return {"kind": "done", "data": data}
        except Halted as error:
            raise ResultLost(
                f"{error}. Step {self.operation.id} was executed, and a retry executes it again: fix the"
                f" code, then run `{tx_command('retry', self.execution.gid)}` if that does no harm, or"
                " `tx rollback`"
            ) from None

    def _refusal_fields(
        self, error: Exception, refusals: Sequence[BaseException], *, is_unsure: bool
    ) -> dict[str, Any]:
        """Return the outcome of an attempt that raised `error`, which consists of `refusals`. Raises Held.

        Only a `Refused` by itself says that the attempt did nothing. A `RolledBack` speaks for one
        transaction, and not for the rest of the step. A task group may have cancelled other tasks halfway.
        """
        step, first = self.operation.entry, refusals[0]
        for stopped in refusals:
            if isinstance(stopped, Stopped):  # nothing was compensated, so this is not a refusal
                return stopped_fields(stopped)
        refusal = Refusal.parse(str(first))
        if refusal.is_reuse(self.execution.payload_digest):
            # Hold instead of rolling back. Earlier steps may have been treated as duplicates of the first
            # workflow with this id, and compensating them would undo that workflow's work.
            stop = tx_command("stop", self.execution.gid, options="--reason TEXT")
            name = redact(f"{step.type} {self._name}")
            raise Held(_ID_REUSED.format(step=name, id=step.id, stop=stop)) from None
        check_refusal(self.execution, step, refusal)
        is_unsure = is_unsure or not isinstance(error, Refused)
        is_child = is_workflow_call(step)  # all attempts did nothing but call the same workflow
        is_unsure = (is_unsure and not is_child) or self._is_interrupted
        may_be_committed = any(isinstance(each, RolledBack) and each.may_be_committed for each in refusals)
        return {
            "kind": "refused",
            "data": text_of(first),
            **refusal_fields(first),
            "metadata": first._refusal if isinstance(first, RolledBack) else "",
            "unsure": int(is_unsure),
            "undo": step.undo if is_unsure else "",
            "may_be_committed": int(may_be_committed),
        }

    def _span(self, number: int) -> AbstractContextManager[None]:
        """Return the span of an attempt. A replay makes no attempts, and so has no spans."""
        entry, execution = self.operation.entry, self.execution
        if entry.type not in _TRACED:
            return nullcontext()
        attributes = {
            "quorumlog.workflow.id": execution.gid,
            "quorumlog.workflow.function": execution.claimed["function"],
            "quorumlog.step.id": entry.id,
            "quorumlog.step.attempt": number,
        }
        return span(f"{'undo' if self.is_undo else entry.type} {redact(self._name)}", attributes)

    def _call_with_restore_check(self) -> Awaitable[Any]:
        return self.execution.lost_steps.attempt(self.operation, self._call, is_undo=self.is_undo)

    def _call(self) -> Awaitable[Any]:
        """Call the step. Raises Gone if it was stopped, e.g. while an earlier call queried its barrier."""
        if self._is_stopped:
            raise Gone
        self._unsure += 1
        attempt = guard_cancellation(lambda: self.execution.attempt(self, self._work.action))
        if self._work.timeout_s is None:
            return attempt
        self.timeout = Timeout(self._work.timeout_s)
        return self.timeout.run(attempt, self._track_overdue)

    def _track_overdue(self, task: asyncio.Task[Any]) -> None:
        self._overdue.add(task)
        task.add_done_callback(self._overdue.discard)
        self.execution.track_overdue(task, self._name)

    def _report(self, error: Exception, began: int, backoff_s: float | None) -> None:
        step, ended = self.operation.entry, self.execution.environment.unix_ms()
        self._reports = self._reports or FailureReports(self.execution.journal)
        self._reports.add(
            failure_entry(error)._replace(
                id=step.id,
                type="undo" if self.is_undo else step.type,
                name=self._name,
                began=began,
                ended=ended,
                deadline=0 if backoff_s is None else ended + round(1000 * min(backoff_s, SECONDS_MAX)),
            )
        )

    def _log_failure(self, error: Exception) -> str:
        """Log a failed attempt, and return it as a reason for attention. Flag the workflow with that after
        too many failures or an unclear response."""
        self._failures += 1
        execution = self.execution
        call = f"{self.operation.id}/{'compensate' if self.is_undo else 'action'}, {self._name}"
        text = f"{type(error).__name__}: {redact(text_of(error))}"
        origin = type(error), *places_in_traceback(error)
        logger.warning(
            "workflow %s: %s, has failed %d times: %s",
            *(execution.gid, call, self._failures, text),
            exc_info=error if execution.tracebacks.is_new(origin) else None,
        )
        last = type(error).__name__ if execution.hides_values else text
        attention = f"{call}: {self._failures} failures in a row, the last one: {last}"
        if self._failures == execution.attempts_max:
            execution.flag_failing(self, attention)
        elif isinstance(error, UnclearAnswer):
            execution.health.flag(self.operation.id, attention)
        return attention

    async def _back_off(self, backoff_s: float, attention: str) -> None:
        self._release_permit()
        self._backoff, self._is_retry_requested = asyncio.Event(), False
        longer_s, self._retry_after_s = self._retry_after_s - backoff_s, 0.0
        self.execution.notify_progress()
        try:
            await _wait(self._backoff, backoff_s)
            if longer_s > 0:
                await self._wait_longer(self._backoff, attention, longer_s)
            if self._queue is not None and not self._is_retry_requested:
                await self._wait_in_queue(self._queue, self._backoff, attention)
            if len(self._overdue) >= OVERDUE_MAX:
                await asyncio.wait(self._overdue, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._backoff = None

    async def _wait_in_queue(self, queue: RetryQueue, woken: asyncio.Event, attention: str) -> None:
        """Wait for a permit or an operator."""

        def start(permit: Permit) -> None:
            self._permit = permit
            woken.set()

        queue.enter(start, self._url, self._failures)
        try:
            await self._wait_longer(woken, attention)
        finally:
            queue.leave(start)

    async def _wait_longer(self, woken: asyncio.Event, attention: str, timeout_s: float = inf) -> None:
        """Wait beyond the backoff. Flag the workflow when further failures would have done so."""
        now_s = self.execution.loop.time
        until_s = now_s() + timeout_s
        if self._failures < self.execution.attempts_max and not woken.is_set():
            retries = range(self._failures, self.execution.attempts_max - 1)[:RETRIES_COUNTED_MAX]
            self._flag_s = min(self._flag_s, now_s() + sum(map(self._work.retry.backoff_s, retries)))
            if self._flag_s < until_s and not await _wait(woken, self._flag_s - now_s()):
                self.execution.flag_failing(self, attention)
        await _wait(woken, until_s - now_s())


async def _wait(event: asyncio.Event, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(None if timeout_s == inf else timeout_s):
            await event.wait()
    return event.is_set()


class Timeout:
    """The timeout of one attempt. Unlike `asyncio.timeout`, it does not wait for the attempt to end."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._loop = asyncio.get_running_loop()
        self._expired = self._loop.create_future()
        self._timer = self._start_timer()

    def _start_timer(self) -> asyncio.TimerHandle:
        return self._loop.call_later(self._seconds, self._expired.cancel)

    async def run[Result](
        self, attempt: Coroutine[Any, Any, Result], on_overdue: Callable[[asyncio.Task[Result]], None]
    ) -> Result:
        """Return the result of an attempt, or cancel it and raise TimeoutError.

        On timeout, the task is passed to `on_overdue`, since an attempt in a thread cannot be cancelled. A
        cancellation is forwarded to the attempt, which is then awaited until the timeout.
        """
        task, cancellation = start_task(attempt), None
        try:
            while not (task.done() or self._expired.done()):
                try:
                    await asyncio.wait([task, self._expired], return_when=asyncio.FIRST_COMPLETED)
                except asyncio.CancelledError as error:
                    task.cancel()
                    cancellation = error
        finally:
            self._timer.cancel()
            self._expired.cancel()
        if task.done():
            return task.result()
        if cancellation is None:  # a second cancellation would abandon the thread
            task.cancel()
        on_overdue(task)
        raise cancellation or TimeoutError(f"no result within {self._seconds:g} s")

    @contextmanager
    def suspended(self) -> Iterator[None]:
        self._timer.cancel()
        try:
            yield
        finally:
            if not self._expired.done():
                self._timer = self._start_timer()


async def guard_cancellation[Result](function: Callable[[], Awaitable[Result]]) -> Result:
    """Await user code, converting any cancellation not aimed at this task into a RuntimeError."""
    try:
        return await function()
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("what it awaited was cancelled") from error


def failure_entry(error: BaseException) -> Entry:
    """Return the report for an exception, with credentials redacted. The caller adds the step and times."""
    kind = type(error)
    return Entry(
        "error",
        error=f"{kind.__module__}:{kind.__qualname__}",
        data=redact(text_of(error))[:MESSAGE_CHARACTERS_MAX],
        traceback=_format_traceback(error),
        attempts=1,
    )


def _format_traceback(error: BaseException) -> str:
    """Format a traceback without the library's frames, and without the message, which may vary."""
    summary = TracebackException.from_exception(error)
    summary.stack[:] = [frame for frame in summary.stack if not Path(frame.filename).is_relative_to(_LIBRARY)]
    text = "".join(summary.format()).removesuffix("".join(summary.format_exception_only())).rstrip()
    text = redact(text).encode(errors="replace").decode()
    if len(text) <= TRACEBACK_CHARACTERS_MAX:
        return text
    return "...\n" + text[4 - TRACEBACK_CHARACTERS_MAX :].split("\n", 1)[-1]


class FailureReports:
    """Rate-limits one step's failure reports. Delayed reports are merged into one, with their count."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._count = 0
        self._pending: Entry | None = None
        self._last: Entry | None = None
        self._timer: asyncio.TimerHandle | None = None

    def add(self, entry: Entry) -> None:
        self._count += 1
        self._pending = entry._replace(attempts=self._pending.attempts + 1) if self._pending else entry
        if self._count <= UNTHROTTLED_MAX:
            self.flush()
        elif self._timer is None:
            self._tick()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.flush()

    def _tick(self) -> None:
        self._timer = None
        if self._pending is not None:
            if not (self._last and self._journal.is_queued(self._last)):  # e.g. during an outage
                self.flush()
            self._timer = asyncio.get_running_loop().call_later(THROTTLE_S, self._tick, context=Context())

    def flush(self) -> None:
        if self._pending is not None:
            self._journal.append(self._pending)
            self._last, self._pending = self._pending, None
