"""Writes that add to the state are refused while a member has no space for them. Everything else
continues."""

from __future__ import annotations

import asyncio

import pytest

from kvstore import ApiContext, ApiError, Space, SpaceLimits, SpaceWatch, Store, build_methods, publish_member
from kvstore.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    StatusRequest,
    StatusResponse,
    TxnRequest,
)
from kvstore.server import answer
from kvstore.server.published import change_published
from kvstore.server.room import Shortage
from raft import NoQuorum
from tests.support.kvstore.helpers import until
from tests.support.kvstore.replicas import LocalCall, LocalMember, LocalReplica, LocalStatus

LIMITS = SpaceLimits(reserve_bytes=1000, quota_bytes=5000)
PLENTY = Space(free_bytes=10_000, state_bytes=10)
FULL = Space(free_bytes=999)
OTHER = 5


@pytest.mark.parametrize(
    ("space", "before", "found"),
    [
        (Space(1000, 4999), Shortage.NONE, Shortage.NONE),
        (Space(999, 0), Shortage.NONE, Shortage.DISK),
        (Space(1000, 5000), Shortage.NONE, Shortage.QUOTA),
        # Only with something to spare: else writes would come and go.
        (Space(1099, 0), Shortage.DISK, Shortage.DISK),
        (Space(1100, 0), Shortage.DISK, Shortage.NONE),
        (Space(1000, 4500), Shortage.QUOTA, Shortage.QUOTA),
        (Space(1000, 4499), Shortage.QUOTA, Shortage.NONE),
    ],
)
def test_shortages_by_disk_and_quota(space: Space, before: Shortage, found: Shortage) -> None:
    assert LIMITS.shortage(space, before) is found


def test_without_a_quota_the_state_may_be_of_any_size() -> None:
    assert SpaceLimits(reserve_bytes=0).shortage(Space(0, 1 << 60)) is Shortage.NONE


def test_a_disk_begins_to_be_full_before_writes_are_refused() -> None:
    assert LIMITS.is_tight(Space(1499), before=False) and not LIMITS.is_tight(Space(1500), before=False)
    assert LIMITS.is_tight(Space(1999), before=True) and not LIMITS.is_tight(Space(2000), before=True)


class Member:
    def __init__(self, store: Store) -> None:
        self.store = store
        self.replica = LocalReplica(store)
        self.context = ApiContext(store, self.replica)
        self.methods = build_methods(self.context)
        self.space = PLENTY
        self.watch = SpaceWatch(self.context, LIMITS, lambda: self.space)

    async def ask(self, path: str, request) -> bytes:
        return await answer(self.methods[f"/etcdserverpb.{path}"], LocalCall(request.SerializeToString()))

    async def takes_writes(self) -> bool:
        try:
            await self.ask("KV/Put", PutRequest(key=b"k"))
        except ApiError as error:
            assert error.message == "etcdserver: mvcc: database space exceeded"
            assert (error.applied, error.retryable) == ("no", False)
            return False
        return True


@pytest.fixture
async def member(store: Store) -> Member:
    member = Member(store)
    await publish_member(member.context, "n1", ())
    return member


def txn(put_in: str) -> TxnRequest:
    request = TxnRequest()
    request.success.add().request_delete_range.key = b"k"
    if put_in == "child":
        request.failure.add().request_txn.success.add().request_put.key = b"k"
    elif put_in:
        getattr(request, put_in).add().request_put.key = b"k2"
    return request


async def test_only_what_adds_to_the_state_is_refused(member: Member) -> None:
    assert await member.takes_writes()
    member.space = FULL
    await member.watch.look()
    assert not await member.takes_writes()
    for branch in ("success", "failure", "child"):
        with pytest.raises(ApiError, match="space exceeded"):
            await member.ask("KV/Txn", txn(branch))
    revision = member.store.revision
    await member.ask("KV/Range", RangeRequest(key=b"k"))
    await member.ask("KV/Txn", txn(""))
    await member.ask("KV/DeleteRange", DeleteRangeRequest(key=b"k"))
    await member.ask("KV/Compact", CompactionRequest(revision=revision))
    member.space = PLENTY
    await member.watch.look()
    assert await member.takes_writes()


