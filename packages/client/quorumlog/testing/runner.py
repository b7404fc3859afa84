"""Runs a workflow once with given faults, between the test's `fresh` and `check`."""

import inspect
import json
import logging
import warnings
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Final, Literal, Self, cast
from unittest.mock import patch

from .._protocol import commands, machine
from .._protocol.errors import CoordinatorError
from .._protocol.fields import Fields
from .._protocol.state import Run as State
from .._protocol.state import Status
from ..databases import Source
from ..outbox import Relay
from ..transactions import Saga
from ..values import split_stored
from ..workflows import Run, SyncWorkflow, SyncWorkflows, Workflow, Workflows
from ..workflows.calls.requests import event_fields, message_fields
from .applications import AsgiApplication, patch_for_applications
from .coordinator import Record
from .faults import Event, Fault
from .io_loop import borrow_test_loop
from .process import HaltedByFault
from .services import Service, Services
from .simulation import GID, Setup, Simulation

type AnyWorkflow = Workflow[..., Any] | SyncWorkflow[..., Any]

CONTEXT_LINES_MAX: Final = 20
"""Lines of a trace to show before its first fault."""


@dataclass(frozen=True)
class Outcome:
    """The outcome of one test run of a workflow or saga. `everywhere` and `across_deploy` pass it to `check`.

    Attributes:
        result: The workflow's result as a JSON value; None after a rollback, and for a saga.
        rolled_back: The reason for the rollback, which is never empty; "" on success.
        progress: The last stored value of `run.set_progress`, as a JSON value; None if there is none.
        is_running: Whether the test left the workflow unfinished, which only `rounds` allows.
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
    """None if the error prevented the workflow from finishing."""
    record: Record | None


def as_async(workflow: AnyWorkflow) -> Workflow[..., Any]:
    """Return the `Workflow` behind a `SyncWorkflow`, or a `Workflow` unchanged."""
    return workflow._workflow if isinstance(workflow, SyncWorkflow) else workflow


def set_up(
    what: AnyWorkflow | Saga | None,
    arguments: Sequence[Any],
    services: Mapping[str, Service] | None,
    events: Mapping[str, Any] | None,
    messages: Mapping[str, Sequence[Any]] | None,
    workers: Sequence[Workflows | SyncWorkflows],
    rounds: int | None,
    outbox: Source | Relay | None,
    start: Callable[[], object] | None,
    *,
    is_strict: bool = False,
) -> Setup:
    """Check and encode the arguments of a test. Raises TypeError and ValueError."""
    if not all(isinstance(values, list | tuple) for values in (messages or {}).values()):
        raise TypeError('`messages` must map each name to a list of values, as in {"approval": [True]}')
    if not all(isinstance(worker, Workflows | SyncWorkflows) for worker in workers):
        raise TypeError("`workers` must be a list of `Workflows` or `SyncWorkflows`")
    if rounds is not None and rounds < 1:
        raise ValueError("`rounds` must be at least 1")
    if not (start if what is None else isinstance(what, Workflow | SyncWorkflow | Saga)):
        raise TypeError("pass a workflow, such as a function decorated with @flows.workflow, or a saga")
    if start is not None and (arguments or not callable(start)):
        raise TypeError("`start` must be a function that starts the workflow and passes the arguments itself")
    is_saga, classified = isinstance(what, Saga), Services(services or {}, outbox)
    what = Workflows("saga").workflow(_saga_as_workflow(what)) if isinstance(what, Saga) else what
    workflow = None if what is None else as_async(what)
    setup = Setup(
        workflow,
        start or cast(Workflow[..., Any], workflow)._call(GID, arguments, {}),
        classified,
        {name: event_fields(name, value) for name, value in (events or {}).items()},
        [message_fields(name, value, None) for name, sent in (messages or {}).items() for value in sent],
        [worker._flows if isinstance(worker, SyncWorkflows) else worker for worker in workers],
        rounds,
        is_strict or bool(classified.consumers),
        is_saga,
    )
    _check_deliveries(setup)
    return setup


def _saga_as_workflow(saga: Saga) -> Callable[[Run], Any]:
    """Return a workflow that makes the same calls as a saga, in sequence."""
    wire = saga.to_wire()
    steps = [*zip(wire["steps"], wire["payloads"], strict=True)]
    if any("then" in step for step, _ in steps) or saga.passes_results:
        raise ValueError("a saga that uses `then` or `passes_results` cannot be tested")
    if not all(isinstance(payload, str) for _, payload in steps):
        raise ValueError("only HTTP steps with JSON payloads can be tested, not gRPC methods")

    async def run_saga(run: Run) -> None:
        for step, payload in steps:
            url = step["check"] if "check" in step else step["action"]
            await run.post(url, json.loads(payload), undo=step.get("compensate", ""))

    return run_saga


def _check_deliveries(setup: Setup) -> None:
    """Raise ValueError if a real coordinator would reject the test's events and messages."""
    run, now = State(""), machine.Now(0, 0, 0)
    for send, sent in (machine.send_event, setup.events.values()), (machine.send_message, setup.messages):
        for request in sent:
            name, data = request.get("name") or request["event"], request["data"]
            try:
                commands.read_event_name(Fields({"event": name}, ""))
                run = send(run, name, data, now).run
            except CoordinatorError as error:
                raise ValueError(f"the coordinator would not deliver {name!r}: {error}") from None


