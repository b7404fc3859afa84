"""A damaged value costs only the requests that need it, and never changes the result of a command."""

import asyncio
import errno
import io
import os
from contextlib import closing
from random import Random
from struct import pack
from unittest.mock import Mock

import pytest

from kvstore.batches import encode_batch
from kvstore.commands import CommandKind
from kvstore.mvcc import deletes, stubs
from kvstore.mvcc.keys import HEADER_BYTES, Span
from kvstore.mvcc.sessions import wrap_in_session
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
    WatchResponse,
)
from kvstore.snapshots import queries
from kvstore.snapshots.restore import restore_state
from kvstore.state import ValueUnavailable
from kvstore.storage import damage as damage_module
from kvstore.storage import scrub
from kvstore.storage.damage import POLL_S, ValueId
from kvstore.storage.errors import StateCorrupt
from kvstore.store import Store
from kvstore.watch.hub import WatchHub
from kvstore.watch.watcher import Watcher
from raft import Command
from tests.kvstore.random_requests import Requests
from tests.kvstore.transfer import data_records, install, records, seen, taken
from tests.support.kvstore.files import flip, tables
from tests.support.kvstore.helpers import ask, begin, compact_request, everything, fill, sweep_all, until
from tests.support.kvstore.replicas import command_of
from tests.support.kvstore.value_files import collect, damage, value_files, with_value_files

VALUES = {b"k%d" % number: Random(number).randbytes(3000) for number in range(6)}
BAD = b"k3"
LEASE = 7


@pytest.fixture
def other(other):
    """An intact member."""
    return filled(other)


@pytest.fixture
def store(store):
    damage(filled(store)._path, VALUES[BAD])
    store.damage.wake_repair = lambda: None
    return store


def filled(store):
    puts = [PutRequest(key=key, value=value, lease=LEASE) for key, value in VALUES.items()]
    fill(with_value_files(store), LeaseCommand(grant={"id": LEASE, "ttl_s": 60}), *puts)
    return store


def repair(store, donor):
    for value in list(store.damage.values):
        reply = donor.answer_query(queries.value_query(value))
        assert reply[:1] == queries.YES and store.replace_value(value, reply[1:])


def repair_soon(store, donor):
    store.damage.wake_repair = lambda: asyncio.get_running_loop().call_soon(repair, store, donor)


def fail_repairs(store):
    def postpone():
        for value in list(store.damage.values):
            store.damage.postpone(value)

    store.damage.wake_repair = postpone


async def saved(store, **options):
    return b"".join([piece async for piece in store.backup(1, 2, 3, **options)])


# -- reads

READS = {
    "range": lambda store: ask(store, everything()),
    "old range": lambda store: ask(store, RangeRequest(key=BAD, revision=store.revision - 1)),
    "txn": lambda store: store.txn(TxnRequest(success=[{"request_range": {"key": BAD}}])),
    "scan": lambda store: store.scan(b"k", b"l"),
    "events": lambda store: store.events_after(1, bool),
    "hash": Store.hash_all,
    "hash of revisions": lambda store: store.hash_revisions(0),
    "backup": saved,
}


@pytest.mark.parametrize("read", READS)
async def test_a_read_waits_for_the_repair(store, other, read):
    repair_soon(store, other)
    assert await READS[read](store) == await READS[read](other)
    assert (store.damage.repaired, store.damage.values) == (1, {})


@pytest.mark.parametrize("read", READS)
async def test_without_a_copy_only_that_read_fails(store, read):
    fail_repairs(store)
    with pytest.raises(ValueUnavailable, match="revision 5 is damaged") as raised:
        await READS[read](store)
    assert (raised.value.applied, raised.value.retryable) == ("no", True)
    assert store.get_nowait(b"k2")[HEADER_BYTES:] == VALUES[b"k2"]
    assert (await ask(store, everything(keys_only=True))).count == len(VALUES)
    assert [value.key for value in store.damage.values] == [BAD]


async def test_a_read_is_not_repeated_under_other_permissions(store, other):
    def change_users():
        store.auth = Mock()
        repair(store, other)

    store.damage.wake_repair = lambda: asyncio.get_running_loop().call_soon(change_users)
    with pytest.raises(ValueUnavailable):
        await ask(store, everything())


async def test_a_backup_keeps_its_moment_while_it_waits(store, other, tmp_path):
    def write_and_repair():
        fill(store, PutRequest(key=BAD, value=b"later"))
        repair(store, other)

    store.damage.wake_repair = lambda: asyncio.get_running_loop().call_soon(write_and_repair)
    backup = await saved(store)
    restore_state(io.BytesIO(backup), len(backup), str(tmp_path / "restored"))
    with closing(Store(str(tmp_path / "restored"))) as restored:
        assert data_records(restored) == data_records(other)


