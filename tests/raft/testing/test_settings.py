"""Simulated nodes have the settings that the library ships, except for limits and timing."""

from dataclasses import fields, replace

import pytest

from raft import NodeConfig
from raft.testing.faults.parts import PARTS, without_parts
from raft.testing.faults.profile import CoreSettings
from raft.testing.simulator import Simulation
from tests.support.seeds import run_until_counted

IDENTITY = ("data_dir", "node_id", "cluster_id", "members", "name", "peer_urls")
LIMITS_AND_TIMING = ("_max", "_min", "_ticks", "_ms", "_s")


def simulation(seed: int = 0, **options: bool) -> Simulation:
    """Return a short run without faults, in which the seed has disabled nothing but `options`."""
    profile = replace(
        without_parts(Simulation(seed).profile, PARTS), voters=3, clients=3, core=CoreSettings()
    )
    options = {"follower_commit": True, "orders_proposals": True} | options
    return Simulation(seed, steps=500, profile=replace(profile, **options))


def other_options(simulated: object, shipped: object) -> list[str]:
    """Return the names of the fields that differ, and are neither limits nor timing."""
    names = [field.name for field in fields(shipped) if not field.name.endswith(LIMITS_AND_TIMING)]
    return [name for name in names if getattr(simulated, name) != getattr(shipped, name)]


@pytest.mark.slow
def test_every_option_is_as_shipped() -> None:
    run = simulation()
    assert not run.run().violation
    config, core = run.nodes[1].node.config, run.nodes[1].core
    shipped = NodeConfig(**{name: getattr(config, name) for name in IDENTITY})
    assert other_options(config, shipped) == []
    assert other_options(core.config, shipped.core_config(core.run_id)) == []


@pytest.mark.slow
def test_followers_commit_unless_the_seed_disables_that() -> None:
    seeds = []

    def run(seed: int):
        seeds.append(seed)
        return simulation(seed).run()

    run_until_counted(run, "commit_offers", "commits_by_followers")
    counts = simulation(seeds[-1], follower_commit=False).run().counts
    assert counts["writes_acknowledged"] and not counts["commit_offers"] + counts["commits_by_followers"]


def test_most_seeds_have_follower_commit() -> None:
    assert 200 < sum(Simulation(seed).profile.follower_commit for seed in range(300)) < 300
