"""The public functions, which run a workflow once, with faults at every point, or across a deploy."""

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from .._protocol.state import Status
from .._protocol.stored_text import activate
from ..databases import Source
from ..errors import RolledBack
from ..outbox import Relay
from ..transactions import Saga
from ..values import InvalidValue, from_stored, result_type
from ..workflows import SyncWorkflow, SyncWorkflows, Workflow, Workflows
from .faults import MAY_ROLL_BACK, Fault, faults_at, stops_during_rollback
from .runner import AnyWorkflow, Outcome, Runner, RunResult, as_async, set_up
from .search import Search
from .services import Service

_HINTS: Final = {
    r"No worker of .* has a workflow called": (
        "Keep a function with the old name until all its workflows have finished."
    ),
    r"an argument that it was started with|TypeError: .*\(\) (missing|takes|got)": (
        "Running workflows keep their arguments. Keep the old parameters, give each new one a default, and"
        " let the annotations accept the old values."
    ),
    r"of the class .* cannot be imported": (
        "Keep the class under its old name too, or annotate the step's result with the new one."
    ),
    r"the recorded result of": (
        "Running workflows keep the results of their steps. Give each new field a default, or let the"
        " return annotation accept the old values too."
    ),
    r"had the compensation": "Keep the compensation for as long as a workflow with this step may roll back.",
    r"no such subclass of Refused|this code cannot import": (
        "Keep the exception class until all workflows that recorded it finish."
    ),
    r"nondeterminism|its replay waits": (
        'Put the change under `if await run.patched("a-name"):`, and keep the old steps for the other case.'
        "\n      If a function was only renamed, give the step its old name with `name=`."
    ),
    r"waits for (the event|a message)": "If the new code is meant to wait for it, supply it in the test.",
    r"": (
        "The new code must handle what the old code has recorded and done so far. With"
        ' `await run.patched("a-name")`, it can tell old workflows from new ones.'
    ),
}
"""Hints, keyed by a pattern that is matched against the cause. The first match wins."""


def run_once(
    what: AnyWorkflow | Saga | None = None,
    *arguments: Any,
    fresh: Callable[[], object] = lambda: None,
    services: Mapping[str, Service] | None = None,
    events: Mapping[str, Any] | None = None,
    messages: Mapping[str, Sequence[Any]] | None = None,
    workers: Sequence[Workflows | SyncWorkflows] = (),
    rounds: int | None = None,
    outbox: Source | Relay | None = None,
    start: Callable[[], object] | None = None,
) -> Any:
    """Run a workflow or saga with your real services and databases, but without a cluster or a broker.

    Returns once all workflows have finished and all messages are processed. The journal is in memory and time
    is virtual, so sleeps, backoff and timers take no real time. Call it without `await`, even in an `async
    def` test, where it uses the test's event loop.

    Your code may await real I/O. The clock then runs in real time, and a wait of 30 seconds fails the test.
    Functions defined with `def` run one at a time in the calling thread.

    Args:
        what: A function decorated with `@flows.workflow`, or a `Saga` without `then` and `passes_results`.
            Omit it to test only `start` and its messages.
        *arguments: The workflow's arguments.
        fresh: Called first, to reset your data. It may be `async`. By default, nothing is reset.
        services: The handler for each URL. A prefix such as "http://wallet:8082" maps to an ASGI or WSGI
            application. A full URL maps to a function that takes the query and body and returns a `Response`.
            `kafka://TOPIC` and `rabbitmq://...` map to an `outbox.Consumer`, its function (which is passed
            the `outbox` database), or a possibly empty list of either. None by default.
        events: The value of each event that the workflow awaits with `run.event`, by name. None by default.
        messages: The values that the workflow receives with `run.receive`, as a list for each name. Like
            events, they are available as soon as a workflow or child starts. None by default.
        workers: The `Workflows` of other services, whose workflows a step starts through a client. Without
            their worker, such workflows are stored but never run.
        rounds: For an endless workflow, stop once it has continued as new this many times, or is only waiting
            for an event or message that will never arrive. By default, the workflow must finish.
        outbox: Your database, or your `outbox.Relay`, or a list of them. A simulated relay then delivers the
            outbox's messages. None by default.
        start: A function that starts the workflow in place of `*arguments`, as your web process does. It may
            be `async`. It may then sleep, send events and messages, and cancel. None by default.

    Returns:
        The workflow's result, converted to its annotated type. None without one, or if `rounds` stopped it.

    Raises:
        RolledBack: The workflow was rolled back.
        AssertionError: A step keeps failing, a message is stuck, or `services` is missing a URL.
        Exception: The error that halted the workflow or that `start` raised, with the trace as a note.
        TypeError: An argument has the wrong type.
        ValueError: A value is not JSON or exceeds a limit, or the saga uses `then` or `passes_results`.
        RuntimeError: The workflow waits forever, or the running event loop is not asyncio's selector loop.
    """
    setup = set_up(
        what, arguments, services, events, messages, workers, rounds, outbox, start, is_strict=True
    )
    with Runner(setup, fresh) as runner:
        record = runner.run_without_faults(None).record
    if record is None or setup.workflow is None or not record.has_ended:
        return None
    if record.status is not Status.SUCCEED:
        error = RolledBack(record.gid, record.reported_text)
        error.may_be_committed = record.may_be_committed
        raise error
    return from_stored(activate(record.text), result_type(setup.workflow.function))


