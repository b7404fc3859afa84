"""Leases that expire together hold up no other lease, and take few round trips themselves."""

import asyncio

import pytest

from kvstore.tasks import lease_expiry
from tests.cluster_simulator.round_trips.distant import DistantCluster
from tests.cluster_simulator.scripted import simulated
from tests.cluster_simulator.world.loop import now_s

pytestmark = pytest.mark.slow

CROWD, TTL_S = 5000, 10
LATE_S = 1.1


async def grant_crowd(cluster, client):
    """Return when the TTLs of the crowd end."""
    await client.lease_revoke(await client.lease_grant(TTL_S))  # lets the cluster allow leases
    for _ in range(10):
        await asyncio.gather(*(client.lease_grant(TTL_S) for _ in range(CROWD // 10)))
    return now_s() + TTL_S


@simulated(DistantCluster)
async def test_a_backlog_does_not_delay_a_later_lease(cluster, monkeypatch):
    monkeypatch.setattr(lease_expiry, "WINDOW_COMMANDS_MAX", 1)  # like a far larger crowd
    await cluster.found()
    async with cluster.client([cluster.leader.endpoint]) as client:
        await asyncio.sleep(await grant_crowd(cluster, client) - 1 - now_s())
        lease = await client.lease_grant(3)
        await asyncio.sleep(3 + LATE_S + 2 * cluster.round_trip_s)
        assert await client.lease_status(lease) is None
        assert len(await client.lease_list()) > CROWD / 4


@simulated(DistantCluster)
async def test_a_crowd_is_revoked_in_growing_rounds(cluster):
    await cluster.found()
    async with cluster.client([cluster.leader.endpoint]) as client:
        await asyncio.sleep(await grant_crowd(cluster, client) - now_s() + LATE_S + 8 * cluster.round_trip_s)
        assert not await client.lease_list()
