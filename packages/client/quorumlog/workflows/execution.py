"""Executes one workflow on this worker, until it ends or the worker cannot proceed.

The function always starts from its beginning. A step whose outcome is in the journal is replayed: its caller
gets the recorded outcome, and nothing runs. A deterministic function thus reaches the point where the last
worker stopped. To detect nondeterminism, each step is compared with the recorded one before anything runs.

    the function                       then
    ---------------------------------  -------------------------------------------------------------------
    returns                            the workflow has succeeded
    raises Refused                     its steps are compensated in reverse order, and it has failed
    raises anything else, or diverges  it waits for a worker with different code, or for an operator

In the names here, a `row` is one sequential branch of the workflow, identified by the prefix of its step ids,
and a `branch` or `place` is a step id. Sockets, threads and wall clocks are behind `World`.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, Literal, NamedTuple, NoReturn, Protocol, TypeVar
from urllib.parse import urlsplit

from ..backoff import backoff_s
from ..barrier import Json
from ..databases import WrongUse
from ..errors import NeedsAttention, OutcomeUnknown, Refused, Rejected, RolledBack, Unavailable
from ..http import Reply
from ..values import InvalidValue, NotStorable, to_json
from .arguments import decode_result
from .journal import Claim, Ended, Journal, Replaced, Step, Stop, Times

Result = TypeVar("Result")

PAUSE_S_MIN: Final = 0.5
PAUSE_S_MAX: Final = 60.0
LOOK_S: Final = 60.0
"""How often to poll for an event, in case its notification was lost."""
DATA_BYTES_MAX: Final = 400_000
"""The limit of one result. The coordinator accepts requests of 1 MiB, in which escaping doubles each
quote."""
ALL_DATA_BYTES_MAX: Final = 6 << 20
"""The limit of all results of a workflow. A worker that resumes it gets them in one response."""
STEPS_MAX: Final = 10_000
TURNS_MAX: Final = 1_000
"""The most yields to sibling branches during replay. Deterministic ones have replayed all their steps by
then."""
QUICK_TURNS: Final = 100
"""Yields without a delay. Later ones sleep, since a branch may be waiting for a child workflow's result."""
TURN_S: Final = 0.005
WAIT: Final[ContextVar[Callable[[Awaitable[Any]], Awaitable[Any]]]] = ContextVar(
    "wait", default=lambda workflow: workflow
)
"""How code in the current context waits for an unfinished child workflow."""

logger = logging.getLogger("quorumlog.workflows")


class World(Protocol):
    """The side effects that a workflow needs besides its journal: clock, threads and network."""

    def unix_ms(self) -> int: ...
    async def sleep(self, seconds: float) -> None: ...

    async def call(self, function: Callable[[], Any]) -> Any:
        """Call a function that may block or return a coroutine, and return its result."""

    async def listen(self, thread: Future[Result]) -> Result:
        """Wait for the next message from the thread of a blocking workflow function."""

    async def post(self, url: str, params: Mapping[str, str], payload: str) -> Reply:
        """Call a participant once, without retries."""


class Halted(Exception):
    """The workflow is blocked, for example by nondeterminism or by a result that cannot be stored."""


class Gone(BaseException):
    """This worker has lost the workflow, or is shutting down. It bypasses a workflow's `except Exception`."""


class _Cancelled(BaseException):
    """The workflow or branch must execute no further step. It bypasses a workflow's `except Exception`."""


