"""A full store that accepts only unconditional deletes is emptied, and no outcome is lost."""

import asyncio
import json
from dataclasses import replace

import pytest

from coordinator.coordinator import Coordinator
from coordinator.dependencies import ID_RETENTION_S
from coordinator.errors import Conflict
from coordinator.execution.removals import removal_write
from coordinator.storage import digests, encoding, journals, keys, records, tombstones, workflows
from coordinator.storage.kv import KVUnavailable, Write
from coordinator.storage.records import Stored
from coordinator.testing.cluster import UNIX_MS
from coordinator.transaction import Call, CallKey, Status, Transaction
from tests.support.coordinator.world import RETENTION_S, Node, World, saga, tcc, tcc_branch, virtually

LONG_AGO = UNIX_MS - RETENTION_S * 1000 - 60_000
RESULT = json.dumps("shipped")


class EmptyWorld(World):
    """Starts without nodes."""

    async def __aenter__(self) -> World:
        return self


class OnEtcd(Node):
    """While the world has no space, it can only delete."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "n1")
        self.coordinator = Coordinator(
            replace(self.deps, delete_range=self.delete_range),
            cluster=world.cluster,
            is_leader=lambda: True,
            retention_s=RETENTION_S,
            has_space=lambda: world.has_space,
        )

    async def write(self, write: Write) -> int | None:
        if not self.world.has_space:
            await asyncio.sleep(0.01)
            raise KVUnavailable("database space exceeded", may_be_applied=True)
        return await super().write(write)

    async def delete_range(self, start: str, end: str) -> None:
        self.world.disk.write(Write(deleted_ranges=[(start, end)]))


async def start_full(world: World) -> None:
    world.has_space = False
    world.nodes.append(await OnEtcd(world).start())
    await asyncio.sleep(10)


def finished(transaction: Transaction, unix_ms: int = LONG_AGO) -> Transaction:
    transaction.status, transaction.digest = Status.SUCCEED, digests.digest(transaction)
    transaction.created_unix_ms, transaction.finished_unix_ms = LONG_AGO, unix_ms
    return transaction


def store(world: World, transaction: Transaction) -> Stored:
    stored = Stored(transaction)
    stored.written(world.disk.write(stored.update()))
    return stored


def keys_of(world: World, gid: str) -> list[str]:
    """Return the keys of a transaction without their prefixes; of an index entry, the name of the index."""
    own, entries = keys.group(gid), [key for key in world.disk.items if key.endswith(f"/{gid}")]
    found = [key.removeprefix(own) for key in world.disk.items if key.startswith(own)]
    return sorted(found + [key.removeprefix(keys.PREFIX).partition("/")[0] for key in entries])


def of_kind(kind: str) -> Transaction:
    if kind == "workflow":
        flow = workflows.new("g", "shop", "order", "[]")
        flow.results[encoding.WORKFLOW] = RESULT
        return replace(flow, started_by="parent")
    transaction = saga() if kind == "saga" else replace(tcc(), branches=[tcc_branch(1)])
    return replace(transaction, service="shop", tags=("sale",))


@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("kind", ["saga", "tcc", "workflow"])
@virtually
async def test_a_trimmed_transaction_reads_like_its_tombstone_and_becomes_one(
    kind: str, is_packed: bool
) -> None:
    result = RESULT if kind == "workflow" else ""
    async with EmptyWorld() as world:
        transaction, kv = finished(of_kind(kind)), OnEtcd(world).coordinator.kv
        world.nodes, kv.packs = [Node(world, "n0")], is_packed
        await kv.write(Stored(transaction).update())
        world.nodes = []
        assert ("packed" in keys_of(world, "g")) == is_packed
        assert (await records.read(kv, "g")).transaction.branches == transaction.branches
        await start_full(world)
        kept = ["model", "model", *["result/workflow"] * bool(result), "state", "status", "tag"]
        assert keys_of(world, "g") == kept
        trimmed = await records.read(world.living.coordinator.kv, "g")
        assert trimmed.was_removed
        tombstone = encoding.decode(encoding.encode_tombstone(transaction, ""))
        assert trimmed.transaction == encoding.tombstone_from("g", tombstone)
        assert await workflows.result(world.living.coordinator.kv, trimmed) == result
        assert await world.client.unreadable() == {}

        world.has_space = True
        await world.client.submit(saga("new"))
        await asyncio.sleep(10)
        assert keys_of(world, "g") == []
        assert (await world.client.kv.get(keys.state_key("g"))).value == encoding.encode_tombstone(
            transaction, result
        )


@virtually
async def test_a_late_retry_of_a_trimmed_saga_calls_nobody() -> None:
    async with EmptyWorld() as world:
        store(world, finished(saga()))
        await start_full(world)
        world.has_space = True
        retry, other = saga(), saga(steps=3)
        await world.client.submit(replace(retry, digest=digests.digest(retry)))
        with pytest.raises(Conflict):
            await world.client.submit(replace(other, digest=digests.digest(other)))
        assert (await world.finished("g")).status is Status.SUCCEED
        assert not world.participants.calls


@virtually
async def test_what_is_still_needed_stays() -> None:
    async with EmptyWorld() as world:
        late = finished(saga("late"))
        late.calls[CallKey("01", "action")] = Call(running_since=1)
        for transaction in (
            finished(saga("old")),
            finished(saga("recent"), UNIX_MS),
            replace(saga("unfinished"), created_unix_ms=LONG_AGO),
            late,
            finished(replace(saga("released"), service="shop")),
            finished(saga("damaged")),
        ):
            store(world, transaction)
        state = encoding.decode(world.disk.items[keys.state_key("released")].value)
        del state["service"]  # as in old records
        world.disk.write(Write(puts={keys.state_key("released"): encoding.encode(state)}))
        world.disk.write(Write(puts={keys.request_key("damaged"): b"?"}))
        before = {*world.disk.items}
        await start_full(world)
        assert before - {*world.disk.items} == {keys.request_key("old")}


@pytest.mark.parametrize("why", ["it has space", "it comes from a backup"])
@virtually
async def test_nothing_is_trimmed_without_need(why: str) -> None:
    async with EmptyWorld() as world:
        store(world, finished(saga()))
        if why == "it comes from a backup":
            world.has_space = False
            world.disk.write(Write(puts={keys.FORMAT: encoding.encode({"version": 1, "cluster": "other"})}))
        world.nodes.append(await OnEtcd(world).start())
        await asyncio.sleep(1)  # later, retention removes it
        assert "request" in keys_of(world, "g")


@virtually
async def test_only_expired_tombstones_are_deleted() -> None:
    async with EmptyWorld() as world:
        expiries = {
            "expired": UNIX_MS,
            "reused": UNIX_MS,
            "newer": UNIX_MS,
            "kept": UNIX_MS + ID_RETENTION_S * 1000,
        }
        for gid, expiry in expiries.items():
            flow = replace(of_kind("workflow"), gid=gid)
            world.disk.write(removal_write(store(world, finished(flow)), expiry, None))
        world.disk.write(Write(deletes=[keys.state_key("reused"), keys.result_key("reused", "workflow")]))
        store(world, finished(saga("reused")))
        state = encoding.decode(world.disk.items[keys.state_key("newer")].value)
        world.disk.write(Write(puts={keys.state_key("newer"): encoding.encode(state | {"v": 99})}))
        await start_full(world)
        assert keys_of(world, "expired") == []
        assert keys_of(world, "reused") == ["model", "state", "status"]
        assert keys_of(world, "kept") == keys_of(world, "newer") == ["forget", "result/workflow", "state"]


@virtually
async def test_only_expired_segments_are_deleted() -> None:
    async with EmptyWorld() as world:
        tombstone = encoding.encode_tombstone(finished(saga()), "")
        segments = [({"expired": tombstone}, UNIX_MS), ({"kept": tombstone}, UNIX_MS + 60_000)]
        world.disk.write(Write(puts=dict(tombstones.filled(segments))))
        await start_full(world)
        assert [bool(await world.client.get(gid)) for gid in ("expired", "kept")] == [False, True]


@pytest.mark.parametrize("outcome", ["failed", "done"])
@virtually
async def test_a_child_stays_until_its_parent_has_its_outcome(outcome: str) -> None:
    journal = [{"kind": "child", "id": "01", "name": "g"}, {"kind": outcome, "id": "01"}]
    links = {journals.parent_key("g"): b"p", journals.chunk_key("p", 0): encoding.encode(journal)}
    async with EmptyWorld() as world:
        store(world, finished(of_kind("workflow")))
        store(world, replace(workflows.new("p", "shop", "trip", "[]"), status=Status.SUBMITTED))
        world.disk.write(Write(puts=links))
        await start_full(world)
        assert ("request" in keys_of(world, "g")) == (outcome == "failed")
