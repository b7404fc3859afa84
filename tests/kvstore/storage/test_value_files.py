"""Large values in files beside LevelDB: what is written and read, what a crash leaves, and what is freed."""

import errno
import os
import resource
from contextlib import closing
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from kvstore.batches import encode_batch
from kvstore.commands import CommandKind
from kvstore.mvcc import deletes
from kvstore.mvcc.keys import (
    EVENT,
    FORMAT,
    FORMAT_WITH_VALUE_FILES,
    HEADER_BYTES,
    LATEST,
    pack_header,
    put_event,
)
from kvstore.mvcc.scans import flatten_scan
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from kvstore.results import DeferredDelete
from kvstore.state import ValueUnavailable
from kvstore.storage import collector, engine, leveldb, plyvel, slots
from kvstore.storage import value_files as files_module
from kvstore.storage.errors import StateCorrupt, StateFailed
from kvstore.store import SWITCH_POLL_S, Store, open_or_rebuild
from tests.kvstore.transfer import data_records, seen
from tests.support.kvstore.files import copy_state, flip, tables
from tests.support.kvstore.helpers import (
    DELETE_ALL,
    DELETE_ALL_IN_TXN,
    begin,
    command_of,
    compact_request,
    everything,
    fill,
    sweep_all,
    until,
    written_revision,
)
from tests.support.kvstore.value_files import collect, value_bytes, value_files, with_value_files

STORED_BYTES = 5000


def large(number, version=0):
    value = Random(f"{number} {version}").randbytes(STORED_BYTES - HEADER_BYTES)
    return PutRequest(key=b"k%03d" % number, value=value)


def has(store, request):
    return store.get_nowait(request.key)[HEADER_BYTES:] == request.value


def discard(store, count):
    """Turn the values of the first keys into garbage."""
    fill(store, DeleteRangeRequest(key=b"k", range_end=large(count).key))
    fill(store, compact_request(store.revision))
    sweep_all(store)


@pytest.fixture
def store(store):
    """A store with ten values in one file, not flushed."""
    fill(with_value_files(store), *map(large, range(10)))
    return store


@pytest.fixture
def crash(store, tmp_path):
    """Opens what a kill of `store` would leave at that moment."""
    opened = []

    def open_copy():
        opened.append(open_or_rebuild(copy_state(store._path, str(tmp_path / f"copy-{len(opened)}"))))
        return opened[-1]

    yield open_copy
    for each in opened:
        each.close()


def before_the_switch(store, action):
    """Call `action` in the next flush, after the last sync of the files."""
    raw = store._db.raw

    def compact_range(**bounds):
        store._db.raw = raw
        action()
        raw.compact_range(**bounds)

    store._db.raw = Mock(wraps=raw, compact_range=compact_range)


# -- the layout


async def test_a_value_is_written_once_and_only_in_the_new_format(store, other):
    fill(other, *map(large, range(10)))
    assert (value_bytes(store), value_files(other)) == (10 * STORED_BYTES, [])
    assert max(len(value) for _, value in store._db.raw) < 100
    assert data_records(store) == data_records(other)
    for each in (store, with_value_files(other)):
        fill(each, large(0, 1), large(0, 2), PutRequest(key=b"long" * 1000, value=b"small"))
    assert value_bytes(other) == 2 * STORED_BYTES
    assert await seen(store) == await seen(other)


def test_the_format_becomes_durable_with_its_batch(store, crash):
    assert crash().format == FORMAT
    store.flush()
    assert crash().format == FORMAT_WITH_VALUE_FILES


@pytest.mark.parametrize("chunk", [1, 3])
def test_a_bulk_load_shares_only_equal_values(tmp_path, chunk):
    """A txn that puts, deletes and puts a key gives both versions the same header."""
    first, last = (pack_header(2, 2, 1, 0) + large(0, version).value for version in (1, 2))
    records = [
        (LATEST + b"a", last),
        (EVENT + b"1", put_event(b"a", first)),
        (EVENT + b"2", put_event(b"a", last)),
    ]
    db = leveldb.open_level_db(str(tmp_path), create=True)
    for start in range(0, 3, chunk):
        leveldb.bulk_load(db, records[start : start + chunk], FORMAT_WITH_VALUE_FILES)
    assert (list(db.iterator()), db.files.size_bytes) == (records, 2 * STORED_BYTES)
    db.close()


