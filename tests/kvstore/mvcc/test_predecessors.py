"""A scan of the index saves the sweep its seeks, and changes nothing that the sweep writes."""

import os
from contextlib import closing
from random import Random

import pytest

from kvstore.mvcc import compaction, deletes, predecessors
from kvstore.mvcc.keys import INDEX, INDEX_END
from kvstore.mvcc.predecessors import Predecessors
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.storage import deletion_backlog, sweeper
from kvstore.store import Store
from tests.kvstore.transfer import install, records
from tests.support.kvstore.helpers import (
    compact_request,
    fill,
    sweep_all,
    until_merged,
    until_swept,
    write_history,
)
from tests.support.kvstore.value_files import with_value_files

ALWAYS, NEVER = 0, 2
KEYS = [b"a", b"a\x00", b"a\x00\x01", b"a\x01", b"aa", b"b", b"b" * 300, b"c", b"\xff"]


@pytest.fixture
def seeks(monkeypatch):
    """The revisions whose predecessors the sweep has sought."""
    sought, seek = [], compaction._seek_predecessor
    monkeypatch.setattr(
        compaction, "_seek_predecessor", lambda *arguments: sought.append(arguments[-1]) or seek(*arguments)
    )
    return sought


def overwrite(store, keys, times=1):
    for _ in range(times):
        fill(store, *(PutRequest(key=b"%05d" % i, value=os.urandom(100)) for i in range(keys)))
    store.flush()


def compact(store):
    """Compact all history, sweep it, and return the slices."""
    fill(store, compact_request(store.revision))
    done = []
    while not store.is_swept:
        done.append(store.sweep_slice())
    return done


def random_write(random):
    first, last = sorted(random.sample(KEYS, 2))
    put = PutRequest(key=first, value=random.randbytes(random.choice([1, 1, 2000])))
    txn = TxnRequest(success=[{"request_put": PutRequest(key=key)} for key in (first, last)])
    one, many = DeleteRangeRequest(key=last), DeleteRangeRequest(key=first, range_end=last)
    return random.choices([put, txn, one, many], [8, 4, 2, 1])[0]


def slice_that_writes(store):
    while store.sweep_slice().begins_scan:
        while store._database.predecessors.is_scanning:
            store.sweep_slice()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_each_slice_leaves_the_same_records_as_with_seeks(store, tmp_path, monkeypatch, seeks, seed):
    """So a crash, a snapshot or another release can meet no state that is peculiar to the scan."""
    random = Random(seed)
    monkeypatch.setattr(compaction, "SLICE_EVENTS_MAX", 7)
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    monkeypatch.setattr(deletes, "SLICE_KEYS_MAX", 2)
    monkeypatch.setattr(predecessors, "SCAN_SLICE_BYTES", [1, 500][seed % 2])
    sought = {ALWAYS: 0, NEVER: 0}
    with closing(with_value_files(Store(str(tmp_path / "other")))) as other:
        stores = {ALWAYS: with_value_files(store), NEVER: other}
        for _ in range(8):
            writes = [random_write(random) for _ in range(50)]
            back = random.randrange(10)
            for each in stores.values():
                fill(each, *writes)
                fill(each, compact_request(each.revision - back))
            for _ in range(random.randrange(40)):
                for share, each in stores.items():
                    monkeypatch.setattr(predecessors, "SCAN_SHARE_MIN", share)
                    seeks.clear()
                    slice_that_writes(each)
                    sought[share] += len(seeks)
                assert records(store) == records(other)
    assert sought[ALWAYS] < sought[NEVER] / 4


def test_only_a_large_compaction_scans(store, seeks):
    overwrite(store, 2000, times=2)
    assert sum(each.begins_scan for each in compact(store)) == 1 and not seeks
    assert not store._database.predecessors._unpacked  # the memory is free again
    overwrite(store, 100)
    assert not any(each.begins_scan for each in compact(store)) and len(seeks) == 100


