"""Finished transactions are removed as fast as new ones arrive, and at little cost."""

from __future__ import annotations

import asyncio

from coordinator.storage import keys
from coordinator.storage.kv import Write
from coordinator.storage.records import Stored
from coordinator.testing.cluster import UNIX_MS
from coordinator.transaction import Status
from tests.coordinator.world import RETENTION_S, World, saga, virtually

COUNT = 500


def add_finished(world: World, created_unix_ms: int, took_ms: int = 100) -> None:
    """Store transactions that finished before anybody looked."""
    for number in range(COUNT):
        transaction = saga(f"g{number}")
        transaction.status = Status.SUCCEED
        transaction.created_unix_ms = created_unix_ms + number
        transaction.finished_unix_ms = created_unix_ms + took_ms
        world.disk.write(Stored(transaction).update())


def finished(world: World) -> list[str]:
    return [key for key in world.disk.items if key.startswith(keys.status_prefix(Status.SUCCEED))]


async def begin(world: World) -> None:
    """Let a node become the executor, which removes what is old."""
    await world.client.submit(saga("new"))
    await world.finished("new")


@virtually
async def test_a_thousand_a_second_are_removed() -> None:
    async with World() as world:
        add_finished(world, UNIX_MS - RETENTION_S * 1000 - 60_000)
        await begin(world)
        await asyncio.sleep(COUNT / 1000)
        assert len(finished(world)) == 1


@virtually
async def test_a_change_delays_the_removal_of_no_other_transaction() -> None:
    async with World() as world:
        add_finished(world, UNIX_MS - RETENTION_S * 1000 - 60_000)
        write, changed = world.disk.write, keys.state_key("g7")

        def write_late(asked: Write) -> int | None:
            if changed in asked.puts:
                world.disk.write = write
                write(Write(puts={changed: world.disk.items[changed].value}))
            return write(asked)

        world.disk.write = write_late
        await begin(world)
        await asyncio.sleep(1)
        assert [keys.gid_of(key) for key in finished(world)] == ["g7", "new"]


@virtually
async def test_what_must_be_kept_is_not_read_again_and_again() -> None:
    """These began long ago, so they are among the old ones. But they took two minutes."""
    async with World() as world:
        add_finished(world, UNIX_MS - RETENTION_S * 1000 - 60_000, took_ms=120_000)
        node, read = world.nodes[0], 0
        range_of = node.range

        async def count(start: str, end: str, **options) -> list:
            nonlocal read
            found = await range_of(start, end, **options)
            if found and start.startswith(keys.status_prefix(Status.SUCCEED)):
                read += len(found)
                await asyncio.sleep(0.1)
            return found

        node.range = count
        await begin(world)
        await asyncio.sleep(5)
        assert read >= COUNT
        read = 0
        await asyncio.sleep(60)
        assert not read
        await asyncio.sleep(60)
        assert len(finished(world)) == 1
