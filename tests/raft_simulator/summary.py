"""Runs many seeds in several processes, and sums up what they found and reached."""

from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any

from raft.testing.simulator import Result
from tests.raft_simulator.case import Case
from tests.raft_simulator.counters import GROUPS, REACHED, add_counts, new_counts

CHUNK_SEEDS = 10
"""Seeds that a worker process gets at a time: enough to make the overhead small, few enough for steady
progress."""


@dataclass(slots=True)
class Summary:
    """The results of a range of seeds."""

    seeds: int = 0
    failures: list[Result] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=new_counts)
    reached_by: Counter[str] = field(default_factory=new_counts)
    """By counter: in how many seeds it was above 0."""

    def add(self, results: Sequence[Result]) -> None:
        self.seeds += len(results)
        self.failures.extend(result for result in results if result.violation)
        self.counts = add_counts([self.counts, *(result.counts for result in results)])
        for result in results:
            self.reached_by.update(name for name, value in result.counts.items() if value)


def run_cases(cases: Sequence[Case]) -> list[Result]:
    return [case.run() for case in cases]


def run_range(seeds: range, case: Case, *, jobs: int) -> Iterator[list[Result]]:
    """Yield the results of `case` for each of `seeds`, in their order, some at a time. `jobs`: number of
    worker processes."""
    cases = [replace(case, seed=seed) for seed in seeds]
    chunks = [cases[start : start + CHUNK_SEEDS] for start in range(0, len(cases), CHUNK_SEEDS)]
    if jobs == 1:
        yield from map(run_cases, chunks)
        return
    with ProcessPoolExecutor(jobs) as pool:
        yield from pool.map(run_cases, chunks)


COVERAGE_SEEDS_MIN = 200
"""So many seeds should reach every counter. Fewer prove nothing by what they miss."""


def table(summary: Summary) -> list[str]:
    """Return lines with each counter, its sum, and in how many of the seeds it was reached."""
    lines = [f"{'':32} {'in all':>12} {'seeds':>8}"]
    for group, names in GROUPS.items():
        lines += [f"-- {group}", *(_line(summary, name) for name in names)]
    others = sorted(summary.counts.keys() - set(REACHED))
    return lines + (["-- others", *(_line(summary, name) for name in others)] if others else [])


def _line(summary: Summary, name: str) -> str:
    return f"{name:32} {summary.counts[name]:>12,} {summary.reached_by[name]:>8,}"


def never_reached(summary: Summary) -> list[str]:
    """Return the counters that these seeds have not reached."""
    return [name for name in REACHED if not summary.counts[name]]


def missing_coverage(summary: Summary) -> str | None:
    """Return a sentence on the counters that many seeds have never reached, if any."""
    missing = never_reached(summary)
    if not missing or summary.seeds < COVERAGE_SEEDS_MIN:
        return None
    return f"NEVER REACHED in {summary.seeds} seeds: {', '.join(missing)}"


def as_json(summary: Summary, seconds: float) -> dict[str, Any]:
    return {
        "seeds": summary.seeds,
        "seconds": round(seconds, 3),
        "counts": dict(summary.counts),
        "reached_by_seeds": dict(summary.reached_by),
        "never_reached": never_reached(summary),
        "failures": [
            {"seed": r.seed, "invariant": r.violation, "detail": r.detail, "step": r.step}
            for r in summary.failures
        ],
    }


def run_as_json(result: Result) -> dict[str, Any]:
    """Return one run as JSON values, with the counters that are not 0."""
    return {
        "seed": result.seed,
        "invariant": result.violation,
        "step": result.step,
        "trace_hash": f"{result.trace_hash:08x}",
        "counts": {name: value for name, value in result.counts.items() if value},
    }