def test_a_snapshot_for_a_member_succeeds_after_the_repair(store, other):
    with pytest.raises(ValueUnavailable):
        taken(store)
    repair(store, other)
    assert taken(store) == taken(other)


def test_a_snapshot_replaces_the_damage(store, other):
    with pytest.raises(ValueUnavailable):
        store.get_nowait(BAD)
    install(store, other)
    assert not store.damage.values and store.get_nowait(BAD)


@pytest.mark.parametrize("number", [errno.EIO, errno.EBADMSG])
def test_an_unreadable_sector_is_damage(other, monkeypatch, number):
    monkeypatch.setattr(os, "pread", Mock(side_effect=OSError(number, os.strerror(number))))
    with pytest.raises(ValueUnavailable):
        other.get_nowait(BAD)


# -- watches


async def replies(hub, stream):
    await until(lambda: not (hub._dispatcher or hub._history_task))
    return [WatchResponse.FromString(b"".join(reply.parts)) for reply in iter(stream.take_reply, None)]


@pytest.mark.parametrize("is_repaired", [True, False])
@pytest.mark.parametrize("wants_previous", [True, False])
async def test_a_watch_gets_the_repaired_value_or_ends_alone(store, other, is_repaired, wants_previous):
    repair_soon(store, other) if is_repaired else fail_repairs(store)
    hub = WatchHub(store, 1 << 20, lambda: True)
    stream, start = hub.open(), store.revision + 1 if wants_previous else 2
    for number, key in enumerate((BAD, b"k4")):
        hub.add(Watcher(stream, number, Span(key, None), start, wants_previous=wants_previous))
    fill(store, PutRequest(key=BAD), PutRequest(key=b"k4"))
    first = {reply.watch_id: reply for reply in reversed(await replies(hub, stream))}

    def value(reply):
        return reply.events[0].prev_kv.value if wants_previous else reply.events[0].kv.value

    assert value(first[1]) == VALUES[b"k4"]
    if is_repaired:
        assert value(first[0]) == VALUES[BAD]
    else:
        assert first[0].canceled and first[0].compact_revision and "damaged" in first[0].cancel_reason
    hub.close(stream)


# -- commands


def compare_and_put(key, new):
    compare = Compare(key=key, target=Compare.VALUE, value=VALUES[key])
    return TxnRequest(compare=[compare], success=[{"request_put": {"key": new, "value": b"v"}}])


def after_a_put(**op):
    return TxnRequest(success=[{"request_put": {"key": b"new"}}, op])


def tag(session):
    return pack(">QQQQ", 1, session, 1, 0)


NEEDING = {
    "prev_kv": PutRequest(key=BAD, prev_kv=True),
    "ignore_value": PutRequest(key=BAD, ignore_value=True),
    "delete": DeleteRangeRequest(key=BAD, prev_kv=True),
    "delete of a range": DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True),
    "compare": compare_and_put(BAD, b"new"),
    "compare of a range": TxnRequest(
        compare=[Compare(key=b"k", range_end=b"l", result=Compare.GREATER)],
        success=[{"request_put": {"key": b"n"}}],
    ),
    "range in a txn": after_a_put(request_range={"key": BAD}),
    "old range in a txn": after_a_put(request_range={"key": BAD, "revision": 6}),
    "nested": after_a_put(request_txn={"success": [{"request_put": {"key": BAD, "ignore_value": True}}]}),
}
BATCH = [compare_and_put(key, b"new" + key) for key in (b"k1", b"k2", BAD, b"k4")]
TXNS = encode_batch(CommandKind.TXNS, [each.SerializeToString() for each in BATCH])
COMMANDS = {
    **{name: command_of(request) for name, request in NEEDING.items()},
    **{f"{name} in a session": wrap_in_session([tag(1)], command_of(each)) for name, each in NEEDING.items()},
    "txns": TXNS,
    "txns in sessions": wrap_in_session([tag(1), tag(2), tag(3), tag(4)], TXNS),
    "txns with a retry": wrap_in_session([tag(1), tag(1), tag(3), tag(4)], TXNS),
    "writes": encode_batch(CommandKind.WRITES, [*map(command_of, BATCH)]),
    "writes with a long txn": encode_batch(
        CommandKind.WRITES, [*map(command_of, [BATCH[0], NEEDING["nested"]])]
    ),
}


