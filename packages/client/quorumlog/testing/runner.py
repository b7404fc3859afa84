"""Runs a workflow once with given faults, between the test's `fresh` and `check`."""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from .._protocol import commands, machine
from .._protocol.errors import CoordinatorError
from .._protocol.fields import Fields
from .._protocol.state import Run, Status
from ..databases import Source, check_source
from ..errors import NeedsAttention
from ..values import split_stored, to_json
from ..workflows import SyncWorkflow, SyncWorkflows, Workflow, Workflows
from .faults import Event, Fault
from .io_loop import shared_loop
from .records import Record
from .simulation import GID, Setup, Simulation
from .world import Service

AnyWorkflow: TypeAlias = Workflow[..., Any] | SyncWorkflow[..., Any]

LINES_BEFORE_MAX: Final = 20
"""Lines of a trace to show before its first fault."""


@dataclass(frozen=True)
class Outcome:
    """How one test run of a workflow or saga ended. `everywhere` and `across_deploy` pass it to `check`.

    Attributes:
        result: The workflow's result as a JSON value; None after a rollback, and for a saga.
        rolled_back: The reason for the rollback, which is never empty; "" if it succeeded.
        progress: The last value of `run.set_progress` that was stored, as a JSON value; None without one.
        is_running: Whether the test has left the workflow unfinished, which only `rounds` allows.
    """

    result: Any = None
    rolled_back: str = ""
    progress: Any = None
    is_running: bool = False


@dataclass(frozen=True)
class RunResult:
    """The events of one run, its trace, and its error if it failed."""

    events: Sequence[Event]
    trace: str
    error: Exception | None
    outcome: Outcome | None
    """None if the error has kept the workflow from ending."""


def asynchronous(workflow: AnyWorkflow) -> Workflow[..., Any]:
    """Return the `Workflow` that does the work of one without asyncio."""
    return workflow._workflow if isinstance(workflow, SyncWorkflow) else workflow


def set_up(
    what: AnyWorkflow,
    arguments: Sequence[Any],
    services: Mapping[str, Service] | None,
    events: Mapping[str, Any] | None,
    messages: Mapping[str, Sequence[Any]] | None,
    workers: Sequence[Workflows | SyncWorkflows],
    rounds: int | None,
    outbox: Source | None,
    start: Callable[[], object] | None,
) -> Setup:
    """Check and encode the arguments of a test. Raises TypeError and ValueError."""
    if not all(isinstance(values, list | tuple) for values in (messages or {}).values()):
        raise TypeError('`messages` has a list of values for each name, as in {"approval": [True]}')
    if not all(isinstance(each, Workflows | SyncWorkflows) for each in workers):
        raise TypeError("`workers` is a list of `Workflows` and `SyncWorkflows`")
    if rounds is not None and rounds < 1:
        raise ValueError("`rounds` must be at least 1")
    if outbox is not None:
        check_source(outbox)
    if start is not None and (arguments or not callable(start)):
        raise TypeError("`start` is a function that starts the workflow, and also gives it its arguments")
    workflow = asynchronous(what)
    setup = Setup(
        workflow,
        start or workflow._call(GID, arguments, {}),
        services or {},
        {name: to_json(value, "an event", Any) for name, value in (events or {}).items()},
        [(name, to_json(each, "a message")) for name, sent in (messages or {}).items() for each in sent],
        [each._flows if isinstance(each, SyncWorkflows) else each for each in workers],
        rounds,
        outbox,
        is_saga=False,
    )
    _check_deliveries(setup)
    return setup


def _check_deliveries(setup: Setup) -> None:
    """Raise ValueError if a coordinator would refuse the events and messages of a test."""
    run, now = Run(""), machine.Now(0, 0, 0)
    for send, sent in (machine.send_event, setup.events.items()), (machine.send_message, setup.messages):
        for name, data in sent:
            try:
                commands.read_event_name(Fields({"event": name}, ""))
                run = send(run, name, data, now).run
            except CoordinatorError as error:
                raise ValueError(f"the coordinator would not deliver {name!r}: {error}") from None


class Runner:
    """Makes the runs of one test."""

    def __init__(self, setup: Setup, fresh: Callable[[], object]) -> None:
        """Raises RuntimeError inside a running event loop."""
        if asyncio._get_running_loop() is not None:
            raise RuntimeError("this runs its own event loop: call it in a test with `def`, not `async def`")
        self.runs = 0
        self._setup = setup
        self._fresh = fresh
        self._gid = ""
        self._loop = shared_loop()

    def run_without_faults(self, check: Callable[[Outcome], object] | None) -> RunResult:
        """Make the first run. If that fails, raise its own exception, with the trace as a note."""
        first = self.run((), check)
        if first.error is not None:
            if first.events:
                first.error.add_note(f"The shortest failing trace:\n{first.trace}")
            raise first.error
        return first

    def run(self, faults: Sequence[Fault], check: Callable[[Outcome], object] | None) -> RunResult:
        self.runs += 1
        self._resolve("`fresh`", self._fresh())
        self._loop.reset_time()
        simulation = Simulation(self._loop, self._setup, faults)
        error: Exception | None = None
        outcome: Outcome | None = None
        logger = logging.getLogger("quorumlog.workflows")
        was_disabled, logger.disabled = logger.disabled, True  # the trace has the same information
        try:
            outcome = _outcome_of(simulation.run())
            self._check_id(simulation.gid)
            if check is not None and self._resolve("`check`", check(outcome)) is False:
                raise AssertionError(f"`check` returned False for {outcome}")
        except Exception as raised:
            error = raised
        finally:
            logger.disabled = was_disabled
        trace = [*_from_the_first_fault(simulation.injector.trace)]
        if simulation.clocks.read:
            names = ", ".join(simulation.clocks.read)
            trace.append(f"It reads {names} outside a step. That gives a different value on replay.")
        if (
            isinstance(error, NeedsAttention)
            and "nondeterminism:" in str(error)
            and not self._setup.successor
        ):
            trace.append("It diverged on replay. Only the results of steps are the same after a crash.")
        return RunResult(simulation.injector.events, "\n".join(trace), error, outcome)

    def _check_id(self, gid: str) -> None:
        """Faults are placed by the ids of steps, so a workflow with another id would meet none."""
        self._gid = self._gid or gid
        if gid != self._gid:
            raise ValueError(f"`start` must use the same workflow id in each run, not {self._gid} and {gid}")

    def _resolve(self, name: str, result: object) -> object:
        """Return the result of a test's callback, after awaiting it if necessary."""

        async def resolve(result: Awaitable[object]) -> object:
            with self._loop.calling(name):
                return await result

        return self._loop.run(resolve(result)) if inspect.isawaitable(result) else result


def _outcome_of(record: Record) -> Outcome:
    progress = json.loads(record.progress)
    if not record.has_ended:
        return Outcome(progress=progress, is_running=True)
    if record.status is Status.SUCCEED:
        return Outcome(json.loads(split_stored(record.text)[0]), progress=progress)
    return Outcome(None, record.text or "no reason was given", progress)


def _from_the_first_fault(trace: Sequence[str]) -> Sequence[str]:
    """Omit most of the lines before the first fault."""
    fault = next((number for number, line in enumerate(trace) if " <- " in line), len(trace))
    left_out = fault - LINES_BEFORE_MAX
    return trace if left_out <= 0 else [f"    ... {left_out} lines without a fault", *trace[left_out:]]
