"""A free lock takes one round trip besides its lease, and a hand-over two, including the release."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from kvstore.client import AckSettings
from kvstore.client.connection import Method
from kvstore.pb import election_pb2, lock_pb2
from tests.cluster_simulator.round_trips.distant import DistantCluster
from tests.cluster_simulator.scripted import simulated

LOCK = Method("/v3lockpb.Lock/Lock", lock_pb2.LockResponse, True)
CAMPAIGN = Method("/v3electionpb.Election/Campaign", election_pb2.CampaignResponse, True)
TTL_S = 600
GRANT = 1
"""The round trip that grants the lease."""


def by_client(client):
    return client.lock("job", ttl_s=TTL_S)


@asynccontextmanager
async def by_service(client, method=LOCK, request=lock_pb2.LockRequest):
    lease = await client.lease_grant(TTL_S)
    await client._calls.write(method, request(name=b"job", lease=lease), TTL_S)
    yield
    await client.lease_revoke(lease)


def by_campaign(client):
    return by_service(client, CAMPAIGN, election_pb2.CampaignRequest)


async def measure(cluster, machine, lock, waiters=3):
    """Return the round trips of taking the free lock, and those of the slowest hand-over."""
    async with cluster.client([machine.endpoint]) as client:
        await client.lease_grant(TTL_S)  # connects, and lets the cluster allow leases
        holder = lock(client)
        free = await cluster.round_trips(holder.__aenter__())
        queue, hand_overs = {}, []
        for waiter in [lock(client) for _ in range(waiters)]:
            queue[waiter] = asyncio.create_task(waiter.__aenter__())
            await asyncio.sleep(1)
        for waiter, taking in queue.items():
            assert not taking.done()
            releasing = holder.__aexit__(None, None, None)
            hand_overs.append(await cluster.round_trips(asyncio.gather(releasing, taking)))
            holder = waiter
        await holder.__aexit__(None, None, None)
    return free, max(hand_overs)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("has_users", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("lock", [by_client, by_service, pytest.param(by_campaign, marks=pytest.mark.slow)])
@simulated(DistantCluster)
async def test_without_an_ack_policy(cluster, lock, has_users):
    await cluster.found(has_users=has_users)
    for machine in cluster.leader, cluster.followers[0]:
        assert await measure(cluster, machine, lock) == (GRANT + 1, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("lock", "reads"), [(by_client, 1), (by_service, 0)])
@simulated(DistantCluster)
async def test_under_an_ack_policy_only_the_client_reads_its_key_again(cluster, lock, reads):
    await cluster.found()
    async with cluster.client() as client:
        await client.ack_set(AckSettings(replicas=1))
    assert await measure(cluster, cluster.leader, lock) == (GRANT + 1 + reads, 2 + reads)
