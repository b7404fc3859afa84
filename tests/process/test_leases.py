"""Leases and locks outlive members: none is lost while it is renewed, and none lives on when it is not.

Paused leaders and outages that members survive are tested on virtual time, in tests/cluster_simulator.
"""

import asyncio
from contextlib import aclosing

import pytest

from kvstore.client import Client, Put, Txn
from tests.cluster_simulator.scripted import on_virtual_time
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import HANG_S, LocalCluster, command_of, started, wait_until
from tests.support.etcd import ETCDCTL

pytestmark = pytest.mark.slow

TTL_S = 8
"""Of what is renewed: longer than a busy machine needs for an election."""


@pytest.fixture
async def cluster(make_cluster: MakeCluster) -> LocalCluster:
    return await started(make_cluster())


async def test_a_lock_is_kept_while_each_member_dies(cluster: LocalCluster) -> None:
    """Also that of etcdctl, which renews its lease at one member after the other."""
    command = [ETCDCTL, f"--endpoints={','.join(cluster.endpoints)}", "lock", f"--ttl={TTL_S}", "theirs"]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    their_key = (await process.stdout.readline()).strip()
    async with (
        Client(cluster.endpoints, timeout_s=HANG_S) as client,
        client.lock("ours", ttl_s=TTL_S) as lock,
    ):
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
async def test_nobody_waits_for_a_candidate_that_died_with_all_members(cluster: LocalCluster) -> None:
    """New processes learn the length of the outage from the machine's clock.

    The candidate's key is deleted before that of an ordinary lease, which was due earlier.
    """
    elect = ("elect", "job", "first", f"--ttl={TTL_S}", f"--endpoints={','.join(cluster.endpoints)}")
    holder = await asyncio.create_subprocess_exec(
        command_of("quorumlog")[0], *elect, stdout=asyncio.subprocess.PIPE
    )
    assert holder.stdout is not None and await holder.stdout.readline()
    async with Client(cluster.endpoints, timeout_s=HANG_S) as client:
        [candidate] = await client.get_prefix("job/")
        put = await client.put("ordinary", lease=await client.lease_grant(TTL_S - 1))
        await client.lease_keep_alive(candidate.lease)
    cluster.kill(0, 1, 2)
    holder.kill()
    await holder.wait()
    await asyncio.sleep(TTL_S)
    await started(cluster)
    async with (
        Client(cluster.endpoints, timeout_s=HANG_S) as client,
        client.elect("job", "second", ttl_s=60),
        aclosing(client.watch("a", "z", start_revision=put.header.revision)) as events,
    ):
        while (kv := (await anext(events)).kv).version:  # until the first deletion
            pass
        assert kv.key == candidate.key, "it has waited for the lease"


@pytest.mark.ours
@on_virtual_time
async def test_time_goes_on_under_the_next_leader(make_cluster: MakeCluster) -> None:
    """A change of the leader does not begin the time of a lease anew, and its keys end together."""
    cluster = await started(make_cluster())
    now_s = asyncio.get_running_loop().time
    async with Client(cluster.endpoints, timeout_s=HANG_S) as client:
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