class Runner:
    """Executes the runs of one test. Its `with` block spans the applications' lifespans."""

    def __init__(self, setup: Setup, fresh: Callable[[], object]) -> None:
        self.runs = 0
        self._setup = setup
        self._fresh = fresh
        self._gid = ""
        self._undeliverable: set[str] = set()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._loop = stack.enter_context(borrow_test_loop())
            stack.enter_context(patch_for_applications(self._loop))
            for application in self._setup.services.lifespans:
                self._run_lifespan(application, "startup")
                stack.callback(self._run_lifespan, application, "shutdown")
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        for reason in sorted(self._undeliverable):  # not `warn`, which a filter could turn into a failure
            warnings.showwarning(UserWarning(reason), UserWarning, __file__, 0)
        self._stack.close()

    def _run_lifespan(self, application: AsgiApplication, event: Literal["startup", "shutdown"]) -> None:
        """Run a lifespan's startup or shutdown. Coordinator requests, such as schedules, are discarded."""
        with Simulation(self._loop, self._setup._replace(is_strict=False), ()).running():
            self._loop.run(application.send_lifespan_event(event, self._loop))

    def run_without_faults(self, check: Callable[[Outcome], object] | None) -> RunResult:
        """Execute the first run. If it fails, raise its own exception with the trace as a note."""
        first = self.run((), check)
        if first.error is not None:
            if first.events:
                first.error.add_note(f"The shortest failing trace:\n{first.trace}")
            raise first.error
        return first

    def run(self, faults: Sequence[Fault], check: Callable[[Outcome], object] | None) -> RunResult:
        self.runs += 1
        self._resolve("`fresh`", self._fresh())
        self._loop.set_time(0.0)
        simulation = Simulation(self._loop, self._setup, faults)
        error: Exception | None = None
        outcome: Outcome | None = None
        record: Record | None = None
        silence = ExitStack()  # the trace has the same information
        for name in "quorumlog.workflows", "quorumlog.outbox":
            silence.enter_context(patch.object(logging.getLogger(name), "disabled", True))
        try:
            outcome = _to_outcome(record := simulation.run())
            self._check_id(simulation.gid)
            if check is not None and self._resolve("`check`", check(outcome)) is False:
                raise AssertionError(f"`check` returned False for {outcome}")
        except HaltedByFault:  # there is no outcome to check
            pass
        except Exception as raised:
            error = raised
        finally:
            silence.close()
        self._undeliverable |= simulation.undeliverable
        trace = [*_trim_trace(simulation.injector.trace)]
        if simulation.clocks.calls_outside_steps:
            names = ", ".join(simulation.clocks.calls_outside_steps)
            trace.append(f"It reads {names} outside a step. That gives a different value on replay.")
        if error and simulation.has_diverged and not self._setup.successor:
            trace.append("It diverged on replay. Only the results of steps are the same after a crash.")
        return RunResult(simulation.injector.events, "\n".join(trace), error, outcome, record)

    def _check_id(self, gid: str) -> None:
        """Check that every run uses the same workflow id, since faults are placed by step id."""
        self._gid = self._gid or gid
        if gid != self._gid:
            raise ValueError(f"`start` must use the same workflow id in each run, not {self._gid} and {gid}")

    def _resolve(self, name: str, result: object) -> object:
        """Return the result of a test callback, awaiting it if necessary."""

        async def resolve(result: Awaitable[object]) -> object:
            with self._loop.calling(name):
                return await result

        return self._loop.run(resolve(result)) if inspect.isawaitable(result) else result


def _to_outcome(record: Record | None) -> Outcome:
    if record is None:
        return Outcome()
    progress = json.loads(record.progress)
    if not record.has_ended:
        return Outcome(progress=progress, is_running=True)
    if record.status is Status.SUCCEED:
        return Outcome(json.loads(split_stored(record.text)[0]), progress=progress)
    return Outcome(None, record.text or "no reason was given", progress)


def _trim_trace(trace: Sequence[str]) -> Sequence[str]:
    fault = next((number for number, line in enumerate(trace) if " <- " in line), len(trace))
    omitted = fault - CONTEXT_LINES_MAX
    return trace if omitted <= 0 else [f"    ... {omitted} lines without a fault", *trace[omitted:]]
