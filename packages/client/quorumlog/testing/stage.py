"""One run of a workflow, with the faults that a test wants: processes die, steps fail or refuse.

Each step has four events: it begins, it is made, its outcome is sent, it is stored. The end of
the workflow has the last two. At any of them the process can die. Another one then continues, a while later.
"""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple, TypeAlias, TypeVar
from unittest.mock import patch

from ..barrier import Json
from ..errors import Refused
from ..http import Reply
from ..responses import Response
from ..workflows import SyncWorkflow, SyncWorkflows, Workflow, Workflows, blocking
from ..workflows.execution import Branches, Execution, Making
from ..workflows.journal import NO_LIMITS, Claim, Ended, Found, Limits, News, Schedule, Step, Stop, Times
from ..workflows.models import restored_arguments
from ..workflows.run import Run
from .clocks import Clocks, Dice, in_step
from .virtual_loop import VirtualLoop, run_virtually

Result = TypeVar("Result")

GID: Final = "test-1"
ABSENCE_S: Final = 43_139.7
"""Between the death of a process and the next one. Half a day, less a minute and a second, shows who decides
by the clock."""
STARTS_MAX: Final = 10
FAILURES_MAX: Final = 8
"""More than the faults of a test cause."""
TURNS_MAX: Final = 100_000
"""Of the event loop between two events: a step may ask every second for a day whether something has come."""
BEGAN_UNIX_S: Final = 1_700_000_000.0

Service: TypeAlias = Callable[[Mapping[str, str], bytes], Response | Awaitable[Response]]
"""Takes the query and the body of a call, such as `functools.partial(answer_call, connect, work)`."""

Kind: TypeAlias = Literal["dies", "refuses", "fails", "is late", "is lost"]


class Fault(NamedTuple):
    """What goes wrong at the event with this number."""

    at: int
    kind: Kind


class Event(NamedTuple):
    text: str
    place: str
    """In which workflow, and at which of its steps."""
    is_step: bool = False
    """Whether a step begins, which can refuse, or fail before it does anything."""
    is_sent: bool = False
    """Whether it goes to another service, and can be under way for long."""
    is_made: bool = False
    """Whether a step was made, and its answer can get lost."""


class Died(BaseException):
    """The process has died. Whatever it still does has no effect."""


class Hopeless(BaseException):
    """A step fails again and again without a fault of the test."""