@pytest.mark.parametrize("delete", [DELETE_ALL, DELETE_ALL_IN_TXN])
@pytest.mark.parametrize("large_delete_keys", [2, 512])
async def test_work_that_needs_no_values_reads_none(store, crash, monkeypatch, delete, large_delete_keys):
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", large_delete_keys)
    store.flush()
    again = crash()
    again._db.files.read = Mock(side_effect=AssertionError)
    for _ in ("without the index", "with it"):
        for fields in ({"count_only": True}, {"keys_only": True}, {"keys_only": True, "revision": 9}):
            assert await again.range(everything(**fields)) == await store.range(everything(**fields))
        await again.load_key_index()
    fill(again, large(0, 1), delete)
    assert not (await again.range(everything())).count
    discard(again, 10)
    await collect(again)
    assert not value_files(again)


async def test_a_watch_that_catches_up_reads_only_its_own_values(store):
    files, key = store._db.files, large(3).key
    expected = put_event(key, store.get_nowait(key))
    files.read = Mock(wraps=files.read)
    [(_, event)], _ = await store.events_after(1, key.__eq__)
    assert (event, files.read.call_count) == (expected, 1)


def test_both_layouts_defer_the_same_deletes(store, monkeypatch):
    monkeypatch.setattr(deletes, "SEARCHED_BYTES_MAX", 10 * STORED_BYTES - 1)
    assert fill(store, DELETE_ALL) == [DeferredDelete(12)]


async def test_large_values_are_found_without_leveldb_after_a_write_a_move_and_a_start(store, crash):
    def check(store):
        with patch.object(store._db, "raw", None):
            assert has(store, large(9))
            assert large(8).value in store.range_nowait(RangeRequest(key=large(8).key).SerializeToString())

    check(store)
    before = value_files(store)
    discard(store, 8)
    await collect(store)
    assert not set(before) & set(value_files(store))
    check(store)
    restarted = crash()
    await restarted.load_key_index()
    check(restarted)


def test_an_update_does_not_count_as_a_change_of_the_keys(store):
    changes = store._database.known_keys.changes
    for request in large(0, version=1), PutRequest(key=large(0).key, value=b"small"), large(0):
        fill(store, request)
        assert has(store, request)
    assert store._database.known_keys.changes == changes


@pytest.fixture
def prefetched(monkeypatch):
    """The numbers of the values that the kernel is asked to load."""
    numbers = []
    monkeypatch.setattr(os, "posix_fadvise", lambda _, offset, length, __: numbers.append(offset / length))
    return numbers


def test_a_read_prefetches_only_the_values_that_it_returns(store, prefetched):
    store.prefetch(b"missing")
    store.prefetch(b"k001")
    store.prefetch(b"k003", b"k005")
    store.prefetch(b"k007", b"\x00", limit=2)
    assert prefetched == [1, 3, 4, 7, 8]


def test_replaced_values_are_prefetched_only_for_a_watch_that_wants_them(store, prefetched):
    def txn(number):
        return TxnRequest(success=[RequestOp(request_put=large(number))])

    commands = [
        *map(command_of, [large(0), DeleteRangeRequest(key=large(1).key), txn(2), compact_request(1)]),
        encode_batch(CommandKind.PUTS, [large(3).SerializeToString(), large(4).SerializeToString()]),
        encode_batch(CommandKind.TXNS, [txn(5).SerializeToString()]),
        encode_batch(CommandKind.WRITES, [command_of(txn(6)), command_of(large(7)), b""]),
    ]
    store.prefetch_commands(commands)
    store.feed.previous_wanted += 1
    store.prefetch_commands(command[:size] for command in commands for size in range(6))
    assert not prefetched
    store.prefetch_commands(commands)
    assert prefetched == list(range(8))


