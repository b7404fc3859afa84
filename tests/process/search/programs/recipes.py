"""The lock, election, watch and registration of the store's own client withstand every fault.

With NODES=3 in the environment, that includes partitions, which take several minutes.
"""

import asyncio
import os
from contextlib import aclosing, suppress

import pytest
import pytest_asyncio

from kvstore.client import ClientError, HistoryCompacted

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.quorumlog_cluster(size=int(os.environ.get("NODES", 1))),
    pytest.mark.quorumlog_everywhere(faults="all", partitions=True, budget_s=600),
]

TTL_S = 2


@pytest_asyncio.fixture
async def clients(quorumlog_cluster):
    new = quorumlog_cluster.async_client
    async with new(timeout_s=1) as first, new(timeout_s=1) as second:
        yield first, second


async def retried(work, *arguments):
    while True:
        with suppress(ClientError):
            return await work(*arguments)


async def test_lock(clients):
    async def work(client):
        async with client.lock("lock", ttl_s=TTL_S) as lock:
            assert all(not each.is_held and each.token < lock.token for each in locks)
            locks.append(lock)
            if len(locks) == 1:
                await asyncio.sleep(TTL_S / 2)  # so that both renew their leases

    locks = []
    await asyncio.gather(*(retried(work, client) for client in clients))


async def test_election(quorumlog_cluster, clients):
    async def lead():
        async with clients[0].elect("boss", "a", ttl_s=TTL_S) as elected:
            await asyncio.sleep(TTL_S / 2)
            async with quorumlog_cluster.without_faults():
                leader = await clients[1].leader("boss")
            assert not elected.is_held or leader.key == elected.key
            await asyncio.shield(observing)

    async def observe():
        async with aclosing(clients[1].watch_leader("boss")) as leaders:
            assert (await anext(leaders)).value == b"a"

    observing = asyncio.create_task(retried(observe))
    await retried(lead)


async def test_watch(quorumlog_cluster, clients):
    async def put(value):
        async with quorumlog_cluster.without_faults():
            return (await clients[0].put("a", value, timeout_s=60)).header.revision

    with suppress(HistoryCompacted):
        async with aclosing(clients[1].watch("a", start_revision=await put("0"), timeout_s=60)) as events:
            for number in range(2):
                assert int((await anext(events)).kv.value) == number
                await put(str(number + 1))
    quorumlog_cluster.assert_linearizable()


async def test_registration(quorumlog_cluster, clients):
    async def follow():
        async with aclosing(clients[1].service_watch("shop")) as states:
            async for instances in states:
                is_listed.set() if instances else is_listed.clear()

    async def serve():
        async with clients[0].service_register("shop", "127.0.0.1:15000", ttl_s=TTL_S):
            await asyncio.sleep(TTL_S / 2)
            async with quorumlog_cluster.without_faults():
                await is_listed.wait()

    is_listed = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        following = tasks.create_task(retried(follow))
        await retried(serve)
        following.cancel()
