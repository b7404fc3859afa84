"""Runs a workflow many times, each with different faults, until a check fails or all faults are covered."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from ..databases import Source
from ..outbox import Relay
from ..transactions import Saga
from ..workflows import SyncWorkflows, Workflows
from .faults import Fault, faults_at, stops_during_rollback
from .io_loop import WaitsForever
from .runner import AnyWorkflow, Outcome, Runner, RunResult, set_up
from .services import Service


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
) -> int:
    """Run a workflow or saga many times, with a crash or other fault at every point, and check each outcome.

    The worker crashes before and after each step and each write to the journal, also during a rollback. Steps
    refuse, fail, run twice, time out and use up their attempts, and calls to services arrive late. The
    journal is in memory and time is virtual, so sleeps, backoff and timers take no real time.

    The arguments are those of `run_once`, so one set-up serves both.

    Args:
        what, *arguments, services, events, messages, workers, rounds, outbox: As for `run_once`. The relay
            crashes before and after each delivery, and loses responses. Unless `services` has the URL of a
            broker, a message that nobody handles does not fail the test.
        check: Called with the `Outcome` after each run. It raises or returns False if an invariant is
            violated, such as an apple that was taken but not paid for. It may be `async`. A run is not
            checked if an injected failure has halted it after a point of no return.
        fresh: Called before each run to reset your data. It may be `async`. By default, nothing is reset.
        cancels: Whether to also cancel the workflow at every point. It is then rolled back even after a step
            that has no compensation. False by default.
        start: As for `run_once`. It must use the same workflow id each time. It never crashes, and in a run
            with a fault it may end with `Rejected` or `RolledBack`.

    Returns:
        The number of runs.

    Raises:
        AssertionError: A run with faults failed. The message has the shortest trace that leads there. If the
            first run, which has no faults, fails, its own exception is raised with the trace as a note.
        TypeError, ValueError, RuntimeError: As for `run_once`.
    """
    setup = set_up(what, arguments, services, events, messages, workers, rounds, outbox, start)
    with Runner(setup, fresh) as runner:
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
