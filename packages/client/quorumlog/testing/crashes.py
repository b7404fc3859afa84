"""Runs a workflow many times, each with different faults, until a check fails or all faults are covered."""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from ..errors import NeedsAttention
from ..transactions import Saga
from ..values import to_json
from ..workflows import Run, SyncWorkflow, Workflow, Workflows
from .faults import Event, Fault, Kind
from .io_loop import WaitsForever, shared_loop
from .simulation import GID, Simulation
from .world import Service

LINES_BEFORE_MAX: Final = 20
"""Lines of a trace to show before its first fault."""


@dataclass(frozen=True)
class Outcome:
    """How one test run of a workflow or saga ended. `everywhere` passes it to `check`.

    Attributes:
        result: The workflow's result as a JSON value; None after a rollback, and for a saga.
        rolled_back: The reason for the rollback; "" if it succeeded.
    """

    result: Any = None
    rolled_back: str = ""


def everywhere(
    what: Workflow[..., Any] | SyncWorkflow[..., Any] | Saga,
    *arguments: Any,
    check: Callable[[Outcome], object],
    fresh: Callable[[], object] = lambda: None,
    services: Mapping[str, Service] | None = None,
    events: Mapping[str, Any] | None = None,
    cancels: bool = False,
) -> int:
    """Run a workflow or saga many times, with a crash or other fault at every point, and check each outcome.

    The worker crashes before and after each step and each write to the journal, also during a rollback. Steps
    refuse, fail and run twice, and calls to services arrive late. The journal is in memory and time is
    virtual, so sleeps, backoff and timers take no real time. Call this from a test defined with `def`.

    Steps, services, `fresh` and `check` may await real I/O, for example with asyncpg or aiosqlite. The clock
    runs at its real speed meanwhile, and a wait of 30 seconds fails the test. All runs, also those of later
    calls, share one event loop: create a pool in `fresh` or on first use, and not in another loop. Functions
    defined with `def` run one at a time in the calling thread, without a time limit.

    Args:
        what: A function decorated with `@flows.workflow`, or a `Saga` without `then` and `passes_results`.
        *arguments: The workflow's arguments, as JSON values or pydantic models.
        check: Called with the `Outcome` after each run. It raises or returns False if an invariant is
            violated, such as an apple that was taken but not paid for. It may be `async`.
        fresh: Called before each run to reset your data. It may be `async`. By default, nothing is reset.
        services: The participants that `run.post` and sagas call, by URL. Each is a function of the query and
            the body, such as `partial(answer_call, connect, work)`. None by default.
        events: The value of each event that the workflow awaits with `run.event`, by name: JSON values or
            pydantic models. Other events never arrive, unless a step sends them. None by default.
        cancels: Whether to also cancel the workflow at every point. It is then rolled back even after a step
            that has no compensation. False by default.

    Returns:
        The number of runs.

    Raises:
        AssertionError: A run with faults failed. The message has the shortest trace that leads there. If the
            first run, which has no faults, fails, its own exception is raised with the trace as a note.
        TypeError: `what` is neither a workflow nor a saga.
        ValueError: An argument or an event is not JSON, or the saga uses `then` or `passes_results`.
        RuntimeError: This was called inside a running event loop, or the first run waits forever.
    """
    if not isinstance(what, (Workflow, SyncWorkflow, Saga)):
        raise TypeError("pass a workflow, such as a function with @flows.workflow, or a saga")
    if asyncio._get_running_loop() is not None:
        raise RuntimeError("this runs its own event loop: call it in a test with `def`, not `async def`")
    runner = _Runner(what, arguments, check, fresh, services or {}, events or {})
    first = runner.run(())
    if first.error is not None:
        if first.events:
            first.error.add_note(first.trace)
        raise first.error
    faults = [*_faults(first.events, cancels=cancels)]
    single = runner.run_each([fault] for fault in faults)
    # The worker can also crash during a rollback.
    double = runner.run_each(_crashes_during_rollback(zip(faults, single, strict=True)))
    return 1 + len(single) + len(double)


def _faults(events: Sequence[Event], *, cancels: bool) -> Iterator[Fault]:
    """Yield every single fault that is possible in a run with these events."""
    for event in events:
        kinds: list[Kind] = ["crash", "cancel"] if cancels else ["crash"]
        if event.is_step:
            kinds += ["refusal", "failure"]
        if event.is_sent:
            kinds.append("late call")
        if event.is_finished:
            kinds.append("lost response")
        yield from (Fault(event, kind) for kind in kinds)


def _crashes_during_rollback(runs: Iterable[tuple[Fault, _RunResult]]) -> Iterator[Sequence[Fault]]:
    """Yield each fault that causes a rollback, combined with each crash that can follow it.

    A crash between the same two events is tried only in the first run that has them, which is the shortest.
    Otherwise twice as many steps would take eight times as long.
    """
    tried: set[tuple[Kind, Event, Event]] = set()
    for fault, run in runs:
        if fault.kind in ("refusal", "failure", "cancel") and fault.at in run.events:
            for at in range(run.events.index(fault.at) + 1, len(run.events)):
                between = (fault.kind, run.events[at - 1], run.events[at])
                if between not in tried:
                    tried.add(between)
                    yield [fault, Fault(run.events[at], "crash")]