def everywhere(
    what: AnyWorkflow | Saga | None = None,
    *arguments: Any,
    check: Callable[[Outcome], object],
    fresh: Callable[[], object] = lambda: None,
    services: Mapping[str, Service] | None = None,
    events: Mapping[str, Any] | None = None,
    messages: Mapping[str, Sequence[Any]] | None = None,
    workers: Sequence[Workflows | SyncWorkflows] = (),
    rounds: int | None = None,
    cancels: bool = False,
    outbox: Source | Relay | None = None,
    start: Callable[[], object] | None = None,
    budget_s: float | None = None,
) -> int:
    """Run a workflow or saga many times, with a crash or other fault at every point, and check each outcome.

    The worker crashes before and after each step and each journal write, including during rollbacks. Steps
    refuse, fail, run twice, time out and exhaust their attempts, and calls to services arrive late. The
    journal is in memory and time is virtual, so sleeps, backoff and timers take no real time.

    The arguments are the same as for `run_once`, so both can share a setup. After two seconds, it shows its
    progress on the terminal.

    Args:
        what, *arguments, services, events, messages, workers, rounds, outbox: As for `run_once`. The relay
            crashes before and after each delivery, and loses responses. Unless `services` has the URL of a
            broker, an unhandled message does not fail the test.
        check: Called with the `Outcome` after each run. It raises or returns False if an invariant is
            violated, such as an apple that was taken but not paid for. It may be `async`. A run is not
            checked if an injected failure halted it after a point of no return.
        fresh: Called before each run to reset your data. It may be `async`. By default, nothing is reset.
        cancels: Whether to also cancel the workflow at every point. It is then rolled back even after a step
            that has no compensation. False by default.
        start: As for `run_once`. It must use the same workflow id each time. It never crashes, and in a run
            with a fault it may raise `Rejected` or `RolledBack`.
        budget_s: Begin no further run after this many seconds. The faults are then tried in a fixed, shuffled
            order, so that the runs are spread over the workflow. By default, all are tried.

    Returns:
        The number of runs.

    Raises:
        AssertionError: A run with faults failed. The message includes the shortest failing trace. If the
            initial fault-free run fails, its own exception is raised with the trace as a note.
        TypeError, ValueError, RuntimeError: As for `run_once`.
    """
    if budget_s is not None and not budget_s > 0:
        raise ValueError("budget_s must be a positive number of seconds")
    setup = set_up(what, arguments, services, events, messages, workers, rounds, outbox, start)
    with Runner(setup, fresh) as runner:
        Search(runner, check, budget_s).run(cancels=cancels)
    return runner.runs


