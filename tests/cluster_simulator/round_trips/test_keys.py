"""Without an ack policy, a put and a get take one round trip at each of three voters."""

import asyncio

import pytest

from tests.cluster_simulator.round_trips.distant import DistantCluster
from tests.cluster_simulator.scripted import simulated


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("follower_commit", "at_follower"), [("true", 1), ("false", 2)])
@simulated(DistantCluster)
async def test_a_put_and_a_get(cluster, follower_commit, at_follower):
    await cluster.found(other_flags=(f"--follower-commit={follower_commit}",))
    for machine, expected in (cluster.leader, 1), (cluster.followers[0], at_follower):
        async with cluster.client([machine.endpoint]) as client:
            await client.put("key")  # connects
            assert await cluster.round_trips(client.put("key")) == expected
            await asyncio.sleep(0.5)
            assert await cluster.round_trips(client.get("key")) == 1
