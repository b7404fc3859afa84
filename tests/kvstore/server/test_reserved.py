"""Clients cannot change the keys below a reserved prefix, except as a repair."""

import asyncio
from dataclasses import replace
from itertools import product

import pytest

import ngrpc
from kvstore.client import Client, Compare, Delete, Put, Range, RequestRefused, Txn
from kvstore.commands import CommandKind
from kvstore.mvcc.deletes import LARGE_DELETE_KEYS
from kvstore.pb.election_pb2 import CampaignRequest, LeaderKey, ProclaimRequest, ResignRequest
from kvstore.pb.lock_pb2 import LockRequest, UnlockRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.server import ApiSettings
from tests.support.kvstore.replicas import LocalServer

RESERVED = [b"r/", b"r/a", b"r/\xff"]
OTHERS = [b"a", b"r", b"r.\xff", b"r0", b"z"]
EVERYTHING = (b"\0", b"\0")
FALSE = Compare("VERSION", b"none", "=", 1)


@pytest.fixture
def server(tmp_path):
    made = LocalServer(str(tmp_path / "state"), ApiSettings(reserved_prefix=b"r/", allows_leader_ack=True))
    made.replica.command_kinds = tuple(CommandKind)
    yield made
    made.stop()


@pytest.fixture
async def client(server):
    async with Client(f"127.0.0.1:{server.port}", timeout_s=60) as client:
        await fill(client)
        yield client


async def fill(client) -> int:
    done = await client.txn(Txn().then(*(Put(key, b"v") for key in RESERVED + OTHERS)), repair=True)
    return done.header.revision


async def stored(client) -> list[bytes]:
    return [kv.key for kv in await client.range(*EVERYTHING)]


async def send(server, path: str, request, metadata=()) -> str:
    """Return the status of a call."""
    async with ngrpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        try:
            await channel.unary_unary(path)(request.SerializeToString(), metadata=metadata)
        except ngrpc.AioRpcError as error:
            return error.code().name
    return "OK"


async def test_writes_within_the_prefix_are_refused(server, client):
    revision = server.store.revision
    writes = [client.put("r/a", "x"), client.put("r/new"), client.put_leader_acked("r/a", "x")]
    writes += [client.put("r/a", "x", prev_kv=True), client.delete("r/a"), client.delete_prefix("r/")]
    for op in (Put("r/a", "x"), Delete("r/a"), Delete("r/a", "r/b")):
        txns = [Txn().then(Put("a"), op), Txn().otherwise(op), Txn().then(Txn().otherwise(Txn().then(op)))]
        writes += map(client.txn, txns)
    for error in await asyncio.gather(*writes, return_exceptions=True):
        assert isinstance(error, RequestRefused)
        assert "keys that begin with r/ are reserved. To repair one, pass --repair" in str(error)
    assert server.store.revision == revision


async def test_a_refused_put_does_not_affect_its_batch(client):
    done = await asyncio.gather(*(client.put(key, "x") for key in ("a", "r/a", "z")), return_exceptions=True)
    assert [isinstance(each, RequestRefused) for each in done] == [False, True, False]


async def test_locks_and_elections_cannot_reach_the_prefix(server, client):
    lease = await client.lease_grant(60)
    held = LeaderKey(key=b"r/a", rev=(await client.get("r/a")).create_revision)
    revision = server.store.revision
    for path, request in {
        "/v3lockpb.Lock/Lock": LockRequest(name=b"r", lease=lease),
        "/v3lockpb.Lock/Unlock": UnlockRequest(key=b"r/a"),
        "/v3electionpb.Election/Campaign": CampaignRequest(name=b"r/x", lease=lease),
        "/v3electionpb.Election/Proclaim": ProclaimRequest(leader=held),
        "/v3electionpb.Election/Resign": ResignRequest(leader=held),
    }.items():
        assert await send(server, path, request) == "PERMISSION_DENIED"
    assert server.store.revision == revision


