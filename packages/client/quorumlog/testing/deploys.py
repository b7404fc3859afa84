"""Tests a deploy: stops a workflow's old code at every point, and resumes it with the new code."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from ..databases import Source
from ..outbox import Relay
from ..values import InvalidValue, result_type
from ..workflows import SyncWorkflow, SyncWorkflows, Workflow, Workflows
from ..workflows.serialization.arguments import decode_result
from .faults import MAY_ROLL_BACK, Fault, faults_at, stops_during_rollback
from .runner import AnyWorkflow, Outcome, Runner, RunResult, asynchronous, set_up
from .services import Service

_HINTS: Final = {
    r"No worker of .* has a workflow called": (
        "Keep a function of the old name until all its workflows have ended."
    ),
    r"an argument that it was started with|TypeError: .*\(\) (missing|takes|got)": (
        "Running workflows keep their arguments. Keep the old parameters, give each new one a default, and"
        " let the annotations accept the old values."
    ),
    r"the recorded result of": (
        "Running workflows keep the results of their steps. Give each new field a default, or let the"
        " return annotation accept the old values too."
    ),
    r"had the compensation": "Keep the compensation for as long as a workflow with this step may roll back.",
    r"no such subclass of Refused": "Keep the exception class until all workflows that got it have ended.",
    r"nondeterminism|its replay waits": (
        'Put the change under `if await run.patched("a-name"):`, and keep the old steps for the other case.'
        "\n      If a function was only renamed, give the step its old name with `name=`."
    ),
    r"waits for (the event|a message)": "If the new code is meant to wait for that, give it to the test.",
    r"": (
        "The new code must handle what the old code has recorded and done so far. With"
        ' `await run.patched("a-name")`, it can tell old workflows from new ones.'
    ),
}
"""By a pattern for the cause. The first that matches counts."""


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
    """Stop a workflow's old code at every point, and check that the new code brings it to an end.

    The old worker stops before and after each step and each write to the journal, while the workflow waits,
    and during the rollbacks that follow a refusal, a failure or a cancel. A worker with the new code then
    takes over, also the children. Like `everywhere`, this runs in memory and on virtual time.

    Args:
        old: The workflow as it runs in production. Its module or package counts as an earlier version of
            that of `new`, whatever its name.
        new: The workflow after the deploy. It belongs to another `Workflows` with the same service name.
        *arguments: The arguments with which the old code starts the workflow.
        check: Called with the `Outcome` after each deploy, as for `everywhere`. By default, any end is right.
        fresh, services, events, messages, workers, rounds, outbox, start: As for `everywhere`.
        cancels: Whether `check` also gets the runs in which the test cancels the workflow. Those must not get
            stuck in any case. False by default.

    Returns:
        The number of runs.

    Raises:
        AssertionError: A workflow would get stuck, or `check` failed. The message has the first such place,
            the cause, a hint and the trace. If the old code fails without any fault, its own exception is
            raised with the trace as a note.
        TypeError, ValueError, RuntimeError: As for `everywhere`, or the workflows do not belong to two
            workers of one service.
    """
    if not all(isinstance(each, Workflow | SyncWorkflow) for each in (old, new)):
        raise TypeError("pass the old and the new workflow, each a function with @flows.workflow")
    before, after = asynchronous(old)._flows, asynchronous(new)._flows
    if before is after or before._settings.service != after._settings.service:
        raise ValueError("the old and the new workflow must belong to two `Workflows` with the same name")
    setup = set_up(old, arguments, services, events, messages, workers, rounds, outbox, start)
    with Runner(setup._replace(successor=asynchronous(new)), fresh) as runner:
        for faults in _deploys(runner):
            is_checked = cancels or faults[0].kind != "cancel"
            run = runner.run(faults, check if is_checked else None)
            if run.error is not None:
                raise AssertionError(_report(faults, run, run.error)) from run.error
            if run.outcome is not None and (resumed := after._functions.get(asynchronous(old).name)):
                _check_result(run.outcome, resumed.function)
    return runner.runs


def _deploys(runner: Runner) -> Iterator[Sequence[Fault]]:
    """Yield the faults of each run with a deploy: first on the way forward, then during rollbacks.

    The runs of the old code alone only find the places. If it fails in one, the new code may be the fix.
    """
    events = runner.run_without_faults(None).events
    yield from ([Fault(event, "deploy")] for event in events)
    faults = (fault for fault in faults_at(events, cancels=True) if fault.kind in MAY_ROLL_BACK)
    runs = ((fault, runner.run([fault], None).events) for fault in faults)
    yield from stops_during_rollback(runs, "deploy")


def _check_result(outcome: Outcome, function: Callable[..., Any]) -> None:
    """Raise AssertionError unless the callers of the new code can read a workflow's result."""
    try:
        decode_result(json.dumps(outcome.result), result_type(function))
    except InvalidValue as error:
        raise AssertionError(
            "After this deploy, `run` and `result` would fail for a workflow that the old code has finished."
            f"\n\nCause: its result is {error}\nHint: Give each new field a default, or let the return"
            " annotation accept the old values too."
        ) from None


def _report(faults: Sequence[Fault], run: RunResult, error: Exception) -> str:
    text = "\n".join([str(error), *getattr(error, "__notes__", ())])
    is_own = isinstance(error, AssertionError) or type(error).__module__.startswith("quorumlog.")
    cause = text if is_own else f"{type(error).__name__}: {text}"
    hint = next(hint for pattern, hint in _HINTS.items() if re.search(pattern, cause))
    problem = "a workflow would get stuck" if run.outcome is None else "`check` would fail for a workflow"
    earlier = ", after the fault that the trace shows" if len(faults) > 1 else ""
    return (
        f"After this deploy, {problem}.\n\nPlace: {faults[-1].at.text}{earlier}\nCause: {cause}\n"
        f"Hint: {hint}\n\nThe trace:\n{run.trace}"
    )
