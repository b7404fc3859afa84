# Runs a workflow once, from its beginning to its end, or until this process cannot go on.
#
# The function begins anew each time. A step that has an outcome in the journal is not made again: its caller
# gets what was stored. So the function comes to where the last process was, if it takes the same way. Each
# step is therefore compared with the stored one before anything is done.
#
#   the function                                then
#   ------------------------------------------  -----------------------------------------------------------
#   returns                                     the workflow has succeeded
#   raises Refused                              its steps are undone, the last one first, and it has failed
#   raises anything else, or takes another way  it waits for a process with other code, or for a person
#
# Nothing here knows of sockets, threads or wall clocks: `World` has them.

from __future__ import annotations

import asyncio
import json
import logging
import random
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, Literal, NamedTuple, NoReturn, Protocol, TypeVar
from urllib.parse import urlsplit

from ..barrier import Json
from ..databases import WrongUse
from ..errors import NeedsAttention, OutcomeUnknown, Refused, Rejected, RolledBack, Unavailable
from ..http import Reply
from ..values import NotStorable, to_json
from .journal import Claim, Ended, Journal, Replaced, Step, Stop, Times

Result = TypeVar("Result")

PAUSE_S_MIN: Final = 0.5
PAUSE_S_MAX: Final = 60.0
LOOK_S: Final = 60.0
"""How often to look for an event of which no news has come."""
DATA_BYTES_MAX: Final = 400_000
"""Of one result. The coordinator takes requests of 1 MiB, in which each quote of the JSON has two bytes."""
ALL_DATA_BYTES_MAX: Final = 6 << 20
"""Of all results of a workflow. Who continues it gets them in one answer."""
STEPS_MAX: Final = 10_000
TURNS_MAX: Final = 1_000
"""Looks at other branches. Those that go the same way as before have taken all their steps then."""
QUICK_TURNS: Final = 100
"""So many without a pause. After them, a branch may wait for the result of another workflow."""
TURN_S: Final = 0.005
WAIT: Final[ContextVar[Callable[[Awaitable[Any]], Awaitable[Any]]]] = ContextVar(
    "wait", default=lambda workflow: workflow
)
"""How the code that runs here waits for a workflow that has not ended."""

logger = logging.getLogger("quorumlog.workflows")


class World(Protocol):
    # What a workflow needs beside the journal.

    def unix_ms(self) -> int: ...
    async def sleep(self, seconds: float) -> None: ...
    # Return the result of a function that may block, or return a coroutine.
    async def call(self, function: Callable[[], Any]) -> Any: ...

    # Wait until the thread of a plain function says something.
    async def listen(self, thread: Future[Result]) -> Result: ...

    # Call a participant, once.
    async def post(self, url: str, params: Mapping[str, str], payload: str) -> Reply: ...


class Halted(Exception):
    """The workflow cannot go on: the code has changed, or a result cannot be stored."""


class Gone(BaseException):
    """This process may not go on with the workflow. No `except Exception` in a workflow catches it."""


class _Cancelled(BaseException):
    """The workflow is to be rolled back. Likewise."""


class Branches:
    # Rows of steps side by side. Once they are closed, none makes a further step.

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
        # Wait for something other than work, unless no further step may follow it.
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
    # A step or a write, which should end before this process does.

    waits = 0
    """For so many other workflows, which may take long."""

    async def wait(self, workflow: Awaitable[Result]) -> Result:
        self.waits += 1
        try:
            return await workflow
        finally:
            self.waits -= 1


class StepRefused(Refused):
    # A step has refused.

    def __init__(self, reason: str, revision: int) -> None:
        super().__init__(reason)
        self.revision = revision


class _Undo(NamedTuple):
    branch: str
    name: str
    make: Callable[[Json], Awaitable[Json]]
    result: Json
    revision: float
    """When its step was stored; later than all others if it was not."""


class Making(NamedTuple):
    # What a step does.

    kind: str
    name: str
    make: Callable[[], Awaitable[Json]]
    undo: Callable[[Json], Awaitable[Json]] | None = None
    """Gets the result of the step; None if that is unknown."""
    undo_name: str = ""
    is_work: bool = True
    """Whether this process should wait for it when it ends."""


