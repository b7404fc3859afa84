"""A seed is always the same run, runs meet every kind of event, and bad clusters fail."""

import asyncio
import os
import subprocess
import sys
from dataclasses import replace
from itertools import islice

import pytest

from raft.core.errors import InvariantViolation
from raft.core.messages import Message
from raft.core.raft import Raft
from raft.testing.planted_bug import PlantedBug
from raft.testing.simulator import Result, Simulation
from tests.raft_simulator.counters import REACHED, add_counts
from tests.support.seeds import first_violation, run_seed, run_until_counted, safe_runs


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2, 3))])
def test_a_seed_is_always_the_same_run(seed: int) -> None:
    assert run_seed(seed, steps=800) == run_seed(seed, steps=800)


@pytest.mark.slow
def test_different_seeds_are_different_runs() -> None:
    assert len({run_seed(seed, steps=100).trace_hash for seed in range(4)}) == 4


@pytest.mark.slow
@pytest.mark.parametrize("seed", ["2", "3"])
def test_a_run_does_not_depend_on_the_hash_seed(seed: str) -> None:
    """Each process iterates over sets of strings in another order. No run may notice."""
    traces = set()
    for hash_seed in ("1", "2"):
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "tests.raft_simulator",
                "--seed",
                seed,
                "--steps",
                "1000",
                "--trace",
                "--heartbeats",
            ],
            capture_output=True,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            check=True,
            timeout=120,
        )
        traces.add(done.stdout)
    assert len(traces) == 1 and len(traces.pop()) > 10_000


@pytest.mark.slow
def test_runs_meet_everything_that_is_counted() -> None:
    """Except for the lasting faults, each of which test_liveness_phase.py asks for."""
    run_until_counted(run_seed, *(name for name in REACHED if not name.startswith("permanent_")))


@pytest.mark.slow
def test_the_main_events_are_frequent() -> None:
    counts = add_counts(result.counts for result in islice(safe_runs(run_seed), 40))
    assert counts["leaders_elected"] > 200 and counts["tail_truncations"] > 40
    assert counts["compactions"] > 200 and counts["snapshots_installed"] > 10
    assert counts["writes_acknowledged"] > 700 and counts["commits_by_followers"] > 40


@pytest.mark.slow
def test_a_run_may_be_started_by_a_task() -> None:
    """Users call `check` in asynchronous tests."""

    async def run() -> Result:
        task, result = asyncio.current_task(), run_seed(2, steps=50)
        assert asyncio.current_task() is task
        return result

    assert asyncio.run(run()) == run_seed(2, steps=50)


class _Deaf(Raft):
    """Hears nothing: it is safe, and useless."""

    def step(self, message: Message) -> None:
        pass


class _Wrong(Raft):
    """Finds a contradiction in itself."""

    def campaign(self) -> None:
        raise InvariantViolation("two and two are five")


@pytest.mark.slow
def test_a_cluster_that_does_nothing_fails() -> None:
    profile = replace(Simulation(1).profile, voters=3)
    result = Simulation(1, steps=200, bug=PlantedBug("deaf", _Deaf), profile=profile).run()
    assert result.violation == "liveness"
    assert "no common leader" in result.detail


def test_a_failed_assertion_of_the_core_is_a_finding() -> None:
    result = first_violation(lambda seed: Simulation(seed, bug=PlantedBug("wrong", _Wrong)).run())
    assert result.violation == "no_exception.InvariantViolation"
    assert "two and two are five" in result.detail
