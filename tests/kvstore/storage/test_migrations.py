"""The repair removes deleted records that have reappeared in a state without the marker MENDED."""

import os
import random
import re
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import pytest

from kvstore.mvcc import deletes
from kvstore.mvcc.keys import EVENT, INDEX, LATEST, pack_revision
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.storage import migrations, plyvel
from kvstore.storage.deletion_backlog import touch
from kvstore.storage.engine import Engine
from kvstore.storage.errors import StateWorkStopped
from kvstore.storage.leveldb import MEMTABLE_BYTES_MAX
from kvstore.storage.migrations import split_records
from kvstore.storage.value_files import ValueFiles
from kvstore.store import Store, open_provisionally
from tests.kvstore.transfer import install, records
from tests.support.kvstore.files import active_slot, copy_state
from tests.support.kvstore.helpers import compact_request, fill

KEYS = 35_000


def key(number: int) -> bytes:
    return b"c\x00%06d" % number


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_repaired", [False, True])
def test_a_deletion_that_leveldb_is_about_to_lose(tmp_path: Path, is_repaired: bool) -> None:
    """This shows LevelDB's fault itself, and that writing the key once more prevents it."""
    random_ = random.Random(2)
    level_db = plyvel.DB(
        str(tmp_path), create_if_missing=True, write_buffer_size=2**26, max_file_size=2**20, compression=None
    )
    with level_db.write_batch() as batch:
        for number in range(KEYS):
            batch.put(key(number), bytes(random_.randrange(20)))
    level_db.compact_range(start=b"c", stop=b"d")
    with level_db.snapshot():
        with level_db.write_batch() as batch:
            for number in range(KEYS):
                batch.delete(key(number))
        level_db.compact_range(start=b"c", stop=b"d")
    split = split_records(level_db.get_property(b"leveldb.sstables"))
    assert split, "no two tables have the same key"
    for record in split if is_repaired else ():
        touch(Engine(level_db, ValueFiles(level_db.name), MEMTABLE_BYTES_MAX), record)
    for number in range(0, KEYS, 1000):
        level_db.put(key(number), b"new")
        level_db.compact_range(start=key(number), stop=key(number))
    back = [record for record, value in level_db.iterator() if value != b"new"]
    assert back == ([] if is_repaired else split)
    level_db.close()


def with_history(store: Store) -> dict[bytes, bytes]:
    """Let keys a and b live, c be deleted, and nothing remain of d. Return all records that were deleted."""
    seen: dict[bytes, bytes] = {}
    requests = [PutRequest(key=each, value=b"old") for each in (b"d", b"b", b"a", b"a")]
    requests += [DeleteRangeRequest(key=b"d"), compact_request(6), PutRequest(key=b"a")]
    requests += [PutRequest(key=b"c"), DeleteRangeRequest(key=b"c")]
    for request in requests:
        fill(store, request)
        seen |= records(store)
    while not store.is_swept:
        store.sweep_slice()
    left = records(store)
    return {record: value for record, value in seen.items() if record not in left}


def as_an_earlier_version_leaves(store: Store, lost: dict[bytes, bytes]) -> None:
    """Close `store` as an earlier release would leave it: the records `lost` are back in its state."""
    for record, value in lost.items():
        store._db.put(record, value)
    store.flush()
    store.close()
    os.unlink(os.path.join(active_slot(store._path), migrations.REPAIRED_NAME))


@pytest.mark.parametrize(
    "families",
    [(LATEST,), (INDEX,), (EVENT,), (LATEST, INDEX), (LATEST, EVENT)],
    ids=lambda families: b"".join(families).decode(),
)
def test_deleted_records_that_are_back_are_removed(
    store: Store, tmp_path: Path, families: tuple[bytes, ...]
) -> None:
    deleted = with_history(store)
    assert {LATEST + b"c", LATEST + b"d"} < deleted.keys()
    whole = records(store)
    lost = {record: value for record, value in deleted.items() if record[:1] in families}
    assert {record[:1] for record in lost} == set(families)
    as_an_earlier_version_leaves(store, lost)
    again = Store(store._path)
    assert records(again) == whole
    after_a_crash = Store(copy_state(again._path, str(tmp_path / "crashed")))
    assert records(after_a_crash) == whole
    after_a_crash.close()
    again.close()


def lost_at(store: Store, family: bytes, revision: int) -> None:
    """Remove what `store` has of a revision in one family. Nothing was compacted there."""
    [record] = [
        each for each in records(store) if each[:1] == family and each.endswith(pack_revision(revision, 0))
    ]
    store._db.delete(record)
    as_an_earlier_version_leaves(store, {})