class Execution:
    def __init__(self, claim: Claim, journal: Journal, world: World, attempts_max: int) -> None:
        # `attempts_max`: after so many failures of a step, a person is told. It is repeated all the same.
        self.claim = claim
        self.gid = claim.gid
        self.world = world
        self._journal = journal
        self._attempts_max = attempts_max
        self._stored = {(step.branch, step.op): step for step in claim.steps}
        """What the function has not come to yet."""
        self._bytes = sum(len(step.data) for step in claim.steps)
        self._steps = len(claim.steps)
        self._undos: list[_Undo] = []
        self._live: set[str] = set()
        """The rows of steps in which this process has made one."""
        self.is_leaving = False
        """Whether this process ends, and begins no further step."""
        self.branches = Branches()
        if claim.is_aborting:
            self.branches.close()
        events = (step for step in claim.steps if step.kind == "event" and step.data != "[]")
        self.received: dict[str, Json] = {step.name: json.loads(step.data)[0] for step in events}
        """What the function was told, by name."""
        self._told: dict[str, asyncio.Event] = {}
        """Events for which the function waits."""
        self._under_way: set[_Work] = set()
        self.rows: set[asyncio.Task[Any]] = set()
        """Those side by side that have not ended. The function may have left them."""
        self._making = 0
        """The number of steps whose outcome is not clear."""
        self._computing = 0
        """The number of threads whose functions are between two steps."""

    async def run(self, function: Callable[[], Awaitable[Any]]) -> Ended:
        # Run the function, and store the end. Raises Gone, and whatever stops the workflow.
        try:
            try:
                result = await _uncancelled(function())
                await self._come_to_the_end("its function returns")
                data = "" if self.claim.is_aborting else self._to_data(result, "the result of the workflow")
            except (Refused, RolledBack, _Cancelled) as error:
                reason = _text(error)
                return await self._roll_back(self.claim.rollback_reason or reason)
            except Exception as error:
                if not self.claim.is_aborting or isinstance(error, Halted):
                    raise
            if self.claim.is_aborting:  # it had no further step at which to notice that
                return await self._roll_back(self.claim.rollback_reason)
        except Exception as error:
            where: Stop = "everywhere" if isinstance(error, _ResultLost) else "here"
            text = _text(error) if isinstance(error, Halted) else f"{type(error).__name__}: {_text(error)}"
            logger.error(
                "workflow %s stops, and needs attention: %s",
                self.gid,
                text,
                exc_info=None if isinstance(error, Halted) else error,  # perhaps nobody waits for it
            )
            await self.persist(lambda: self._journal.report(self.claim, text, where))
            if isinstance(error, Halted):
                raise NeedsAttention(self.gid, text) from error.__cause__
            raise
        await self.persist(lambda: self._journal.end(self.claim, "succeed", data))
        return Ended(True, data)

    @property
    def is_repeating(self) -> bool:
        # Whether the function is still where an earlier process was before.
        return self.has_more("")

    def has_more(self, row: str) -> bool:
        # Whether an earlier process has made further steps in a row.
        return any(op == "action" and branch.startswith(row) for branch, op in self._stored)

    def has_waited(self, event: str, place: str, next_place: str, *, is_timed: bool) -> bool:
        # Whether an earlier process has waited for an event at this place. Else another branch had it.
        step = self._stored.get((place, "action"))
        if is_timed and step is not None and step.kind == "timer":
            step = self._stored.get((next_place, "action"))
            if step is None:
                return True
        return step is not None and (step.kind, step.name) == ("event", event)

    @property
    def is_busy(self) -> bool:
        # Whether it does more than wait.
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
            with suppress(ValueError):  # whoever destroys an unfinished coroutine has another context
                WAIT.reset(token)

    # --- steps ----------------------------------------------------------------------------------------------

    async def step(self, row: str, branch: str, making: Making, branches: Branches) -> Json:
        # Return the result of a step, which is made only if there is none yet. `row`: the steps that follow
        # each other, beside those of other `branches`; `branch`: the place of this one. Raises Refused.
        known = self._stored.pop((branch, "action"), None)
        if known is None:
            await self._come_to_the_end(f"{making.kind} {making.name} is made")
            known = await self._make(row, branch, making, branches)
        elif (known.kind, _way(known)) != (making.kind, _way(making)):
            raise Halted(
                f"the code has changed: step {branch} was {known.kind} {known.name}, and now it is"
                f" {making.kind} {making.name}. A process with the old code can continue"
            )
        if known.status == "succeed":
            result = json.loads(known.data)
            self._add_undo(branch, making, result, known.revision)
            return result
        if known.is_unsure:
            self._add_undo(branch, making, None, known.revision)
        raise StepRefused(known.data, known.revision)

    async def _come_to_the_end(self, event: str) -> None:
        # Wait until other branches have their stored steps, too. Only then it is known what comes next.
        turns = 0
        while self.is_repeating and turns < TURNS_MAX:
            turns += not self._computing
            await self.world.sleep(TURN_S if turns > QUICK_TURNS or self._computing else 0)
        self._check_all_used(event)

    async def listen(self, thread: Future[Result]) -> Result:
        # Wait until the thread of a plain function says something.
        self._computing += 1
        try:
            return await self.world.listen(thread)
        finally:
            self._computing -= 1

    async def _make(self, row: str, branch: str, making: Making, branches: Branches) -> Step:
        # An earlier process may have made it, and ended before it could store that.
        may_be_done = self.claim.start > 1 and row not in self._live
        if branches.is_closed:
            if may_be_done:
                self._add_undo(branch, making, None, float("inf"))
            raise _Cancelled
        if self._steps >= STEPS_MAX:
            raise Halted(f"it has {STEPS_MAX} steps, the most that it may have. Divide it")
        self._making += 1
        try:
            step = await self._repeat(branch, "action", making, branches, is_unsure=may_be_done)
        finally:
            self._making -= 1
        self._live.add(row)
        return step

    def _add_undo(self, branch: str, making: Making, result: Json, revision: float) -> None:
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
        # Make a step until its outcome is clear, and store that.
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
                self._add_undo(branch, making, None, float("inf"))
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
        pause_s = min(PAUSE_S_MIN * 2.0 ** min(attempts - 1, 10), PAUSE_S_MAX)
        await self.world.sleep(pause_s * random.uniform(0.5, 1))

    def _to_data(self, value: Any, what: str) -> str:
        # Raises Halted.
        try:
            data = to_json(value, what)
        except NotStorable as error:
            raise Halted(str(error)) from None
        if len(data) > DATA_BYTES_MAX or self._bytes + len(data) > ALL_DATA_BYTES_MAX:
            raise Halted(
                f"{what} has {len(data)} bytes as JSON. One may have {DATA_BYTES_MAX}, and all together"
                f" {ALL_DATA_BYTES_MAX}. Store it elsewhere, and return where"
            )
        return data

    def _to_result(self, value: Any, branch: str, making: Making) -> str:
        try:
            return self._to_data(value, f"the result of {making.kind} {making.name}")
        except Halted as error:
            raise _ResultLost(
                f"{error}. Step {branch} was made, and would be made again: change the code, and then say"
                f" `quorumlog tx retry {self.gid}` if that does no harm, or `tx rollback`"
            ) from None

    def _check_all_used(self, event: str) -> None:
        left = [step for step in self._stored.values() if step.op == "action"]
        if left:
            first = min(left, key=lambda step: step.revision)
            raise Halted(
                f"the code has changed: step {first.branch} was {first.kind} {first.name}, and now {event}"
                " without it. A process with the old code can continue"
            )

    # --- the end --------------------------------------------------------------------------------------------

    async def _roll_back(self, reason: str) -> Ended:
        await self._come_to_the_end("its function ends")
        self.branches.close()
        while self._making:  # in a row that the function has left
            await self.world.sleep(TURN_S)
        if self._undos and not self.claim.is_aborting:
            await self.persist(lambda: self._journal.end(self.claim, "aborting", reason))
        for undo in sorted(self._undos, key=lambda undo: undo.revision, reverse=True):
            if (undo.branch, "compensate") not in self._stored:
                await self._undo(undo)
        await self.persist(lambda: self._journal.end(self.claim, "failed", reason))
        return Ended(False, reason)

    async def _undo(self, undo: _Undo) -> None:
        async def make() -> None:  # whatever it returns
            await undo.make(undo.result)

        making = Making("undo", undo.name, make)
        await self._repeat(undo.branch, "compensate", making, Branches())

    async def event(self, name: str, until_unix_ms: float) -> list[Json]:
        # Return what the workflow is told, in a list; an empty one if it is not told until then.
        told = self._told.setdefault(name, asyncio.Event())
        while True:
            told.clear()
            data = await self.persist(lambda: self._journal.event(self.claim, name))
            if data is not None:
                return [json.loads(data)]
            if name in self.received:  # by another branch: the journal tells it only once
                return [self.received[name]]
            left_s = (until_unix_ms - self.world.unix_ms()) / 1000
            if left_s <= 0:
                return []
            with suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, LOOK_S)):
                    await told.wait()

    def tell(self, name: str) -> None:
        # Say that there is an event.
        if name in self._told:
            self._told[name].set()

    async def persist(self, store: Callable[[], Awaitable[Result]]) -> Result:
        # Store something in the journal, however long that takes. Raises Gone if another process runs
        # the workflow.
        while True:
            try:
                with self._working():
                    return await store()
            except Replaced:
                self._go()
            except (Unavailable, OutcomeUnknown, Rejected) as error:  # an operator may change the reason
                logger.warning("workflow %s waits for the coordinator: %s", self.gid, error)
                if self.is_leaving:
                    self._go()
                await self.world.sleep(PAUSE_S_MIN)

    def _go(self) -> NoReturn:
        raise Gone


def raise_first(errors: Sequence[BaseException]) -> None:
    # Raise what has ended branches, always the same: what stops the workflow, or the refusal that was stored
    # first. Others were only told to stop.

    def order(error: BaseException) -> tuple[int, int]:
        if isinstance(error, _Cancelled):
            return 3, 0
        if isinstance(error, Refused):
            return 2, getattr(error, "revision", 0)
        return int(isinstance(error, Exception)), 0

    if errors:
        raise min(errors, key=order)


async def _uncancelled(waiting: Awaitable[Result]) -> Result:
    # Wait for the code of a user. If that awaits something that is cancelled, this task goes on.
    try:
        return await waiting
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("what it awaited was cancelled") from error


def _text(error: BaseException) -> str:
    # Return what an error says, so that it can be stored.
    text = error.reason if isinstance(error, RolledBack) else str(error)
    return text.encode(errors="replace").decode()


def _way(step: Step | Making) -> str:
    # Return what must be the same when a workflow is continued. A service may have moved to another host.
    return urlsplit(step.name).path if step.kind == "post" else step.name


class _ResultLost(Halted):
    """A step was made, but its result cannot be stored."""
