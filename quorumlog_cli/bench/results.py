"""The results of `quorumlog bench`: of one step in one round, and of all its rounds together."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean

from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.plan import Step

DRIVER_BUSY_SHARE = 0.85
"""If the load generator uses more than this share of its cores, it may be the bottleneck."""


@dataclass(frozen=True, slots=True)
class Result:
    seconds: float
    ok: int
    latencies: Histogram
    """Of the requests that succeeded."""
    errors: Counter[str]
    """Requests that failed or whose outcome is unknown, by reason. Includes those of the warm-up."""
    driver_cores: float
    """The cores that the load generator kept busy, on average."""
    server_cores: Sequence[float]
    """The same for each node."""

    @property
    def throughput_per_s(self) -> float:
        return self.ok / self.seconds

    @property
    def p50_ms(self) -> float:
        return self.latencies.quantile(0.5) / 1000

    @property
    def is_empty(self) -> bool:
        """Whether there is no throughput or no latency: no successful request ended, or none began."""
        return not (self.ok and self.latencies.count)

    @property
    def is_driver_bound(self) -> bool:
        """Whether the load generator, which has one thread, was the bottleneck. Where cores are scarce it
        never gets a whole one, so it also counts as the bottleneck if it was busier than every node."""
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