@dataclass(frozen=True)
class _RunResult:
    """The events of one run, its trace, and its error if it failed."""

    events: Sequence[Event]
    trace: str
    error: Exception | None


def _raise_shortest(runs: Sequence[_RunResult]) -> None:
    """Raise the error of the failed run with the shortest trace, if any run failed."""
    wrong = [run for run in runs if run.error is not None]
    if wrong:
        shortest = min(wrong, key=lambda run: (len(run.events), len(run.trace)))
        error = shortest.error
        name = "" if isinstance(error, AssertionError) else f"{type(error).__name__}: "
        raise AssertionError(f"{name}{error}\n\n{shortest.trace}") from error


class _Runner:
    """Runs one workflow or saga with given faults, and checks the outcome."""

    def __init__(
        self,
        what: Workflow[..., Any] | SyncWorkflow[..., Any] | Saga,
        arguments: tuple[Any, ...],
        check: Callable[[Outcome], object],
        fresh: Callable[[], object],
        services: Mapping[str, Service],
        events: Mapping[str, Any],
    ) -> None:
        self._is_saga = isinstance(what, Saga)
        if isinstance(what, Saga):
            what = Workflows("saga").workflow(_steps_of(what))
        self._workflow = what._workflow if isinstance(what, SyncWorkflow) else what
        self._call = self._workflow._call(GID, arguments, {})
        self._check = check
        self._fresh = fresh
        self._services = services
        self._events = {name: to_json(value, "an event", Any) for name, value in events.items()}
        self._loop = shared_loop()

    def run_each(self, all_faults: Iterable[Sequence[Fault]]) -> list[_RunResult]:
        """Run once for each sequence of faults. Raises the error that has the shortest trace."""
        runs = []
        for faults in all_faults:
            runs.append(self.run(faults))
            if isinstance(runs[-1].error, WaitsForever):  # each further one may take as long
                break
        _raise_shortest(runs)
        return runs

    def _resolve(self, name: str, result: object) -> object:
        """Return the result of a test's callback, after awaiting it if necessary."""

        async def resolve(result: Awaitable[object]) -> object:
            with self._loop.calling(name):
                return await result

        return self._loop.run(resolve(result)) if inspect.isawaitable(result) else result

    def run(self, faults: Sequence[Fault]) -> _RunResult:
        self._resolve("`fresh`", self._fresh())
        self._loop.reset_time()
        simulation = Simulation(self._loop, faults, self._services, self._events, is_saga=self._is_saga)
        error: Exception | None = None
        logger = logging.getLogger("quorumlog.workflows")
        was_disabled, logger.disabled = logger.disabled, True  # the trace has the same information
        try:
            names = getattr(inspect.unwrap(self._workflow.function), "__globals__", {})
            with simulation.clocks.replacing(names):
                ended = simulation.run(self._workflow._flows, self._call)
            outcome = Outcome(json.loads(ended.text)) if ended.succeeded else Outcome(None, ended.text)
            if self._resolve("`check`", self._check(outcome)) is False:
                raise AssertionError(f"`check` returned False for {outcome}")
        except Exception as raised:
            error = raised
            for note in simulation.explain_wait() if isinstance(error, WaitsForever) else ():
                error.add_note(note)
        finally:
            logger.disabled = was_disabled
        trace = ["The shortest failing trace:", *_from_the_first_fault(simulation.injector.trace)]
        if simulation.clocks.read:
            names = ", ".join(simulation.clocks.read)
            trace.append(f"It reads {names} outside a step. That gives a different value on replay.")
        if isinstance(error, NeedsAttention) and "nondeterminism:" in str(error):
            trace.append("It diverged on replay. Only the results of steps are the same after a crash.")
        return _RunResult(simulation.injector.events, "\n".join(trace), error)


def _from_the_first_fault(trace: Sequence[str]) -> Sequence[str]:
    """Omit most of the lines before the first fault."""
    fault = next((number for number, line in enumerate(trace) if " <- " in line), len(trace))
    left_out = fault - LINES_BEFORE_MAX
    return trace if left_out <= 0 else [f"    ... {left_out} lines without a fault", *trace[left_out:]]


def _steps_of(saga: Saga) -> Callable[[Run], Any]:
    """Return a workflow that makes the same calls as a saga, in sequence."""
    wire = saga.to_wire()
    steps = [*zip(wire["steps"], wire["payloads"], strict=True)]
    if any("then" in step for step, _ in steps) or saga.passes_results:
        raise ValueError("only the steps of a saga can be tested, without `then` and `passes_results`")

    async def run_saga(run: Run) -> None:
        for step, payload in steps:
            url = step["check"] if "check" in step else step["action"]
            await run.post(url, json.loads(payload), undo=step.get("compensate", ""))

    return run_saga
