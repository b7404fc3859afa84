"""Refused connections in the simulator, of processes that are gone and of some that are not."""

from __future__ import annotations

from dataclasses import replace

from raft.testing.faults.profile import Profile
from raft.testing.runtime_simulator import RuntimeSimulation, runtime_profile
from raft.testing.simulator import Simulation

SEED = 0
"""This seed has refusals, and elections because of them."""


def test_refusals_replace_leaders_that_are_gone_and_some_that_are_not() -> None:
    result = Simulation(SEED, steps=3000).run()
    assert result.violation == ""
    counts = result.counts
    assert counts["refusals_told"] > counts["refusals_wrong"] > 0
    assert counts["leaders_doubted"] > counts["failovers_by_refusal"] > 0


def test_transports_tell_real_nodes_of_refusals() -> None:
    result = RuntimeSimulation(SEED, steps=2000, profile=runtime_profile(SEED)).run()
    assert result.violation == ""
    counts = result.counts
    assert counts["refusals_told"] > counts["leaders_doubted"] > 0


def without(profile: Profile) -> Profile:
    return replace(profile, refusals=False)


def test_refusals_can_be_left_out() -> None:
    run = Simulation(SEED, without=("refusals",), steps=1000)
    assert run.profile == without(Simulation(SEED).profile)
    assert run.run().counts["refusals_told"] == 0