def test_pairs_that_do_not_fit_are_left_to_another_scan(store, monkeypatch, seeks):
    monkeypatch.setattr(predecessors, "SCAN_SHARE_MIN", ALWAYS)
    monkeypatch.setattr(predecessors, "PAIRS_BYTES_MAX", 600 * 32)
    monkeypatch.setattr(compaction, "SLICE_EVENTS_MAX", 10)
    overwrite(store, 100, times=20)
    fill(store, compact_request(store.revision))
    scans = 0
    while not store.is_swept:
        scans += store.sweep_slice().begins_scan
        assert sum(map(len, store._database.predecessors._groups.values())) <= 600 * 32
    assert scans > 2 and len(seeks) < 10 * scans
    assert sum(record.startswith(INDEX) for record in records(store)) == 100


def test_a_group_is_bounded(store, monkeypatch, seeks):
    monkeypatch.setattr(predecessors, "SCAN_SHARE_MIN", ALWAYS)
    monkeypatch.setattr(predecessors, "GROUP_BYTES_MAX", 30 * 32)
    overwrite(store, 50, times=2)
    compact(store)
    assert len(seeks) == 20


def test_a_slice_of_the_scan_is_bounded_by_bytes(store, monkeypatch):
    monkeypatch.setattr(predecessors, "SCAN_SHARE_MIN", ALWAYS)
    fill(store, *(PutRequest(key=b"%d" % i + bytes(40_000)) for i in range(10)))
    assert sum(not each.events for each in compact(store)) > 5


def test_a_snapshot_ends_the_scan_of_the_state_before(store, tmp_path, monkeypatch):
    monkeypatch.setattr(predecessors, "SCAN_SHARE_MIN", ALWAYS)
    with closing(Store(str(tmp_path / "other"))) as other:
        fill(store, compact_request(write_history(store, keys=7)))
        slice_that_writes(store)
        fill(store, compact_request(write_history(store, keys=7)))
        assert store.sweep_slice().begins_scan and not store.sweep_slice().removed
        fill(other, compact_request(write_history(other)))
        install(store, other)
        sweep_all(store)
        monkeypatch.setattr(predecessors, "SCAN_SHARE_MIN", NEVER)
        sweep_all(other)
        assert records(store) == records(other)


async def test_deletion_markers_in_the_index_are_merged_before_a_scan(store, monkeypatch):
    """LevelDB would skip a long run of them in one call, which blocks the event loop."""
    monkeypatch.setattr(predecessors, "SCAN_SHARE_MIN", ALWAYS)
    monkeypatch.setattr(deletion_backlog, "HISTORY_BACKLOG_RECORDS_MAX", 100)
    monkeypatch.setattr(sweeper, "BACKLOG_SHARE", -(2**20))  # every range counts as too wide
    sizes, scan_slice = [], Predecessors.scan_slice

    def measure_and_scan(self, db, swept):
        sizes.append(db.approximate_size(INDEX, INDEX_END))
        scan_slice(self, db, swept)

    monkeypatch.setattr(Predecessors, "scan_slice", measure_and_scan)
    overwrite(store, 2)
    fill(store, *[PutRequest(key=b"hot")] * 2000)
    store.flush()
    store.start()
    for _ in range(2):
        fill(store, PutRequest(key=b"hot"), compact_request(store.revision + 1))
        await until_swept(store)
    assert sizes[-1] < sizes[0] / 4


async def test_markers_that_are_not_merged_leave_the_memtable(store, monkeypatch):
    monkeypatch.setattr(deletion_backlog, "HISTORY_BACKLOG_RECORDS_MAX", 100)
    monkeypatch.setattr(sweeper, "BACKLOG_SHARE", -(2**20))
    overwrite(store, 100, times=2)
    store.start()
    fill(store, compact_request(store.revision))
    await until_merged(store)
    assert store._db.unflushed_bytes < 1000