def across_deploy(
    old: AnyWorkflow,
    new: AnyWorkflow,
    *arguments: Any,
    check: Callable[[Outcome], object] | None = None,
    fresh: Callable[[], object] = lambda: None,
    services: Mapping[str, Service] | None = None,
    events: Mapping[str, Any] | None = None,
    messages: Mapping[str, Sequence[Any]] | None = None,
    workers: Sequence[Workflows | SyncWorkflows] = (),
    rounds: int | None = None,
    cancels: bool = False,
    outbox: Source | Relay | None = None,
    start: Callable[[], object] | None = None,
) -> int:
    """Stop a workflow's old code at every point, and check that the new code can finish it.

    The old worker stops before and after each step and each write to the journal, while the workflow waits,
    and during the rollbacks that follow a refusal, a failure or a cancel. A worker with the new code then
    takes over, including any children. As in `everywhere`, runs are in memory and use virtual time.

    Args:
        old: The workflow as it runs in production. Its module or package counts as an earlier version of
            the one that defines `new`, regardless of its name.
        new: The workflow after the deploy. It belongs to another `Workflows` with the same service name.
        *arguments: The arguments with which the old code starts the workflow.
        check: Called with the `Outcome` after each deploy, as for `everywhere`. By default, any result is OK.
        fresh, services, events, messages, workers, rounds, outbox, start: As for `everywhere`.
        cancels: Whether `check` is also called for runs in which the test cancels the workflow. Such runs
            must not get stuck either way. False by default.

    Returns:
        The number of runs.

    Raises:
        AssertionError: A workflow would get stuck, or `check` failed. The message gives the first such place,
            the cause, a hint and the trace. If the old code fails without any fault, its own exception is
            raised with the trace as a note.
        TypeError, ValueError, RuntimeError: As for `everywhere`, or the workflows do not belong to two
            workers of one service.
    """
    if not all(isinstance(workflow, Workflow | SyncWorkflow) for workflow in (old, new)):
        raise TypeError("`old` and `new` must be functions decorated with @flows.workflow")
    old_flows, new_flows = as_async(old)._flows, as_async(new)._flows
    if old_flows is new_flows or old_flows._settings.service != new_flows._settings.service:
        raise ValueError("`old` and `new` must belong to separate `Workflows` with the same name")
    setup = set_up(old, arguments, services, events, messages, workers, rounds, outbox, start)
    with Runner(setup._replace(successor=as_async(new)), fresh) as runner:
        for faults in _deploys(runner):
            is_checked = cancels or faults[0].kind != "cancel"
            run = runner.run(faults, check if is_checked else None)
            if run.error is not None:
                raise AssertionError(_report(faults, run, run.error)) from run.error
            if run.outcome is not None and (resumed := new_flows._functions.get(as_async(old).name)):
                _check_result(run.outcome, resumed.function)
    return runner.runs


def _deploys(runner: Runner) -> Iterator[Sequence[Fault]]:
    """Yield the faults for each run with a deploy: first during normal execution, then during rollbacks.

    Runs of the old code alone only find deploy points. Failures are ignored, as the new code may fix them.
    """
    events = runner.run_without_faults(None).events
    yield from ([Fault(event, "deploy")] for event in events)
    faults = (fault for fault in faults_at(events, cancels=True) if fault.kind in MAY_ROLL_BACK)
    runs = ((fault, runner.run([fault], None).events) for fault in faults)
    yield from stops_during_rollback(runs, "deploy")


def _check_result(outcome: Outcome, function: Callable[..., Any]) -> None:
    """Raise AssertionError unless the callers of the new code can read a workflow's result."""
    try:
        from_stored(json.dumps(outcome.result), result_type(function))
    except InvalidValue as error:
        raise AssertionError(
            "After this deploy, `run` and `result` would fail for a workflow that the old code has finished."
            f"\n\nCause: its result is {error}\nHint: Give each new field a default, or let the return"
            " annotation accept the old values too."
        ) from None


def _report(faults: Sequence[Fault], run: RunResult, error: Exception) -> str:
    text = "\n".join([str(error), *getattr(error, "__notes__", ())])
    is_self_explanatory = isinstance(error, AssertionError) or type(error).__module__.startswith("quorumlog.")
    cause = text if is_self_explanatory else f"{type(error).__name__}: {text}"
    hint = next(hint for pattern, hint in _HINTS.items() if re.search(pattern, cause))
    problem = "a workflow would get stuck" if run.outcome is None else "`check` would fail for a workflow"
    earlier = ", after the fault shown in the trace" if len(faults) > 1 else ""
    return (
        f"After this deploy, {problem}.\n\nPlace: {faults[-1].at.text}{earlier}\nCause: {cause}\n"
        f"Hint: {hint}\n\nThe trace:\n{run.trace}"
    )
