"""Finished transactions are packed and removed ids share records, which no reader can tell."""

import asyncio
import json
import random
from dataclasses import replace
from uuid import UUID

import pytest

from coordinator.errors import IdTaken, Unreadable
from coordinator.execution.removals import removal_write, remove
from coordinator.storage import digests, encoding, keys, packed_kv, packing, records, tombstones, workflows
from coordinator.storage.etcd.kv import EtcdKV
from coordinator.storage.format_record import Format
from coordinator.storage.kv import KVUnavailable, Write, prefix_end
from coordinator.storage.packed_kv import PackedKV
from coordinator.storage.records import Stored
from coordinator.testing.cluster import UNIX_MS
from coordinator.transaction import Result, Status
from kvstore.client import Client
from tests.coordinator.workflows.worker_requests import DONE, append, begin
from tests.support.coordinator import world as world_module
from tests.support.coordinator.on_etcd import etcd_kv, private_etcd
from tests.support.coordinator.unpacked import records_of
from tests.support.coordinator.world import (
    Node,
    World,
    message,
    saga,
    tcc,
    tcc_branch,
    virtually,
)

RETENTION_S = 20
LATER_MS = UNIX_MS + 86_400_000


def below(world: World, prefix: str) -> list[str]:
    return sorted(key for key in world.disk.items if key.startswith(prefix))


def finished(gid: str) -> Stored:
    transaction = replace(saga(gid), status=Status.SUCCEED, created_unix_ms=UNIX_MS, finished_unix_ms=UNIX_MS)
    return Stored(replace(transaction, digest=digests.digest(transaction)))


def uuids(count: int) -> list[str]:
    source = random.Random(count)
    return [str(UUID(int=source.getrandbits(128))) for _ in range(count)]


def tools_of(node: Node):
    return replace(node.deps, kv=node.coordinator.kv)


async def store_finished(world: World, gids: list[str]) -> list[Stored]:
    await world.client.submit(saga("first"))
    await world.finished("first")
    kv = world.client.kv
    await asyncio.gather(*(kv.write(finished(gid).update()) for gid in gids))
    return [await records.read(kv, gid) for gid in gids]


async def run(world: World, kind: str) -> None:
    client = world.client
    world.participants.bodies["01/action"] = "{}"
    if kind == "workflow":
        claimed = await begin(world)
        await client.workflows.send("g", "paid", "3")
        await append(world, claimed, entries=[DONE], status=Status.SUCCEED, text="7")
    elif kind.startswith("tcc"):
        await client.prepare(tcc())
        for number in range(20 if kind == "tcc of 20" else 3, 0, -1):
            await client.register("g", "tcc", tcc_branch(number))
        await client.submit(tcc())
    elif kind == "msg":
        await client.submit(message())
    elif kind == "results":
        passing = saga(passes_results=True)
        passing.branches[1] = replace(passing.branches[1], payload='{"$result": "01"}')
        await client.submit(passing)
    else:
        world.participants.answers["02/action"] = [Result.ONGOING] * 9 * (kind == "retried") + [Result.DONE]
        await client.submit(saga(steps=80 if kind == "long" else 2))
    await world.finished("g")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    "kind", ["saga", "retried", "long", "results", "msg", "tcc", "tcc of 20", "workflow"]
)
def test_a_packed_transaction_is_one_key_and_reads_as_before(monkeypatch, kind: str) -> None:
    monkeypatch.setattr(world_module, "RETENTION_S", RETENTION_S)
    seen, group = [], keys.group("g")

    @virtually
    async def observe(may_pack: bool) -> None:
        async with World() as world:
            world.may_pack, kv = may_pack, world.client.kv
            await run(world, kind)
            assert (below(world, group) == [keys.state_key("g")]) == may_pack
            items = await kv.range(group, prefix_end(group))
            assert [await kv.get(item.key) for item in items] == items
            assert await kv.range(group, prefix_end(group), limit=1, backwards=True) == items[-1:]
            assert await kv.range(group, prefix_end(group), limit=1) == items[:1]
            seen.append([[item[:2] for item in items], await world.client.get("g")])
            await asyncio.sleep(RETENTION_S + 10)
            assert bool(below(world, group)) != may_pack
            seen[-1].append([item[:2] for item in await kv.range(group, prefix_end(group))])

    observe(False)
    observe(True)
    assert seen[0] == seen[1]


def test_the_format_never_changes() -> None:
    stored = bytes.fromhex("007a31787da7c4359803262e688a32318c0526af0a251d83d858ae6a22a3af160062231393")
    assert packing.unpack(stored) == {"state": b'{"v":1,"model":"saga","status":"succeed"}', "x": b""}
    assert tombstones.hash_of("order-1") == 0x2599000E8C1B023D