async def test_space_is_cleared_before_writes_are_refused(member: Member) -> None:
    told: list[bool] = []
    watch = SpaceWatch(member.context, LIMITS, lambda: member.space, told.append)
    for free_bytes in (10_000, 1400, 1400, 10_000, 10_000):
        member.space = Space(free_bytes)
        await watch.look()
    assert told == [False, True, True, False, False]
    assert await member.takes_writes()


async def test_a_member_that_is_short_tells_the_others(member: Member) -> None:
    def told(shortage: Shortage) -> bool:
        return member.store.published_members()[member.replica.node_id].shortage == shortage

    running = asyncio.create_task(member.watch.run())
    member.space = FULL
    await until(lambda: told(Shortage.DISK))
    member.space = PLENTY
    await until(lambda: told(Shortage.NONE))
    assert member.store.published_members()[member.replica.node_id].name == "n1"
    running.cancel()


async def test_any_member_counts_while_it_is_there(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member that is down fills no disk, and one that was removed does not count."""
    replica = member.replica
    own = replica.node_id
    replica.members = {own: LocalMember(()), OTHER: LocalMember(())}
    replica.node_id = OTHER
    other = ApiContext(member.store, replica)
    await publish_member(other, "n5", ())
    assert await change_published(other, shortage=Shortage.QUOTA)
    replica.node_id = own
    connected = {OTHER}
    monkeypatch.setattr(replica, "status", lambda: LocalStatus(connected=frozenset(connected)))

    await member.watch.look()
    assert not await member.takes_writes()
    status = StatusResponse.FromString(await member.ask("Maintenance/Status", StatusRequest()))
    assert status.errors == [
        "n5: no space for new writes: its state has reached --quota-backend-bytes",
        f"memberID:{OTHER} alarm:NOSPACE ",
    ]
    listed = AlarmResponse.FromString(await member.ask("Maintenance/Alarm", AlarmRequest()))
    assert [(alarm.memberID, alarm.alarm) for alarm in listed.alarms] == [(OTHER, AlarmType.NOSPACE)]
    disarm = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=OTHER, alarm=AlarmType.NOSPACE)
    assert not AlarmResponse.FromString(await member.ask("Maintenance/Alarm", disarm)).alarms
    assert not await member.takes_writes()

    connected.clear()
    await member.watch.look()
    assert await member.takes_writes()
    connected.add(OTHER)
    replica.members = {own: LocalMember(())}
    await member.watch.look()
    assert await member.takes_writes()


async def test_the_others_know_how_much_room_a_small_disk_has(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = member.replica
    own = replica.node_id
    replica.members = {own: LocalMember(()), OTHER: LocalMember(())}
    replica.node_id = OTHER
    small = SpaceWatch(ApiContext(member.store, replica), LIMITS, lambda: Space(LIMITS.reserve_bytes + 5000))
    await publish_member(small._context, "n5", ())
    await small.look()
    assert small._needs_publishing()
    assert await change_published(small._context, room_bytes=5000)
    assert not small._needs_publishing()

    replica.node_id = own
    monkeypatch.setattr(replica, "status", lambda: LocalStatus(connected=frozenset({OTHER})))
    member.space = Space(free_bytes=1 << 40)
    await member.watch.look()
    assert not member.context.room.is_plenty
    assert 2400 < member.context.room.left_bytes() <= 5000 / 2  # the other one may use the same
    await member.ask("KV/Put", PutRequest(key=b"k", value=bytes(300)))
    assert member.context.room.left_bytes() < 5000 / 2 - 600
    with pytest.raises(ApiError, match="space exceeded"):
        await member.ask("KV/Put", PutRequest(key=b"k", value=bytes(1000)))
    replica.node_id = OTHER
    await small.look()
    assert small._needs_publishing()  # the others think that there is less


async def test_a_disk_that_cannot_be_measured_changes_nothing(
    member: Member, caplog: pytest.LogCaptureFixture
) -> None:
    member.space = FULL
    await member.watch.look()

    def fail() -> Space:
        raise OSError(5, "Input/output error")

    blind = SpaceWatch(member.context, LIMITS, fail)
    await blind.look()
    await blind.look()
    assert caplog.text.count("cannot tell how much space there is") == 1


async def test_what_cannot_be_published_is_tried_again(member: Member) -> None:
    member.replica.failure = NoQuorum()
    assert not await change_published(member.context, shortage=Shortage.DISK)
    member.replica.failure = None
    assert await change_published(member.context, shortage=Shortage.DISK)