@pytest.mark.sampled(cases=8)
@pytest.mark.usefixtures("each_implementation")
@pytest.mark.parametrize("name", COMMANDS)
async def test_a_command_waits_for_the_value_and_has_the_same_result_everywhere(store, other, name):
    first = store.applied_index + 1
    delayed, before, after = (command_of(PutRequest(key=key)) for key in (b"delayed", b"before", b"after"))
    group = [Command(first + at, 1, data) for at, data in enumerate((before, COMMANDS[name], after), 1)]
    for each in (store, other):
        assert list(each.apply_sliced([Command(first, 1, delayed)], first)) == []
    expected = other.apply(group, first + 3)

    applying = store.apply_sliced(group, first + 3)
    while next(applying) != POLL_S:
        pass
    assert [next(applying) for _ in range(3)] == [POLL_S] * 3
    assert store.damage.awaited.key == BAD and store.applied_index <= first + 1
    visible = (await ask(store, everything(keys_only=True))).kvs
    assert all(each.mod_revision <= store.revision and not each.key.startswith(b"n") for each in visible)
    repair(store, other)
    with pytest.raises(StopIteration) as stop:
        while True:
            assert next(applying) is None
    assert (stop.value.value, await seen(store)) == (expected, await seen(other))
    assert records(store) == records(other) and store.damage.awaited is None


@pytest.mark.sampled(cases=7)
@pytest.mark.usefixtures("each_implementation")
@pytest.mark.parametrize("situation", ["usual", "no index", "watched"])
@pytest.mark.parametrize(
    "request_",
    [
        PutRequest(key=BAD, value=b"new"),
        PutRequest(key=BAD, ignore_lease=True),
        DeleteRangeRequest(key=BAD),
        DeleteRangeRequest(key=b"k", range_end=b"l"),
        TxnRequest(
            compare=[Compare(key=BAD, target=Compare.MOD, mod_revision=5)],
            success=[{"request_put": {"key": BAD}}],
        ),
        LeaseCommand(revoke=LEASE),
    ],
)
async def test_a_damaged_value_can_be_overwritten_or_deleted(store, other, situation, request_):
    store.close()
    with closing(Store(store._path)) as again:
        if situation != "no index":
            await again.load_key_index()
        again.feed.previous_wanted = situation == "watched"
        await again.check_values(request_)
        assert fill(again, request_) == fill(other, request_)
        for each in (again, other):
            fill(each, compact_request(each.revision))
            sweep_all(each)
        assert await seen(again) == await seen(other)


@pytest.mark.parametrize("name", NEEDING)
async def test_a_write_that_would_wait_can_be_refused_before_the_log(store, other, name):
    fail_repairs(store)
    await other.check_values(NEEDING[name])
    with pytest.raises(ValueUnavailable):
        await store.check_values(NEEDING[name])


@pytest.mark.parametrize("can_wait", [True, False])
def test_a_command_that_nothing_will_help_fails_the_store(store, can_wait):
    index = store.applied_index
    with pytest.raises(StateCorrupt, match="a write needs"):
        if can_wait:
            store.damage.wake_repair = None
            list(begin(store, NEEDING["compare"]))
        else:
            fill(store, NEEDING["compare"])
    assert store.applied_index == index


def random_command(random, requests, number):
    pick = random.random()
    if pick < 0.2:
        lease = LeaseCommand(grant={"id": LEASE, "ttl_s": 60}), LeaseCommand(revoke=LEASE)
        return command_of(random.choice([*lease, *[PutRequest(key=requests.key(), lease=LEASE)] * 3]))
    if pick < 0.3:
        return encode_batch(CommandKind.WRITES, [command_of(requests.put()) for _ in range(3)])
    command = command_of(requests.write())
    return wrap_in_session([tag(number)], command) if pick < 0.5 else command


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_random_commands_have_the_same_results_whichever_values_are_damaged(
    tmp_path, monkeypatch, seed
):
    random, intact, waits = Random(seed), set(), 0
    monkeypatch.setattr(stubs, "LARGE_BYTES_MIN", HEADER_BYTES)
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", random.choice([2, 512]))
    with closing(Store(str(tmp_path / "a"))) as store, closing(Store(str(tmp_path / "b"))) as other:
        read = with_value_files(store)._db.files.read

        def read_or_fail(record, stub):
            if ValueId.of(record, stub) not in intact and random.random() < 0.5:
                raise store._db.files.damaged(record, stub, "is damaged")
            return read(record, stub)

        store._db.files.read, store.damage.wake_repair = read_or_fail, lambda: None
        requests = Requests(random, Mock())
        for first in range(1, 400, 4):
            requests.model.revision, requests.model.compacted = other.revision, other.compact_revision
            group = [Command(at, 1, random_command(random, requests, at)) for at in range(first, first + 4)]
            store.feed.previous_wanted = random.randrange(2)
            intact.clear()
            applying = store.apply_sliced(group, first + 3)
            with pytest.raises(StopIteration) as stop:
                while True:
                    if next(applying) == POLL_S:
                        waits += 1
                        store.sweep_slice()
                        intact.add(store.damage.awaited)
                        store.damage.remove(store.damage.awaited)
            assert [*map(str, stop.value.value)] == [*map(str, other.apply(group, first + 3))]
        store._db.files.read = read
        assert waits and await seen(store) == await seen(other)


