"""What happens to the ack policy or to a waiter's key while the client waits for a lock."""

import asyncio

import pytest

from kvstore.client import LeaseLost, PolicyUnmet
from raft import AckPolicy
from tests.sites.cluster import on_sites
from tests.sites.policies import FAIL

HOLDER = "job/holder"


async def queue_behind_holder(client):
    """Return a lock whose key is queued, and the task that takes and releases it."""
    await client.put(HOLDER, lease=await client.lease_grant(600))
    lock = client.lock("job", ttl_s=600)

    async def take():
        async with lock:
            pass

    taking = asyncio.create_task(take())
    while not lock.token:  # noqa: ASYNC110 # on virtual time
        await asyncio.sleep(0.01)
    return lock, taking


@pytest.mark.slow
@on_sites(AckPolicy())
async def test_a_policy_counts_however_short_the_wait_was(sites):
    async with sites.client() as client:
        lock, taking = await queue_behind_holder(client)
        await sites.leader.node.set_ack_policy(FAIL, timeout_s=5)
        sites.is_cut = True
        with pytest.raises(PolicyUnmet):
            await client.delete(HOLDER)
        assert await client.get(lock.key) and not taking.done()
        sites.is_cut = False
        await taking


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("loses_lease", [False, True])
@on_sites(FAIL)
async def test_a_waiter_whose_key_vanishes_during_the_ack_wait_does_not_win(sites, loses_lease):
    async with sites.client() as client:
        lock, taking = await queue_behind_holder(client)
        sites.is_cut = True
        losing = client.lease_revoke(lock.lease_id) if loses_lease else client.delete(lock.key)
        async with asyncio.TaskGroup() as writes:
            for write in client.delete(HOLDER), losing:
                writes.create_task(write)
                await asyncio.sleep(0.1)
            sites.is_cut = False
        with pytest.raises(LeaseLost):
            await taking
