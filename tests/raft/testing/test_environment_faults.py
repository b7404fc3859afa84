"""Hanging disks, and clocks of different speeds."""

from dataclasses import replace
from random import Random

import pytest

from raft.testing.faults.environment import NO_FAULTS, EnvironmentFaults, draw_speed
from raft.testing.faults.parts import PARTS, parts_of, without_parts
from raft.testing.faults.profile import draw_profile
from raft.testing.simulator import Result, Simulation
from raft.testing.world.clock import TICK
from tests.support.seeds import run_until_counted


def test_every_kind_of_fault_is_drawn() -> None:
    drawn = [draw_profile(Random(seed)).environment for seed in range(300)]
    assert sum(environment == NO_FAULTS for environment in drawn) > 30
    for part in ("stall_ticks", "slow_node_ticks", "shape_ticks", "lasting"):
        assert 15 < sum(bool(getattr(environment, part)) for environment in drawn) < 250, part
    assert {environment.speeds for environment in drawn} == {1.0, 1.1, 1.5, 2.0}


def test_clocks_run_from_half_to_twice_as_fast() -> None:
    speeds = [draw_speed(Random(seed), 2.0) for seed in range(200)]
    assert min(speeds) == 0.5 and max(speeds) == 2.0 and len(set(speeds)) > 20


def test_a_profile_without_its_parts_has_none() -> None:
    for seed in range(50):
        assert parts_of(without_parts(draw_profile(Random(seed)), PARTS)) == []


def stalled(seed: int, ticks: int) -> list[int]:
    """Return when each of some writes to a disk that hangs for so long is known to be done."""
    simulation = Simulation(seed, without=tuple(PARTS))
    node = simulation.nodes[1]
    node.stalled_until = ticks * TICK
    return [sum(node.disk_delays(TICK)) for _ in range(20)]


def test_writes_to_a_hanging_disk_return_when_it_answers_again() -> None:
    assert all(10 * TICK <= delay <= 13 * TICK for delay in stalled(1, 10)[:1])
    assert all(delay >= 10 * TICK for delay in stalled(1, 10))
    assert all(delay <= TICK for delay in stalled(1, 0))


def test_a_write_waits_for_an_earlier_one_that_hangs() -> None:
    """A thread that sits in a sync can do nothing else, even if its data is on the disk."""
    for seed in range(20):
        simulation = Simulation(seed, without=tuple(PARTS))
        node = simulation.nodes[1]
        node.stalled_until = 10 * TICK
        first = sum(node.disk_delays(TICK))
        node.stalled_until = 0
        assert node._disk_returns_at in (0, first)
        assert node.disk_delays(TICK)[0] >= node._disk_returns_at


@pytest.mark.slow
def test_faults_of_the_profile_reach_the_nodes() -> None:
    environment = EnvironmentFaults(stall_ticks=5.0, slow_node_ticks=5.0, shape_ticks=10.0, speeds=2.0)

    def run(seed: int) -> Result:
        profile = replace(without_parts(Simulation(seed).profile, PARTS), environment=environment)
        return Simulation(seed, steps=3000, profile=profile).run()

    run_until_counted(run, "disk_stalls", "slow_nodes", "partitions")
