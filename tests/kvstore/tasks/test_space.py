"""Writes that add to the state are refused while a member has no space for them. Everything else
continues."""

import asyncio
import math
from contextlib import closing
from random import Random

import pytest

from kvstore.errors import ApiError
from kvstore.mvcc.keys import LATEST, LATEST_END
from kvstore.pb.command_pb2 import PublishRequest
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
from kvstore.server import ApiContext, answer, build_methods
from kvstore.server.requests import alarms
from kvstore.server.requests import disk_admission as room
from kvstore.server.requests.disk_admission import DiskLimit, Shortage
from kvstore.server.services.published import update_published
from kvstore.storage.leveldb import compact_range
from kvstore.storage.usage import Usage
from kvstore.store import Store
from kvstore.tasks.publication import publish_member
from kvstore.tasks.space import Space, SpaceLimits, SpaceMonitor
from raft import NoQuorum
from tests.support.kvstore.helpers import fill, until
from tests.support.kvstore.replicas import LocalCall, LocalMember, LocalReplica, LocalStatus
from tests.support.kvstore.value_files import collect, with_value_files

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


@pytest.mark.parametrize(
    ("free_bytes", "usage", "before", "found"),
    [
        (1000, Usage(9000, garbage_bytes=4001), Shortage.NONE, Shortage.NONE),
        (1000, Usage(9000, garbage_bytes=4000), Shortage.NONE, Shortage.QUOTA),
        (1000, Usage(9000, garbage_bytes=4501), Shortage.QUOTA, Shortage.NONE),
        (1000, Usage(9000, pending_bytes=8000), Shortage.NONE, Shortage.NONE),
        (1000, Usage(9000, pending_bytes=8000), Shortage.QUOTA, Shortage.QUOTA),
        (1000, Usage(9000, pending_bytes=8000, compacted_bytes=4500), Shortage.QUOTA, Shortage.QUOTA),
        (1000, Usage(9000, pending_bytes=8000, compacted_bytes=4501), Shortage.QUOTA, Shortage.NONE),
        (500, Usage(), Shortage.NONE, Shortage.DISK),
        (500, Usage(can_free_space=True), Shortage.NONE, Shortage.NONE),
        (500, Usage(can_free_space=True), Shortage.DISK, Shortage.DISK),
    ],
)
def test_garbage_begins_no_shortage(free_bytes, usage, before, found) -> None:
    assert LIMITS.shortage(LIMITS.discount_garbage(Space(free_bytes), usage, before), before) is found


def test_without_a_quota_the_state_may_be_of_any_size() -> None:
    assert SpaceLimits(reserve_bytes=0).shortage(Space(0, 1 << 60)) is Shortage.NONE


def test_a_disk_begins_to_be_full_before_writes_are_refused() -> None:
    assert LIMITS.is_tight(Space(1499), previous=False) and not LIMITS.is_tight(Space(1500), previous=False)
    assert LIMITS.is_tight(Space(1999), previous=True) and not LIMITS.is_tight(Space(2000), previous=True)


@pytest.mark.parametrize(
    ("room_bytes", "others", "voters", "can"),
    [
        (1, [math.inf, math.inf], 3, True),
        (1, [501, 501], 3, True),
        (1, [math.inf, 500], 3, False),  # the second is nearly full
        (9000, [9400, 9400], 3, False),  # equal disks
        (9000, [9500, 9500], 3, True),
        (1, [math.inf], 3, False),
        (1, [math.inf], 2, False),
        (1, [math.inf], 1, True),  # a learner
        (1, [], 1, False),
        (1, [math.inf, math.inf, 2, 2], 5, False),
        (1, [math.inf, math.inf, math.inf, 2], 5, True),
    ],
)
def test_a_member_can_step_aside_if_a_majority_has_clearly_more_room(room_bytes, others, voters, can) -> None:
    assert LIMITS.can_step_aside(room_bytes, others, voters) is can


class Member:
    def __init__(self, store: Store) -> None:
        self.store = store
        self.replica = LocalReplica(store)
        self.context = ApiContext(store, self.replica)
        self.methods = build_methods(self.context)
        self.space = PLENTY
        self.watch = SpaceMonitor(self.context, LIMITS, lambda: self.space)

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
    await member.watch.check()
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
    await member.watch.check()
    assert await member.takes_writes()


