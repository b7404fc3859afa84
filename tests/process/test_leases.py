"""Leases and locks outlive members: none is lost while it is renewed, and none lives on when it is not."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.client import Client, Put, Txn
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import LocalCluster, command_of, wait_until
from tests.support.etcd import ETCDCTL

pytestmark = pytest.mark.slow

TTL_S = 8
"""Of what is renewed: longer than a busy machine needs for an election."""


@pytest.fixture
async def cluster(make_cluster: MakeCluster) -> LocalCluster:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_healthy()
    return cluster


async def test_a_lock_is_kept_while_each_member_dies(cluster: LocalCluster) -> None:
    """Also that of etcdctl, which renews its lease at one member after the other."""
    command = [ETCDCTL, f"--endpoints={','.join(cluster.endpoints)}", "lock", f"--ttl={TTL_S}", "theirs"]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    their_key = (await process.stdout.readline()).strip()
    async with Client(cluster.endpoints) as client, client.lock("ours", ttl_s=TTL_S) as lock:
        for index in (await cluster.leader(), 0, 1, 2):
            cluster.kill(index)
            await cluster.wait_healthy(set(range(3)) - {index})
            cluster.start(index)
            await cluster.wait_healthy()
            for key in (lock.key, their_key):
                kv = await client.get(key)
                assert kv is not None and kv.version == 1, "it was held all the time"
        process.terminate()
        await process.wait()


@pytest.mark.ours
@pytest.mark.parametrize("survivors", [0, 1])
async def test_nobody_waits_for_a_candidate_that_died_in_an_outage(
    cluster: LocalCluster, survivors: int
) -> None:
    """Whether all members were killed, or one has stayed without a majority. An ordinary lease shows that the
    clock of the leases has stood still: it was there before, and is still there."""
    async with Client(cluster.endpoints) as client:
        ordinary = await client.lease_grant(TTL_S)
    elect = ("elect", "job", "first", f"--ttl={TTL_S}", f"--endpoints={','.join(cluster.endpoints)}")
    holder = await asyncio.create_subprocess_exec(
        command_of("quorumlog")[0], *elect, stdout=asyncio.subprocess.PIPE
    )
    assert holder.stdout is not None and await holder.stdout.readline()
    leader = await cluster.leader()
    killed = sorted(range(3), key=lambda index: index == leader)[: 3 - survivors]
    cluster.kill(*killed)
    holder.kill()
    await holder.wait()
    await asyncio.sleep(TTL_S)
    cluster.start(*killed)
    await cluster.leader()
    async with Client(cluster.endpoints) as client, client.elect("job", "second", ttl_s=60):
        assert await client.lease_status(ordinary), "it has waited for the lease"


async def test_a_leader_that_stood_still_ends_no_lease_early(cluster: LocalCluster) -> None:
    """It wakes up when the time of the lease is over by its own clock. Others have renewed it meanwhile."""
    async with Client(cluster.endpoints) as client:
        leader = await cluster.leader()
        async with client.lease(TTL_S) as lease:
            await client.put("held", lease=lease.id)
            cluster.pause(leader)
            await asyncio.sleep(TTL_S + 1)
            cluster.resume(leader)
            await cluster.wait_healthy()
            kv = await client.get("held")
            assert kv is not None and kv.version == 1


async def test_time_goes_on_under_the_next_leader(cluster: LocalCluster) -> None:
    """A change of the leader does not begin the time of a lease anew, and its keys end together."""
    now_s = asyncio.get_running_loop().time
    async with Client(cluster.endpoints) as client:
        began_s = now_s()
        lease_id = await client.lease_grant(6)
        await client.txn(Txn().then(Put("a", lease=lease_id), Put("b", lease=lease_id)))
        status = await client.lease_status(lease_id)
        while status is not None and status.left_s > 2:
            await asyncio.sleep(0.1)
            status = await client.lease_status(lease_id)
        cluster.kill(await cluster.leader())
        status = await client.lease_status(lease_id)
        assert status is None or status.left_s <= 2

        async def ended() -> bool:
            return await client.lease_status(lease_id) is None

        await wait_until(ended, "the end of the lease")
        assert now_s() - began_s >= 6
        found = await client.get_prefix("")
        assert not found.kvs
