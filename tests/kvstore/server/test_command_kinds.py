"""A command that not every release knows is proposed only when all members know it, and no member ignores
it."""

import asyncio

import pytest

from kvstore import commands as commands_module
from kvstore.commands import FIRST_KINDS_MAX, CommandKind, later_kinds
from kvstore.errors import ApiError, Code
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.server import ApiContext
from kvstore.server.requests import command_kinds
from kvstore.storage.errors import CommandUnknown
from kvstore.store import Store
from kvstore.tasks.publication import publish_member
from raft import Command
from tests.support.kvstore.replicas import LocalCall, LocalMember, LocalReplica, command_of

OWN = LocalReplica.node_id
LATER = max(CommandKind) + 1
"""A kind of a later release."""


@pytest.fixture
def context(store: Store, monkeypatch: pytest.MonkeyPatch) -> ApiContext:
    """A member that pretends to know one more kind, beside one that has published nothing."""
    monkeypatch.setattr(commands_module, "CommandKind", [*CommandKind, LATER])
    monkeypatch.setattr(command_kinds, "FIRST_PUBLICATION_S", 0.0)
    replica = LocalReplica(store)
    replica.members = {**replica.members, 0xB: LocalMember(("http://127.0.0.1:2",), incarnation=7)}
    return ApiContext(store, replica)


def publish(context: ApiContext, member_id: int, name: str, kinds: bytes) -> None:
    request = PublishRequest(member_id=member_id, name=name, command_kinds=kinds)
    command = bytes([CommandKind.PUBLISH]) + request.SerializeToString()
    index = context.store.applied_index + 1
    context.store.apply([Command(index, 1, command)], index)


async def refusal(context: ApiContext) -> ApiError:
    with pytest.raises(ApiError) as caught:
        await context.allow(LATER, LocalCall())
    assert caught.value.applied == "no"
    return caught.value


def test_every_log_may_hold_these() -> None:
    assert {kind for kind in CommandKind if kind <= FIRST_KINDS_MAX} == {1, 2, 3, 4, 5}


async def test_a_new_kind_waits_for_every_member(context: ApiContext) -> None:
    await publish_member(context, "n1", ())
    assert context.store.published_members()[OWN].command_kinds == later_kinds() != b""
    error = await refusal(context)
    assert error.code is Code.FAILED_PRECONDITION and "not capable: b must be upgraded" in error.message
    publish(context, 0xB, "n2", b"")
    assert "not capable: n2 must be upgraded" in (await refusal(context)).message
    assert not context.replica.changes
    publish(context, 0xB, "n2", later_kinds())
    await context.allow(LATER, LocalCall())
    assert context.replica.command_kinds == (LATER,)


async def test_a_request_waits_for_members_of_a_new_cluster(
    context: ApiContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command_kinds, "FIRST_PUBLICATION_S", 60.0)
    monkeypatch.setattr(command_kinds, "FIRST_PUBLICATION_POLL_S", 0.0)
    allowing = asyncio.create_task(context.allow(LATER, LocalCall()))
    await asyncio.sleep(0)
    publish(context, 0xB, "n2", later_kinds())
    await publish_member(context, "n1", ())
    await allowing
    assert context.replica.command_kinds == (LATER,)


async def test_an_allowed_kind_stays_allowed_when_a_member_is_added(context: ApiContext) -> None:
    context.replica.command_kinds = (LATER,)
    await context.allow(LATER, LocalCall())
    assert not context.replica.changes


@pytest.mark.parametrize("has_record", [False, True])
async def test_a_member_that_is_down_holds_back_no_common_kind(context: ApiContext, has_record: bool) -> None:
    await publish_member(context, "n1", ())
    if has_record:
        publish(context, 0xB, "n2", b"")
    await context.allow(CommandKind.LEASE, LocalCall())
    assert context.replica.command_kinds == (CommandKind.LEASE,)


def test_a_command_of_a_later_release_ends_this_one(store: Store) -> None:
    failures = []
    store.on_failure = failures.append
    put = Command(1, 1, command_of(PutRequest(key=b"k")))
    with pytest.raises(CommandUnknown, match=f"of kind {LATER}, which this version does not know"):
        store.apply([put, Command(2, 1, bytes([LATER]))], 2)
    assert len(failures) == 1 and store.applied_index == 0


async def test_a_start_after_a_crash_keeps_a_decision_that_it_has_yet_to_replay(context: ApiContext) -> None:
    async def catch_up(*, timeout_s):
        decided = PublishRequest(member_id=OWN, has_dismissed_recovery=True)
        await context.replica.propose(command_of(decided), timeout_s=timeout_s)

    context.store.base, context.replica.read_barrier = b"restored", catch_up
    await publish_member(context, "n1", ())
    own = context.store.published_members()[OWN]
    assert own.name == "n1" and own.has_dismissed_recovery


async def test_a_member_that_has_never_run_delays_no_kind(context: ApiContext) -> None:
    context.replica.members = {**context.replica.members, 0xB: LocalMember((), incarnation=0)}
    await publish_member(context, "n1", ())
    assert command_kinds.can_allow(context, LATER)
    await context.allow(LATER, LocalCall())
    assert context.replica.command_kinds == (LATER,)


async def test_requests_share_one_change_and_outlast_the_one_that_began_it(context: ApiContext) -> None:
    for member_id in (OWN, 0xB):
        publish(context, member_id, "n", later_kinds())
    context.replica.change_gate.clear()
    first, *others = (asyncio.create_task(context.allow(LATER, LocalCall())) for _ in range(100))
    await context.replica.change_asked.wait()
    hasty = LocalCall()
    hasty.time_left_s = lambda: 0.001
    assert len(context.replica.changes) == 1
    with pytest.raises(ApiError, match="timed out"):
        await context.allow(LATER, hasty)
    first.cancel()
    context.replica.change_gate.set()
    await asyncio.gather(*others)
    assert len(context.replica.changes) == 2
