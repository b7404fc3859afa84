"""A new cluster switches to the newest storage format by itself, and any other when an operator asks."""

from __future__ import annotations

import pytest

from kvstore import ApiContext, ApiError, Store, adopt_newest_format, publish_member
from kvstore.commands import CommandKind, later_kinds
from kvstore.pb.command_pb2 import PACKING_NEW, PublishRequest
from kvstore.pb.rpc_pb2 import AuthEnableRequest
from kvstore.pb.storage_pb2 import StorageUpgradeRequest
from kvstore.server.auth import AuthService
from kvstore.server.storage_format import StorageService, may_pack
from tests.support.kvstore.auth import DISABLE, user
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalCall, LocalMember, LocalReplica

OWN, PEER, REMOVED = LocalReplica.node_id, 0xB, 0xC
NEW_PEER = PublishRequest(member_id=PEER, command_kinds=later_kinds(), packing=PACKING_NEW)


def older(member_id: int) -> PublishRequest:
    return PublishRequest(member_id=member_id, name="old", command_kinds=bytes(range(6, CommandKind.FORMAT)))


@pytest.fixture
def context(store: Store) -> ApiContext:
    replica = LocalReplica(store)
    replica.members = {**replica.members, PEER: LocalMember(("http://127.0.0.1:2",), incarnation=7)}
    return ApiContext(store, replica)


async def start(context: ApiContext, name: str = "n1") -> int:
    """Do what a member does at its start, and return its format."""
    await publish_member(context, name, (), is_upgrade_finished=True)
    await adopt_newest_format(context)
    return context.store.format


async def upgrade(context: ApiContext) -> int:
    return (await StorageService(context).upgrade(StorageUpgradeRequest(), LocalCall())).format


async def test_a_new_cluster_switches_once_all_founders_have_published(context: ApiContext) -> None:
    assert await start(context) == 2
    fill(context.store, NEW_PEER)
    assert await start(context) == 5
    assert context.store.revision == 1


@pytest.mark.parametrize("member_id", [OWN, REMOVED])
async def test_a_cluster_that_had_an_older_member_waits_for_the_operator(
    context: ApiContext, member_id: int
) -> None:
    fill(context.store, NEW_PEER, older(member_id))
    assert await start(context) == await start(context, "renamed") == 2
    assert await upgrade(context) == 5
    index = context.store.applied_index
    assert await upgrade(context) == 5 and context.store.applied_index == index


async def test_a_stale_state_does_not_make_a_member_new(context: ApiContext) -> None:
    unapplied = [older(OWN), NEW_PEER]

    async def catch_up(*, timeout_s: float) -> None:
        while unapplied:
            fill(context.store, unapplied.pop())

    context.replica.read_barrier = catch_up
    assert await start(context) == 2
    assert context.store.published_members()[OWN].predates_value_files


async def test_a_cluster_from_an_old_backup_waits_for_the_operator(context: ApiContext) -> None:
    context.store.base = b"backup"
    fill(context.store, NEW_PEER)
    assert await start(context) == 2
    assert await upgrade(context) == 5


@pytest.mark.parametrize("allowed", [(), (CommandKind.FORMAT,)], ids=["at first", "after an interruption"])
async def test_the_upgrade_is_refused_while_a_member_is_older(context: ApiContext, allowed: tuple) -> None:
    context.replica.command_kinds = allowed
    fill(context.store, older(PEER))
    await start(context)
    with pytest.raises(ApiError, match="old must be upgraded first") as caught:
        await upgrade(context)
    assert caught.value.applied == "no" and context.store.format == 2


def of_0_6(member_id: int) -> PublishRequest:
    return PublishRequest(member_id=member_id, name="old", command_kinds=later_kinds())


async def test_a_new_cluster_may_pack_transactions(context: ApiContext) -> None:
    await start(context)
    assert not may_pack(context)
    fill(context.store, NEW_PEER)
    assert may_pack(context)
    context.store.base = b"backup"
    assert may_pack(context, has_records=False) and not may_pack(context, has_records=True)


@pytest.mark.parametrize("member_id", [OWN, REMOVED])
async def test_the_newest_format_of_0_6_does_not_allow_packing(context: ApiContext, member_id: int) -> None:
    fill(context.store, NEW_PEER, of_0_6(member_id))
    assert await start(context) == await start(context, "renamed") == 5
    assert not may_pack(context, has_records=False)
    await upgrade(context)
    await start(context, "restarted")
    assert may_pack(context) and context.store.revision == 1


async def test_packing_is_refused_while_a_member_runs_0_6(context: ApiContext) -> None:
    fill(context.store, of_0_6(PEER))
    assert await start(context) == 5
    with pytest.raises(ApiError, match="old must be upgraded first"):
        await upgrade(context)
    fill(context.store, NEW_PEER)
    assert context.store.published_members()[OWN].packing == PACKING_NEW


def of_0_7(member_id: int) -> PublishRequest:
    kinds = bytes(range(6, CommandKind.CHECKED))
    return PublishRequest(member_id=member_id, name="old", command_kinds=kinds, packing=PACKING_NEW)


@pytest.mark.parametrize("past", ["new", "upgraded", "replaced", "restored"])
async def test_only_a_new_cluster_allows_checked_commands_by_itself(
    context: ApiContext, past: str, caplog
) -> None:
    records = {"upgraded": [of_0_7(OWN)], "replaced": [of_0_7(REMOVED)]}.get(past, [])
    fill(context.store, NEW_PEER, *records, *user("root"))
    await publish_member(context, "n1", ())
    assert not context.store.published_members()[OWN].may_go_back
    await start(context, "restarted")
    context.store.base = b"backup" if past == "restored" else b""
    await AuthService(context).enable(AuthEnableRequest(), LocalCall())
    assert (CommandKind.CHECKED in context.replica.command_kinds) == (past == "new")
    with caplog.at_level("INFO"):
        await start(context)
    assert ("run `quorumlog storage upgrade`" in caplog.text) == (past != "new")
    fill(context.store, DISABLE)
    await upgrade(context)
    assert CommandKind.CHECKED in context.replica.command_kinds


async def test_a_member_of_0_7_postpones_only_checked_commands(context: ApiContext) -> None:
    fill(context.store, of_0_7(PEER), older(OWN))
    await start(context)
    assert await upgrade(context) == 5 and may_pack(context)
    fill(context.store, NEW_PEER)
    await start(context)
    assert CommandKind.CHECKED not in context.replica.command_kinds
    await upgrade(context)
    assert CommandKind.CHECKED in context.replica.command_kinds
