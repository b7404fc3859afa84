"""Runs a workflow once for each fault, within a budget, and shows how far it is."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from random import Random
from time import monotonic
from typing import Final

from .._text.progress import ProgressLine
from .faults import Fault, faults_at, stops_during_rollback
from .io_loop import WaitsForever
from .runner import Outcome, Runner, RunResult

QUIET_S: Final = 2.0
"""A search that ends within this time shows no progress."""


class Search:
    """One call of `everywhere`: each single fault, and then a crash during each rollback that those cause."""

    def __init__(self, runner: Runner, check: Callable[[Outcome], object], budget_s: float | None) -> None:
        self._runner, self._check = runner, check
        self._began_s, self._budget_s = monotonic(), inf if budget_s is None else budget_s
        self._known_runs = 1

    def run(self, *, cancels: bool) -> None:
        """Raise AssertionError with the shortest failing trace, if any run fails."""
        events = self._runner.run_without_faults(self._check).events
        faults = [*faults_at(events, cancels=cancels)]
        with _progress_line() as progress:
            runs = self._run_each([[fault] for fault in faults], progress)
            single = ((faults[index], runs[index].events) for index in sorted(runs))
            self._run_each([*stops_during_rollback(single, "crash")], progress)
        if self._runner.runs < self._known_runs:
            sys.stderr.write(f"everywhere: the budget ended after {self._describe()}\n")

    def _run_each(self, plans: Sequence[Sequence[Fault]], progress: ProgressLine) -> dict[int, RunResult]:
        """Run once for each sequence of faults, and return the results by its index."""
        self._known_runs += len(plans)
        order, runs = [*range(len(plans))], dict[int, RunResult]()
        if self._budget_s < inf:  # so that a part of them covers the whole workflow
            Random(0).shuffle(order)
        for index in order:
            if (elapsed_s := monotonic() - self._began_s) >= self._budget_s:
                break
            if elapsed_s > QUIET_S:
                progress.update(f"everywhere: {self._describe()}")
            runs[index] = self._runner.run(plans[index], self._check)
            if isinstance(runs[index].error, WaitsForever):  # every further run could take just as long
                break
        if failed := [run for run in runs.values() if run.error is not None]:
            shortest = min(failed, key=lambda run: (len(run.events), len(run.trace)))
            error = shortest.error
            name = "" if isinstance(error, AssertionError) else f"{type(error).__name__}: "
            raise AssertionError(f"{name}{error}\n\nThe shortest failing trace:\n{shortest.trace}") from error
        return runs

    def _describe(self) -> str:
        return f"{self._runner.runs:,} of {self._known_runs:,} runs known so far"


@contextmanager
def _progress_line() -> Iterator[ProgressLine]:
    """Yield a line on the process's terminal, since pytest captures standard error. Without one, use that."""
    with ExitStack() as stack:
        stream = sys.stderr
        with suppress(OSError):
            stream = stack.enter_context(open("/dev/tty", "w", encoding="utf-8"))
        progress = ProgressLine(stream)
        stack.callback(progress.clear)
        yield progress
