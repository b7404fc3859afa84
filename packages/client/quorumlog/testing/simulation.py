"""One simulated run of a workflow with injected faults: workers crash, and steps fail or refuse.

Each step has four events: it begins, it finishes, its outcome is sent to the journal, and that is stored. The
end of the workflow has the last two. The worker can crash at any event, and another one resumes later.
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
from ..values import result_type
from ..workflows import SyncWorkflow, SyncWorkflows, Workflow, Workflows, blocking
from ..workflows.arguments import decode_arguments
from ..workflows.execution import Branches, Execution, Making
from ..workflows.journal import NO_LIMITS, Claim, Ended, Found, Limits, News, Schedule, Step, Stop, Times
from ..workflows.run import Run
from .clocks import BiasedRandom, Clocks, in_step
from .virtual_loop import VirtualLoop, run_virtually

Result = TypeVar("Result")

GID: Final = "test-1"
DOWNTIME_S: Final = 43_139.7
"""The time from a crash to the next worker. Half a day less a minute changes the hour, minute and second,
which exposes code that branches on the clock."""
STARTS_MAX: Final = 10
FAILURES_MAX: Final = 8
"""Failures of one step after which a run is given up. Injected faults cause fewer."""
TURNS_MAX: Final = 100_000
"""Iterations of the event loop between two events: enough for a step that polls every second for a day."""
BEGAN_UNIX_S: Final = 1_700_000_000.0

Service: TypeAlias = Callable[[Mapping[str, str], bytes], Response | Awaitable[Response]]
"""Takes the query and the body of a call, such as `functools.partial(answer_call, connect, work)`."""

Kind: TypeAlias = Literal["crash", "refusal", "failure", "late call", "lost response"]


class Fault(NamedTuple):
    """A fault to inject at the event with the index `at`."""

    at: int
    kind: Kind


class Event(NamedTuple):
    """A point in a run at which a fault can be injected."""

    text: str
    step_id: str
    """The id of the workflow, and of the step if there is one."""
    is_step: bool = False
    """Whether a step begins here, and so can refuse, or fail before it has any effect."""
    is_sent: bool = False
    """Whether this is a call to another service, which the network can delay."""
    is_finished: bool = False
    """Whether a step has just finished, and its response can be lost."""


class Crashed(BaseException):
    """The simulated worker has crashed. Nothing that it still does has any effect."""


class CannotFinish(BaseException):
    """The workflow cannot finish, for a reason other than an injected fault."""


class Simulation:
    """Implements the engine's `Journal` and `World` in memory, injects faults, and records a trace."""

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
        self.sent_events = events
        self._is_saga = is_saga
        self.events: list[Event] = []
        self.trace: list[str] = []
        self.clocks = Clocks(self._unix_s)
        self._is_dead = False
        self._refuses: set[str] = set()
        """Steps that refuse when they are called again."""
        self._late: dict[str, Callable[[], Awaitable[Json]]] = {}
        """Delayed calls, which arrive after the workflow has ended."""
        self._records: dict[str, _Record] = {}
        """The journal of the workflow and of its child workflows, by id."""
        self._failure: Exception | None = None
        """The last exception that a step raised."""
        self.awaited: list[str] = []
        """The names of events that the workflow awaits, but that never arrive."""
        self._loop: asyncio.AbstractEventLoop | None = None
        """Stored because other threads read its clock too."""

    async def run_to_end(self, function: Callable[..., Awaitable[Any]], arguments: Sequence[Any]) -> Ended:
        """Run the workflow to its end, with a new worker after each crash."""
        self._loop = asyncio.get_running_loop()
        self._limit_turns()
        for start in range(STARTS_MAX):
            if start:
                await asyncio.sleep(DOWNTIME_S)
                self.trace.append("    another worker resumes half a day later")
            self._is_dead = False
            self.clocks.random_source = BiasedRandom(start)
            with suppress(Crashed):
                ended = await self.run(GID, function, arguments)
                for name, make in self._late.items():
                    self.trace.append(f"    {name} arrives only now")
                    with suppress(Exception):  # the caller is gone
                        await _in_step(make)
                return ended
            left = asyncio.all_tasks() - {asyncio.current_task()}
            for task in left:
                task.cancel()
            await asyncio.gather(*left, return_exceptions=True)
        raise CannotFinish(f"it has not ended after {STARTS_MAX} starts")

    async def run(
        self,
        gid: str,
        function: Callable[..., Awaitable[Any]],
        positional: Sequence[Any],
        named: Mapping[str, Any] = MappingProxyType({}),
    ) -> Ended:
        """Start or resume a workflow, unless it has ended, and return its outcome."""
        record = self._records.setdefault(gid, _Record(Claim(gid, 0, 0, "", "", ())))
        async with record.runs:
            if record.ended is None:
                record.claim = record.claim._replace(start=record.claim.start + 1, steps=[*record.steps])
                execution = _Observed(record.claim, self, is_saga=self._is_saga)
                token = in_step.set(False)
                try:
                    await execution.run(
                        partial(function, Run(execution), *positional, **named), result_type(function)
                    )
                finally:
                    in_step.reset(token)
        assert record.ended is not None
        return record.ended

    @contextmanager
    def running_children(self) -> Iterator[None]:
        """Redirect child workflows into this simulation, however they are started."""

        async def result(flows: Workflows, gid: str, name: str, arguments: str, limits: Limits) -> Ended:
            function = flows._functions[name]
            positional, named = decode_arguments(function, arguments)
            return await self.run(gid, function, positional, named)

        with (
            patch.multiple(Workflows, result=result, start=result, open_journal=self),
            patch.object(SyncWorkflows, "opened", lambda flows: flows._flows),
            patch.object(blocking, "_begin", self._run_for_thread),
        ):
            yield

    def _run_for_thread(self, coroutine: Coroutine[Any, Any, Result]) -> Future[Result]:
        """Run a coroutine to completion for blocking code. The outer event loop is suspended meanwhile."""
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

    def _reach(self, event: Event) -> Kind | None:
        """Record an event, and return the fault to inject there, if any. Raises Crashed for a crash."""
        if self._is_dead:
            raise Crashed
        self._limit_turns()
        kind = self._faults.get(len(self.events))
        self.events.append(event)
        self.trace.append(f"    {event.text}")
        if kind == "crash":
            self._is_dead = True
            self.trace[-1] += " <- the worker crashes here"
            raise Crashed
        return kind

    async def make(
        self, name: str, step_id: str, make: Callable[[], Awaitable[Json]], *, may_refuse: bool, is_sent: bool
    ) -> Json:
        """Execute one attempt of a step, with the faults that are due before and after it."""
        kind = self._reach(Event(f"{name} begins", step_id, is_step=may_refuse, is_sent=is_sent))
        if kind == "refusal" or name in self._refuses:
            self.trace[-1] += " <- it refuses"
            raise Refused("refusal injected by the test")
        if kind == "failure":
            self.trace[-1] += " <- it fails before it does anything, and then refuses"
            self._refuses.add(name)
            raise ConnectionError("failure injected by the test")
        if kind == "late call":
            self.trace[-1] += " <- the call is delayed, so it is retried, and then refuses"
            self._refuses.add(name)
            self._late[name] = make
            raise ConnectionError("delay injected by the test")
        try:
            result = await _in_step(make)
        except Exception as error:
            self.trace.append(f"    {name}: {type(error).__name__}: {error}")
            if self.trace[-4:-2] == self.trace[-2:]:  # collapse identical retries
                del self.trace[-2:]
            self._failure = error
            raise
        if self._reach(Event(f"{name} is done", step_id, is_finished=may_refuse)) == "lost response":
            self.trace[-1] += " <- the response is lost, so it is retried"
            raise ConnectionError("lost response injected by the test")
        return result

    # `World`

    def _unix_s(self) -> float:
        assert self._loop is not None
        return BEGAN_UNIX_S + self._loop.time()

    def unix_ms(self) -> int:
        return round(self._unix_s() * 1000)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def call(self, function: Callable[[], Any]) -> Any:
        result = (_child_workflow_method(function) or function)()
        return await result if inspect.isawaitable(result) else result

    async def listen(self, thread: Future[Result]) -> Result:
        return thread.result()  # block until the thread reaches a step, so that runs are deterministic

    async def post(self, url: str, params: Mapping[str, str], payload: str) -> Reply:
        if url not in self._services:
            raise CannotFinish(f"nobody answers at {url}: name it in `services`")
        answer = self._services[url](params, payload.encode())
        response = await answer if inspect.isawaitable(answer) else answer
        return Reply(response.status, response.body)

    # `Journal`

    async def begin(self, gid: str, function: str, arguments: str, limits: Limits = NO_LIMITS) -> Found:
        return self._records[gid].claim

    async def schedule(
        self, name: str, when: Schedule, function: str, arguments: str, limits: Limits = NO_LIMITS
    ) -> None:
        pass

    async def unschedule(self, name: str) -> None:
        pass

    async def claim(self, gid: str) -> Found:
        return self._records[gid].claim

    async def store(self, claim: Claim, step: Step, times: Times) -> int:
        what = f"the {'outcome' if step.status == 'succeed' else 'refusal'} of {step.name}"
        step_id = f"{claim.gid}/{step.branch}"
        self._reach(Event(f"{what} is sent to the journal", step_id))
        steps = self._records[claim.gid].steps
        steps.append(replace(step, revision=len(steps) + 1))
        self._reach(Event(f"{what} is stored", step_id))
        return len(steps)

    async def end(self, claim: Claim, status: Literal["succeed", "aborting", "failed"], text: str) -> None:
        what = "the decision to roll back" if status == "aborting" else "the end"
        self._reach(Event(f"{what} is sent to the journal", claim.gid))
        record = self._records[claim.gid]
        if status == "aborting":
            record.claim = record.claim._replace(rollback_reason=text, is_aborting=True)
        else:
            record.ended = Ended(status == "succeed", text)
        self._reach(Event(f"{what} is stored", claim.gid))

    async def report(self, claim: Claim, trouble: str, stop: Stop = "") -> None:
        if trouble and not stop:
            raise CannotFinish(trouble) from self._failure

    async def send(self, gid: str, event: str, data: str) -> None:
        pass

    async def cancel(self, gid: str, reason: str) -> None:
        pass

    async def event(self, claim: Claim, event: str) -> str | None:
        return json.dumps(self.sent_events[event]) if event in self.sent_events else None

    async def renew(self, waits: Iterable[str], own: Sequence[str] = (), *, wait: bool = False) -> News:
        return News((), (), ())

    async def leave(self) -> None:
        pass