# -- repairs


def known(store):
    with pytest.raises(ValueUnavailable) as raised:
        store.get_nowait(BAD)
    return raised.value.value


def test_a_repair_overwrites_nothing_and_survives_a_restart(store, other):
    known(store)
    [file] = value_files(store)
    before = file.read_bytes()
    repair(store, other)
    assert file.read_bytes() == before
    store.close()
    with closing(Store(store._path)) as again:
        assert records(again) == records(other)


async def test_a_lost_file_is_repaired_although_its_number_is_used_again(store, other):
    store.close()
    value_files(store)[0].unlink()
    with closing(Store(store._path)) as again:
        for each in (again, other):
            fill(each, PutRequest(key=b"new", value=bytes(9000)))
        await again._sweeper.scrub.scrub()
        assert len(again.damage.values) == len(VALUES)
        repair(again, other)
        await collect(again)
        assert records(again) == records(other)


def test_replies_say_why_there_is_no_copy(store, other, tmp_path):
    value = known(store)
    query = queries.value_query(value)
    assert (store.answer_query(query), store.answer_query(queries.intact_query(1))) == (
        queries.NO,
        queries.NO,
    )
    assert other.answer_query(queries.intact_query(1)) == queries.YES
    with closing(Store(str(tmp_path / "inline"))) as inline:
        assert inline.answer_query(query) == inline.answer_query(queries.intact_query(1)) == queries.NO
        puts = [PutRequest(key=key, value=value, lease=LEASE) for key, value in VALUES.items()]
        fill(inline, LeaseCommand(grant={"id": LEASE, "ttl_s": 60}), *puts, PutRequest(key=BAD))
        assert value.matches(inline.answer_query(query)[1:])
        fill(inline, compact_request(inline.revision))
        sweep_all(inline)
        assert inline.answer_query(query) == queries.COMPACTED
    wrong = [value._replace(checksum=1), value._replace(key=b"x"), value._replace(header=b"\xff" * 32)]
    for query in (b"?", b"v", bytes(100), *map(queries.value_query, wrong)):
        assert other.answer_query(query) == queries.NO


async def test_the_collector_keeps_the_file_of_a_damaged_value_until_it_is_repaired(store, other):
    for each in (store, other):
        fill(each, DeleteRangeRequest(key=b"k0", range_end=b"k2"), DeleteRangeRequest(key=b"k5"))
        fill(each, compact_request(each.revision))
        sweep_all(each)
    [file] = value_files(store)
    await collect(store)
    assert file.exists() and [value.key for value in store.damage.values] == [BAD]
    repair(store, other)
    await collect(store)
    assert not file.exists() and records(store) == records(other)


async def test_the_list_has_a_limit_but_takes_what_a_command_needs(store, monkeypatch):
    monkeypatch.setattr(damage_module, "LISTED_BYTES_MAX", 1)
    os.truncate(*value_files(store), 0)
    await store._sweeper.scrub.scrub()
    assert [value.key for value in store.damage.values] == [b"k0"]
    applying = begin(store, NEEDING["compare"])
    assert next(applying) == POLL_S
    assert [value.key for value in store.damage.values] == [BAD, b"k0"]
    applying.close()


# -- the scrub


async def test_the_scrub_finds_an_old_version_that_nobody_reads(store):
    fill(store, PutRequest(key=BAD))
    store.start(scrub_pause_s=0.01)
    await until(lambda: store.damage.scrubbed_unix_s)
    assert [(value.key, value.revision) for value in store.damage.values] == [(BAD, 5)]
    assert next(store.damage.status_lines()).endswith("not repaired yet: 1")


async def test_the_scrub_reads_in_small_paced_slices_off_the_loop(other, monkeypatch):
    fill(other, *(PutRequest(key=b"%d" % number, value=bytes(50_000)) for number in range(20)))
    pauses, sleep = [], asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: pauses.append(seconds) or sleep(0))
    other._db.files.read = Mock(side_effect=AssertionError)
    await other._sweeper.scrub.scrub()
    assert sum(pauses) * scrub.BYTES_PER_S > 20 * 50_000
    assert max(pauses) * scrub.BYTES_PER_S < scrub.SLICE_BYTES + 51_000 and not other.damage.values


async def test_the_scrub_reports_a_corrupt_table_without_ending_the_member(other):
    fill(other, *(PutRequest(key=b"z%d" % number, value=os.urandom(500)) for number in range(100)))
    other.close()
    flip(tables(other._path)[0], 20_000)
    with closing(Store(other._path)) as again:
        await again._sweeper.scrub.scrub()
        assert "checksum" in again.damage.table_corruption and again.get_nowait(BAD)
        assert again.answer_query(queries.intact_query(1)) == queries.NO
