"""Orders a test's runs, enforces the budget, and builds the summary, independently of pytest."""

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from kvstore.checking.describe import shown
from quorumlog_cli.testing.requests import CALL, join_truncated
from quorumlog_cli.testing.search.cases import (
    CALL_KINDS,
    DEFAULT_KINDS,
    ENDED_TOO_SOON,
    KINDS,
    KINDS_BY_NAME,
    LEASES_HIDDEN,
    NO_COMPACTION,
    TTL_TOO_LONG,
    Case,
    Event,
    Kind,
    explain_no_cases,
    generate_cases,
)
from quorumlog_cli.testing.search.events import Hidden
from quorumlog_cli.testing.verdict import Inconclusive

STALL_FACTOR: Final = 1.5
"""The factor by which an event loop stall is lengthened when it is reproduced. Depending on when a lease was
last renewed, it takes a stall of between two thirds of its TTL and the full TTL to lose it."""

_NO_BUDGET: Final = "the budget was spent"
_NOT_REACHED: Final = "the fault did not occur, since the requests differed from those of the first run"
_AFTER_FAILURE: Final = "an earlier case had failed"
_STALLED: Final = "`with without_faults()` blocked the event loop, which fails the test even without a fault"
_UNCHECKABLE: Final = "assert_linearizable needed the history that the fault had compacted"
_NOT_REPEATED: Final = "the test ended before a retry of the call returned a result"
_DELAY_ALONE_FAILS: Final = "the delay alone fails the test, even with the calls made sequentially"
_REMEDIES: Final = {
    _NO_BUDGET: "raise budget_s, or shorten the test",
    TTL_TOO_LONG: "use leases of a few seconds, or raise timeout_s",
    LEASES_HIDDEN: "pass root's user and password to the marker, so that it can see the leases",
    NO_COMPACTION: "with authentication, pass root's user and password to the marker, so that it can compact",
    ENDED_TOO_SOON: "wait until the transaction has finished, and check within without_faults()",
    _STALLED: "use `async with` for without_faults(), so that it does not block the event loop",
}
"""The skip reasons that deserve a warning, each with its remedy."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """The arguments of the `quorumlog_everywhere` marker."""

    budget_s: float = 300.0
    timeout_s: float = 60.0
    raises: type[BaseException] | tuple[type[BaseException], ...] = ()
    share_nodes: bool = True
    user: str = ""
    password: str = field(default="", repr=False)
    faults: str | Collection[str] | None = None
    hold_s: float = 8.0
    partitions: bool = False
    partition_s: float = 20.0

    def __post_init__(self) -> None:
        for name in "budget_s", "timeout_s", "hold_s", "partition_s":
            value = getattr(self, name)
            if not isinstance(value, int | float) or not value > 0:
                raise ValueError(f"{name} must be a positive number of seconds, not {value!r}")
        if bool(self.user) != bool(self.password):
            raise ValueError("pass both user and password, or neither")
        kinds: tuple[Any, ...] = self.raises if isinstance(self.raises, tuple) else (self.raises,)
        if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
            raise ValueError(f"raises must be an exception class, or a tuple of them, not {self.raises!r}")
        if not isinstance(self.partitions, bool):
            raise ValueError(f"partitions must be True or False, not {self.partitions!r}")
        names = self.faults if isinstance(self.faults, list | tuple | set | frozenset) else None
        is_list = names is not None and set(map(str, names)) <= KINDS_BY_NAME.keys()
        if self.faults not in (None, "all") and not (is_list and (names or self.partitions)):
            raise ValueError(
                f'faults must be "all" or a list drawn from {", ".join(KINDS_BY_NAME)}, not {self.faults!r}'
            )

    @property
    def kinds(self) -> Sequence[Kind]:
        """The faults to inject, in the order of the search."""
        if self.faults is None:
            chosen = {*DEFAULT_KINDS, *CALL_KINDS}
        else:
            chosen = {
                KINDS_BY_NAME[name] for name in (KINDS_BY_NAME if self.faults == "all" else self.faults)
            }
        return [kind for kind in KINDS if kind in chosen or (kind == "partition" and self.partitions)]


@dataclass(frozen=True)
class Run[Report]:
    """The outcome of one run."""

    report: Report
    case: Case | None
    events: Sequence[Event]
    injected_at: Event | None
    error: BaseException | None
    size: int
    """The number of nodes."""
    has_timed_out: bool = False
    timeline: Sequence[str] = ()
    """The timeline, present only if the run failed after a fault."""
    hidden: Sequence[Hidden] = ()
    stalls_s: Sequence[float] = ()
    """The time that each `with without_faults()` on an event loop waited for the fault."""
    skip_reason: str | None = None
    """The reason why the fault could not be injected, or could not take effect."""
    remark: str | None = None
    """The reason why the fault had less effect than its name suggests."""
    delay_s: float = 0.0
    """For a slow call, the delay until its caller got a result, or 0 if it got none."""
    zones: Sequence[str] = ()
    has_transactions: bool = False
    """Whether the run used the coordinator or `participant_url`."""
    unproxied_services: Collection[str] = ()
    """The service addresses in the run's transactions that did not come from `participant_url`."""
    plain_requests: int = 0
    """The number of requests to services that belonged to no transaction."""