async def test_space_is_cleared_before_writes_are_refused(member: Member) -> None:
    told: list[bool] = []
    watch = SpaceMonitor(member.context, LIMITS, lambda: member.space, told.append)
    for free_bytes in (10_000, 1400, 1400, 10_000, 10_000):
        member.space = Space(free_bytes)
        await watch.check()
    assert told == [False, True, True, False, False]
    assert await member.takes_writes()


async def test_a_member_that_is_short_tells_the_others(member: Member) -> None:
    def told(shortage: Shortage) -> bool:
        return member.store.published_members()[member.replica.node_id].shortage == shortage

    running = asyncio.gather(member.watch.keep_measuring(), member.watch.keep_publishing())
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
    assert await update_published(other, shortage=Shortage.QUOTA)
    replica.node_id = own
    connected = {OTHER}
    monkeypatch.setattr(replica, "status", lambda: LocalStatus(connected=frozenset(connected)))

    await member.watch.check()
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
    await member.watch.check()
    assert await member.takes_writes()
    connected.add(OTHER)
    replica.members = {own: LocalMember(())}
    await member.watch.check()
    assert await member.takes_writes()


async def test_the_others_know_how_much_room_a_small_disk_has(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = member.replica
    own = replica.node_id
    replica.members = {own: LocalMember(()), OTHER: LocalMember(())}
    replica.node_id = OTHER
    small = SpaceMonitor(
        ApiContext(member.store, replica), LIMITS, lambda: Space(LIMITS.reserve_bytes + 5000)
    )
    await publish_member(small._context, "n5", ())
    await small.check()
    assert small._needs_publishing()
    assert await update_published(small._context, room_bytes=5000)
    assert not small._needs_publishing()

    replica.node_id = own
    monkeypatch.setattr(replica, "status", lambda: LocalStatus(connected=frozenset({OTHER})))
    member.space = Space(free_bytes=1 << 40)
    await member.watch.check()
    assert not member.context.disk_admission.is_unlimited
    assert (
        2400 < member.context.disk_admission.remaining_bytes() <= 5000 / 2
    )  # the other one may use the same
    await member.ask("KV/Put", PutRequest(key=b"k", value=bytes(300)))
    assert member.context.disk_admission.remaining_bytes() < 5000 / 2 - 600
    with pytest.raises(ApiError, match="space exceeded"):
        await member.ask("KV/Put", PutRequest(key=b"k", value=bytes(1000)))
    replica.node_id = OTHER
    await small.check()
    assert small._needs_publishing()  # the others think that there is less


@pytest.mark.parametrize("size_bytes", [100, 20_000, 1_500_000])
async def test_puts_go_on_until_the_reserve_is_reached(trio: Trio, size_bytes: int) -> None:
    """If they were refused before, no member would ever become short of space."""
    reserve_bytes, writer = 384 << 20, trio.members[1]
    for number, member in trio.members.items():
        member.watch._limits, member.space = SpaceLimits(reserve_bytes), Space(reserve_bytes + 1)
        member.watch._step_aside = None
        await trio.check(number)
        await trio.publish(number)
    await trio.check(1)
    await writer.ask("KV/Put", PutRequest(key=b"k", value=bytes(size_bytes)))
    trio.members[3].space = Space(reserve_bytes - 1)
    await trio.check(3)
    await trio.publish(3)
    await trio.check(1, 2)
    assert [each.context.shortages for each in trio.members.values()] == [{3: Shortage.DISK}] * 3


async def test_the_room_is_published_again_although_the_own_estimate_is_right(member: Member) -> None:
    """The estimate of a member that counts more bytes for the same writes would otherwise reach zero."""
    member.space = Space(101_000)
    await member.watch.check()
    assert await member.watch._publish()
    await member.ask("KV/Put", PutRequest(key=b"k", value=bytes(6000)))
    member.space = Space(71_000)
    await member.watch.check()
    assert member.watch._needs_publishing() and await member.watch._publish()
    assert not member.watch._needs_publishing()


def test_the_overshoot_does_not_make_equal_disks_unequal(trio: Trio, store: Store) -> None:
    watch = trio.members[3].watch
    watch._evaluate(FULL, Usage(), 0)
    store.published_at = dict.fromkeys((1, 2), store.written_bytes)
    for free_bytes, can in ((1499, False), (1500, True)):
        room_bytes = LIMITS.room_bytes(Space(free_bytes), previous=0)
        others = [PublishRequest(member_id=each, room_bytes=room_bytes) for each in (1, 2)]
        assert watch._can_step_aside(others) is can


@pytest.mark.parametrize("end", ["room", "time"])
async def test_a_request_that_is_refused_for_its_size_is_reported_and_blocks_no_other(
    member: Member, end: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    await member.watch.check()
    with pytest.raises(ApiError, match="space exceeded"):
        await member.ask("KV/Put", PutRequest(key=b"k", value=bytes(2000)))
    assert alarms.enforced(member.context) == {AlarmType.NOSPACE}
    assert "has no room for a large request. Smaller writes" in caplog.text
    await member.watch.check()
    assert member.context.shortages == {member.replica.node_id: Shortage.LARGE_REQUEST}
    assert not member.watch._blocking_shortage and not alarms.blocking(member.context)
    member.context.differing = frozenset({OTHER})  # so that writes are checked against the alarms
    assert await member.takes_writes()
    if end == "room":
        member.space = Space(2 * PLENTY.free_bytes)
    else:
        monkeypatch.setattr(room, "REFUSAL_REPORTED_S", 0)
    await member.watch.check()
    assert not member.context.shortages and "space is available again" in caplog.text


async def test_a_disk_that_cannot_be_measured_changes_nothing(
    member: Member, caplog: pytest.LogCaptureFixture
) -> None:
    member.space = FULL
    await member.watch.check()

    def fail() -> Space:
        raise OSError(5, "Input/output error")

    blind = SpaceMonitor(member.context, LIMITS, fail)
    await blind.check()
    await blind.check()
    assert caplog.text.count("cannot measure free disk space") == 1


async def test_what_cannot_be_published_is_tried_again(member: Member) -> None:
    member.replica.failure = NoQuorum()
    assert not await update_published(member.context, shortage=Shortage.DISK)
    member.replica.failure = None
    assert await update_published(member.context, shortage=Shortage.DISK)


class Trio:
    """Three members that share one store, so each sees at once what another publishes."""

    def __init__(self, store: Store) -> None:
        self.members = {number: Member(store) for number in (1, 2, 3)}
        self.connected, self.aside = {1, 2, 3}, []
        for number, member in self.members.items():
            member.space = Space(1 << 40)
            member.replica.node_id = number
            member.replica.members = {each: LocalMember(()) for each in self.members}
            member.replica.status = lambda own=number: LocalStatus(
                connected=frozenset(self.connected - {own})
            )
            member.watch._step_aside = lambda own=number: self.aside.append(own)

    async def check(self, *numbers: int) -> None:
        for number in numbers:
            await self.members[number].watch.check()

    async def publish(self, *numbers: int) -> None:
        for number in numbers:
            watch = self.members[number].watch
            assert watch._needs_publishing() and await watch._publish()


@pytest.fixture
async def trio(store: Store) -> Trio:
    trio = Trio(store)
    for number, member in trio.members.items():
        await publish_member(member.context, f"n{number}", ())
    return trio


@pytest.mark.parametrize("space", [FULL, Space(LIMITS.reserve_bytes + 1)])
async def test_a_full_minority_holds_up_no_write(trio: Trio, space: Space) -> None:
    trio.members[3].space = space
    await trio.check(3)
    assert not trio.aside, "not before the log says so"
    await trio.publish(3)
    await trio.check(1, 2, 3)
    assert trio.aside == ([3] if space is FULL else [])
    assert [await member.takes_writes() for member in trio.members.values()] == [True] * 3


async def test_a_member_with_a_smaller_disk_counts_towards_the_majority(trio: Trio) -> None:
    trio.members[1].space = Space(5 * LIMITS.reserve_bytes)
    await trio.check(1)
    await trio.publish(1)
    trio.members[3].space = FULL
    await trio.check(3)
    await trio.publish(3)
    await trio.check(2, 3)
    assert trio.aside == [3] and await trio.members[2].takes_writes()
    trio.members[1].space = FULL
    await trio.check(1)
    assert trio.aside == [3], "the majority needs the first one now"


async def test_a_member_publishes_that_it_is_short_before_it_steps_aside(trio: Trio) -> None:
    for space in (Space(5 * LIMITS.reserve_bytes), FULL):
        trio.members[3].space = space
        await trio.check(3, 3)
        assert not trio.aside
        await trio.publish(3)
    await trio.check(3)
    assert trio.aside == [3]


async def test_two_of_three_that_are_full_at_once_both_stay(trio: Trio) -> None:
    trio.members[2].space = trio.members[3].space = FULL
    for _ in range(2):  # each counts on the other, and then takes that back
        await trio.check(2, 3)
        await trio.publish(2, 3)
    await trio.check(1, 2, 3)
    assert not trio.aside and not await trio.members[1].takes_writes()


@pytest.mark.parametrize("other", ["down", "learner"])
async def test_a_full_member_stays_if_the_majority_needs_it(trio: Trio, other: str) -> None:
    if other == "down":
        trio.connected.remove(2)
    else:
        trio.members[3].replica.members[2] = LocalMember((), 0, True)
    trio.members[3].space = FULL
    await trio.check(3)
    await trio.publish(3)
    await trio.check(1, 3)
    assert not trio.aside and not await trio.members[1].takes_writes()


async def test_the_quota_stays_cluster_wide(trio: Trio) -> None:
    trio.members[3].space = Space(PLENTY.free_bytes, LIMITS.quota_bytes)
    await trio.check(3)
    await trio.publish(3)
    await trio.check(1, 3)
    assert not trio.aside and not await trio.members[1].takes_writes()


async def test_a_restart_keeps_what_was_published_about_the_disk(trio: Trio, store: Store) -> None:
    trio.members[3].space = FULL
    await trio.check(3)
    await trio.publish(3)
    await publish_member(trio.members[3].context, "n3", ("http://moved",))
    assert store.published_members()[3].room_until_aside_bytes


def has_garbage(trio: Trio, monkeypatch: pytest.MonkeyPatch, garbage_bytes: int) -> None:
    usage = Usage(garbage_bytes, garbage_bytes, can_free_space=bool(garbage_bytes))
    monkeypatch.setattr(trio.members[1].store, "usage", lambda: usage)


@pytest.mark.parametrize("is_freed", [True, False])
async def test_a_write_waits_for_the_collection_on_another_member(trio: Trio, monkeypatch, is_freed) -> None:
    writer = trio.members[1]
    trio.connected = {1, 3}  # so that member 3 cannot stop serving
    trio.members[3].space = FULL
    has_garbage(trio, monkeypatch, 100)
    await trio.check(3)
    await trio.publish(3)
    await trio.check(1)
    assert not writer.context.shortages
    monkeypatch.setattr(writer.context, "timeout_s", lambda *_: 600.0)
    writing = asyncio.create_task(writer.takes_writes())
    await until(lambda: writer.context.disk_admission._waiting)
    trio.members[3].space = Space(1 << 40) if is_freed else FULL
    has_garbage(trio, monkeypatch, 0)
    await trio.check(3)
    await trio.publish(3)
    await trio.check(1)
    assert await writing is is_freed


async def test_a_write_that_a_collection_holds_up_for_too_long_may_be_retried(member, monkeypatch) -> None:
    waiting = member.context.disk_admission
    waiting.update([DiskLimit(1, member.store.written_bytes, is_collecting=True)], is_short=False)
    await waiting.wait(100, timeout_s=0.01)
    with pytest.raises(ApiError, match="too many requests"), waiting.reserve(100, 1):
        pass
    monkeypatch.setattr(room, "WAITING_REQUESTS_MAX", 0)
    with pytest.raises(ApiError, match="too many requests"):
        await waiting.wait(100, timeout_s=600)


async def test_a_write_waits_for_the_measurement_of_what_others_may_have_taken(member, monkeypatch) -> None:
    monkeypatch.setattr(room, "MEASUREMENT_WAIT_S", 600)
    monkeypatch.setattr(member.context, "timeout_s", lambda *_: 600.0)
    member.space = Space(LIMITS.reserve_bytes + 2000)
    await member.watch.check()
    await member.ask("KV/Put", PutRequest(key=b"k", value=bytes(350)))
    writing = asyncio.create_task(member.ask("KV/Put", PutRequest(key=b"k", value=bytes(350))))
    await until(lambda: member.context.disk_admission._waiting)
    await member.watch.check()
    await writing


@pytest.mark.parametrize("is_critical", [False, True])
async def test_a_member_collects_before_it_steps_aside(trio: Trio, monkeypatch, is_critical) -> None:
    trio.members[3].space = FULL
    has_garbage(trio, monkeypatch, 100)
    await trio.check(3)
    await trio.publish(3)
    await trio.check(1, 3)
    assert not trio.aside and await trio.members[1].takes_writes()
    if is_critical:
        trio.members[3].space = Space(LIMITS.reserve_bytes // 2 - 1)
    else:
        has_garbage(trio, monkeypatch, 0)
    await trio.check(3)
    assert trio.aside == [3]


async def test_no_shortage_begins_while_a_merge_writes_tables(member: Member, monkeypatch) -> None:
    member.space = FULL
    monkeypatch.setattr(member.store, "table_file_bytes", iter([100, 200, 200]).__next__)
    for is_short in (False, False, True):
        await member.watch.check()
        assert bool(member.context.shortages) is is_short


async def test_garbage_does_not_make_equal_disks_unequal(trio: Trio, monkeypatch) -> None:
    for number, member in trio.members.items():
        member.space = Space(2000 if number == 3 else 5000)
    await trio.check(1, 2)
    await trio.publish(1, 2)
    has_garbage(trio, monkeypatch, 3000)
    await trio.check(3)
    assert not trio.members[3].watch._would_step_aside


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("size_bytes", [900, 5000])
async def test_live_data_can_use_most_of_the_quota_under_updates(member: Member, size_bytes: int) -> None:
    store, random = with_value_files(member.store), Random(1)

    def put(numbers) -> None:
        fill(store, *(PutRequest(key=b"%d" % each, value=random.randbytes(size_bytes)) for each in numbers))

    put(range(100))
    store.flush()
    quota_bytes = int(store.usage().in_use_bytes / 0.85)
    watch = SpaceMonitor(member.context, SpaceLimits(0, quota_bytes), lambda: Space(1 << 40))

    async def is_short_once_settled() -> bool:
        await watch.check()
        while store._sweeper._is_reclaiming or store._sweeper._is_collecting:
            assert not member.context.shortages
            await asyncio.sleep(0.005)
            await watch.check()
        return bool(member.context.shortages)

    store.start()
    for _ in range(8):
        put(random.sample(range(100), 5))
        fill(store, CompactionRequest(revision=store.revision))
        await store.wait_swept(store.revision)
        assert not await is_short_once_settled()
    assert store.usage().size_bytes < quota_bytes
    put(range(100, 140))
    while not member.context.shortages:
        await watch.check()


@pytest.mark.parametrize("history", ["overwritten", "deleted", "live", "deleted after the compaction"])
async def test_compacting_superseded_history_ends_a_shortage_before_the_sweep(member, history: str) -> None:
    store, random, keys = member.store, Random(1), 10 if history == "overwritten" else 1000
    for first in range(0, 1000, 10):
        names = (b"%d" % (number % keys) for number in range(first, first + 10))
        fill(store, *(PutRequest(key=name, value=random.randbytes(100)) for name in names))
        if first % 500 == 490:
            store.flush()
    compact_range(store._db, LATEST, LATEST_END)  # merges the two tables, as LevelDB does in a large store
    watch = SpaceMonitor(member.context, SpaceLimits(0, store.usage().in_use_bytes), lambda: Space(1 << 40))
    await watch.check()
    assert not await member.takes_writes()
    revision = store.revision + (history == "deleted")
    if "deleted" in history:
        fill(store, DeleteRangeRequest(key=b"0", range_end=b"a"))
    fill(store, CompactionRequest(revision=revision))
    await watch.check()
    assert await member.takes_writes() == (history in ("overwritten", "deleted"))


async def test_a_write_is_admitted_as_soon_as_the_end_of_a_shortage_is_published(trio: Trio) -> None:
    for space in (Space(1 << 40, LIMITS.quota_bytes), Space(1 << 40)):
        await trio.check(1)
        trio.members[3].space = space
        await trio.check(3)
        await trio.publish(3)
    assert trio.members[1].context.shortages and await trio.members[1].takes_writes()


@pytest.mark.parametrize("before", [Shortage.NONE, Shortage.QUOTA])
async def test_a_restart_keeps_the_verdict_on_the_quota_until_the_garbage_is_known(tmp_path, before) -> None:
    with closing(with_value_files(Store(str(tmp_path)))) as store:
        fill(store, PutRequest(key=b"large", value=bytes(20_000)))
        context = Member(store).context
        await publish_member(context, "n1", ())
        await update_published(context, shortage=before)
        store.flush()
    with closing(Store(str(tmp_path))) as store:
        member = Member(store)
        member.space = Space(PLENTY.free_bytes)
        await member.watch.check()
        assert bool(member.context.shortages) == bool(before)
        await collect(store)
        await member.watch.check()
        assert not await member.takes_writes()