async def _in_step(make: Callable[[], Awaitable[Json]]) -> Json:
    """Execute a step, inside which reading clocks is allowed."""
    token = in_step.set(True)
    try:
        return await make()
    finally:
        in_step.reset(token)


@dataclass
class _Record:
    """The journal's record of one workflow."""

    claim: Claim
    steps: list[Step] = field(default_factory=list)
    ended: Ended | None = None
    runs: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Several steps may run the same workflow. All but the first wait for its result."""


def _child_workflow_method(function: Callable[[], Any]) -> Callable[[], Any] | None:
    """Return the asynchronous form of a workflow's method; None for any other function."""
    # Most methods of a `SyncWorkflow` wrap those of its `Workflow`.
    method = inspect.unwrap(function.func if isinstance(function, partial) else function)
    child = getattr(method, "__self__", None)
    if isinstance(child, SyncWorkflow):
        child = child._workflow
    if not isinstance(child, Workflow):
        return None
    here = getattr(child, method.__name__)
    return partial(here, *function.args, **function.keywords) if isinstance(function, partial) else here


class _Observed(Execution):
    """An execution that routes every attempt of a step through the simulation."""

    def __init__(self, claim: Claim, simulation: Simulation, *, is_saga: bool) -> None:
        super().__init__(claim, simulation, simulation, FAILURES_MAX)
        self._simulation = simulation
        self._is_saga = is_saga

    async def event(self, name: str, until_unix_ms: float) -> list[Json]:
        if name in self._simulation.sent_events:
            return await super().event(name, until_unix_ms)
        if until_unix_ms == float("inf"):
            self._simulation.awaited.append(name)
            await asyncio.Event().wait()
        await asyncio.sleep((until_unix_ms - self._simulation.unix_ms()) / 1000)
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
        name = making.name if op == "action" else f"{making.name} (compensation)"

        async def observed() -> Json:
            is_call = op == "action" and making.kind in ("step", "transaction", "post")
            is_sent = is_call and making.kind == "post"
            step_id = f"{self.gid}/{branch}"
            return await self._simulation.make(
                name, step_id, making.make, may_refuse=is_call, is_sent=is_sent
            )

        # A saga also compensates the step that has refused.
        is_unsure |= self._is_saga
        return await super()._repeat(
            branch, op, making._replace(make=observed), branches, is_unsure=is_unsure
        )
