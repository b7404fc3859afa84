"""A follower acknowledges a change that the leader has not applied yet. Then a client calls the leader."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.client import ClientError, RequestRefused
from kvstore.pb.rpc_pb2 import AlarmRequest
from kvstore.server.maintenance import MaintenanceService
from raft import AckPolicy
from tests.sites.cluster import Member, Sites, run_sites
from tests.support.kvstore.auth import user
from tests.support.kvstore.replicas import LocalCall, command_of


def hold_back(member: Member, seconds: float) -> None:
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
    request = AlarmRequest(action="ACTIVATE", alarm="NOSPACE")
    await MaintenanceService(sites.running["n3"].context).alarm(request, LocalCall())


@pytest.mark.parametrize(("change", "refusal"), [(enable, "user name is empty"), (activate, "space")])
@pytest.mark.parametrize(("name", "lag_s"), [("n1", 3), ("n2", 0.9)], ids=["leader", "follower"])
def test_an_acknowledged_restriction_is_enforced(tmp_path, change, refusal, name, lag_s) -> None:
    async def script(sites: Sites) -> None:
        await add_root(sites)
        async with sites.client([name]) as lagging:
            await lagging.put("before")
            hold_back(sites.running[name], lag_s)
            await change(sites)
            with pytest.raises(ClientError, match=refusal):
                await lagging.put("after")
            assert sites.running[name].store.get_nowait(b"after") is None

    run_sites(tmp_path, AckPolicy(), script)


def test_a_stuck_follower_does_not_prevent_it(tmp_path, caplog) -> None:
    async def script(sites: Sites) -> None:
        await add_root(sites)
        hold_back(sites.running["n2"], 20)
        await enable(sites)
        assert not sites.running["n2"].store.auth.is_enabled

    run_sites(tmp_path, AckPolicy(), script)
    assert "member 2 has not confirmed" in caplog.text


def test_a_stuck_leader_is_reported(tmp_path) -> None:
    async def script(sites: Sites) -> None:
        await add_root(sites)
        hold_back(sites.leader, 20)
        with pytest.raises(ClientError, match="is enabled, but the leader has not confirmed") as caught:
            await enable(sites)
        assert caught.value.applied == "yes"

    run_sites(tmp_path, AckPolicy(), script)


def test_the_leader_knows_acknowledged_leases_and_revisions(tmp_path) -> None:
    async def script(sites: Sites) -> None:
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
            with pytest.raises(RequestRefused, match="future revision"):
                await leader.range("key", revision=revision, serializable=True)
            assert (await leader.range("key", revision=revision)).kvs[0].mod_revision == revision

    run_sites(tmp_path, AckPolicy(), script)
