"""The index of models is completed for transactions that were stored without an entry."""

import asyncio

from coordinator.storage import encoding, keys, records
from coordinator.storage.kv import Write
from coordinator.storage.queries import Query
from tests.support.coordinator.world import World, message, saga, virtually


def listed(world: World) -> set[str]:
    return {keys.gid_of(key) for key in world.disk.items if key.startswith(keys.MODEL)}


def forget_index(world: World, gid: str) -> None:
    """Leave a transaction as it was stored before there was that index."""
    key = keys.request_key(gid)
    request = encoding.decode(world.disk.items[key].value)
    del request["listed"]
    entries = [key for key in world.disk.items if key.startswith(keys.MODEL) and key.endswith("/" + gid)]
    world.disk.write(Write(puts={key: encoding.encode(request)}, deletes=entries))


@virtually
async def test_the_next_executor_completes_it() -> None:
    async with World(nodes=2) as world:
        world.may_pack = False
        await world.client.submit(saga("removed"))
        await world.finished("removed")
        await world.client.submit(message("old"))
        await world.finished("old")
        forget_index(world, "old")
        world.disk.write(Write(deletes=[key for key in world.disk.items if key.endswith("/removed")]))
        world.disk.write(Write(deletes=[keys.state_key("removed")]))
        world.disk.write(Write(puts={keys.MODEL + "saga/8299999999999/removed": b""}))
        old = {"node": "n9", "epoch": encoding.decode(world.disk.items[keys.REGISTRY].value)["epoch"] + 1}
        earlier = encoding.encode(old["epoch"] - 1)
        world.disk.write(Write(puts={keys.REGISTRY: encoding.encode(old), keys.MODELS: earlier}))
        found = await world.client.find(Query(model="msg"))
        assert [transaction.gid for transaction in found.transactions] == ["old"]

        await world.client.submit(saga("new"))
        await world.finished("new")
        await asyncio.sleep(1)
        assert listed(world) == {"old", "new"}
        assert await records.is_model_index_complete(world.nodes[0])


@virtually
async def test_a_change_adds_a_missing_entry() -> None:
    async with World() as world:
        await world.client.prepare(message("old"))
        forget_index(world, "old")
        await world.client.abort("old", "msg", "")
        assert listed(world) == {"old"}


@virtually
async def test_a_complete_index_is_not_compared_again() -> None:
    async with World(nodes=2) as world:
        await world.client.submit(saga("g1"))
        await world.finished("g1")
        read: list[str] = []
        heir = world.nodes[1]
        range_of = heir.range

        async def note(start: str, end: str, **options) -> list:
            read.append(start)
            return await range_of(start, end, **options)

        heir.range = note
        world.leader.kill()
        world.leader = heir
        await world.client.submit(saga("g2"))
        await asyncio.sleep(10)
        assert await records.is_model_index_complete(heir)
        assert read and not any(start.startswith(keys.MODEL) for start in read)