@pytest.mark.slow
async def test_a_range_spares_the_prefix(client):
    bounds = [b"a", b"r.\xff", b"r/", b"r/b", b"r0", b"z"]
    for start, end in product(bounds, [*bounds, b"\0"]):
        revision = await fill(client)
        covers = lambda key: start <= key and (end == b"\0" or key < end)  # noqa: E731, B023
        if b"r/" <= start < end <= b"r0":
            with pytest.raises(RequestRefused):
                await client.delete(start, end)
            continue
        done, deleted = await client.delete(start, end, prev_kv=True), [*filter(covers, OTHERS)]
        assert (done.deleted, [kv.key for kv in done.prev_kvs]) == (len(deleted), deleted)
        assert done.header.revision == revision + bool(deleted)
        assert done.spared == (b"r/" if any(map(covers, RESERVED)) else b"")
        assert await stored(client) == sorted({*RESERVED, *OTHERS} - {*deleted})


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("end", [b"r/b", b"\0"])
async def test_a_large_range_spares_the_prefix(client, end):
    await asyncio.gather(*(client.put(f"many/{number}") for number in range(LARGE_DELETE_KEYS + 1)))
    before = await stored(client)
    done = await client.delete(b"\0", end)
    after = await stored(client)
    assert after[: len(RESERVED)] == RESERVED
    assert done.deleted == len(before) - len(after) > LARGE_DELETE_KEYS


async def test_a_txn_gets_one_response_for_each_operation(client):
    inner = Txn().when(FALSE).otherwise(Delete(b"r", b"z", prev_kv=True), Range("a"))
    done = await client.txn(Txn().then(inner, Delete(*EVERYTHING), Range(*EVERYTHING)))
    nested, rest, left = done.responses
    assert [kv.key for kv in nested.responses[0].prev_kvs] == [b"r", b"r.\xff", b"r0"]
    assert (nested.responses[0].deleted, nested.responses[1].count, rest.deleted) == (3, 1, 2)
    assert [kv.key for kv in left] == RESERVED
    assert done.spared == b"r/"
    assert not (await client.txn(Txn().when(FALSE).then(Delete(*EVERYTHING)))).spared


@pytest.mark.parametrize("key", [b"a", b"b", b"z"])
async def test_a_txn_deletes_everything_and_puts_a_key_again(server, client, key):
    server.replica.command_kinds = tuple(CommandKind)
    done = await client.txn(Txn().then(Delete(*EVERYTHING), Put(key, "new")))
    assert (done.responses[0].deleted, done.spared) == (len(OTHERS), b"r/")
    assert await stored(client) == sorted([key, *RESERVED])
    kept = await client.get(key)
    assert (kept.value, kept.version, kept.create_revision) == (b"new", 1, done.header.revision)

    done = await client.txn(Txn().then(Put("c", "gone"), Delete(*EVERYTHING)))
    assert done.responses[1].deleted == 2 and await stored(client) == RESERVED


async def test_only_a_put_into_a_narrowed_range_needs_another_kind(server, client):
    server.replica.command_kinds = ()
    with pytest.raises(RequestRefused, match="duplicate key"):
        await client.txn(Txn().then(Delete("a", "z"), Put("a", "new")))
    done = await client.txn(Txn().then(Delete(*EVERYTHING), Put("z", "new")))
    assert done.responses[0].deleted == len(OTHERS) and not server.replica.command_kinds
    await client.txn(Txn().then(Delete(*EVERYTHING), Put("a", "new")))
    assert server.replica.command_kinds == (CommandKind.OVERLAPPING_TXN,)


async def test_a_delete_that_only_the_leader_acknowledges_spares_the_prefix(server, client):
    request = DeleteRangeRequest(key=b"\0", range_end=b"\0")
    assert await send(server, "/etcdserverpb.KV/DeleteRange", request, (("x-ack", "leader"),)) == "OK"
    (command,) = server.replica.leader_acked
    server.run(server.replica.propose(command, timeout_s=60))
    assert await stored(client) == RESERVED


async def test_a_repair_is_carried_out_and_logged_without_values(server, client, caplog):
    await client.put("r/a", "secret", repair=True)
    assert (await client.get("r/a")).value == b"secret"
    await client.put("a", "x", repair=True)
    done = await client.delete(*EVERYTHING, repair=True)
    assert replace(done, header=None) == type(done)(None, len(RESERVED + OTHERS), ())
    assert [message.partition(": ")[2] for message in caplog.messages] == ["put 'r/a'", r"del '\x00' '\x00'"]
    assert not (await client.delete(*EVERYTHING)).spared, "there was nothing to spare"
    unclear = (("x-repair", "false"),)
    assert await send(server, "/etcdserverpb.KV/Put", PutRequest(key=b"r/a"), unclear) == "PERMISSION_DENIED"


async def test_not_even_a_repair_attaches_a_lease(client):
    lease = await client.lease_grant(60)
    with pytest.raises(RequestRefused, match="cannot have a lease"):
        await client.put("r/a", lease=lease, ignore_value=True, repair=True)
