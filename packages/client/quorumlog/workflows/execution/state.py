"""The state that all parts of an execution share: its journal, its replay and its limits."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, NoReturn, Protocol, TypeVar
from weakref import proxy

from ..._protocol import payload_digests, step_rows
from ..._protocol.entries import Entry
from ..._protocol.redaction import redact
from ...http import Reply
from ...values import InvalidValue, NotStorable, from_json_strict, to_stored
from ..determinism.comparison import Comparison
from ..determinism.mutations import TaskActivity, UnusableResults
from ..journal.connection import Answer, Cluster
from ..journal.journal import Journal
from ..migrations.legacy import Legacy
from ..options import Definition
from ..replay.replay import Replay
from ..replay.scopes import Lock, Operation
from ..signals import Gone, Halted
from .children import Children
from .health import Health
from .lost_steps import LostSteps
from .operator_actions import OperatorActions
from .redeliveries import Redelivery

Result = TypeVar("Result")

DATA_BYTES_MAX: Final = 400_000
"""The limit of one result. The coordinator accepts requests of 1 MiB, and escaping may double it."""
ALL_DATA_BYTES_MAX: Final = 6 << 20
STALL_S: Final = 10.0
"""A replay that waits this long for its function needs attention. It goes on waiting."""

_OVERDUE: Final = (
    "it waits for the step {name}, which has timed out but is still running. A thread cannot be"
    " stopped: end what it waits for, or restart the worker"
)


class Environment(Protocol):
    """The side effects besides the journal: the clock, threads and other services. Tests have their own."""

    def unix_ms(self) -> int: ...

    async def call(self, function: Callable[[], Any]) -> Any:
        """Call a function that may block or return a coroutine, and return its result.

        A function that blocks cannot be cancelled. Its result is then returned all the same.
        """

    async def listen(self, thread: Future[Result]) -> Result:
        """Wait for the next message from the thread of a blocking workflow function."""

    async def post(
        self, url: str, params: Mapping[str, str], payload: str, timeout_s: float, headers: Mapping[str, str]
    ) -> Reply:
        """Call a participant once, without retries."""

    def stop_steps(self) -> None:
        """Start none of the functions that wait for a thread."""

    async def close(self) -> None: ...


class Rewind(BaseException):
    """Interrupts an execution, wherever it waits for its function or for its end."""


class ExecutionState:
    """The part of an `Execution` that its steps, its calls and its rollback use. It starts nothing."""

    replay: Replay
    legacy: Legacy
    comparison: Comparison

    def __init__(
        self, gid: str, claimed: Answer, journal: Journal, environment: Environment, attempts_max: int
    ) -> None:
        """Set up the state. After `attempts_max` failures of a step, the workflow needs attention."""
        self.gid = gid
        self.claimed = claimed
        self.payload_digest: str = claimed.get(payload_digests.FIELD, "")
        """Identifies the request that started it, for barriers. "" if it was stored without one."""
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
        """What it must wait for after a restore from a backup."""
        self.cluster: Cluster = None
        """Identifies the cluster. Only a workflow with the same one can be its child."""
        self.function: Callable[..., Any] | None = None
        """The workflow's function."""
        self.arguments: Sequence[object] = ()
        """The arguments with which the function was called."""
        self.unusable_results = UnusableResults(gid)
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The tasks of the function and of its branches."""
        self.activity = TaskActivity(self.tasks)
        self.awaited_children = 0
        """How many workflows its function is waiting for outside steps."""
        self.children = Children(proxy(self))
        self.overdue: dict[asyncio.Task[Any], str] = {}
        """The attempts that have timed out but not ended, each with the name of its step."""
        self.lock: Lock | None = None
        self.hides_values = False
        """Whether to keep the messages of exceptions out of the reason why it needs attention."""
        self.may_suspend = True
        """False once the function has done something that a replay could not repeat."""
        self.definition: Definition | None = None
        self.replay_risk: str | None = None
        """Why a replay may not behave like this execution, although nothing rules it out; None if it will."""
        self.is_suspending = False
        """Whether it has asked to be suspended, and that has not been declined."""
        self.is_stopping = False
        self.has_ended = False
        """Whether the function has ended, or gets no further step because of a cancel or a rewind."""
        self.is_draining = False
        """Whether it waits for its steps before it ends. They then wait for no other workflow."""
        self._is_open = False
        self._must_rewind = False
        self._halted: Exception | None = None
        self.undone: set[str] = set()
        """The steps that are compensated."""
        self._bytes = 0
        self._waiters: dict[asyncio.Future[None], Callable[[], bool]] = {}

    @property
    def is_terminated(self) -> bool:
        """Whether the function gets no further result."""
        return self.journal.is_closed or self._halted is not None

    def halt(self, error: Halted) -> None:
        self._halted = self._halted or error
        if self._is_open:
            self.replay.is_paused = True
        self.progressed()

    def fail(self, error: Halted) -> NoReturn:
        """Halt the workflow from within its function, which must not be able to catch the reason."""
        self.halt(error)
        raise Gone

    def _for_operators(self, text: str) -> str:
        """Truncate an error's text if values are hidden. They follow its first colon."""
        summary = text.partition(":")[0]
        return summary if self.hides_values and summary != "nondeterminism" else text

    # --- what steps store -----------------------------------------------------------------------------------

    def append(self, entry: Entry) -> None:
        self.journal.append(
            entry if entry.kind == "closed" else entry._replace(began=self.environment.unix_ms())
        )

    async def record_attempt(self, operation: Operation, number: int) -> None:
        """Store that another attempt of a step begins. Raises Gone."""
        self.append(Entry("attempt", operation.id, attempts=number))
        await self.until(lambda: operation.attempts == number, unless_halted=False)

    def withdraw_attempt(self, operation: Operation, number: int) -> None:
        """Store that a recorded attempt is not made after all, so that it does not count against a limit."""
        if operation.work is not None and operation.work.retry.attempts is not None:
            self.append(Entry("attempt", operation.id, attempts=number - 1))

    def encode(self, value: Any, what: str, annotation: Any) -> str:
        """Return a result in its stored form. Raises Halted if it has none, or is too large."""
        try:
            data = to_stored(value, what, annotation)
        except NotStorable as error:
            raise Halted(str(error)) from None
        if not self.reserve_space(data):
            raise Halted(
                f"{what} has {len(data)} bytes as JSON. One may have {DATA_BYTES_MAX}, and all together"
                f" {ALL_DATA_BYTES_MAX}. Store it elsewhere, and return a reference"
            )
        return data

    def reserve_space(self, data: str) -> bool:
        """Return whether the journal has room for a result, and count it then."""
        has_room = len(data) <= DATA_BYTES_MAX and self._bytes + len(data) <= ALL_DATA_BYTES_MAX
        self._bytes += len(data) if has_room else 0
        return has_room

    def operator_result(self, operation: Operation, op: str) -> str | None:
        """Return the result with which an operator has completed a step, as JSON; None if none has.

        One that the function could not use needs attention instead. As an outcome, it would be final.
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
            why = self._for_operators(str(error))
            self.health.flag(operation.id, f"{call}: the result that an operator gave was not used: {why}")
            return None

    def branch_id(self, step: Entry) -> str:
        """Return the id by which a barrier knows a step. Its compensation may be that of its twin."""
        operation = self.replay.operations.get(step.id)
        return self.actions.branch_id((operation and operation.twin) or step)

    def attempt(self, attempts: Any, action: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        """Make one attempt for these `Attempts`. `quorumlog.testing` overrides this to inject faults."""
        return action()

    # --- waiting --------------------------------------------------------------------------------------------

    def progressed(self) -> None:
        """Wake the waiters whose conditions hold now."""
        for waiter, condition in self._waiters.items():
            if not waiter.done() and (self.is_terminated or condition()):
                waiter.set_result(None)

    async def until(self, condition: Callable[[], bool], *, unless_halted: bool = True) -> None:
        """Wait for a condition. Raises Gone once the claim is over, and the error that halts the workflow."""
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

    async def unless_over(self, work: asyncio.Future[Result]) -> Result:
        """Return the result of some work, or cancel it and raise as `until` does."""
        work.add_done_callback(lambda _: self.progressed())
        try:
            await self.until(work.done)
            return work.result()
        finally:
            work.cancel()
            work.add_done_callback(lambda _: work.cancelled() or work.exception())  # or asyncio would log it

    def note_overdue(self, attempt: asyncio.Task[Any], name: str) -> None:
        """Keep an attempt that has timed out, until it has ended."""

        def forget(_: object) -> None:
            del self.overdue[attempt]
            if not attempt.cancelled():
                attempt.exception()  # its step has counted it as failed already
            self.progressed()

        self.overdue[attempt] = name
        attempt.add_done_callback(forget)

    async def wait_for_overdue(self) -> None:
        """Wait for the threads of attempts that have timed out. They could overtake their compensation."""
        with suppress(TimeoutError):
            async with asyncio.timeout(STALL_S):
                await self.until(lambda: not self.overdue)
        if self.overdue:
            self.health.flag("overdue", _OVERDUE.format(name=next(iter(self.overdue.values()))))
            await self.until(lambda: not self.overdue)
            self.health.flag("overdue", "")


class Caller(Protocol):
    """A step, a compensation or a branch of a workflow."""

    @property
    def execution(self) -> ExecutionState: ...

    @property
    def is_undo(self) -> bool:
        """Whether this is a compensation. The rollback must not cancel a workflow that one awaits."""

    @property
    def can_call(self) -> bool:
        """Whether a call from the running event loop is its own. A task of a step may outlive that."""

    def note_child(self, gid: str) -> Entry:
        """Return the entry that records the wait for a workflow, with its place in the function."""

    async def wait_for_child(self, waiting: Awaitable[Result]) -> Result:
        """Wait for a workflow. A rollback or a shutdown interrupts this."""


CALLER: Final[ContextVar[Caller | None]] = ContextVar("caller", default=None)
"""The part of a workflow in which the current code runs."""


def current_caller() -> Caller | None:
    """Return the part of a workflow that is calling, if there is one."""
    caller = CALLER.get()
    return caller if caller is not None and caller.can_call else None