def test_any_damage_of_a_packed_value_is_noticed() -> None:
    original = {"state": b"{}", "request": b"[1, 2]"}
    value = packing.pack(original)
    for position in range(len(value)):
        with pytest.raises(ValueError, match="not a packed value"):
            packing.unpack(value[:position])
        with pytest.raises(ValueError, match="not a packed value"):
            packing.unpack(value[:position] + bytes([value[position] ^ 1]) + value[position + 1 :])


@pytest.mark.parametrize("why", ["records", "bytes", "refused", "damaged"])
@virtually
async def test_a_transaction_that_cannot_be_packed_still_finishes(monkeypatch, why: str) -> None:
    async with World() as world:
        claimed = await begin(world, arguments=json.dumps([random.Random(1).randbytes(50_000).hex()]))
        write = world.disk.write

        def refuse_large(asked: Write) -> int | None:
            if sum(map(len, asked.puts.values())) > 40_000:
                raise KVUnavailable("too large", may_be_applied=False)
            return write(asked)

        if why == "refused":
            world.disk.write = refuse_large
        elif why == "damaged":
            write(Write(puts={keys.group("g") + "arguments": b"?"}))
        else:
            monkeypatch.setattr(packed_kv, "RECORDS_MAX" if why == "records" else "RECORDS_BYTES_MAX", 2)
        await append(world, claimed, entries=[DONE], status=Status.SUCCEED, text="7")
        assert keys.request_key("g") in world.disk.items
        assert (await world.finished("g")).status is Status.SUCCEED


@virtually
async def test_repairing_an_index_keeps_the_packed_records() -> None:
    async with World() as world:
        await run(world, "workflow")
        before, (entry,) = records_of(world.disk, "g"), below(world, keys.model_prefix("workflow"))
        world.disk.write(Write(deletes=[entry]))
        world.living.coordinator._index_repair.suspect("g")
        await asyncio.sleep(2)
        assert entry in world.disk.items and records_of(world.disk, "g") == before


@pytest.mark.slow
@virtually
async def test_a_removed_id_takes_under_100_bytes_and_no_key() -> None:
    gids = uuids(600)
    async with World() as world:
        assert await remove(tools_of(world.living), await store_finished(world, gids)) == len(gids)
        shared = below(world, keys.IDS) + below(world, keys.REMOVED)
        assert len(shared) < len(gids) / 10 and below(world, keys.GROUP) == [keys.state_key("first")]
        assert sum(len(key) + len(world.disk.items[key].value) for key in shared) < 100 * len(gids)
        for gid in gids[::7]:
            await world.client.submit(finished(gid).transaction)
            with pytest.raises(IdTaken):
                await world.client.submit(message(gid))
        assert {gid for gid, *_ in world.participants.calls} == {"first"}


@pytest.mark.slow
@virtually
async def test_nodes_may_remove_the_same_transactions_at_once() -> None:
    gids = uuids(300)
    async with World(2) as world:
        stored = await store_finished(world, gids)
        halves = zip(world.nodes, (stored[:200], stored[100:]), strict=True)
        assert sum(await asyncio.gather(*(remove(tools_of(node), some) for node, some in halves))) == 300
        assert all([(await records.read(world.client.kv, gid)).was_removed for gid in gids])


@pytest.mark.parametrize("is_same_id", [True, False])
@virtually
async def test_a_creation_that_is_overtaken_by_a_removal(is_same_id: bool) -> None:
    """A slow write must not reuse an id that has come and gone meanwhile, nor fail because another has."""
    async with World(2) as world:
        slow, arrives = world.nodes[1], asyncio.Event()
        write = slow.write

        async def write_late(asked: Write) -> int | None:
            await arrives.wait()
            return await write(asked)

        slow.write = write_late
        creating = asyncio.create_task(slow.coordinator.kv.write(Stored(saga("g")).update()))
        await remove(tools_of(world.living), await store_finished(world, ["g" if is_same_id else "other"]))
        arrives.set()
        assert (await creating is None) == is_same_id


@pytest.mark.parametrize("bits", ["", "0", "01"])
@virtually
async def test_a_damaged_bucket_is_rebuilt(bits: str) -> None:
    gids, tombstone = uuids(400), encoding.encode_tombstone(finished("g").transaction, "")
    filled = dict(tombstones.filled((dict.fromkeys(gids[n::10], tombstone), LATER_MS) for n in range(10)))
    async with World() as world:
        assert keys.IDS + bits in filled
        world.disk.write(Write(puts=filled | {keys.IDS + bits: b"?"}))
        assert all(await asyncio.gather(*(world.client.kv.get(keys.state_key(gid)) for gid in gids)))
        assert {key: world.disk.items[key].value for key in filled}.keys() == filled.keys()
        assert await world.client.unreadable() == {}


@virtually
async def test_a_damaged_segment_frees_no_id() -> None:
    async with World() as world:
        await remove(tools_of(world.living), await store_finished(world, ["g"]))
        (segment,) = below(world, keys.REMOVED)
        world.disk.write(Write(puts={segment: b"?"}))
        with pytest.raises(Unreadable, match=segment):
            await world.client.submit(saga("g"))
        await world.client.submit(saga("other"))


