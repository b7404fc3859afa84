"""Runs a workflow many times, each with different faults, until a check fails or all faults are covered."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from ..databases import Source
from ..transactions import Saga
from ..workflows import Run, SyncWorkflow, SyncWorkflows, Workflow, Workflows
from .faults import Fault, faults_at, stops_during_rollback
from .io_loop import WaitsForever
from .runner import AnyWorkflow, Outcome, Runner, RunResult, set_up
from .world import Service


def everywhere(
    what: AnyWorkflow | Saga,
    *arguments: Any,
    check: Callable[[Outcome], object],
    fresh: Callable[[], object] = lambda: None,
    services: Mapping[str, Service] | None = None,
    events: Mapping[str, Any] | None = None,
    messages: Mapping[str, Sequence[Any]] | None = None,
    workers: Sequence[Workflows | SyncWorkflows] = (),
    rounds: int | None = None,
    cancels: bool = False,
    outbox: Source | None = None,
    start: Callable[[], object] | None = None,
) -> int:
    """Run a workflow or saga many times, with a crash or other fault at every point, and check each outcome.

    The worker crashes before and after each step and each write to the journal, also during a rollback. Steps
    refuse, fail, run twice, time out and use up their attempts, and calls to services arrive late. The
    journal is in memory and time is virtual, so sleeps, backoff and timers take no real time. Call this from
    a test defined with `def`.

    Steps, services, `fresh` and `check` may await real I/O, for example with asyncpg or aiosqlite. The clock
    runs at its real speed meanwhile, and a wait of 30 seconds fails the test. All runs, also those of later
    calls, share one event loop: create a pool in `fresh` or on first use, and not in another loop. Functions
    defined with `def` run one at a time in the calling thread. Such a step times out only in a `time.sleep`
    that is longer than its `timeout_s`.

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
        messages: The values that the workflow receives with `run.receive`, as a list for each name. Like
            events, they are there when a workflow starts, also a child. None by default.
        workers: The `Workflows` of other services, whose workflows a step starts through a client. Without
            their worker, those are stored but never run.
        rounds: For a workflow that never ends: a run is over once it has continued as new this many times, or
            only waits for an event or a message that will not come. By default, it must end.
        cancels: Whether to also cancel the workflow at every point. It is then rolled back even after a step
            that has no compensation. False by default.
        outbox: Your database, as for `outbox.Relay`. A simulated relay then delivers the messages of its
            outbox. That crashes before and after each delivery, and loses responses. None by default.
        start: A function that starts the workflow in place of `*arguments`, as with `start_in_transaction`.
            It runs after `fresh`, may be `async`, and must use the same id each time. None by default.

    Returns:
        The number of runs.

    Raises:
        AssertionError: A run with faults failed. The message has the shortest trace that leads there. If the
            first run, which has no faults, fails, its own exception is raised with the trace as a note.
        TypeError: `what` is neither a workflow nor a saga, or `messages` or `workers` has another type.
        ValueError: A value is not JSON or exceeds a limit, or the saga uses `then` or `passes_results`.
        RuntimeError: This was called inside a running event loop, or the first run waits forever.
    """
    if not isinstance(what, (Workflow, SyncWorkflow, Saga)):
        raise TypeError("pass a workflow, such as a function with @flows.workflow, or a saga")
    workflow = Workflows("saga").workflow(_steps_of(what)) if isinstance(what, Saga) else what
    setup = set_up(workflow, arguments, services, events, messages, workers, rounds, outbox, start)
    runner = Runner(setup._replace(is_saga=isinstance(what, Saga)), fresh)
    faults = [*faults_at(runner.run_without_faults(check).events, cancels=cancels)]
    single = _run_each(runner, ([fault] for fault in faults), check)
    runs = zip(faults, (run.events for run in single), strict=True)
    _run_each(runner, stops_during_rollback(runs, "crash"), check)
    return runner.runs


def _run_each(
    runner: Runner, all_faults: Iterable[Sequence[Fault]], check: Callable[[Outcome], object]
) -> list[RunResult]:
    """Run once for each sequence of faults. Raises the error that has the shortest trace."""
    runs = []
    for faults in all_faults:
        runs.append(runner.run(faults, check))
        if isinstance(runs[-1].error, WaitsForever):  # each further one may take as long
            break
    if wrong := [run for run in runs if run.error is not None]:
        shortest = min(wrong, key=lambda run: (len(run.events), len(run.trace)))
        error = shortest.error
        name = "" if isinstance(error, AssertionError) else f"{type(error).__name__}: "
        raise AssertionError(f"{name}{error}\n\nThe shortest failing trace:\n{shortest.trace}") from error
    return runs


def _steps_of(saga: Saga) -> Callable[[Run], Any]:
    """Return a workflow that makes the same calls as a saga, in sequence."""
    wire = saga.to_wire()
    steps = [*zip(wire["steps"], wire["payloads"], strict=True)]
    if any("then" in step for step, _ in steps) or saga.passes_results:
        raise ValueError("only the steps of a saga can be tested, without `then` and `passes_results`")
    if not all(isinstance(payload, str) for _, payload in steps):
        raise ValueError("only HTTP steps with JSON payloads can be tested, not gRPC methods")

    async def run_saga(run: Run) -> None:
        for step, payload in steps:
            url = step["check"] if "check" in step else step["action"]
            await run.post(url, json.loads(payload), undo=step.get("compensate", ""))

    return run_saga
