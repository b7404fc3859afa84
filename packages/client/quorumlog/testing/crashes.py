"""Runs a workflow many times, each with different faults, until a check fails or all faults are covered."""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from ..errors import NeedsAttention
from ..transactions import Saga
from ..workflows import Run, SyncWorkflow, Workflow
from ..workflows.arguments import decode_arguments, encode_arguments
from .simulation import CannotFinish, Event, Fault, Kind, Service, Simulation
from .virtual_loop import run_virtually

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
) -> int:
    """Run a workflow or saga many times, with a crash or other fault at every point, and check each outcome.

    The worker crashes before and after each step and each write to the journal, also during a rollback. Steps
    refuse, fail and run twice, and calls to services arrive late. Everything runs in memory and in virtual
    time, so sleeps cost nothing, but nothing may await the network. Use blocking database drivers such as
    sqlite3, and call this from a test defined with `def`.

    Args:
        what: A function decorated with `@flows.workflow`, or a `Saga` without `then` and `passes_results`.
        *arguments: The workflow's arguments, as JSON values or pydantic models.
        check: Called with the `Outcome` after each run. It raises or returns False if an invariant is
            violated, such as an apple that was taken but not paid for. It may be `async`.
        fresh: Called before each run to reset your data. It may be `async`. By default, nothing is reset.
        services: The participants that `run.post` and sagas call, by URL. Each is a function of the query and
            the body, such as `partial(answer_call, connect, work)`. None by default.
        events: The value of each event that the workflow awaits with `run.event`, by name. Other events never
            arrive. None by default.

    Returns:
        The number of runs.

    Raises:
        AssertionError: A run with faults failed. The message has the shortest trace that leads there. If the
            first run, which has no faults, fails, its own exception is raised with the trace as a note.
        TypeError: `what` is neither a workflow nor a saga.
        ValueError: An argument is not JSON, or the saga uses `then` or `passes_results`.
        RuntimeError: This was called inside a running event loop.
    """
    if not isinstance(what, (Workflow, SyncWorkflow, Saga)):
        raise TypeError("pass a workflow, such as a function with @flows.workflow, or a saga")
    if asyncio._get_running_loop() is not None:
        raise RuntimeError("this runs its own event loops: call it in a test with `def`, not `async def`")
    runner = _Runner(what, arguments, check, fresh, services or {}, events or {})
    first = runner.run(())
    if first.error is not None:
        if first.events:
            first.error.add_note(first.trace)
        raise first.error
    single = [runner.run([fault]) for fault in _faults(first.events)]
    _raise_shortest(single)
    # The worker can also crash during a rollback.
    double = [
        runner.run(faults)
        for faults in _crashes_during_rollback(zip(_faults(first.events), single, strict=True))
    ]
    _raise_shortest(double)
    return 1 + len(single) + len(double)


def _faults(events: Sequence[Event]) -> Iterator[Fault]:
    """Yield every single fault that is possible in a run with these events."""
    for at, event in enumerate(events):
        kinds: list[Kind] = ["crash"]
        if event.is_step:
            kinds += ["refusal", "failure"]
        if event.is_sent:
            kinds.append("late call")
        if event.is_finished:
            kinds.append("lost response")
        yield from (Fault(at, kind) for kind in kinds)


def _crashes_during_rollback(runs: Iterable[tuple[Fault, _RunResult]]) -> Iterator[Sequence[Fault]]:
    """Yield each fault that causes a rollback, combined with each crash that can follow it.

    A crash between the same two events is tried only in the first run that has them, which is the shortest.
    Otherwise twice as many steps would take eight times as long.
    """
    tried: set[tuple[Kind, Event, Event]] = set()
    for fault, run in runs:
        if fault.kind in ("refusal", "failure"):
            for at in range(fault.at + 1, len(run.events)):
                between = (fault.kind, run.events[at - 1], run.events[at])
                if between not in tried:
                    tried.add(between)
                    yield [fault, Fault(at, "crash")]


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
        self._function = _steps_of(what) if isinstance(what, Saga) else what.function
        # Even the first run gets its arguments after a round trip through JSON.
        self._arguments = encode_arguments(self._function, arguments, {})
        self._check = check
        self._fresh = fresh
        self._services = services
        self._events = events

    def _read_arguments(self) -> list[Any]:
        positional, _ = decode_arguments(self._function, self._arguments)
        return positional

    def run(self, faults: Sequence[Fault]) -> _RunResult:
        _resolve(self._fresh())
        simulation = Simulation(faults, self._services, self._events, is_saga=self._is_saga)
        error: Exception | None = None
        logger = logging.getLogger("quorumlog.workflows")
        was_disabled, logger.disabled = logger.disabled, True  # the trace has the same information
        try:
            names = getattr(inspect.unwrap(self._function), "__globals__", {})
            with simulation.clocks.replacing(names), simulation.running_children():
                ended = run_virtually(simulation.run_to_end(self._function, self._read_arguments()))
            outcome = Outcome(json.loads(ended.text)) if ended.succeeded else Outcome(None, ended.text)
            if _resolve(self._check(outcome)) is False:
                raise AssertionError(f"`check` returned False for {outcome}")
        except CannotFinish as stuck:
            error = AssertionError(str(stuck))
            error.__cause__ = stuck.__cause__
        except Exception as raised:
            error = raised
            if simulation.awaited:
                events = " and ".join(dict.fromkeys(simulation.awaited))
                error.add_note(f"It waits for the event {events}, which is not in `events`.")
            elif "deadlock: all tasks are waiting" in str(error):
                error.add_note("It waits for something that a test does not have, such as a network.")
        finally:
            logger.disabled = was_disabled
        trace = ["The shortest failing trace:", *_from_the_first_fault(simulation.trace)]
        if simulation.clocks.read:
            names = ", ".join(simulation.clocks.read)
            trace.append(f"It reads {names} outside a step. That gives a different value on replay.")
        if isinstance(error, NeedsAttention) and "nondeterminism:" in str(error):
            trace.append("It diverged on replay. Only the results of steps are the same after a crash.")
        return _RunResult(simulation.events, "\n".join(trace), error)


def _from_the_first_fault(trace: Sequence[str]) -> Sequence[str]:
    """Omit most of the lines before the first fault."""
    fault = next((number for number, line in enumerate(trace) if " <- " in line), len(trace))
    left_out = fault - LINES_BEFORE_MAX
    return trace if left_out <= 0 else [f"    ... {left_out} lines without a fault", *trace[left_out:]]


def _resolve(result: object) -> object:
    """Return the result of a test's callback, after running it if it is a coroutine."""
    return run_virtually(result) if inspect.iscoroutine(result) else result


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
