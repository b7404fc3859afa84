"""After a crash of the leader, one election is enough, and its first commit includes the waiting writes."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from tests.cluster_simulator.round_trips.distant import DistantCluster
from tests.cluster_simulator.scripted import simulated, unsupervised
from tests.cluster_simulator.world.loop import now_s

ROUND_TRIPS = 4.5
"""Half for the end of the stream, and one each for the refused connection, pre-vote, vote and commit."""
TICK_AND_DISKS_S = 0.07


async def kill_leader(cluster):
    """Return the seconds from the kill until a survivor has acknowledged a write."""

    async def put(client):
        await client.put("key")
        return now_s()

    async with AsyncExitStack() as stack:
        endpoints = [machine.endpoint for machine in cluster.followers]
        clients = [await stack.enter_async_context(cluster.client([each])) for each in endpoints]
        await asyncio.gather(*map(put, clients))  # connects, and opens the sessions
        killed_s = now_s()
        cluster.leader.kill()
        await asyncio.sleep(cluster.round_trip_s)  # an earlier write goes to the dead leader, and is retried
        return min(await asyncio.gather(*map(put, clients))) - killed_s


@pytest.mark.slow
@pytest.mark.parametrize("round_trip_s", [0.03, 0.07, 0.15])
@simulated(DistantCluster)
async def test_a_crash_of_the_leader_splits_no_votes(cluster, round_trip_s):
    await cluster.found(round_trip_s=round_trip_s)
    random = cluster.random_for("crashes")
    for _ in range(17):  # 51 crashes in all, of which one would be 2 %
        await asyncio.sleep(random.uniform(3, 4))
        leader = unsupervised(cluster.leader)
        term = leader.node.status().term
        pause_s = await kill_leader(cluster)
        assert cluster.leader.node.status().term == term + 1
        assert pause_s < ROUND_TRIPS * round_trip_s + TICK_AND_DISKS_S
        cluster.start(leader, "new")