@virtually
async def test_an_old_tombstone_does_not_take_a_packed_transaction_with_it() -> None:
    async with World() as world:
        world.disk.write(Write(puts=removal_write(finished("g"), UNIX_MS + 20_000).puts))
        world.disk.write(Write(deletes=[keys.state_key("g")]))  # a repair
        await run(world, "saga")
        await asyncio.sleep(60)
        assert (await world.client.get("g")).branches


@pytest.mark.parametrize("is_packed", [False, True])
@virtually
async def test_a_tombstone_under_its_own_key_is_not_packed(is_packed: bool) -> None:
    async with World() as world:
        kv, world.client.kv.packs = world.client.kv, is_packed
        await kv.write(finished("g").update())
        kv.packs = True
        write = removal_write(await records.read(kv, "g"), LATER_MS)
        assert await kv.write(write)
        assert records_of(world.disk, "g") == {keys.state_key("g"): write.puts[keys.state_key("g")]}


# --- the switch ---------------------------------------------------------------------------------------------


def stored_format(world: World) -> bytes:
    return world.disk.items[keys.FORMAT].value


@virtually
async def test_a_cluster_with_unpacked_records_switches_by_itself(monkeypatch) -> None:
    monkeypatch.setattr(world_module, "RETENTION_S", 2 * RETENTION_S)
    async with World(2) as world:
        world.may_pack = False
        await run(world, "saga")
        await asyncio.sleep(10)
        assert json.loads(stored_format(world)) == {"version": 6, "cluster": "c1"}
        world.may_pack = True
        await asyncio.sleep(5)
        assert json.loads(stored_format(world))["cluster"] != "c1", (
            "which pauses a node that cannot read them"
        )
        assert all(
            node.coordinator.kv.packs and not node.coordinator.state().is_paused for node in world.nodes
        )
        await asyncio.sleep(2 * RETENTION_S)
        assert not below(world, keys.GROUP) and (await world.client.get("g")).status is Status.SUCCEED


@virtually
async def test_there_is_no_way_back() -> None:
    async with World() as world:
        await run(world, "saga")
        world.may_pack = False
        world.disk.write(Write(puts={keys.FORMAT: Format("c1", is_packed=False).encode()}))
        await asyncio.sleep(0.1)
        assert Format.decode(stored_format(world)).is_packed


@pytest.mark.parametrize("was_packed", [False, True])
@virtually
async def test_resuming_a_restored_cluster_keeps_its_format(was_packed: bool) -> None:
    async with World() as world:
        world.may_pack = was_packed
        await run(world, "saga")
        await world.nodes[0].stop()
        world.cluster, world.may_pack = "copy", False
        world.nodes = [await Node(world, "n1").start()]
        assert world.client.state().is_paused
        await world.client.resume("ada")
        assert Format.decode(stored_format(world))[:2] == ("copy", was_packed)


@pytest.mark.slow
async def test_etcd_accepts_the_widest_writes() -> None:
    async def check(raw: EtcdKV) -> None:
        kv, gids = PackedKV(raw, is_trimmable=True), uuids(200)
        kv.packs, tombstone = True, encoding.encode_tombstone(finished("g").transaction, "")
        filled = tombstones.filled(({f"{n}-{m}": tombstone for m in range(48)}, LATER_MS) for n in range(500))
        await asyncio.gather(*(raw.write(Write(puts={key: value})) for key, value in filled))
        await raw.write(Write(puts={keys.FORMAT: Format("c1", is_packed=True).encode()}))
        await asyncio.gather(*(kv.write(finished(gid).update()) for gid in gids))
        flow = Stored(workflows.new("wide", "shop", "order", "[]"))
        flow.written(await kv.write(flow.update()))
        events = {f"{keys.group('wide')}event/{n}": b"x" * 900 for n in range(packed_kv.RECORDS_MAX - 2)}
        await raw.write(Write(puts=events))
        flow.transaction.status, flow.transaction.finished_unix_ms = Status.SUCCEED, UNIX_MS
        assert await kv.write(flow.update())
        assert len(await raw.range(keys.group("wide"), prefix_end(keys.group("wide")))) == 2
        deps = replace(Node(World(), "n1").deps, kv=kv)
        assert await remove(deps, [await records.read(kv, gid) for gid in (*gids, "wide")]) == 201
        assert len(await raw.range(keys.REMOVED, prefix_end(keys.REMOVED))) <= 500 + 6
        assert await raw.range(keys.GROUP, prefix_end(keys.GROUP)) == []
        assert await kv.write(finished(gids[0]).update()) is None

    async with private_etcd() as etcd, etcd_kv(Client(etcd.endpoints)) as raw:
        await check(raw)
