"""Replaced disks, second histories, and nodes that end by themselves."""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

import pytest

from raft.core.errors import InvariantViolation
from raft.runtime import node
from raft.runtime.driver import Driver
from raft.runtime.node import Node
from raft.runtime.proposals import shared_rounds
from raft.testing.faults.parts import PARTS
from raft.testing.faults.profile import Profile, with_growth_from_one
from raft.testing.planted_bug import PlantedBug
from raft.testing.simulator import Result, Simulation
from raft.testing.world.event_loop import TICK_S
from tests.raft_simulator.planted_bugs.lost_data import disks_are_old
from tests.support.seeds import run_seed, run_until_counted, safe_runs

STEPS = 2000


def run_under(conditions: Callable[[Profile, Random], Profile], seed: int) -> Result:
    return Simulation(seed, steps=STEPS, profile=conditions(Simulation(seed).profile, Random(seed))).run()


@pytest.mark.slow
def test_members_return_with_older_and_empty_disks() -> None:
    """Some of them also start late."""
    run_until_counted(partial(run_under, disks_are_old), "disks_rolled_back", "disks_emptied", "late_starts")


@pytest.mark.slow
def test_the_first_member_of_a_grown_cluster_may_found_it_anew() -> None:
    """It has an empty disk, or a copy from when it was alone, and stops when it meets the others."""
    run_until_counted(
        partial(run_under, with_growth_from_one),
        "disks_rolled_back",
        "disks_emptied",
        "members_recovered",
        "answers_of_a_second_history",
        "second_histories_ended",
    )


class _PatientNode(Node):
    def propose_nowait(self, command, *, timeout_s):
        return super().propose_nowait(command, timeout_s=timeout_s, patience_s=2 * TICK_S)


@pytest.mark.slow
def test_commands_that_wait_for_each_other_survive_all_faults(monkeypatch) -> None:
    monkeypatch.setattr(node, "BATCH_DELAY_S_MAX", 2 * TICK_S)
    monkeypatch.setattr(shared_rounds, "BATCH_DELAY_S_MAX", 2 * TICK_S)
    monkeypatch.setattr(shared_rounds, "IDLE_RESET_S", 10 * TICK_S)
    sizes: Counter[int] = Counter()
    begin = shared_rounds.SharedRounds.begin

    def counted(rounds):
        sizes[len(rounds.present)] += 1
        return begin(rounds)

    monkeypatch.setattr(shared_rounds.SharedRounds, "begin", counted)
    runs = safe_runs(partial(run_seed, steps=STEPS, bug=PlantedBug("patient", node=_PatientNode)))
    assert any(sizes[1] and sizes[2] for _ in runs)


class _Stumbles(Driver):
    def _apply(self) -> None:
        raise InvariantViolation("two and two are five")


class _StumblingNode(Node):
    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.__class__ = _Stumbles
        return driver


def test_a_node_that_ends_by_itself_is_a_finding() -> None:
    result = run_seed(2, steps=100, bug=PlantedBug("stumbles", node=_StumblingNode))
    assert result.violation == "no_exception.InvariantViolation"
    assert "two and two are five" in result.detail


class _CarelessNode(Node):
    def _make_driver(self) -> Driver:
        future = asyncio.get_running_loop().create_future()
        future.set_exception(ValueError("nobody looks"))
        cycle: list[object] = [future]
        cycle.append(cycle)
        return super()._make_driver()


def test_an_error_that_nobody_retrieves_is_a_finding() -> None:
    """Even if only the garbage collector can free its future."""
    simulation = Simulation(2, steps=10, bug=PlantedBug("careless", node=_CarelessNode), without=tuple(PARTS))
    result = simulation.run()
    assert result.violation == "no_error_is_lost" and "nobody looks" in result.detail
