"""Finished transactions are removed as fast as new ones arrive, and at little cost. Their outcomes stay."""

import asyncio
import json

import pytest

from coordinator.errors import AlreadyDecided, Conflict
from coordinator.storage import encoding, keys, records, workflows
from coordinator.storage.kv import KVUnavailable, Write
from coordinator.storage.records import Stored
from coordinator.testing.cluster import UNIX_MS
from coordinator.transaction import Result, Status
from tests.support.coordinator import world as world_module
from tests.support.coordinator.world import RETENTION_S, World, message, saga, tcc, virtually, xa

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
            if changed in asked.conditions:
                world.disk.write = write
                write(Write(puts={changed: world.disk.items[changed].value}))
            return write(asked)

        world.disk.write = write_late
        await begin(world)
        await asyncio.sleep(1)
        assert [keys.gid_of(key) for key in finished(world)] == ["g7", "new"]


@pytest.mark.slow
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
                await asyncio.sleep(0.8 * len(found) / COUNT)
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


def limit_writes(world: World, is_rejected) -> list[Write]:
    """Let the store reject some writes. Return the list to which they are added."""
    write, rejected = world.disk.write, []

    def limited(asked: Write) -> int | None:
        if is_rejected(asked):
            rejected.append(asked)
            raise KVUnavailable("too large", may_be_applied=False)
        return write(asked)

    world.disk.write = limited
    return rejected


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(("text", "fits"), [("x" * 39_000, True), ('"' * 39_000, False)], ids=["x", "quotes"])
@pytest.mark.parametrize("may_pack", [False, True])
@virtually
async def test_large_results_are_removed_and_still_answer_retries(monkeypatch, text, fits, may_pack) -> None:
    monkeypatch.setattr(world_module, "ID_RETENTION_S", 20)
    async with World() as world:
        world.may_pack = may_pack
        for number in range(8):
            flow = workflows.new(f"w{number}", "shop", "large", "[]")
            flow.status, flow.results[encoding.WORKFLOW] = Status.SUCCEED, json.dumps(text)
            flow.created_unix_ms = flow.finished_unix_ms = UNIX_MS - RETENTION_S * 1000 - 60_000
            world.disk.write(Stored(flow).update())
        rejected = limit_writes(world, lambda write: sum(map(len, write.puts.values())) > 100_000)
        await begin(world)
        await asyncio.sleep(1)
        assert (len(finished(world)), not rejected) == (1, fits or may_pack)
        stored = await records.read(world.living.coordinator.kv, "w3")
        assert stored.was_removed
        assert await workflows.result(world.living.coordinator.kv, stored) == json.dumps(text)
        await asyncio.sleep(30)
        assert not [key for key in world.disk.items if "/w3" in key]


@pytest.mark.slow
@virtually
async def test_a_transaction_that_cannot_be_removed_holds_up_no_other() -> None:
    async with World() as world:
        add_finished(world, UNIX_MS - RETENTION_S * 1000 - 60_000)
        limit_writes(world, lambda write: keys.state_key("g7") in write.conditions)
        await begin(world)
        await asyncio.sleep(1)
        assert [keys.gid_of(key) for key in finished(world)] == ["g7", "new"]


@pytest.mark.slow
@pytest.mark.parametrize("is_old_form", [False, True])
@pytest.mark.parametrize("new", [saga, message, tcc, xa])
@virtually
async def test_a_stopped_transaction_never_counts_as_rolled_back(new, is_old_form: bool) -> None:
    async with World() as world:
        world.may_pack = not is_old_form
        client, model = world.client, new().model
        world.participants.answers["action"] = [Result.TIMEOUT]
        await (client.submit if model == "saga" else client.prepare)(new())
        await client.stop("g", "an operator")
        await asyncio.sleep(RETENTION_S + 10)
        assert (await records.read(world.living.coordinator.kv, "g")).was_removed
        if is_old_form:
            tombstone = encoding.decode(world.disk.items[keys.state_key("g")].value)
            del tombstone["stopped"]
            world.disk.write(Write(puts={keys.state_key("g"): encoding.encode(tombstone)}))

        assert (await client.get("g")).is_stopped
        assert (await client.wait("g", 1)).is_stopped
        await client.stop("g", "an operator")
        with pytest.raises(Conflict, match="an operator stopped it"):
            await client.roll_back("g", "an operator")
        with pytest.raises(AlreadyDecided) as submitted:
            await client.submit(new())
        assert submitted.value.outcome.is_stopped
        if model != "saga":
            with pytest.raises(AlreadyDecided) as aborted:
                await client.abort("g", model, "")
            assert aborted.value.outcome.is_stopped
