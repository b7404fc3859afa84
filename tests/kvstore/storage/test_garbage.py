"""Garbage is told from live data, and collected before it fills the room that is left."""

import os
from contextlib import closing
from random import Random
from types import SimpleNamespace

import pytest

from kvstore.mvcc.keys import HEADER_BYTES
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.storage import collector
from kvstore.storage.collector import files_to_rewrite
from kvstore.store import Store
from tests.kvstore.transfer import data_records
from tests.support.kvstore.files import copy_state
from tests.support.kvstore.helpers import compact_request, fill, sweep_all, until
from tests.support.kvstore.value_files import collect, value_bytes, value_files, with_value_files

STORED_BYTES = 5000


def put(number, size_bytes=STORED_BYTES - HEADER_BYTES):
    return PutRequest(key=b"k%03d" % number, value=Random(number).randbytes(size_bytes))


def discard(store, numbers):
    fill(store, *(DeleteRangeRequest(key=put(number).key) for number in numbers))
    fill(store, compact_request(store.revision))
    while not store.is_swept:
        store._sweeper.slice_now()


@pytest.fixture
def large(store):
    """A store with 30 values in one file, of which a third are garbage."""
    fill(with_value_files(store), *map(put, range(30)))
    discard(store, range(0, 30, 3))
    return store


@pytest.fixture
def full_disk(monkeypatch):
    """Room for copying 6 of the 20 live values."""
    monkeypatch.setattr(collector, "disk_usage", lambda _: SimpleNamespace(free=12 * STORED_BYTES + 1000))


@pytest.mark.parametrize(("garbage_max", "chosen"), [(99, [1]), (34, [1]), (33, [1, 3]), (0, [1, 3, 2])])
def test_dense_files_are_rewritten_only_as_far_as_necessary(garbage_max, chosen):
    live = {1: 50, 2: 90, 3: 80, 4: 96}
    assert files_to_rewrite(dict.fromkeys(live, 100), live, garbage_max) == chosen


async def test_a_collection_is_due_once_the_garbage_exceeds_the_room(large):
    due = large._sweeper._collector.is_due
    large.report_space(is_short=False, room_bytes=10 * STORED_BYTES)
    assert not due() and large.usage().can_free_space
    large.report_space(is_short=False, room_bytes=10 * STORED_BYTES - 1)
    assert due()
    await collect(large)
    assert value_bytes(large) == 20 * STORED_BYTES
    assert not due() and not large.usage().garbage_bytes


async def test_garbage_that_was_left_is_collected_when_the_room_shrinks(large):
    await collect(large)
    assert value_bytes(large) == 30 * STORED_BYTES
    large.start()
    large.report_space(is_short=False, room_bytes=STORED_BYTES)
    await until(lambda: value_bytes(large) == 20 * STORED_BYTES)


async def test_garbage_that_cannot_be_freed_keeps_nobody_busy(large, monkeypatch):
    monkeypatch.setattr(collector, "disk_usage", lambda _: SimpleNamespace(free=STORED_BYTES))
    large.report_space(is_short=False, room_bytes=0)
    await collect(large)
    assert large.usage().garbage_bytes == 10 * STORED_BYTES
    assert not large._sweeper._collector.is_due() and not large._sweeper._collector.can_free_space


async def test_a_sweeper_that_never_finishes_delays_a_collection_only_briefly(large, monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(collector, "monotonic", lambda: clock.now_s)
    monkeypatch.setattr(collector, "GARBAGE_BYTES_MIN", 0)
    due = large._sweeper._collector.is_due
    fill(large, put(1))
    fill(large, compact_request(large.revision))
    assert not due()
    clock.now_s += collector.SWEEP_WAIT_S_MAX
    assert due()
    await collect(large)
    assert not due()
    sweep_all(large)
    assert due()  # what it has measured was not final


async def test_a_requested_collection_is_repeated_once_the_sweep_has_finished(store):
    fill(with_value_files(store), *map(put, range(10)), put(0))
    fill(store, compact_request(store.revision))
    store.reclaim_soon()
    await collect(store)
    sweep_all(store)
    await collect(store)
    assert value_bytes(store) == 10 * STORED_BYTES


async def test_a_file_that_is_too_large_to_copy_is_moved_in_pieces(large, full_disk, tmp_path):
    """A crash before any flush or truncation loses nothing."""
    before, copies, peaks = data_records(large), [], []
    large.flush()
    flush = large._sweeper._collector._flush

    def crash_and_flush():
        peaks.append(value_bytes(large))
        copies.append(str(tmp_path / f"crash{len(copies)}"))
        copy_state(large._path, copies[-1])
        flush()

    large._sweeper._collector._flush = crash_and_flush
    large.report_space(is_short=True)
    await collect(large)
    assert (value_bytes(large), large.usage().garbage_bytes) == (20 * STORED_BYTES, 0)
    assert max(peaks) <= 34 * STORED_BYTES and data_records(large) == before
    for path in copies[1::4]:
        with closing(Store(path)) as again:
            assert data_records(again) == before


async def test_no_file_is_truncated_under_a_reader(large, full_disk):
    before = list(large._db.iterator())
    with large._db.iterator() as reader:
        large.report_space(is_short=True)
        await collect(large)
        assert list(reader) == before
        assert not large._sweeper._collector.is_due()
    await large._sweeper._collector._remove_unpinned()
    assert value_files(large)[0].stat().st_size < 30 * STORED_BYTES


async def test_no_file_is_truncated_that_a_copy_shares(large, full_disk, tmp_path):
    os.link(value_files(large)[0], tmp_path / "shared")
    large.report_space(is_short=True)
    await collect(large)
    assert (tmp_path / "shared").stat().st_size == 30 * STORED_BYTES


async def test_the_bytes_in_use_leave_out_garbage_also_after_a_restart(large):
    large.flush()
    assert 20 * STORED_BYTES < large.usage().in_use_bytes < 21 * STORED_BYTES
    large.close()
    with closing(Store(large._path)) as again:
        await collect(again)
        assert 20 * STORED_BYTES < again.usage().in_use_bytes < 21 * STORED_BYTES
        assert again.size_bytes() > 30 * STORED_BYTES


async def test_small_values_are_flushed_and_merged_when_there_is_no_room(store):
    def is_settled():
        store.report_space(is_short=False, room_bytes=0)
        usage = store.usage()
        return usage.pending_bytes < 15_000 and not usage.can_free_space

    store.start()
    fill(store, *(put(number, 500) for number in range(200)))
    await until(is_settled)
    live_bytes = store.usage().in_use_bytes
    assert live_bytes > 200_000
    fill(store, *(put(number, 500) for number in range(100)))
    fill(store, compact_request(store.revision))
    store.finish_write()
    assert store.usage().in_use_bytes - store.usage().pending_bytes < 1.1 * live_bytes
    await until(is_settled)
    assert store.usage().in_use_bytes < 1.1 * live_bytes
