"""An ack policy costs no round trip at a follower that meets it together with the leader."""

import asyncio
from dataclasses import replace

import pytest

from kvstore.client import AckRule, AckSettings, AckWish
from tests.cluster_simulator.round_trips.distant import DistantCluster
from tests.cluster_simulator.scripted import simulated
from tests.cluster_simulator.world.loop import until

TWO_ZONES = AckSettings(rules=(AckRule("zone", "", 2),))


async def round_trips_of_puts(cluster, machine, **options):
    """Return the counts that occur, among puts in a row and after pauses."""
    counts = set()
    async with cluster.client([machine.endpoint]) as client:
        assert (await client.put("key", **options)).ack.met == "yes"  # connects
        for pause_s in (0, 0, 0.33, 1.21):
            await asyncio.sleep(pause_s)
            counts.add(await cluster.round_trips(client.put("key", **options)))
        status = await client.ack_status(machine.endpoint)
        assert status.is_met or status.tells_applied
    return counts


@simulated(DistantCluster)
async def test_two_zones(cluster):
    await cluster.found(policy=TWO_ZONES)
    assert await round_trips_of_puts(cluster, cluster.followers[0]) == {1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "ack", "expected"),
    [
        ({"policy": AckSettings(replicas=1)}, None, 1),
        ({"policy": TWO_ZONES, "has_users": True}, None, 1),
        ({"policy": replace(TWO_ZONES, on_timeout="degrade", wait_no_replica=False)}, None, 1),
        ({}, AckWish(replicas=1), 1),
        ({"policy": TWO_ZONES}, AckWish(replicas=2), 2),
        ({"policy": AckSettings(replicas=2)}, None, 2),
        ({"policy": replace(TWO_ZONES, wait_point="before_apply")}, None, 2),
        ({"policy": replace(TWO_ZONES, stage="applied")}, None, 2),
        ({"policy": AckSettings(replicas=2, stage="applied")}, None, 3),
        ({"policy": TWO_ZONES, "other_flags": ("--follower-commit=false",)}, None, 2),
    ],
)
@simulated(DistantCluster)
async def test_other_requirements(cluster, settings, ack, expected):
    await cluster.found(**settings)
    assert await round_trips_of_puts(cluster, cluster.followers[0], ack=ack) == {expected}


@pytest.mark.slow
@pytest.mark.parametrize("zones", ["aab", "abb", "aaabb"])
@simulated(DistantCluster)
async def test_two_sites(cluster, zones):
    await cluster.found(zones, policy=TWO_ZONES, priorities=(2, *[1] * (len(zones) - 1)))
    await until(lambda: cluster.leader is cluster.machines[0], "the preferred member leads")
    await asyncio.sleep(1)
    for machine in cluster.machines:
        assert await round_trips_of_puts(cluster, machine) == {1}
