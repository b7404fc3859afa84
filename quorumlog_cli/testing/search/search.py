"""The order of a test's runs, its budget, and its summary. It knows nothing of pytest."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Generic, TypeVar

from kvstore.checking.describe import shown
from quorumlog_cli.testing.search.cases import LEASES_HIDDEN, TTL_TOO_LONG, Case, Event, cases_at

Report = TypeVar("Report")

LINES_BEFORE_MAX: Final = 20
LINES_AFTER_MAX: Final = 20
"""Lines of a trace to show before and after its fault."""

_NO_BUDGET: Final = "the budget was spent"
_NOT_REACHED: Final = "the fault did not occur, since the requests differed from those of the first run"
_AFTER_FAILURE: Final = "an earlier case had failed"
_REMEDIES: Final = {
    _NO_BUDGET: "raise budget_s, or shorten the test",
    TTL_TOO_LONG: "use leases of a few seconds, or raise timeout_s",
    LEASES_HIDDEN: "pass root's user and password to the marker, so that it can see the leases",
}
"""For the reasons to leave out a case that deserve a warning."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """The arguments of the marker `quorumlog_everywhere`."""

    budget_s: float = 300.0
    timeout_s: float = 60.0
    raises: type[BaseException] | tuple[type[BaseException], ...] = ()
    share_nodes: bool = True
    user: str = ""
    password: str = field(default="", repr=False)

    def __post_init__(self) -> None:
        for name in "budget_s", "timeout_s":
            value = getattr(self, name)
            if not isinstance(value, int | float) or not value > 0:
                raise ValueError(f"{name} must be a positive number of seconds, not {value!r}")
        if bool(self.user) != bool(self.password):
            raise ValueError("pass both user and password, or neither")
        kinds: tuple[Any, ...] = self.raises if isinstance(self.raises, tuple) else (self.raises,)
        if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
            raise ValueError(f"raises must be an exception class, or a tuple of them, not {self.raises!r}")


@dataclass(frozen=True)
class Run(Generic[Report]):
    """How one run has ended."""

    report: Report
    case: Case | None
    events: Sequence[Event]
    injected_at: Event | None
    error: BaseException | None
    size: int
    """The number of nodes."""
    has_timed_out: bool = False

    @property
    def trace(self) -> list[str]:
        """Its requests around the fault."""
        lines = [f"    {event.request}" for event in self.events]
        at = next((index for index, each in enumerate(self.events) if each is self.injected_at), len(lines))
        if self.case is not None and at < len(lines):
            lines[at] += f"  <-- {self.case.kind}"
        first, end = max(0, at - LINES_BEFORE_MAX), at + 1 + LINES_AFTER_MAX
        return [*["    ..."] * (first > 0), *lines[first:end], *["    ..."] * (end < len(lines))]


class Search(Generic[Report]):
    def __init__(self, options: Options, run: Callable[[Case | None], Run[Report]]) -> None:
        self._options = options
        self._run = run
        self._began_s = time.monotonic()
        self._cases_run = 0
        self._raised: Counter[str] = Counter()
        self._left_out: dict[str, list[Case]] = {}
        self.fails_without_fault = False
        """Whether the test passed at first, but fails when it is merely repeated."""

    def everywhere(self) -> Run[Report]:
        """Return the run that has failed, or else the first one."""
        first = self._run(None)
        if first.error is not None:
            return first
        again = self._run(None)
        if again.error is not None:
            self.fails_without_fault = True
            return again
        failed = None
        cases = cases_at(first.events, again.events, size=first.size, timeout_s=self._options.timeout_s)
        for case, reason in cases:
            if not reason and failed is not None:
                reason = _AFTER_FAILURE
            elif not reason and time.monotonic() - self._began_s > self._options.budget_s:
                reason = _NO_BUDGET
            if reason:
                self._left_out.setdefault(reason, []).append(case)
            elif self._has_failed(run := self._run(case)):
                failed = run
        if failed is None:
            return first
        if failed.injected_at is None:
            self.fails_without_fault = True
        elif not failed.has_timed_out:  # otherwise its threads may still be running
            self.fails_without_fault = self._run(None).error is not None
        return failed

    def only(self, case: Case) -> Run[Report]:
        run = self._run(case)
        self._has_failed(run)
        return run

    def allows(self, run: Run[Report]) -> bool:
        """Return whether a run has ended with an error that the test permits after a fault."""
        is_assertion = isinstance(run.error, AssertionError) or not isinstance(run.error, Exception)
        return (
            run.injected_at is not None and not is_assertion and isinstance(run.error, self._options.raises)
        )

    def _has_failed(self, run: Run[Report]) -> bool:
        """Count the run of a case."""
        assert run.case is not None
        if run.injected_at is None and run.error is None:
            self._left_out.setdefault(_NOT_REACHED, []).append(run.case)
        else:
            self._cases_run += 1
        if self.allows(run):
            self._raised[type(run.error).__name__] += 1
            return False
        return run.error is not None

    def summary(self, *, names_cases: bool) -> list[str]:
        """Return how many cases ran, and which were left out and why."""
        left_out = sum(map(len, self._left_out.values()))
        took_s = time.monotonic() - self._began_s
        lines = [f"{_cases(self._cases_run)} ran in {took_s:.1f} s, {left_out} left out"]
        for name, count in self._raised.items():
            lines.append(f"{count} ended early with {shown(name)}, which `raises` allows")
        for reason, cases in self._left_out.items():
            kinds = Counter(case.kind for case in cases)
            which = map(str, cases) if names_cases else (f"{kind} ({n})" for kind, n in kinds.items())
            lines.append(f"left out because {reason}: {', '.join(which)}")
        return lines

    def shortfall(self) -> str:
        """Return why a search without a failure proves less than it seems to; "" if it does not."""
        for reason, remedy in _REMEDIES.items():
            if cases := self._left_out.get(reason):
                return f"the search left out {_cases(len(cases))}: {remedy}"
        if not self._cases_run and self._left_out.get(_NOT_REACHED):
            return "the search injected no fault: the test did not make the requests that its cases name"
        if not self._cases_run:
            return (
                "the search injected no fault: the test function sent no request to the cluster's addresses"
            )
        if self._cases_run == self._raised.total():
            return "every case ended early with an error that `raises` allows: catch it, and assert something"
        return ""


def _cases(count: int) -> str:
    return f"{count} case{'' if count == 1 else 's'}"