@pytest.mark.parametrize(("family", "revision"), [(INDEX, 7), (INDEX, 8), (INDEX, 9), (EVENT, 7), (EVENT, 9)])
def test_missing_records_are_written_again(store: Store, family: bytes, revision: int) -> None:
    """For a put, for one that was deleted since, and for that deletion."""
    with_history(store)
    whole = records(store)
    lost_at(store, family, revision)
    again = Store(store._path)
    assert records(again) == whole
    again.close()


def test_a_state_that_has_lost_an_older_value_is_corrupt(
    store: Store, caplog: pytest.LogCaptureFixture
) -> None:
    with_history(store)
    lost_at(store, EVENT, 8)
    for _ in range(2):
        caplog.clear()
        again = open_provisionally(store._path)
        assert not records(again).keys() & {LATEST + b"a", LATEST + b"b"}
        assert re.search("it has lost what was put at revision 8.* its files are kept", caplog.text)
        again.close()


def test_a_delete_under_way_is_left_alone(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its deleted records are still there, and its tombstones are missing or half written."""
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    monkeypatch.setattr(deletes, "SLICE_KEYS_MAX", 3)
    fill(store, *(PutRequest(key=b"%d" % i) for i in range(9)))
    fill(store, DeleteRangeRequest(key=b"0", range_end=b"9"))
    while store._range_tombstones:
        before = records(store)
        as_an_earlier_version_leaves(store, {})
        store = Store(store._path)
        assert records(store) == before
        store.sweep_slice()
    store.close()


def test_a_state_is_looked_through_once(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is checked again if another program has opened it meanwhile."""
    looks: list[Any] = []
    monkeypatch.setattr(migrations, "repair_state", lambda *state: looks.append(state) or 0)
    fill(store, PutRequest(key=b"k"))
    for _ in range(2):
        store.close()
        store = Store(store._path)
    assert not looks
    store.close()
    plyvel.DB(active_slot(store._path)).close()
    for _ in range(2):
        store = Store(store._path)
        store.close()
    assert len(looks) == 1


@pytest.mark.parametrize("read", [0, 5, 10, 15, 20])
def test_a_look_that_was_stopped_begins_again_at_the_next_start(store: Store, read: int) -> None:
    deleted = with_history(store)
    whole = records(store)
    lost = {record: value for record, value in deleted.items() if record[:1] in (LATEST, INDEX)}
    as_an_earlier_version_leaves(store, lost)
    answers = chain(repeat(False, read), repeat(True))
    with pytest.raises(StateWorkStopped):
        Store(store._path, should_stop=lambda: next(answers))
    again = Store(store._path)
    assert records(again) == whole
    again.close()


def test_a_long_look_says_how_far_it_is(
    store: Store, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(migrations, "REPORT_S", 0.0)
    caplog.set_level("INFO", migrations.__name__)
    fill(store, *(PutRequest(key=b"%04d" % i, value=random.Random(i).randbytes(2000)) for i in range(600)))
    as_an_earlier_version_leaves(store, {})
    Store(store._path).close()
    said = [re.search(r"step (\d) of 3, (\d+)% done", record.message).groups() for record in caplog.records]
    far = [(int(step), int(percent)) for step, percent in said]
    assert far == sorted(far) and {step for step, _ in far} == {1, 2, 3}
    assert any(20 < percent < 80 for _, percent in far) and all(percent <= 100 for _, percent in far)


def test_a_state_from_another_member_is_repaired(store: Store, tmp_path: Path) -> None:
    deleted = with_history(store)
    whole = records(store)
    store._db.put(LATEST + b"d", deleted[LATEST + b"d"])
    other = Store(str(tmp_path / "other"))
    install(other, store)
    assert records(other) == whole
    other.close()


def test_records_that_end_one_table_and_begin_the_next() -> None:
    tables = rb"""--- level 1 ---
 5:203['a' @ 7 : 1 .. 'b' @ 6 : 0]
 7:203['b' @ 3 : 1 .. 'r\x00\xff\x41' @ 9 : 1]
 9:203['r\x00\xff\x41' @ 8 : 1 .. 'x' @ 3 : 1]
--- level 2 ---
 4:203['x' @ 2 : 1 .. 'z' @ 1 : 1]
"""
    assert split_records(tables) == [b"b", b"r\x00\xff\\x41"]
