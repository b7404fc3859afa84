"""Searches through seeds, for tests that need a certain situation in a simulated cluster.

Any change to the protocol or the simulator changes what each seed does. So a test never names the seed in
which its situation occurs: it tries one after the other.
"""

import tomllib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping

import pytest

from raft.testing.simulator import Result, Simulation
from tests.support import ROOT
from tests.support.last_hits import last_hit_first, note_hit

SEEDS_MAX = 1000
"""A search stops at its first hit, so a generous limit costs nothing. What occurs in one seed of a hundred is
missed in one search of 23,000."""


def seeds_of_this_release(count: int) -> range:
    """Return up to 1,000 seeds that follow from the version: those of 0.12.0 begin at 1,200,000.

    So each release tries new ones, and yet no test fails by chance. A development version has the same.
    """
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    major, minor, patch = map(int, version.split(".")[:3])
    first = ((major * 100 + minor) * 100 + patch) * 1000
    return range(first, first + count)


def safe_runs(run: Callable[[int], Result]) -> Iterator[Result]:
    """Yield the result of each seed. A violation in any of them fails the test."""
    for seed in range(SEEDS_MAX):
        result = run(seed)
        assert not result.violation, f"seed {seed}: {result.violation}: {result.detail}"
        yield result


def run_until_counted(run: Callable[[int], Result], *names: str, times: int = 1) -> Counter[str]:
    """Run seeds until each named counter adds up to `times`, and return the totals of all counters. A
    violation in any seed fails the test."""
    counts: Counter[str] = Counter()
    for result in safe_runs(run):
        counts += result.counts
        missing = [name for name in names if counts[name] < times]
        if not missing:
            return counts
    pytest.fail(f"too few in {SEEDS_MAX} seeds: {', '.join(missing)}")


def first_violation(run: Callable[[int], Result]) -> Result:
    """Return the first result with a violation, trying the last hit first. Fail if there is none."""
    for seed in last_hit_first(range(SEEDS_MAX)):
        result = run(seed)
        if result.violation:
            note_hit(seed)
            return result
    pytest.fail(f"no violation in {SEEDS_MAX} seeds")


def run_until_enough(run: Callable[[int], Mapping[str, int]], case: int, **least: int) -> None:
    """Call `run`, which checks itself and returns counts, with the seeds of one test case until the counts
    add up to `least`. Runs in which nothing happens would prove nothing."""
    counts: Counter[str] = Counter()
    for seed in range(case * SEEDS_MAX, (case + 1) * SEEDS_MAX):
        counts.update(run(seed))
        if counts >= Counter(least):
            return
    pytest.fail(f"too few in {SEEDS_MAX} seeds: {counts}")


def run_seed(seed: int, **options) -> Result:
    return Simulation(seed, **options).run()
