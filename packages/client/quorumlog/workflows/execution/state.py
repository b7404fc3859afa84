"""The state that all parts of an execution share: its journal, its replay and its limits."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, NoReturn, Protocol
from weakref import proxy

from ..._protocol import payload_digests, step_rows
from ..._protocol.entries import Entry
from ..._protocol.hints import tx_command
from ..._protocol.redaction import redact
from ...http import Reply
from ...outages import Routes
from ...throttle import Throttle
from ...values import InvalidValue, NotStorable, from_json_strict, to_stored, to_stored_result
from ..determinism.comparison import Comparison
from ..determinism.mutations import TaskActivity, UnusableResults
from ..introspection.lines import definition_of, error_stack, find_user_line
from ..introspection.snapshots import SnapshotCache
from ..journal.connection import Answer, Cluster
from ..journal.journal import Journal
from ..migrations.legacy import Legacy
from ..options import Definition
from ..replay.replay import Replay
from ..replay.scopes import Lock, Operation
from ..signals import Gone, Halted, Held, NotRecorded
from .children import Children
from .health import Health
from .lost_steps import LostSteps
from .operator_actions import OperatorActions
from .redeliveries import Redelivery
from .retry_queues import RetryQueue

DATA_BYTES_MAX: Final = 400_000
"""The size limit of one result. The coordinator accepts 1 MiB requests, and escaping may double the size."""
ALL_DATA_BYTES_MAX: Final = 6 << 20
STALL_S: Final = 10.0
"""A replay that waits this long for its function is flagged for attention, but keeps waiting."""

_RERUN_ADVICE: Final = (
    "A deploy alone replays the error of step {id}, which rolls the workflow back unless it is caught. To run"
    " that step again, stop the old workers, run `{rerun}`, and then start the new ones"
)
_OVERDUE_MESSAGE: Final = (
    "it is waiting for step {name}, which has timed out but is still running. A thread cannot be"
    " stopped: unblock it, or restart the worker"
)


class Environment(Protocol):
    """The interface to side effects other than the journal: clock, threads and services. Tests replace it."""

    def unix_ms(self) -> int: ...

    async def call(self, function: Callable[[], Any]) -> Any:
        """Call a function that may block or return a coroutine, and return its result.

        A blocking function cannot be cancelled, so its result is returned even after a cancellation.
        """

    async def listen[Result](self, thread: Future[Result]) -> Result:
        """Wait for the next message from the thread of a blocking workflow function."""

    async def post(
        self, url: str, params: Mapping[str, str], payload: str, timeout_s: float, headers: Mapping[str, str]
    ) -> Reply:
        """Call a participant once, without retries."""

    def stop_steps(self) -> None:
        """Prevent the functions that are queued for a thread from starting."""

    async def close(self) -> None: ...


class Rewind(BaseException):
    """Interrupts an execution that is waiting for its function or for the workflow to end."""


class ExecutionState:
    """The state of an `Execution` that its steps, calls and rollback share. It starts no tasks.

    * `is_terminated` is final: the journal is closed, or `_halted` is set. Steps may still be running then,
      and a halted execution still stores their outcomes.
    * `is_suspending` implies that the replay is paused. Once `may_suspend` is false, it stays false.
    * `_waiters` are checked only by `notify_progress`, so whatever changes their conditions must call that.
      `_entry_waits` are woken only by `notify_stored`, and once the journal is closed.
    * `_result_bytes` counts the results in the journal, and those that are on their way there.
    * An attempt is in `overdue` from its timeout until it ends. No compensation begins before that.
    """

    replay: Replay
    legacy: Legacy
    comparison: Comparison
    retry_queues: Routes[RetryQueue]
    tracebacks: Throttle
    """The worker sets these two, which all its executions share. A dry run makes no attempts."""

    def __init__(
        self, gid: str, claimed: Answer, journal: Journal, environment: Environment, attempts_max: int
    ) -> None:
        """`attempts_max` is the number of failures of a step after which the workflow needs attention."""
        self.gid = gid
        self.claimed = claimed
        self.payload_digest: str = claimed.get(payload_digests.FIELD, "")
        """The digest of the start request, for barriers, or "" if the workflow was stored without one."""
        self.environment = environment
        self.loop = asyncio.get_running_loop()
        self.began_s = self.loop.time()
        self.attempts_max = attempts_max
        self.journal = journal
        self.health = Health(self.journal, claimed["attention"], claimed["expiries"])
        self.actions = OperatorActions()
        self.redelivery = Redelivery(gid, claimed)
        self.lost_steps = LostSteps(proxy(self), claimed.get(step_rows.LIST_FIELD, 0))
        self.holds: set[str] = {*claimed.get("holds", ())}
        """The holds that the workflow must wait for after a restore from a backup."""
        self.service = ""
        self.cluster: Cluster = None
        """The workflow's cluster. Only workflows in the same cluster can be its children."""
        self.function: Callable[..., Any] | None = None
        self.arguments: Sequence[object] = ()
        self.unusable_results = UnusableResults(gid)
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The tasks of the function and of its branches."""
        self.snapshots = SnapshotCache()
        self.activity = TaskActivity(self.tasks, self.snapshots)
        self.awaited_children = 0
        """The number of workflows that the function is awaiting outside steps."""
        self.children = Children(proxy(self))
        self.overdue: dict[asyncio.Task[Any], str] = {}
        """The timed-out attempts that are still running, each with its step's name."""
        self.lock: Lock | None = None
        self.hides_values = False
        """Whether to omit exception messages from the reason for attention."""
        self.may_suspend = True
        """False once the function has done something that a replay could not repeat."""
        self.definition: Definition | None = None
        self.replay_risk: str | None = None
        """The reason why a replay might behave differently from this execution, or None."""
        self.is_suspending = False
        """Whether a suspension was requested and has not been declined."""
        self.is_stopping = False
        self.has_ended = False
        """Whether the function has finished, or can run no more steps because of a cancel or a rewind."""
        self.is_draining = False
        """Whether the execution is letting its steps finish. They then stop awaiting other workflows."""
        self._is_open = False
        self._must_rewind = False
        self._halted: Exception | None = None
        self.undone: set[str] = set()
        """The ids of the compensated steps."""
        self._result_bytes = 0
        self._waiters: dict[asyncio.Future[None], Callable[[], bool]] = {}
        self._entry_waits: dict[str, asyncio.Event] = {}

    @property
    def is_terminated(self) -> bool:
        """Whether the function will receive no further results."""
        return self.journal.is_closed or self._halted is not None

    def halt(self, error: Halted) -> None:
        self._halted = self._halted or error
        if self._is_open:
            self.replay.is_paused = True
        self.notify_progress()

    def fail(self, error: Halted) -> NoReturn:
        """Halt the workflow from within its function, which must not be able to catch the error."""
        self.halt(error)
        raise Gone

    def _hide_values(self, text: str) -> str:
        """If values are hidden, truncate an error message at its first colon, where the values start."""
        summary = text.partition(":")[0]
        return summary if self.hides_values and summary != "nondeterminism" else text

    def not_recorded_error(self, error: NotRecorded) -> Halted:
        """Return the halt for code that has read a lost part of an error."""
        line, rerun = find_user_line(self.function, [error_stack(error)]), self.rerun_advice(error.step)
        advice = rerun and f"Read it inside the step, and return it. {rerun}"
        return Halted(f"{error}{line.remark}. {advice or 'Deploy code that does without it'}")

    def rerun_advice(self, step_id: str) -> str:
        """Return how corrected code gets past the recorded error of a step, or "" if it cannot rerun."""
        if not step_id or self.replay.has_rollback or self.children.children_of_step(step_id):
            return ""
        rerun = tx_command("rerun", self.gid, options=f"--from {step_id} --reason TEXT")
        return _RERUN_ADVICE.format(id=step_id, rerun=rerun)

    def invalid_value_error(self, subject: str, error: Exception, step: object = None) -> Halted:
        """Return the halt for a stored value that the annotations of a step or the workflow reject."""
        advice = "Deploy code whose annotation accepts it"
        if validator := isinstance(error, InvalidValue) and error.validator:
            advice = f"The validator {validator} runs in every replay. Move that check to a step, and deploy"
        return Halted(f"{subject} is {error}{definition_of(step, self.function).remark}. {advice}")

    # --- what steps store -----------------------------------------------------------------------------------

    def append(self, entry: Entry) -> None:
        self.journal.append(
            entry if entry.kind == "closed" else entry._replace(began=self.environment.unix_ms())
        )

    async def record_attempt(self, operation: Operation, number: int) -> None:
        """Record the start of another attempt of a step. Raises Gone."""
        self.append(Entry("attempt", operation.id, attempts=number))
        await self.until_stored(operation.id, lambda: operation.attempts == number)

    def withdraw_attempt(self, operation: Operation, number: int) -> None:
        """Withdraw a recorded attempt that was never made, so that it does not count against the limit."""
        if operation.work is not None and operation.work.retry.attempts is not None:
            self.append(Entry("attempt", operation.id, attempts=number - 1))

    def encode(
        self, value: Any, subject: str, annotation: Any, step: object = None, *, is_final: bool = False
    ) -> str:
        """Return the result of the function `step` in its stored form, or with `is_final` the workflow's.
        Raises Halted if it is not storable or too large."""
        try:
            data = (to_stored_result if is_final else to_stored)(value, subject, annotation)
        except NotStorable as error:
            raise Halted(f"{error}{definition_of(step, self.function).remark}") from None
        if not self.reserve_space(data):
            raise Halted(
                f"{subject} is {len(data)} bytes as JSON. The limits are {DATA_BYTES_MAX} per result and"
                f" {ALL_DATA_BYTES_MAX} in total. Store it elsewhere, and return a reference"
                + definition_of(step, self.function).remark
            )
        return data

    def reserve_space(self, data: str) -> bool:
        """Reserve journal space for a result, and return whether there was enough."""
        fits = len(data) <= DATA_BYTES_MAX and self._result_bytes + len(data) <= ALL_DATA_BYTES_MAX
        self._result_bytes += len(data) if fits else 0
        return fits

    def operator_result(self, operation: Operation, op: str) -> str | None:
        """Return the JSON result with which an operator completed a step, or None.

        Raises Held if the result is invalid, since a stored outcome cannot be corrected.
        """
        request = self.actions.completions.get((operation.id, op))
        if request is None or operation.work is None:
            return None
        is_known = operation.is_begun or operation.id in self.replay.recorded
        if not is_known and request.name != redact(operation.entry.name):  # new code has another step here
            return None
        if op == "compensate":
            return "null"
        try:
            value = from_json_strict(request.data, operation.work.returns)
            return self.encode(value, "it", operation.work.returns)
        except (InvalidValue, Halted) as error:
            call = f"{operation.id}/action, {redact(operation.entry.name)}"
            done = tx_command("done", self.gid, operation.id, options="--result JSON --reason TEXT")
            raise Held(
                f"the result supplied by an operator was ignored: {call}: {error}. Its work is done, so the"
                f" step is not retried. Run `{done}` with a valid result"
            ) from None

    def branch_id(self, step: Entry) -> str:
        """Return the id that identifies a step to its barrier. A reordered step uses its twin's id."""
        operation = self.replay.operations.get(step.id)
        return self.actions.branch_id((operation and operation.twin) or step)

    def attempt(self, attempts: Any, action: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        """Make one attempt for these `Attempts`. `quorumlog.testing` overrides this to inject faults."""
        return action()

    def flag_failing(self, attempts: Any, attention: str) -> None:
        """Flag the workflow because these `Attempts` have been failing for long enough."""
        self.health.flag(attempts.operation.id, attention)

    # --- waiting --------------------------------------------------------------------------------------------

    async def until_stored(self, subject: str, condition: Callable[[], bool]) -> None:
        """Wait for a condition that only an entry about `subject` can meet, even after a halt. Raises Gone.

        Unlike `until`, this costs other events nothing, so thousands of branches can wait at once.
        """
        while not self.journal.is_closed:
            if condition():
                return
            await self._entry_waits.setdefault(subject, asyncio.Event()).wait()
        raise Gone

    def notify_stored(self, subject: str) -> None:
        """Announce an entry about a step, by its id, or about a child, by the id of that workflow."""
        if (event := self._entry_waits.pop(subject, None)) is not None:
            event.set()

    def notify_progress(self) -> None:
        if self.journal.is_closed:
            for subject in [*self._entry_waits]:
                self.notify_stored(subject)
        for waiter, condition in self._waiters.items():
            if not waiter.done() and (self.is_terminated or condition()):
                waiter.set_result(None)

    async def until(self, condition: Callable[[], bool], *, unless_halted: bool = True) -> None:
        """Wait for a condition. Raises Gone once the claim ends, or the error that halts the workflow."""
        while True:
            if self.journal.is_closed:
                raise Gone
            if unless_halted and self._halted is not None:
                raise self._halted
            if unless_halted and self._must_rewind:
                raise Rewind
            if condition():
                return
            waiter = asyncio.get_running_loop().create_future()
            self._waiters[waiter] = condition
            try:
                await waiter
            finally:
                del self._waiters[waiter]

    async def await_unless_terminated[Result](self, work: asyncio.Future[Result]) -> Result:
        """Return the result of `work`, or cancel it and raise like `until`."""
        work.add_done_callback(lambda _: self.notify_progress())
        try:
            await self.until(work.done)
            return work.result()
        finally:
            work.cancel()
            work.add_done_callback(lambda _: work.cancelled() or work.exception())  # avoid asyncio's warning

    def track_overdue(self, attempt: asyncio.Task[Any], name: str) -> None:

        def forget(_: object) -> None:
            del self.overdue[attempt]
            if not attempt.cancelled():
                attempt.exception()  # the step already counted it as failed
            self.notify_progress()

        self.overdue[attempt] = name
        attempt.add_done_callback(forget)

    async def wait_for_overdue(self) -> None:
        """Wait for the threads of timed-out attempts, which could otherwise overtake their compensations."""
        with suppress(TimeoutError):
            async with asyncio.timeout(STALL_S):
                await self.until(lambda: not self.overdue)
        if self.overdue:
            self.health.flag("overdue", _OVERDUE_MESSAGE.format(name=next(iter(self.overdue.values()))))
            await self.until(lambda: not self.overdue)
            self.health.flag("overdue", "")


class Caller(Protocol):
    """A step, a compensation or a branch of a workflow."""

    @property
    def execution(self) -> ExecutionState: ...

    @property
    def is_undo(self) -> bool:
        """Whether this is a compensation. A rollback must not cancel workflows that a compensation awaits."""

    @property
    def can_call(self) -> bool:
        """Whether calls from the running event loop belong to this caller. A step's task may outlive it."""

    def note_child(self, gid: str) -> Entry:
        """Return the entry that records the wait for a workflow, with its place in the function."""

    async def wait_for_child[Result](self, waiting: Awaitable[Result]) -> Result:
        """Wait for a workflow. A rollback or a shutdown interrupts this."""


CALLER: Final[ContextVar[Caller | None]] = ContextVar("caller", default=None)
"""The part of a workflow in which the current code runs."""


def current_caller() -> Caller | None:
    """Return the part of a workflow that is calling, if there is one."""
    caller = CALLER.get()
    return caller if caller is not None and caller.can_call else None
