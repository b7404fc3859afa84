"""A follower acknowledges a change that the leader has not applied yet. Then a client calls the leader."""

import asyncio

import pytest

import ngrpc
from kvstore.client import ClientError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.history_pb2 import HistoryReadableRequest
from kvstore.server.services.kv import KvService
from kvstore.server.services.maintenance import MaintenanceService
from raft import AckPolicy
from tests.cluster_simulator.world.loop import now_s
from tests.cluster_simulator.world.machine import Machine
from tests.sites.cluster import Sites, on_sites
from tests.support.kvstore.auth import user
from tests.support.kvstore.replicas import LocalCall, command_of


def hold_back(member: Machine, seconds: float) -> None:
    """Let a member apply nothing for a while."""
    applier = member.node._components.applier
    applier.is_suspended = True
    asyncio.get_running_loop().call_later(seconds, setattr, applier, "is_suspended", False)


async def add_root(sites: Sites) -> None:
    for request in user("root"):
        await sites.leader.node.propose(command_of(request))
    async with sites.client(["n3"]) as client:
        await client.auth.role_add("any")


async def enable(sites: Sites) -> None:
    async with sites.client(["n3"]) as follower:
        await follower.auth.enable()


async def activate(sites: Sites) -> None:
    request = pb.AlarmRequest(action="ACTIVATE", alarm="NOSPACE")
    await MaintenanceService(sites.running["n3"].context).alarm(request, LocalCall())


@pytest.mark.slow
@pytest.mark.parametrize(("change", "refusal"), [(enable, "user name is empty"), (activate, "space")])
@pytest.mark.parametrize(("name", "lag_s"), [("n1", 3), ("n2", 0.9)], ids=["leader", "follower"])
@on_sites(AckPolicy())
async def test_an_acknowledged_restriction_is_enforced(sites: Sites, change, refusal, name, lag_s) -> None:
    await add_root(sites)
    async with sites.client([name]) as lagging:
        await lagging.put("before")
        hold_back(sites.running[name], lag_s)
        await change(sites)
        with pytest.raises(ClientError, match=refusal):
            await lagging.put("after")
        assert sites.running[name].store.get_nowait(b"after") is None


@pytest.mark.slow
@on_sites(AckPolicy())
async def test_a_stuck_follower_does_not_prevent_it(sites: Sites, caplog) -> None:
    await add_root(sites)
    hold_back(sites.running["n2"], 20)
    await enable(sites)
    assert not sites.running["n2"].store.auth.is_enabled
    assert f"member {sites.running['n2'].node.node_id:x} has not confirmed" in caplog.text


@pytest.mark.slow
@on_sites(AckPolicy())
async def test_a_stuck_leader_is_reported(sites: Sites) -> None:
    await add_root(sites)
    hold_back(sites.leader, 20)
    with pytest.raises(ClientError, match="is enabled, but the leader has not confirmed") as caught:
        await enable(sites)
    assert caught.value.applied == "yes"


@pytest.mark.slow
@on_sites(AckPolicy())
async def test_the_leader_knows_acknowledged_leases_and_revisions(sites: Sites) -> None:
    async with sites.client(["n3"]) as follower, sites.client(["n1"]) as leader:

        async def write() -> tuple[int, int]:
            hold_back(sites.leader, 0.8)
            lease_id = await follower.lease_grant(60)
            revision = (await follower.put("key", lease=lease_id)).header.revision
            assert sites.leader.store.revision < revision, "it does not lag"
            return lease_id, revision

        await follower.put("key", lease=await follower.lease_grant(60))
        lease_id, _ = await write()
        assert await leader.lease_keep_alive(lease_id)
        lease_id, _ = await write()
        assert await leader.lease_status(lease_id)
        _, revision = await write()
        await leader.hash_kv("n1:2379", revision=revision)
        _, revision = await write()
        await leader.compact(revision)
        _, revision = await write()
        assert (await leader.range("key", revision=revision)).kvs[0].mod_revision == revision


def read_at(revision: int) -> pb.RangeRequest:
    return pb.RangeRequest(key=b"key", revision=revision, serializable=True)


async def call(member: Machine, path: str, request):
    """Call without retries, as etcd's STM does."""
    async with ngrpc.insecure_channel(member.endpoint) as channel:
        return await channel.unary_unary(path)(request.SerializeToString(), timeout=30)


async def stream(member: Machine, request: pb.RangeRequest) -> bytes:
    pages = KvService(member.context).range_stream(request, LocalCall())
    return b"".join([page.SerializeToString() async for page in pages])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["n1", "n2"], ids=["leader", "follower"])
@on_sites(AckPolicy())
async def test_every_request_can_use_an_acknowledged_revision(sites: Sites, name) -> None:
    member = sites.running[name]
    async with sites.client(["n3"]) as follower:
        await follower.put("key")
        await call(member, "/etcdserverpb.KV/Range", pb.RangeRequest(key=b"key"))
        hold_back(member, 4)
        revision = (await follower.put("key", "new")).header.revision
    assert member.store.revision < revision, "it does not lag"
    read = {"request_range": read_at(revision)}
    txns = [read], [{"request_txn": {"success": [read]}}], [read, {"request_put": {"key": b"other"}}]
    watch = sites.channels[name].stream_stream("/etcdserverpb.Watch/Watch")()
    create = pb.WatchRequest(create_request={"key": b"key", "start_revision": revision})
    await watch.write(create.SerializeToString())
    assert pb.WatchResponse.FromString(await watch.read()).created
    *replies, _, _ = await asyncio.gather(
        watch.read(),
        call(member, "/etcdserverpb.KV/Range", read_at(revision)),
        stream(member, read_at(revision)),
        *(call(member, "/etcdserverpb.KV/Txn", pb.TxnRequest(success=ops)) for ops in txns),
        call(member, "/etcdserverpb.Maintenance/HashKV", pb.HashKVRequest(revision=revision)),
        call(member, "/quorumlogpb.History/Readable", HistoryReadableRequest(revision=revision)),
    )
    watch.cancel()
    assert all(b"new" in reply for reply in replies)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("leader", ["n1", "n3"], ids=["follower", "leader"])
@on_sites(AckPolicy())
async def test_an_unknown_revision_is_refused_promptly(sites: Sites, leader) -> None:
    await sites.lead(leader)
    for is_cut, limit_s in (False, 0.5), (True, 2.5), (True, 0.01):
        sites.is_cut, began_s = is_cut, now_s()
        with pytest.raises(ngrpc.AioRpcError, match="future revision"):
            await call(sites.running["n3"], "/etcdserverpb.KV/Range", read_at(1000))
        assert now_s() - began_s < limit_s


@pytest.mark.slow
@on_sites(AckPolicy())
async def test_a_stuck_member_lets_the_client_try_another(sites: Sites) -> None:
    hold_back(sites.running["n2"], 20)
    revision = await sites.leader.node.propose(command_of(pb.PutRequest(key=b"key")))
    with pytest.raises(ngrpc.AioRpcError) as caught:
        await call(sites.running["n2"], "/etcdserverpb.KV/Range", read_at(revision))
    assert caught.value.code().name == "UNAVAILABLE"