def test_descriptors_are_limited(store, monkeypatch):
    for name in ("FILE_BYTES", "READ_FILES_MAX", "WRITTEN_FILES_MAX"):
        monkeypatch.setattr(files_module, name, 2)
    for number in range(10):
        fill(store, large(number, 1))
        assert has(store, large(number, 1))
    assert len(value_files(store)) == 11
    assert len(store._db.files._readers) <= 2 and len(store._db.files._writers) <= 2


async def test_a_copy_shares_the_files_and_never_changes_them(store, tmp_path):
    store.close()
    (tmp_path / "copy").mkdir()
    slots.copy_active(store._path, str(tmp_path / "copy"))
    copy = Store(str(tmp_path / "copy"))
    assert value_files(copy)[0].samefile(value_files(store)[0])
    fill(copy, large(11))
    discard(copy, 9)
    await collect(copy)
    copy.close()
    assert (value_bytes(store), value_bytes(copy)) == (10 * STORED_BYTES, 2 * STORED_BYTES)


# -- no pointer is durable before its value


def test_nothing_is_appended_between_the_last_sync_and_the_switch(store, crash, monkeypatch):
    monkeypatch.setattr(engine, "PAUSE_S_MAX", float("inf"))

    def write():
        assert next(begin(store, large(10))) == SWITCH_POLL_S
        fill(store, large(10))  # this cannot wait
        assert not store._db.files.unsynced_bytes
        store._db.raw.compact_range()
        assert not store._db.wants_pause(), "the pause ends with the switch, before the flush does"

    before_the_switch(store, write)
    store.flush()
    assert has(crash(), large(10))


def test_values_that_arrive_during_the_early_syncs_are_synced_too(store, monkeypatch):
    arriving, unsynced = [large(10)], []
    monkeypatch.setattr(files_module, "sync_file", lambda *_, **__: arriving and fill(store, arriving.pop()))
    before_the_switch(store, lambda: unsynced.append(store._db.files.unsynced_bytes))
    store.flush()
    assert (unsynced, value_bytes(store)) == ([0], 11 * STORED_BYTES)


def test_small_values_never_pause_for_a_flush(other):
    fill(with_value_files(other), PutRequest(key=b"small"))
    pauses = []
    before_the_switch(other, lambda: pauses.append(other._db.wants_pause()))
    other.flush()
    assert pauses == [False]


def test_files_are_synced_before_leveldb_flushes_on_its_own(tmp_path, monkeypatch):
    monkeypatch.setattr(leveldb, "MEMTABLE_BYTES_MAX", 64 * 1024)
    store = with_value_files(Store(str(tmp_path)))
    fill(store, large(0))
    log = engine.newest_log(store._db.name)
    while engine.newest_log(store._db.name) == log:
        fill(store, PutRequest(key=b"small", value=bytes(500)))
    assert not store._db.files.unsynced_bytes
    store.close()


@pytest.mark.parametrize("call", ["sync_file", "sync_path"])
def test_after_a_failed_sync_nothing_is_flushed(store, monkeypatch, call):
    monkeypatch.setattr(files_module, call, Mock(side_effect=[OSError(errno.EIO, "I/O error"), None, None]))
    for flush in (store.flush, store._sweeper._sync):
        with pytest.raises(StateFailed, match="could not be synced"):
            flush()
    store.close()
    assert not tables(store._path)


def test_a_full_disk_stops_the_store_and_a_restart_continues(store, crash):
    store.flush()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10 * STORED_BYTES + 100, limits[1]))
    try:
        with pytest.raises(StateFailed, match="could not be written"):
            fill(store, large(10))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    again = crash()
    assert (again.applied_index, value_bytes(again)) == (10, 10 * STORED_BYTES + 100)
    fill(again, large(10))
    assert all(has(again, large(number)) for number in range(11))


def test_a_start_on_a_full_disk_frees_what_the_replay_writes_again(store, crash, monkeypatch, tmp_path):
    monkeypatch.setattr(collector, "disk_usage", lambda _: SimpleNamespace(free=0))
    store.flush()
    for number in (10, 11):
        fill(store, large(number))
        store._db.files.seal()
    again = crash()
    assert value_bytes(again) == 10 * STORED_BYTES and has(again, large(9))
    for link in (os.symlink, os.link):
        (copy := tmp_path / link.__name__).mkdir()
        slots.copy_active(store._path, str(copy), link)
        Store(str(copy)).close()
        assert value_bytes(store) == 12 * STORED_BYTES, "a copy leaves the files of its original alone"


