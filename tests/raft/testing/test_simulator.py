"""Both simulators: a seed is always the same run, runs meet every kind of event, and bad clusters fail."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import islice

import pytest

from raft.core.errors import InvariantViolation
from raft.core.messages import Message
from raft.core.raft import Raft
from raft.testing.core_bug import CoreBug
from raft.testing.runs.counters import NOT_WITH_CORE_NODES, REACHED, add_counts
from raft.testing.runtime.simulation import run_runtime_seed
from raft.testing.simulator import Result, Simulation, run_seed
from tests.support.seeds import first_violation, run_until_counted, safe_runs

REACHED_BY_REAL_NODES = (
    "crashes_of_all",
    "disk_errors",
    "entries_lost_unsynced",
    "marks_set_at_start",
    "pauses",
    "power_cuts_in_a_compaction",
    "power_cuts_in_a_write",
    "power_cuts_in_recovery",
    "proposals_expired",
    "proposals_forwarded",
    "reads_served_by_followers",
    "reproposals",
    "snapshots_broken",
    "snapshots_installed",
    "snapshots_refused_as_stale",
    "states_mended",
    "disk_stalls",
    "log_stalls",
    "ends_by_stall",
    "clocks_off",
    "slow_nodes",
    "calm_but_stalled",
    "partitions_partial",
    "partitions_swizzle",
    "stops",
    "tail_truncations",
    "ticks_skipped",
    "transfers_done",
)
"""Counters that the seeds of the test below reach with real nodes."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "seed", "steps"),
    [(run_seed, 0, 2000), (run_seed, 1, 2000), (run_runtime_seed, 2, 500), (run_runtime_seed, 3, 500)],
)
def test_a_seed_is_always_the_same_run(run: Callable[..., Result], seed: int, steps: int) -> None:
    assert run(seed, steps=steps) == run(seed, steps=steps)


def test_different_seeds_are_different_runs() -> None:
    assert len({run_seed(seed, steps=100).trace_hash for seed in range(10)}) == 10


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(("--seed", "3", "--steps", "1000"), marks=pytest.mark.slow),
        ("--runtime", "--seed", "2", "--steps", "300"),
    ],
)
def test_a_run_does_not_depend_on_the_hash_seed(arguments: tuple[str, ...]) -> None:
    """Each process iterates over sets of strings in another order. No run may notice."""
    traces = set()
    for hash_seed in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-m", "raft.testing", *arguments, "--trace", "--heartbeats"],
            capture_output=True,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            check=True,
            timeout=120,
        )
        traces.add(done.stdout)
    assert len(traces) == 1 and len(traces.pop()) > 10_000


@pytest.mark.slow
def test_runs_meet_everything_that_is_counted() -> None:
    run_until_counted(run_seed, *(name for name in REACHED if name not in NOT_WITH_CORE_NODES))


@pytest.mark.slow
def test_the_main_events_are_frequent() -> None:
    counts = add_counts(result.counts for result in islice(safe_runs(run_seed), 40))
    assert counts["leaders_elected"] > 200 and counts["tail_truncations"] > 40
    assert counts["compactions"] > 200 and counts["snapshots_installed"] > 10
    counts = add_counts(
        result.counts for result in islice(safe_runs(partial(run_runtime_seed, steps=2000)), 30)
    )
    assert counts["leaders_elected"] > 150 and counts["writes_acknowledged"] > 700


@pytest.mark.slow
def test_runs_of_real_nodes_meet_most_of_it() -> None:
    run_until_counted(partial(run_runtime_seed, steps=2000), *REACHED_BY_REAL_NODES)


class _Deaf(Raft):
    """Hears nothing: it is safe, and useless."""

    def step(self, message: Message) -> None:
        pass


class _Wrong(Raft):
    """Finds a contradiction in itself."""

    def campaign(self) -> None:
        raise InvariantViolation("two and two are five")


def test_a_cluster_that_does_nothing_fails() -> None:
    profile = replace(Simulation(1).profile, voters=3)
    result = Simulation(1, steps=200, bug=CoreBug("deaf", _Deaf), profile=profile).run()
    assert result.violation == "liveness"
    assert "no common leader" in result.detail
    assert first_violation(partial(run_runtime_seed, steps=100, make_core=_Deaf)).violation == "liveness"


def test_a_failed_assertion_of_the_core_is_a_finding() -> None:
    result = first_violation(lambda seed: Simulation(seed, bug=CoreBug("wrong", _Wrong)).run())
    assert result.violation == "no_exception.InvariantViolation"
    assert "two and two are five" in result.detail
