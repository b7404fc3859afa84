"""Runs a workflow again and again, each time with other faults, until a check fails or none is left."""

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
from ..values import to_json
from ..workflows import Run, SyncWorkflow, Workflow
from ..workflows.models import restored_arguments
from .stage import Event, Fault, Hopeless, Kind, Service, Stage
from .virtual_loop import run_virtually

LINES_BEFORE_MAX: Final = 20
"""Of a story, before its first fault."""


@dataclass(frozen=True)
class Outcome:
    """How a workflow or a saga has ended."""

    result: Any = None
    rolled_back: str = ""
    """Why everything was undone; "" if it has succeeded."""


def everywhere(
    what: Workflow[..., Any] | SyncWorkflow[..., Any] | Saga,
    *arguments: Any,
    check: Callable[[Outcome], object],
    fresh: Callable[[], object] = lambda: None,
    services: Mapping[str, Service] | None = None,
    events: Mapping[str, Any] | None = None,
) -> int:
    """Run a workflow with these arguments, or a saga, and end its process at every point where it could die.
    Let its steps refuse, fail, and be called twice, and let calls to services come late. Return how many runs
    that were.

    `fresh` is called before each run, and makes the data new. `check` gets the outcome after each, and raises
    AssertionError or returns False if something is wrong, such as an apple that was taken and not paid. Then
    the error has the shortest story that leads there. Both may be coroutines.

    `services` has those that `run.post` and sagas call, by their URLs: `partial(answer_call, connect, work)`.
    `events` has what other programs tell the workflow. It never comes if it is not there.
    Everything runs in memory, on a clock on which nobody waits. So steps must not use the network.
    """
    if not isinstance(what, (Workflow, SyncWorkflow, Saga)):
        raise TypeError("pass a workflow, such as a function with @flows.workflow, or a saga")
    if asyncio._get_running_loop() is not None:
        raise RuntimeError("this has event loops of its own: call it in a test with `def`, not `async def`")
    trial = _Trial(what, arguments, check, fresh, services or {}, events or {})
    first = trial.run(())
    if first.error is not None:
        if first.events:
            first.error.add_note(first.story)
        raise first.error
    single = [trial.run([fault]) for fault in _faults(first.events)]
    _judge(single)
    # Whatever is being undone can die as well.
    double = [trial.run(faults) for faults in _deaths(zip(_faults(first.events), single, strict=True))]
    _judge(double)
    return 1 + len(single) + len(double)


def _faults(events: Sequence[Event]) -> Iterator[Fault]:
    for at, event in enumerate(events):
        kinds: list[Kind] = ["dies"]
        if event.is_step:
            kinds += ["refuses", "fails"]
        if event.is_sent:
            kinds.append("is late")
        if event.is_made:
            kinds.append("is lost")
        yield from (Fault(at, kind) for kind in kinds)


def _deaths(runs: Iterable[tuple[Fault, _Ran]]) -> Iterator[Sequence[Fault]]:
    """Yield the faults after which steps are undone, each with one death later. Two events that follow each
    other in many runs are divided only in the first one, which is the shortest. Else a workflow with twice as
    many steps would take eight times as long."""
    divided: set[tuple[Kind, Event, Event]] = set()
    for fault, run in runs:
        if fault.kind in ("refuses", "fails"):
            for at in range(fault.at + 1, len(run.events)):
                between = (fault.kind, run.events[at - 1], run.events[at])
                if between not in divided:
                    divided.add(between)
                    yield [fault, Fault(at, "dies")]


@dataclass(frozen=True)
class _Ran:
    events: Sequence[Event]
    story: str
    error: Exception | None


def _judge(runs: Sequence[_Ran]) -> None:
    """Raise the error of the shortest story in which something was wrong."""
    wrong = [run for run in runs if run.error is not None]
    if wrong:
        shortest = min(wrong, key=lambda run: (len(run.events), len(run.story)))
        error = shortest.error
        name = "" if isinstance(error, AssertionError) else f"{type(error).__name__}: "
        raise AssertionError(f"{name}{error}\n\n{shortest.story}") from error


class _Trial:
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
        # The first run, too, gets what was stored and read back.
        self._arguments = to_json(arguments, "an argument of a workflow")
        self._check = check
        self._fresh = fresh
        self._services = services
        self._events = events

    def _read_arguments(self) -> list[Any]:
        positional, _ = restored_arguments(self._function, json.loads(self._arguments), {})
        return positional

    def run(self, faults: Sequence[Fault]) -> _Ran:
        _ended(self._fresh())
        stage = Stage(faults, self._services, self._events, is_saga=self._is_saga)
        error: Exception | None = None
        logger = logging.getLogger("quorumlog.workflows")
        was_disabled, logger.disabled = logger.disabled, True  # the story says it
        try:
            names = getattr(inspect.unwrap(self._function), "__globals__", {})
            with stage.clocks.replacing(names), stage.running_others():
                ended = run_virtually(stage.play(self._function, self._read_arguments()))
            outcome = Outcome(json.loads(ended.text)) if ended.succeeded else Outcome(None, ended.text)
            if _ended(self._check(outcome)) is False:
                raise AssertionError(f"`check` returned False for {outcome}")
        except Hopeless as hopeless:
            error = AssertionError(str(hopeless))
            error.__cause__ = hopeless.__cause__
        except Exception as raised:
            error = raised
            if stage.awaited:
                events = " and ".join(dict.fromkeys(stage.awaited))
                error.add_note(f"It waits for the event {events}, which is not in `events`.")
            elif "everybody waits" in str(error):
                error.add_note("It waits for something that a test does not have, such as a network.")
        finally:
            logger.disabled = was_disabled
        story = ["The shortest story that leads there:", *_from_the_first_fault(stage.story)]
        if stage.clocks.read:
            names = ", ".join(stage.clocks.read)
            story.append(f"It reads {names} outside a step. After a crash that says something else.")
        if isinstance(error, NeedsAttention) and "the code has changed" in str(error):
            story.append("It took another way after the crash. Only results of steps are the same then.")
        return _Ran(stage.events, "\n".join(story), error)


def _from_the_first_fault(story: Sequence[str]) -> Sequence[str]:
    """Leave out most of what is as it should be."""
    fault = next((number for number, line in enumerate(story) if " <- " in line), len(story))
    left_out = fault - LINES_BEFORE_MAX
    return story if left_out <= 0 else [f"    ... {left_out} lines without a fault", *story[left_out:]]


def _ended(result: object) -> object:
    """Return the result of a function of the test, which may be a coroutine."""
    return run_virtually(result) if inspect.iscoroutine(result) else result


def _steps_of(saga: Saga) -> Callable[[Run], Any]:
    """Return a workflow that does what a saga does."""
    wire = saga.to_wire()
    steps = [*zip(wire["steps"], wire["payloads"], strict=True)]
    if any("then" in step for step, _ in steps) or wire.get("passes_results"):
        raise ValueError("only the steps of a saga can be tested, without `then` and `passes_results`")

    async def run_saga(run: Run) -> None:
        for step, payload in steps:
            await run.post(step["action"], json.loads(payload), undo=step["compensate"])

    return run_saga
