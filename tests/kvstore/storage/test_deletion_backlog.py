"""Deletion markers are compacted away, whichever level their tables are in."""

import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.mvcc import compaction
from kvstore.mvcc.keys import EVENT, EVENT_END, INDEX, LATEST, pack_revision
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.storage import deletion_backlog, sweeper
from kvstore.storage.deletion_backlog import DeletionBacklog, touch
from kvstore.storage.leveldb import compact_range, open_level_db
from kvstore.store import Store
from tests.support.kvstore.helpers import DEADLINE_S, compact_request, fill, until, until_merged

RECORDS = 5000


@pytest.fixture
def level_db(tmp_path: Path) -> Iterator[Any]:
    db = open_level_db(str(tmp_path), create=True)
    yield db
    db.close()


def event(number: int) -> bytes:
    return EVENT + pack_revision(number, 0)


def size_of(level_db: Any) -> int:
    size: int = level_db.approximate_size(EVENT, EVENT_END)
    return size


def sink(level_db: Any) -> None:
    """Bring markers to the deepest level, with nothing below or above them."""
    for number in range(RECORDS):
        level_db.put(event(number), os.urandom(100))
    compact_range(level_db, EVENT, EVENT_END)
    with level_db.raw.snapshot():  # which could read what is deleted
        for number in range(RECORDS):
            level_db.delete(event(number))
        compact_range(level_db, EVENT, EVENT_END)


def test_markers_at_the_deepest_level_disappear_once_their_ends_are_touched(level_db: Any) -> None:
    sink(level_db)
    held = size_of(level_db)
    assert held > RECORDS * 100
    compact_range(level_db, EVENT, EVENT_END)
    assert size_of(level_db) == held, "LevelDB merges them by itself: touch is not needed any more"
    touch(level_db, event(0))
    touch(level_db, event(RECORDS - 1))
    compact_range(level_db, event(0), event(RECORDS - 1))
    assert size_of(level_db) == 0


def test_touched_records_stay_what_they_are(level_db: Any) -> None:
    level_db.put(b"there", b"value")
    for record in (b"there", b"not there"):
        before = level_db.get(record)
        touch(level_db, record)
        assert level_db.get(record) == before


def test_a_range_is_merged_after_so_many_removed_records(
    level_db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletion_backlog, "BACKLOG_RECORDS_MAX", 2)
    monkeypatch.setattr(deletion_backlog, "HISTORY_BACKLOG_RECORDS_MAX", 3)
    found = DeletionBacklog(level_db)
    found.add([INDEX + b"5"], 0)
    found.add([INDEX + b"9", LATEST + b"a", INDEX + b"1"], 10)
    assert found.has_full
    [full] = found.take_full()
    assert (full.low, full.high, full.count, full.size_bytes) == (INDEX + b"1", INDEX + b"9", 3, 6)
    assert not found.has_full and found.take_full() == []
    found.add([LATEST + b"b"], 10)
    [full] = found.take_full()
    assert (full.low, full.high, full.count, full.size_bytes) == (LATEST + b"a", LATEST + b"b", 2, 24)


def test_markers_of_long_keys_are_merged_sooner(level_db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """They take space, and the disk may be full."""
    monkeypatch.setattr(deletion_backlog, "BACKLOG_BYTES_MAX", 1000)
    found = DeletionBacklog(level_db)
    found.add([INDEX + b"1" + bytes(500)], 0)
    assert not found.has_full
    found.add([INDEX + b"2" + bytes(500)], 0)
    assert found.has_full


def test_the_rest_is_merged_only_after_a_sweep_that_has_filled_a_range(level_db, monkeypatch) -> None:
    monkeypatch.setattr(deletion_backlog, "HISTORY_BACKLOG_RECORDS_MAX", 4)
    found = DeletionBacklog(level_db)
    found.add([event(number) for number in range(4)], 0)
    assert found.take_full()
    for number, is_merged in ((4, True), (5, False)):
        found.add([event(number)], 0)
        assert not found.has_full
        found.end_sweep()
        assert bool(found.take_full()) == is_merged


@pytest.mark.parametrize(("is_space_short", "removed"), [(False, 10 + 40), (True, 10)])
async def test_the_sweep_gets_only_so_far_ahead_of_a_merge(store, monkeypatch, is_space_short, removed):
    monkeypatch.setattr(deletion_backlog, "HISTORY_BACKLOG_RECORDS_MAX", 10)
    monkeypatch.setattr(compaction, "SLICE_RECORDS_MAX", 2)
    monkeypatch.setattr(sweeper, "TURN_SLICES_MAX", 1)
    may_merge = threading.Event()
    monkeypatch.setattr(store._sweeper, "_compact_backlog", lambda full: may_merge.wait(DEADLINE_S))
    fill(store, *[PutRequest(key=b"a")] * 100, compact_request(101))
    store.report_space(is_short=is_space_short)
    store.start()
    await until(lambda: store._sweeper._is_suspended)
    assert sum(1 for _ in store._db.iterator(start=EVENT, stop=EVENT_END)) == 100 - removed
    may_merge.set()
    await until_merged(store)


async def test_history_that_is_removed_while_somebody_reads_is_forgotten(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletion_backlog, "HISTORY_BACKLOG_RECORDS_MAX", 200)
    keys = [b"%05d" % i for i in range(100)]
    fill(store, *(PutRequest(key=key, value=os.urandom(1000)) for _ in range(10) for key in keys))
    store.flush()
    store.start()
    view = store._view()
    fill(store, compact_request(store.revision))
    await until_merged(store)
    bound = EVENT + pack_revision(store.revision - len(keys) - 50, 0)
    assert store._db.approximate_size(EVENT, bound) == 0
    assert sum(1 for _ in view.keys(EVENT, EVENT_END)) == 10 * len(keys)
    view.close()