class Stage:
    """Implements the journal and the world of the engine."""

    def __init__(
        self,
        faults: Iterable[Fault],
        services: Mapping[str, Service],
        events: Mapping[str, Json],
        *,
        is_saga: bool,
    ) -> None:
        self._faults = {fault.at: fault.kind for fault in faults}
        self._services = services
        self.told = events
        self._is_saga = is_saga
        self.events: list[Event] = []
        self.story: list[str] = []
        self.clocks = Clocks(self._unix_s)
        self._is_dead = False
        self._refuses: set[str] = set()
        """Steps that refuse when they are called again."""
        self._late: dict[str, Callable[[], Awaitable[Json]]] = {}
        """Calls that are still under way."""
        self._kept: dict[str, _Kept] = {}
        """The workflow, and others that it runs."""
        self._failure: Exception | None = None
        """The last one of a step."""
        self.awaited: list[str] = []
        """What is awaited, and never comes."""
        self._loop: asyncio.AbstractEventLoop | None = None
        """Threads ask it for the time, too."""

    async def play(self, function: Callable[..., Awaitable[Any]], arguments: Sequence[Any]) -> Ended:
        """Run the function, in one process after the other, until it has ended."""
        self._loop = asyncio.get_running_loop()
        self._limit_turns()
        for start in range(STARTS_MAX):
            if start:
                await asyncio.sleep(ABSENCE_S)
                self.story.append("    another process continues half a day later")
            self._is_dead = False
            self.clocks.dice = Dice(start)
            with suppress(Died):
                ended = await self.run(GID, function, arguments)
                for name, make in self._late.items():
                    self.story.append(f"    {name} arrives only now")
                    with suppress(Exception):  # nobody hears of it
                        await _in_step(make)
                return ended
            left = asyncio.all_tasks() - {asyncio.current_task()}
            for task in left:
                task.cancel()
            await asyncio.gather(*left, return_exceptions=True)
        raise Hopeless(f"it has not ended after {STARTS_MAX} starts")

    async def run(
        self,
        gid: str,
        function: Callable[..., Awaitable[Any]],
        positional: Sequence[Any],
        named: Mapping[str, Any] = MappingProxyType({}),
    ) -> Ended:
        """Run a workflow once, or continue it, unless it has ended."""
        kept = self._kept.setdefault(gid, _Kept(Claim(gid, 0, 0, "", "", ())))
        async with kept.runs:
            if kept.ended is None:
                kept.claim = kept.claim._replace(start=kept.claim.start + 1, steps=[*kept.steps])
                execution = _Observed(kept.claim, self, is_saga=self._is_saga)
                token = in_step.set(False)
                try:
                    await execution.run(partial(function, Run(execution), *positional, **named))
                finally:
                    in_step.reset(token)
        assert kept.ended is not None
        return kept.ended

    @contextmanager
    def running_others(self) -> Iterator[None]:
        """Run the workflows here that others run, in whatever way."""

        async def result(flows: Workflows, gid: str, name: str, arguments: str, limits: Limits) -> Ended:
            function = flows._functions[name]
            positional, named = restored_arguments(function, *json.loads(arguments))
            return await self.run(gid, function, positional, named)

        with (
            patch.multiple(Workflows, result=result, start=result, open_journal=self),
            patch.object(SyncWorkflows, "opened", lambda flows: flows._flows),
            patch.object(blocking, "_begin", self._run_for_thread),
        ):
            yield

    def _run_for_thread(self, coroutine: Coroutine[Any, Any, Result]) -> Future[Result]:
        """Run a coroutine to its end for code that blocks. The event loop around that stands still."""
        ended: Future[Result] = Future()
        around, running = self._loop, asyncio._get_running_loop()
        assert isinstance(around, VirtualLoop)

        async def run() -> Result:
            self._loop = asyncio.get_running_loop()
            try:
                return await coroutine
            finally:
                around.set_time(self._loop.time())
                self._loop = around

        asyncio._set_running_loop(None)
        try:
            ended.set_result(run_virtually(run(), around.time()))
        except BaseException as error:
            ended.set_exception(error)
        finally:
            asyncio._set_running_loop(running)
        return ended

    def _limit_turns(self) -> None:
        if isinstance(self._loop, VirtualLoop):
            self._loop.limit_turns(TURNS_MAX)

    def _happens(self, event: Event) -> Kind | None:
        """Note an event, and return what goes wrong then. Raises Died."""
        if self._is_dead:
            raise Died
        self._limit_turns()
        kind = self._faults.get(len(self.events))
        self.events.append(event)
        self.story.append(f"    {event.text}")
        if kind == "dies":
            self._is_dead = True
            self.story[-1] += " <- here the process dies"
            raise Died
        return kind

    async def make(
        self, name: str, place: str, make: Callable[[], Awaitable[Json]], *, may_refuse: bool, is_sent: bool
    ) -> Json:
        kind = self._happens(Event(f"{name} begins", place, is_step=may_refuse, is_sent=is_sent))
        if kind == "refuses" or name in self._refuses:
            self.story[-1] += " <- it refuses"
            raise Refused("the test lets it refuse")
        if kind == "fails":
            self.story[-1] += " <- it fails before it does anything, and then refuses"
            self._refuses.add(name)
            raise ConnectionError("the test lets it fail")
        if kind == "is late":
            self.story[-1] += " <- no answer comes, so it is called again, and then refuses"
            self._refuses.add(name)
            self._late[name] = make
            raise ConnectionError("the test lets it be late")
        try:
            result = await _in_step(make)
        except Exception as error:
            self.story.append(f"    {name}: {type(error).__name__}: {error}")
            if self.story[-4:-2] == self.story[-2:]:  # again and again
                del self.story[-2:]
            self._failure = error
            raise
        if self._happens(Event(f"{name} is done", place, is_made=may_refuse)) == "is lost":
            self.story[-1] += " <- nobody hears of it, so it is called again"
            raise ConnectionError("the test loses the answer")
        return result

    # The world

    def _unix_s(self) -> float:
        assert self._loop is not None
        return BEGAN_UNIX_S + self._loop.time()

    def unix_ms(self) -> int:
        return round(self._unix_s() * 1000)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def call(self, function: Callable[[], Any]) -> Any:
        result = (_method_of_another(function) or function)()
        return await result if inspect.isawaitable(result) else result

    async def listen(self, thread: Future[Result]) -> Result:
        return thread.result()  # time stands still until it is in a step, so each run is the same

    async def post(self, url: str, params: Mapping[str, str], payload: str) -> Reply:
        if url not in self._services:
            raise Hopeless(f"nobody answers at {url}: name it in `services`")
        answer = self._services[url](params, payload.encode())
        response = await answer if inspect.isawaitable(answer) else answer
        return Reply(response.status, response.body)

    # The journal

    async def begin(self, gid: str, function: str, arguments: str, limits: Limits = NO_LIMITS) -> Found:
        return self._kept[gid].claim

    async def schedule(
        self, name: str, when: Schedule, function: str, arguments: str, limits: Limits = NO_LIMITS
    ) -> None:
        pass

    async def unschedule(self, name: str) -> None:
        pass

    async def claim(self, gid: str) -> Found:
        return self._kept[gid].claim

    async def store(self, claim: Claim, step: Step, times: Times) -> int:
        what = f"the {'outcome' if step.status == 'succeed' else 'refusal'} of {step.name}"
        place = f"{claim.gid}/{step.branch}"
        self._happens(Event(f"{what} is sent to the journal", place))
        steps = self._kept[claim.gid].steps
        steps.append(replace(step, revision=len(steps) + 1))
        self._happens(Event(f"{what} is stored", place))
        return len(steps)

    async def end(self, claim: Claim, status: Literal["succeed", "aborting", "failed"], text: str) -> None:
        what = "the decision to undo all steps" if status == "aborting" else "the end"
        self._happens(Event(f"{what} is sent to the journal", claim.gid))
        kept = self._kept[claim.gid]
        if status == "aborting":
            kept.claim = kept.claim._replace(rollback_reason=text, is_aborting=True)
        else:
            kept.ended = Ended(status == "succeed", text)
        self._happens(Event(f"{what} is stored", claim.gid))

    async def report(self, claim: Claim, trouble: str, stop: Stop = "") -> None:
        if trouble and not stop:
            raise Hopeless(trouble) from self._failure

    async def send(self, gid: str, event: str, data: str) -> None:
        pass

    async def cancel(self, gid: str, reason: str) -> None:
        pass

    async def event(self, claim: Claim, event: str) -> str | None:
        return json.dumps(self.told[event]) if event in self.told else None

    async def renew(self, waits: Iterable[str], own: Sequence[str] = (), *, wait: bool = False) -> News:
        return News((), (), ())

    async def leave(self) -> None:
        pass