# -- damage


DAMAGE = {
    "flipped": lambda path: flip(path, 100),
    "cut": lambda path: os.truncate(path, 100),
    "gone": Path.unlink,
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("is_scan", [False, True])
async def test_a_damaged_file_is_never_served_and_the_state_is_kept(store, damage, is_scan):
    store.close()
    DAMAGE[damage](*value_files(store))
    again = Store(store._path)
    with pytest.raises(ValueUnavailable):
        await again.range(everything()) if is_scan else again.get_nowait(large(0).key)
    again.close()
    with closing(open_or_rebuild(store._path)) as kept:
        assert kept.applied_index == store.applied_index


async def test_a_start_notices_a_truncated_file(store, crash):
    store.flush()
    DAMAGE["cut"](*value_files(store))
    again = crash()
    again.start()
    await until(lambda: len(again.damage.values) == 10)


async def test_values_behind_a_damaged_table_are_not_taken_for_garbage(store, crash):
    fill(store, *(PutRequest(key=b"z%d" % number, value=os.urandom(500)) for number in range(100)))
    store.flush()
    flip(tables(store._path)[0], 100)
    again = crash()
    again._sweeper.start()
    await until(lambda: isinstance(again._failure, StateCorrupt))
    assert value_files(again)


@pytest.mark.parametrize("scan", ["view", "sweep", "collector"])
def test_damage_in_the_last_block_does_not_look_like_the_end(store, crash, scan):
    random = Random(1)
    puts = [PutRequest(key=b"z%d" % number, value=random.randbytes(900)) for number in range(50)]
    fill(store, *puts, compact_request(store.revision + 50))
    store.flush()
    [table] = tables(store._path)
    flip(table, Path(table).read_bytes().rindex(puts[-1].value[400:420]))
    again = crash()
    with closing(again._view()) as view, pytest.raises(plyvel.CorruptionError):
        if scan == "sweep":
            sweep_all(again)
        else:
            list(view.scan_all() if scan == "view" else collector.live_values(again._db, again.damage))


# -- collection


@pytest.mark.parametrize(("garbage", "is_thorough", "kept"), [(4, False, 10), (5, False, 5), (1, True, 9)])
async def test_a_file_is_rewritten_once_that_pays(store, crash, garbage, is_thorough, kept):
    discard(store, garbage)
    before = data_records(store)
    store.flush()
    if is_thorough:
        store.reclaim_soon()
    await collect(store)
    assert value_bytes(store) == kept * STORED_BYTES
    assert data_records(store) == data_records(crash()) == before


@pytest.mark.parametrize(("table_bytes", "enough_bytes"), [(1000, 1000), (30_000, 10_000)])
def test_tables_are_rewritten_for_an_eighth_of_the_state_or_their_own_size(store, table_bytes, enough_bytes):
    sweeper = store._sweeper
    with (
        patch("kvstore.storage.sweeper.RECLAIM_BYTES_MIN", 1),
        patch.object(sweeper._db, "table_bytes", lambda: table_bytes),
        patch.object(sweeper, "reclaim_soon") as reclaim,
    ):
        for sweeper._removed_bytes in enough_bytes - 100, enough_bytes + 100:
            sweeper._maybe_reclaim()
    assert reclaim.call_count == 1


async def test_a_compaction_frees_large_values_that_small_ones_have_replaced(store, monkeypatch):
    monkeypatch.setattr(collector, "GARBAGE_BYTES_MIN", 9 * STORED_BYTES)
    store.start()
    fill(store, *(PutRequest(key=large(number).key) for number in range(10)))
    fill(store, compact_request(store.revision))
    await until(lambda: not value_files(store))


async def test_a_start_frees_what_a_crash_has_left(crash):
    again = crash()
    assert value_files(again)
    again.start()
    await until(lambda: not value_files(again))


@pytest.mark.parametrize("is_view", [True, False])
async def test_a_reader_keeps_the_files_that_it_needs(store, is_view):
    before = list(store._db.iterator())
    reader = store._view() if is_view else store._db.iterator()
    discard(store, 8)
    await collect(store)
    assert list(flatten_scan(reader.scan_all()) if is_view else reader) == before
    reader.close() if is_view else reader.__exit__()
    await collect(store)
    assert value_bytes(store) == 2 * STORED_BYTES


async def test_a_deleted_record_keeps_its_value_until_it_is_removed(store, monkeypatch):
    """Snapshots carry such records, whose events may be gone already."""
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    monkeypatch.setattr(collector, "SMALL_FILES_MAX", 0)
    fill(store, DELETE_ALL, compact_request(12))
    while written_revision(store) < store.revision:
        store.sweep_slice()
    before = data_records(store)
    assert {record[:1] for record in before} == {LATEST}
    await collect(store)
    assert data_records(store) == before


def test_a_move_that_waits_for_a_flush_undoes_no_write(store):
    store._db.files.seal()
    moving = collector.move_values(store._db, {1: 0}, store.damage, Mock())
    before_the_switch(store, lambda: next(moving))
    store.flush()
    fill(store, large(9, 1))
    discard(store, 5)
    before = data_records(store)
    list(moving)
    assert data_records(store) == before
    assert store._db.files.sizes[2] == 5 * STORED_BYTES


async def test_small_files_are_merged(store):
    for number in range(10, 10 + collector.SMALL_FILES_MAX):
        store._db.files.seal()
        fill(store, large(number))
    before = data_records(store), value_bytes(store)
    await collect(store)
    assert (data_records(store), value_bytes(store), len(value_files(store))) == (*before, 1)


async def test_on_a_full_disk_only_files_without_live_values_go(store, monkeypatch):
    monkeypatch.setattr(collector, "disk_usage", lambda _: SimpleNamespace(free=STORED_BYTES))
    store._db.files.seal()
    fill(store, *map(large, range(10, 20)))
    discard(store, 19)
    await collect(store)
    assert [path.name for path in value_files(store)] == ["000002.values"]


def test_a_flush_is_due_when_the_files_have_grown_by_twice_its_threshold(store):
    store.flush()
    store._budget.limit_bytes = 10 * STORED_BYTES
    fill(store, *map(large, range(19)))
    store.finish_write()
    assert not store.flush_wanted()
    fill(store, large(19))
    store.finish_write()
    assert store.flush_wanted()


async def test_no_further_file_is_rewritten_while_a_reader_pins_the_first(store, monkeypatch):
    for first in (10, 20):
        store.finish_write()
        store._db.files.seal()
        fill(store, *map(large, range(first, first + 10)))
    fill(store, *(DeleteRangeRequest(key=large(number).key) for number in range(30) if number % 10 < 6))
    discard(store, 1)
    with closing(store.open_snapshot()):
        await collect(store)
        assert value_bytes(store) == 34 * STORED_BYTES
    monkeypatch.setattr(collector, "PINNED_POLL_S", 0)
    await store._sweeper._collector.run()
    assert value_bytes(store) == 12 * STORED_BYTES


async def test_values_are_synced_in_portions_before_any_flush(store, monkeypatch):
    monkeypatch.setattr(files_module, "WRITEBACK_BYTES", 3 * STORED_BYTES)
    store.flush()
    store.start()
    for _ in range(2):
        fill(store, large(0), large(1))
        store.finish_write()
        assert store._db.files.unsynced_bytes == 2 * STORED_BYTES
        fill(store, large(2))
        store.finish_write()
        await store._sweeper._writeback
        assert not store._db.files.unsynced_bytes and store._db.unflushed_bytes


async def test_a_failed_background_sync_ends_the_store(store, monkeypatch):
    monkeypatch.setattr(files_module, "WRITEBACK_BYTES", 1)
    monkeypatch.setattr(files_module, "sync_file", Mock(side_effect=OSError(errno.EIO, "a bad disk")))
    store.start()
    fill(store, large(0))
    store.finish_write()
    await until(lambda: store._failure is not None)
    with pytest.raises(StateFailed, match="a bad disk"):
        store.flush()