class Search[Report]:
    """Runs a test once per case, and collects the failures and the skipped cases."""

    def __init__(self, options: Options, run: Callable[[Case | None, Sequence[float]], Run[Report]]) -> None:
        """Prepare a search. `run` executes a case, reproducing the given event loop stalls."""
        self._options = options
        self._run = run
        self._start_s = time.monotonic()
        self._cases_run = 0
        self._raised: Counter[str] = Counter()
        self._remarks: Counter[str] = Counter()
        self._skipped: dict[str, list[Case]] = {}
        self._unused_kinds: dict[str, list[Kind]] = {}
        self._hidden: Sequence[Hidden] = ()
        self._service_gaps: list[str] = []
        self.failures: list[Run[Report]] = []
        """The runs that failed because of their faults."""
        self.unrepeatable: Run[Report] | None = None
        """A run showing that the test passes at first, but fails when simply repeated."""

    def everywhere(self, *, keep_going: bool = False) -> Run[Report]:
        """Run the whole search. Return the first failed run, or else the initial run."""
        first, options = self._run(None, ()), self._options
        if first.error is not None:
            return first
        second = self._run(None, ())
        if second.error is not None:
            self.unrepeatable = second
            return second
        self._record_gaps(first)
        cases = generate_cases(
            first.events,
            second.events,
            size=first.size,
            timeout_s=options.timeout_s,
            kinds=options.kinds,
            zones=first.zones,
        )
        # Slow calls have their own budget, so that they cannot starve other cases and fail a strict test.
        slow_calls_s = 0.0
        for round_number, case, reason in _round_robin(cases):
            now_s = time.monotonic()
            spent_s = slow_calls_s if case.kind == "slow call" else now_s - self._start_s - slow_calls_s
            if not reason and (self.unrepeatable or (self.failures and not keep_going)):
                reason = _AFTER_FAILURE
            elif not reason and round_number > 1 and spent_s > options.budget_s:
                reason = _NO_BUDGET
            if reason := reason or self._run_case(case):
                self._skipped.setdefault(reason, []).append(case)
            if case.kind == "slow call":
                slow_calls_s += time.monotonic() - now_s
        return self.failures[0] if self.failures else self.unrepeatable or first

    def only(self, case: Case) -> Run[Report]:
        run = self._run(case, ())
        if run.error is None and (run.injected_at is None or run.skip_reason):
            self._skipped[run.skip_reason or _NOT_REACHED] = [case]
        else:
            self._tally_run(run)
        if run.injected_at is not None and run.error is not None and not self.allows(run):
            self.failures.append(run)
        return run

    def allows(self, run: Run[Report]) -> bool:
        """Return whether a run ended with an error that the test permits after a fault."""
        is_assertion = isinstance(run.error, AssertionError) or not isinstance(run.error, Exception)
        return (
            run.injected_at is not None and not is_assertion and isinstance(run.error, self._options.raises)
        )

    def _record_gaps(self, first: Run[Report]) -> None:
        """Record the coverage gaps: the kinds of faults and the requests that the search will not try."""
        self._hidden = first.hidden
        for kind in KINDS:
            if kind in CALL_KINDS and not first.has_transactions:
                continue
            if kind not in self._options.kinds:
                option = "partitions=True" if kind == "partition" else 'faults="all"'
                self._unused_kinds.setdefault(f"the marker lacks {option}", []).append(kind)
            elif not any(event.supports(kind) for event in first.events):
                self._unused_kinds.setdefault(explain_no_cases(kind), []).append(kind)
        if services := [shown(address) for address in sorted(first.unproxied_services)]:
            self._service_gaps.append(
                "calls left out because their URLs are not from quorumlog_cluster.participant_url(): "
                + join_truncated(services)
            )
        if first.plain_requests:
            self._service_gaps.append(
                f"requests to services left out because they belong to no transaction: {first.plain_requests}"
            )

    def _run_case(self, case: Case) -> str | None:
        """Run a case, and verify that any failure is due to its fault. Return a skip reason, or None."""
        run = self._run(case, ())
        if case.kind == "slow call" and run.injected_at and (reason := self._check_slow_call(case, run)):
            return reason
        if run.error is None and (run.injected_at is None or run.skip_reason):
            return run.skip_reason or _NOT_REACHED
        if case.kind == "compacted watch" and run.injected_at and isinstance(run.error, Inconclusive):
            return _UNCHECKABLE
        if run.error is not None and not self.allows(run):
            if run.delay_s:  # a slow call whose control run passed
                self.failures.append(run)
            # After a timeout, the run's threads may still be running, and fail a repetition.
            elif run.injected_at is None or (not run.has_timed_out and self._fails_without_fault(())):
                self.unrepeatable = run
            elif any(run.stalls_s) and self._fails_without_fault(run.stalls_s):
                return _STALLED
            else:
                self.failures.append(run)
        self._tally_run(run)
        return None

    def _check_slow_call(self, case: Case, run: Run[Report]) -> str | None:
        """Return the reason to skip a slow call's case, or None. The call is retried only after a backoff, so
        a failure counts only if the test passes a control run with the same delay."""
        if not run.delay_s:
            return _NOT_REPEATED
        if run.error is None or self.allows(run):
            return None
        control = self._run(case._replace(delay_s=run.delay_s), ())
        if control.error is not None:
            return _DELAY_ALONE_FAILS
        return None if control.injected_at else _NOT_REACHED

    def _fails_without_fault(self, stalls_s: Sequence[float]) -> bool:
        return self._run(None, [STALL_FACTOR * stall_s for stall_s in stalls_s]).error is not None

    def _tally_run(self, run: Run[Report]) -> None:
        self._cases_run += 1
        if self.allows(run):
            self._raised[type(run.error).__name__] += 1
        elif run.remark and run.error is None:
            self._remarks[run.remark] += 1

    def summary(self, *, verbose: bool) -> list[str]:
        """Return how many cases ran, and which were left out and why."""
        skipped = sum(map(len, self._skipped.values()))
        took_s = time.monotonic() - self._start_s
        lines = [f"{_cases(self._cases_run)} ran in {took_s:.1f} s, {skipped} left out"]
        for name, count in self._raised.items():
            lines.append(f"{count} ended early with {shown(name)}, which `raises` allows")
        lines += [f"{count} {remark}" for remark, count in self._remarks.items()]
        for reason, cases in self._skipped.items():
            kinds = Counter(case.kind for case in cases)
            labels = map(str, cases) if verbose else (f"{kind} ({n})" for kind, n in kinds.items())
            lines.append(f"left out because {reason}: {', '.join(labels)}")
        for reason, unused in self._unused_kinds.items():
            lines.append(f"not tried because {reason}: {', '.join(unused)}")
        lines += self._service_gaps
        if self._hidden:
            requests = Counter(
                str(item.request) if verbose else item.request.operation for item in self._hidden
            )
            hidden = ", ".join(f"{request} ({count})" for request, count in requests.items())
            lines.append(f"requests left out because of without_faults(): {hidden}")
        return lines

    def coverage_warning(self) -> str | None:
        """Return a warning if the search passed, but with a significant gap in its coverage."""
        for reason, remedy in _REMEDIES.items():
            if cases := self._skipped.get(reason):
                return f"the search left out {_cases(len(cases))}: {remedy}"
        if not self._cases_run and self._skipped.get(_NOT_REACHED):
            return "the search injected no fault: the test did not make the requests that its cases refer to"
        if not self._cases_run and self._skipped:
            return f"the search injected no fault: {next(iter(self._skipped))}"
        if not self._cases_run:
            return (
                "the search injected no fault: the test function sent no request to the cluster's addresses"
            )
        if self._cases_run == self._raised.total():
            return "every case ended early with an error that `raises` allows: catch it, and assert something"
        writes = dict.fromkeys(str(hidden.request) for hidden in self._hidden if hidden.may_be_app_write)
        # Warn only if the test chose its faults: warnings can be errors, and default searches must pass.
        if writes and self._options.faults is not None:
            return (
                f"without_faults() hid writes from the search: {join_truncated(list(writes))}. Wait for the "
                "application before the block, and make the test's own writes with quorumlog_cluster.client()"
            )
        return None


def _round_robin(cases: Iterable[tuple[Case, str | None]]) -> list[tuple[int, Case, str | None]]:
    """Return the first case of each kind, then the second, and so on, each with its round number.

    A skipped case does not use up a round. Faults at calls count as separate kinds, and come first in each
    round, since they are the most likely to expose a transaction's bugs.
    """
    rounds: Counter[tuple[Kind, bool]] = Counter()
    numbered = []
    for case, reason in cases:
        kind = case.kind, case.operation == CALL
        rounds[kind] += not reason
        numbered.append((rounds[kind], case, reason))
    return sorted(numbered, key=lambda item: (item[0], item[1].operation != CALL))


def _cases(count: int) -> str:
    return f"{count} case{'' if count == 1 else 's'}"