async def _in_step(make: Callable[[], Awaitable[Json]]) -> Json:
    """Make a step, which may read clocks."""
    token = in_step.set(True)
    try:
        return await make()
    finally:
        in_step.reset(token)


@dataclass
class _Kept:
    """What the journal has of a workflow."""

    claim: Claim
    steps: list[Step] = field(default_factory=list)
    ended: Ended | None = None
    runs: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Several steps may run the same workflow. All but the first wait for its result."""


def _method_of_another(function: Callable[[], Any]) -> Callable[[], Any] | None:
    """Return the asynchronous form of a method of a plain workflow. So others can go on meanwhile."""
    # Most methods of a `SyncWorkflow` wrap those of its `Workflow`.
    method = inspect.unwrap(function.func if isinstance(function, partial) else function)
    another = getattr(method, "__self__", None)
    if isinstance(another, SyncWorkflow):
        another = another._workflow
    if not isinstance(another, Workflow):
        return None
    here = getattr(another, method.__name__)
    return partial(here, *function.args, **function.keywords) if isinstance(function, partial) else here


class _Observed(Execution):
    """Tells the stage when a step begins and is made."""

    def __init__(self, claim: Claim, stage: Stage, *, is_saga: bool) -> None:
        super().__init__(claim, stage, stage, FAILURES_MAX)
        self._stage = stage
        self._is_saga = is_saga

    async def event(self, name: str, until_unix_ms: float) -> list[Json]:
        if name in self._stage.told:
            return await super().event(name, until_unix_ms)
        if until_unix_ms == float("inf"):
            self._stage.awaited.append(name)
            await asyncio.Event().wait()
        await asyncio.sleep((until_unix_ms - self._stage.unix_ms()) / 1000)
        return []

    async def _repeat(
        self,
        branch: str,
        op: Literal["action", "compensate"],
        making: Making,
        branches: Branches,
        *,
        is_unsure: bool = False,
    ) -> Step:
        name = making.name if op == "action" else f"{making.name} (undo)"

        async def observed() -> Json:
            is_call = op == "action" and making.kind in ("step", "transaction", "post")
            is_sent = is_call and making.kind == "post"
            place = f"{self.gid}/{branch}"
            return await self._stage.make(name, place, making.make, may_refuse=is_call, is_sent=is_sent)

        # A saga also compensates the step that has refused.
        is_unsure |= self._is_saga
        return await super()._repeat(
            branch, op, making._replace(make=observed), branches, is_unsure=is_unsure
        )
