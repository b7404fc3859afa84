"""The order in which an idle member handles concurrent calls. It is no guarantee, but programs rely on it."""

import asyncio

from kvstore.client import Client, Put, Txn
from tests.cluster_simulator.scripted import on_virtual_time


async def lone_member(make_cluster) -> str:
    cluster = make_cluster(size=1)
    cluster.start()
    await cluster.wait_healthy()
    await asyncio.sleep(3)  # virtual time, in which the member enables batches and sessions
    return cluster.endpoints[0]


@on_virtual_time
async def test_a_put_does_not_overtake_a_write_of_the_general_path(make_cluster) -> None:
    async with Client(await lone_member(make_cluster)) as client:
        await client.put("other", "1")
        await asyncio.gather(client.delete("other"), client.delete_prefix("c/"), client.put("c/new", "1"))
        assert await client.get("c/new") is not None


@on_virtual_time
async def test_a_watch_has_the_events_of_a_write_when_that_returns(make_cluster) -> None:
    seen = []

    async def follow() -> None:
        async for event in client.watch("a"):
            seen.append(event.kv.value)

    async with Client(await lone_member(make_cluster)) as client:
        following = asyncio.create_task(follow())
        await asyncio.sleep(1)
        await client.put("a", "alone")
        assert seen == [b"alone"]
        await client.txn(Txn().then(Put("a", "with b"), Put("b", "")))
        assert seen == [b"alone", b"with b"]
        following.cancel()
