"""The results of `quorumlog bench`, by round and in total, and the significant differences between them.

Two rows are compared if they differ in one respect: cluster size, distant replica, target or semi-sync. Each
round gives one sample of their difference, so a slowdown of the machine that affects both cancels out. A
difference is significant if the 99% confidence interval of its mean excludes zero (a paired t-test). The
level is not the usual 95% because a report has dozens of intervals, and one in 20 would be a false alarm.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean, stdev
from typing import Final, NamedTuple

from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.plan import Step

DRIVER_BUSY_SHARE = 0.85
"""If the load generator uses more than this share of its cores, it may be the bottleneck."""
ROUNDS_MIN: Final = 3
"""With fewer rounds, the noise cannot be estimated usefully."""
_T_99: Final = {2: 9.925, 3: 5.841, 4: 4.604, 5: 4.032, 6: 3.707, 7: 3.499, 9: 3.25, 11: 3.106, 19: 2.861}
"""Two-sided critical values of Student's t, by degrees of freedom. A missing value falls back to the
preceding entry, which makes the interval slightly wider."""


@dataclass(frozen=True, slots=True)
class Result:
    """The measurements of one step, in one round or in total."""

    seconds: float
    ok: int
    latencies: Histogram
    """The latencies of the successful requests."""
    errors: Counter[str]
    """Requests that failed or whose outcome is unknown, by reason. Includes the warm-up."""
    driver_cores: float
    """The cores that the load generator kept busy, on average."""
    server_cores: Sequence[float]
    """The cores that each node kept busy, on average."""

    @property
    def throughput_per_s(self) -> float:
        return self.ok / self.seconds

    @property
    def p50_ms(self) -> float:
        return self.latencies.quantile(0.5) / 1000

    @property
    def is_empty(self) -> bool:
        """Whether the measured window lacks data: no successful request completed in it, or none started."""
        return not (self.ok and self.latencies.count)

    @property
    def is_driver_bound(self) -> bool:
        """Whether the single-threaded load generator was the bottleneck. When cores are scarce it never gets
        a full core, so it also counts as the bottleneck if it was busier than every node."""
        return self.driver_cores > min(DRIVER_BUSY_SHARE, max(self.server_cores))


@dataclass(frozen=True)
class Row:
    """A step with its result in each round."""

    step: Step
    rounds: Sequence[Result]

    @cached_property
    def total(self) -> Result:
        """All rounds as one measurement. The busiest node comes first: each round elects its own leader."""
        latencies = Histogram()
        for result in self.rounds:
            latencies.add(result.latencies)
        ranked = [sorted(result.server_cores, reverse=True) for result in self.rounds]
        return Result(
            seconds=sum(result.seconds for result in self.rounds),
            ok=sum(result.ok for result in self.rounds),
            latencies=latencies,
            errors=sum((result.errors for result in self.rounds), Counter()),
            driver_cores=fmean(result.driver_cores for result in self.rounds),
            server_cores=[fmean(cores) for cores in zip(*ranked, strict=True)],
        )


class Change(NamedTuple):
    """An estimated change, and the bounds of its confidence interval."""

    mean: float
    low: float
    high: float

    @classmethod
    def estimate(cls, samples: Sequence[float]) -> Change:
        """Estimate the mean of at least ROUNDS_MIN independent samples."""
        t = _T_99[max(degrees for degrees in _T_99 if degrees < len(samples))]
        mean, margin = fmean(samples), t * stdev(samples) / math.sqrt(len(samples))
        return cls(mean, mean - margin, mean + margin)

    @property
    def is_significant(self) -> bool:
        return not self.low <= 0 <= self.high


class Comparison(NamedTuple):
    """The difference between a row and its baseline. The changes are None if they cannot be estimated."""

    title: str
    row: Row
    baseline: Row
    throughput: Change | None
    """The relative change: -0.25 means 25% lower."""
    p50_ms: Change | None


def compare(rows: Sequence[Row]) -> list[Comparison]:
    """Return all comparisons between the rows, grouped by title."""
    by_step = {row.step: row for row in rows}
    return [
        Comparison(title, by_step[step], by_step[baseline], *_changes(by_step[step], by_step[baseline]))
        for title, step, baseline in _pairs(list(by_step))
        if baseline != step and baseline in by_step
    ]


def _pairs(steps: Sequence[Step]) -> Iterator[tuple[str, Step, Step]]:
    """Yield a title, a step and its baseline, for each respect in which the step may differ from another."""
    for difference in ({"nodes": steps[0].topology.nodes}, {"delay_ms": 0}):
        for step in steps:
            other = step._replace(topology=step.topology._replace(**difference))
            yield f"{step.heading} compared with {other.heading}", step, other
    for step in steps:
        if step.target == "followers":
            title = f"The followers compared with the leader, on {step.topology}"
            yield title, step, step._replace(target="leader")
    for step in steps:
        if step.workload == "semi-sync put":
            yield (
                f"Semi-sync compared with a plain put, on {step.heading}",
                step,
                step._replace(workload="put"),
            )


def _changes(row: Row, baseline: Row) -> tuple[Change, Change] | tuple[None, None]:
    pairs = list(zip(row.rounds, baseline.rounds, strict=True))
    if len(pairs) < ROUNDS_MIN or any(result.errors or result.is_empty for pair in pairs for result in pair):
        return None, None
    # As logarithms, half and double the throughput are changes of the same size.
    log_ratio = Change.estimate([math.log(a.throughput_per_s / b.throughput_per_s) for a, b in pairs])
    return Change(*map(math.expm1, log_ratio)), Change.estimate([a.p50_ms - b.p50_ms for a, b in pairs])