class Branches:
    """A cancellation scope for concurrent branches. Once it is closed, none executes a further step."""

    def __init__(self, around: Branches | None = None) -> None:
        self._inner: list[Branches] = []
        self._closed = asyncio.Event()
        if around is not None:
            around._inner.append(self)
            if around.is_closed:
                self.close()

    @property
    def is_closed(self) -> bool:
        return self._closed.is_set()

    def close(self) -> None:
        self._closed.set()
        for inner in self._inner:
            inner.close()

    async def unless_closed(self, waiting: Awaitable[Result]) -> Result:
        """Await something without side effects. Raises _Cancelled if the scope closes first."""
        task, closed = asyncio.ensure_future(waiting), asyncio.ensure_future(self._closed.wait())
        try:
            await asyncio.wait([task, closed], return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                return task.result()
            raise _Cancelled
        finally:
            task.cancel()
            closed.cancel()


class _Work:
    """A step or journal write in flight, which a graceful shutdown waits for."""

    waits = 0
    """The number of child workflows that it is waiting for. A shutdown does not wait for those."""

    async def wait(self, workflow: Awaitable[Result]) -> Result:
        self.waits += 1
        try:
            return await workflow
        finally:
            self.waits -= 1


class StepRefused(Refused):
    """A step's recorded refusal. `revision` orders it among the refusals of concurrent branches."""

    def __init__(self, reason: str, revision: int) -> None:
        super().__init__(reason)
        self.revision = revision

    def __reduce__(self) -> tuple[Any, ...]:
        # The default would call the class with `args`, which lacks the revision.
        return type(self), (str(self), self.revision), self.__dict__


class _Undo(NamedTuple):
    """A compensation to run if the workflow is rolled back."""

    branch: str
    name: str
    make: Callable[[str], Awaitable[Json]]
    result: str
    revision: float
    """The revision at which its step was recorded; infinite if it was not."""


class Making(NamedTuple):
    """The specification of a step: its identity, its action and its compensation."""

    kind: str
    name: str
    make: Callable[[], Awaitable[Json]]
    undo: Callable[[str], Awaitable[Json]] | None = None
    """The compensation. It gets the step's result as JSON, which is null if that is unknown."""
    undo_name: str = ""
    is_work: bool = True
    """Whether a graceful shutdown waits for it."""
    returns: Any = Any
    """The annotation of its result."""


class Execution:
    """One worker's execution of one workflow: first the replay, then new steps."""

    def __init__(self, claim: Claim, journal: Journal, world: World, attempts_max: int) -> None:
        """After `attempts_max` failures of a step, the workflow needs attention. Retries continue."""
        self.claim = claim
        self.gid = claim.gid
        self.world = world
        self._journal = journal
        self._attempts_max = attempts_max
        self._stored = {(step.branch, step.op): step for step in claim.steps}
        """The recorded steps that have not been replayed yet."""
        self._bytes = sum(len(step.data) for step in claim.steps)
        self._steps = len(claim.steps)
        self._undos: list[_Undo] = []
        self._live: set[str] = set()
        """The branches in which this worker has executed a step."""
        self.is_leaving = False
        """Whether the worker is shutting down, and starts no further step."""
        self.branches = Branches()
        if claim.is_aborting:
            self.branches.close()
        events = (step for step in claim.steps if step.kind == "event" and step.data != "[]")
        self.received: dict[str, Json] = {step.name: json.loads(step.data)[0] for step in events}
        """The events that the workflow has received, by name."""
        self._told: dict[str, asyncio.Event] = {}
        """Events for which the function waits."""
        self._under_way: set[_Work] = set()
        self.rows: set[asyncio.Task[Any]] = set()
        """The tasks of concurrent branches that are still running. The function may have abandoned them."""
        self._making = 0
        """The number of steps whose outcome is not known yet."""
        self._computing = 0
        """The number of threads whose workflow functions are between two steps."""

    async def run(self, function: Callable[[], Awaitable[Any]], returns: Any = Any) -> Ended:
        """Run a function whose result is annotated as `returns`, and record how it ended.

        Raises Gone, or whatever blocks the workflow.
        """
        try:
            try:
                result = await _uncancelled(function())
                await self._come_to_the_end("its function returns")
                what = "the result of the workflow"
                data = "" if self.claim.is_aborting else self._to_data(result, what, returns)
            except (Refused, RolledBack, _Cancelled) as error:
                reason = _text(error)
                return await self._roll_back(self.claim.rollback_reason or reason)
            except Exception as error:
                if not self.claim.is_aborting or isinstance(error, Halted):
                    raise
            if self.claim.is_aborting:  # it ended without reaching a step that would have raised
                return await self._roll_back(self.claim.rollback_reason)
        except Exception as error:
            where: Stop = "everywhere" if isinstance(error, _ResultLost) else "here"
            text = _text(error) if isinstance(error, Halted) else f"{type(error).__name__}: {_text(error)}"
            logger.error(
                "workflow %s stops, and needs attention: %s",
                self.gid,
                text,
                exc_info=None
                if isinstance(error, Halted)
                else error,  # there may be no caller to raise it to
            )
            await self.persist(lambda: self._journal.report(self.claim, text, where))
            if isinstance(error, Halted):
                raise NeedsAttention(self.gid, text) from error.__cause__
            raise
        await self.persist(lambda: self._journal.end(self.claim, "succeed", data))
        return Ended(True, data)

    @property
    def is_repeating(self) -> bool:
        """Whether the function is still replaying recorded steps."""
        return self.has_more("")

    def has_more(self, row: str) -> bool:
        """Return whether the branch `row` has recorded steps left to replay."""
        return any(op == "action" and branch.startswith(row) for branch, op in self._stored)

    def has_waited(self, event: str, place: str, next_place: str, *, is_timed: bool) -> bool:
        """Return whether a wait for `event` is recorded at this step id, and not in another branch."""
        step = self._stored.get((place, "action"))
        if is_timed and step is not None and step.kind == "timer":
            step = self._stored.get((next_place, "action"))
            if step is None:
                return True
        return step is not None and (step.kind, step.name) == ("event", event)

    @property
    def is_busy(self) -> bool:
        """Whether a step or journal write is in flight, apart from waits for child workflows."""
        return any(not work.waits for work in self._under_way)

    @contextmanager
    def _working(self) -> Iterator[None]:
        work = _Work()
        self._under_way.add(work)
        token = WAIT.set(work.wait)
        try:
            yield
        finally:
            self._under_way.remove(work)
            with suppress(ValueError):  # an unfinished coroutine is finalized in another context
                WAIT.reset(token)

    # --- steps ----------------------------------------------------------------------------------------------

    async def step(self, row: str, branch: str, making: Making, branches: Branches) -> Json:
        """Replay a step if it is recorded, or else execute it, and return its result. Raises Refused.

        `branch` is the step's id, `row` the branch that it belongs to, and `branches` its cancellation scope.
        """
        known = self._stored.pop((branch, "action"), None)
        if known is None:
            await self._come_to_the_end(f"{making.kind} {making.name} is executed")
            known = await self._make(row, branch, making, branches)
        elif (known.kind, _way(known)) != (making.kind, _way(making)):
            raise Halted(
                f"nondeterminism: step {branch} was {known.kind} {known.name}, and now it is"
                f" {making.kind} {making.name}. A worker with the old code can resume it"
            )
        if known.status == "succeed":
            self._add_undo(branch, making, known.data, known.revision)
            try:
                return decode_result(known.data, making.returns)
            except InvalidValue as error:
                raise Halted(f"the recorded result of {making.name} in step {branch} is {error}") from None
        if known.is_unsure:
            self._add_undo(branch, making, "null", known.revision)
        raise StepRefused(known.data, known.revision)

    async def _come_to_the_end(self, event: str) -> None:
        """Wait until all branches have finished replaying. Raises Halted if recorded steps are left over."""
        turns = 0
        while self.is_repeating and turns < TURNS_MAX:
            turns += not self._computing
            await self.world.sleep(TURN_S if turns > QUICK_TURNS or self._computing else 0)
        self._check_all_used(event)

    async def listen(self, thread: Future[Result]) -> Result:
        """Wait for the next message from the thread of a blocking workflow function."""
        self._computing += 1
        try:
            return await self.world.listen(thread)
        finally:
            self._computing -= 1

    async def _make(self, row: str, branch: str, making: Making, branches: Branches) -> Step:
        """Execute a step that is not in the journal."""
        # An earlier worker may have executed it, and crashed before recording that.
        may_be_done = self.claim.start > 1 and row not in self._live
        if branches.is_closed:
            if may_be_done:
                self._add_undo(branch, making, "null", float("inf"))
            raise _Cancelled
        if self._steps >= STEPS_MAX:
            raise Halted(f"it has {STEPS_MAX} steps, which is the limit. Split it into several workflows")
        self._making += 1
        try:
            step = await self._repeat(branch, "action", making, branches, is_unsure=may_be_done)
        finally:
            self._making -= 1
        self._live.add(row)
        return step

    def _add_undo(self, branch: str, making: Making, result: str, revision: float) -> None:
        if making.undo is not None:
            self._undos.append(_Undo(branch, making.undo_name, making.undo, result, revision))

    async def _repeat(
        self,
        branch: str,
        op: Literal["action", "compensate"],
        making: Making,
        branches: Branches,
        *,
        is_unsure: bool = False,
    ) -> Step:
        """Retry an action or compensation until its outcome is definite, and record that."""
        attempts = 0
        while True:
            if self.is_leaving:
                raise Gone
            attempts += 1
            began = self.world.unix_ms()
            status: Literal["succeed", "failed"] = "succeed"
            try:
                if making.is_work:
                    with self._working():
                        result = await _uncancelled(making.make())
                else:
                    result = await branches.unless_closed(making.make())
            except (Refused, RolledBack) as error:
                if op == "action":
                    status, data = "failed", _text(error)
                    is_unsure |= attempts > 1
                    break
                failure: Exception = error
            except (NotStorable, WrongUse) as error:  # of a transaction, which was rolled back
                raise Halted(f"{making.kind} {making.name} in step {branch}: {error}") from error
            except Exception as error:
                failure = error
            else:
                data = self._to_result(result, branch, making)
                break
            pause = self._wait_after(failure, attempts, f"{branch}/{op}", making.name)
            try:
                await branches.unless_closed(pause)
            except _Cancelled:
                self._add_undo(branch, making, "null", float("inf"))
                raise
        if attempts > self._attempts_max:
            await self.persist(lambda: self._journal.report(self.claim, ""))
        step = Step(
            branch=branch,
            op=op,
            kind=making.kind,
            name=making.name,
            status=status,
            data=data,
            is_unsure=is_unsure and status == "failed",
            undo=making.undo_name if status == "succeed" or is_unsure else "",
        )
        times = Times(began, self.world.unix_ms(), attempts)
        revision = await self.persist(lambda: self._journal.store(self.claim, step, times))
        self._steps += 1
        self._bytes += len(data)
        return Step(
            **{name: getattr(step, name) for name in step.__dataclass_fields__} | {"revision": revision}
        )

    async def _wait_after(self, error: Exception, attempts: int, place: str, name: str) -> None:
        """Log a failed attempt, flag the workflow after too many, and back off."""
        text = f"{type(error).__name__}: {_text(error)}"
        logger.warning(
            "workflow %s: %s, %s, has failed %d times: %s",
            self.gid,
            place,
            name,
            attempts,
            text,
            exc_info=error,
        )
        if attempts == self._attempts_max:
            trouble = f"{place}, {name}: {attempts} failures in a row, the last one: {text}"
            await self.persist(lambda: self._journal.report(self.claim, trouble))
        await self.world.sleep(backoff_s(attempts - 1, first_s=PAUSE_S_MIN, max_s=PAUSE_S_MAX))

    def _to_data(self, value: Any, what: str, annotation: Any) -> str:
        """Serialize a result. Raises Halted if it is not JSON, or too large."""
        try:
            data = to_json(value, what, annotation)
        except NotStorable as error:
            raise Halted(str(error)) from None
        if len(data) > DATA_BYTES_MAX or self._bytes + len(data) > ALL_DATA_BYTES_MAX:
            raise Halted(
                f"{what} has {len(data)} bytes as JSON. One may have {DATA_BYTES_MAX}, and all together"
                f" {ALL_DATA_BYTES_MAX}. Store it elsewhere, and return a reference"
            )
        return data

    def _to_result(self, value: Any, branch: str, making: Making) -> str:
        try:
            return self._to_data(value, f"the result of {making.kind} {making.name}", making.returns)
        except Halted as error:
            raise _ResultLost(
                f"{error}. Step {branch} was executed, and a retry executes it again: fix the code, then run"
                f" `quorumlog tx retry {self.gid}` if that does no harm, or `tx rollback`"
            ) from None

    def _check_all_used(self, event: str) -> None:
        left = [step for step in self._stored.values() if step.op == "action"]
        if left:
            first = min(left, key=lambda step: step.revision)
            raise Halted(
                f"nondeterminism: step {first.branch} was {first.kind} {first.name}, and now {event}"
                " without it. A worker with the old code can resume it"
            )

    # --- the end --------------------------------------------------------------------------------------------

    async def _roll_back(self, reason: str) -> Ended:
        await self._come_to_the_end("its function ends")
        self.branches.close()
        while self._making:  # in a branch that the function has abandoned
            await self.world.sleep(TURN_S)
        if self._undos and not self.claim.is_aborting:
            await self.persist(lambda: self._journal.end(self.claim, "aborting", reason))
        for undo in sorted(self._undos, key=lambda undo: undo.revision, reverse=True):
            if (undo.branch, "compensate") not in self._stored:
                await self._undo(undo)
        await self.persist(lambda: self._journal.end(self.claim, "failed", reason))
        return Ended(False, reason)

    async def _undo(self, undo: _Undo) -> None:
        async def make() -> None:  # discards the result, which need not be JSON
            await undo.make(undo.result)

        making = Making("undo", undo.name, make)
        await self._repeat(undo.branch, "compensate", making, Branches())

    async def event(self, name: str, until_unix_ms: float) -> list[Json]:
        """Wait for an event, and return its value in a list; an empty list if the deadline passes first."""
        told = self._told.setdefault(name, asyncio.Event())
        while True:
            told.clear()
            data = await self.persist(lambda: self._journal.event(self.claim, name))
            if data is not None:
                return [json.loads(data)]
            if name in self.received:  # by another branch: the journal delivers it only once
                return [self.received[name]]
            left_s = (until_unix_ms - self.world.unix_ms()) / 1000
            if left_s <= 0:
                return []
            with suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, LOOK_S)):
                    await told.wait()

    def tell(self, name: str) -> None:
        """Wake the branches that wait for the event `name`."""
        if name in self._told:
            self._told[name].set()

    async def persist(self, store: Callable[[], Awaitable[Result]]) -> Result:
        """Retry a journal request until it succeeds. Raises Gone if this worker has lost the workflow."""
        while True:
            try:
                with self._working():
                    return await store()
            except Replaced:
                self._go()
            except (Unavailable, OutcomeUnknown, Rejected) as error:  # an operator may fix the cause
                logger.warning("workflow %s waits for the coordinator: %s", self.gid, error)
                if self.is_leaving:
                    self._go()
                await self.world.sleep(PAUSE_S_MIN)

    def _go(self) -> NoReturn:
        raise Gone


def raise_first(errors: Sequence[BaseException]) -> None:
    """Raise one of the errors of concurrent branches, chosen deterministically.

    An error that blocks the workflow comes first, then the earliest recorded refusal, and last the
    cancellations that those caused.
    """

    def order(error: BaseException) -> tuple[int, int]:
        if isinstance(error, _Cancelled):
            return 3, 0
        if isinstance(error, Refused):
            return 2, getattr(error, "revision", 0)
        return int(isinstance(error, Exception)), 0

    if errors:
        raise min(errors, key=order)


async def _uncancelled(waiting: Awaitable[Result]) -> Result:
    """Await user code. A cancellation that is not this task's own becomes a RuntimeError."""
    try:
        return await waiting
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("what it awaited was cancelled") from error


def _text(error: BaseException) -> str:
    """Return the message of an error, in a form that can be stored."""
    text = error.reason if isinstance(error, RolledBack) else str(error)
    return text.encode(errors="replace").decode()


def _way(step: Step | Making) -> str:
    """Return the part of a step's name that must match on replay. The host of a URL may change."""
    return urlsplit(step.name).path if step.kind == "post" else step.name


class _ResultLost(Halted):
    """A step was executed, but its result cannot be stored."""
