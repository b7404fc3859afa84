"""A watch from the compact revision gets its deletes, and nothing else notices that they are kept."""

from contextlib import closing

import pytest

from kvstore.mvcc import compaction, deletes, kept_deletes
from kvstore.mvcc.keys import META_KEPT_DELETES, key_of_event
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
    TxnRequest,
)
from kvstore.store import Store
from tests.kvstore.snapshots.backups import restored
from tests.kvstore.transfer import data_records, install, records
from tests.support.kvstore.helpers import compact_request, fill, sweep_all
from tests.support.kvstore.value_files import with_value_files

KEYS = [b"k%d" % number for number in range(10)]
ALL = DeleteRangeRequest(key=b"k", range_end=b"l")
PUT = {"request_put": PutRequest(key=b"config")}
WRITES = {
    "one key": (DeleteRangeRequest(key=KEYS[0]), KEYS[:1]),
    "deferred": (ALL, KEYS),
    "lease": (LeaseCommand(revoke=7), KEYS),
    "put first": (TxnRequest(success=[PUT, {"request_delete_range": ALL}]), [b"config", *KEYS]),
    "put last": (TxnRequest(success=[{"request_delete_range": ALL}, PUT]), [*KEYS, b"config"]),
}


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(compaction, "SLICE_EVENTS_MAX", 3)
    monkeypatch.setattr(compaction, "SLICE_RECORDS_MAX", 3)
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    monkeypatch.setattr(deletes, "SLICE_KEYS_MAX", 3)


def write(store, last):
    puts = (PutRequest(key=key, value=b"secret", lease=7) for key in KEYS)
    fill(
        with_value_files(store),
        LeaseCommand(grant=LeaseGrant(id=7, ttl_s=60)),
        PutRequest(key=b"config"),
        *puts,
        last,
    )
    return store


def compact(store):
    fill(store, compact_request(store.revision))
    return store


def kept(store):
    return [record for record in records(store) if record.startswith(META_KEPT_DELETES)]


async def watched(store):
    """Return the events that a watch from the compact revision gets."""
    events, through = await store.events_after(store.compact_revision - 1, lambda _: True)
    assert through == store.revision
    return events


@pytest.mark.sampled(cases=7)
@pytest.mark.parametrize("slices_before", [0, 1, 20])
@pytest.mark.parametrize("name", WRITES)
async def test_the_events_stay_the_same_throughout_the_sweep(store, name, slices_before):
    last, keys = WRITES[name]
    write(store, last)
    await store.load_key_index()
    for _ in range(slices_before):
        store.sweep_slice()
    events = await watched(compact(store))
    assert [key_of_event(event) for _, event in events] == keys
    while not store.is_swept or store._range_tombstones:
        store.sweep_slice()
        assert await watched(store) == events


@pytest.mark.parametrize("slices", [5, 30])
async def test_they_survive_a_snapshot_and_a_restart(store, tmp_path, slices):
    events = await watched(compact(write(store, ALL)))
    for _ in range(slices):
        store.sweep_slice()
    assert kept(store)
    with closing(Store(str(tmp_path / "other"))) as other:
        install(other, store)
    with closing(Store(str(tmp_path / "other"))) as other:
        await other.load_key_index()
        sweep_all(other)
        assert await watched(other) == events


@pytest.mark.parametrize("name", WRITES)
async def test_history_and_hashes_are_those_of_a_member_that_keeps_none(store, tmp_path, monkeypatch, name):
    sweep_all(compact(write(store, WRITES[name][0])))
    monkeypatch.setattr(kept_deletes, "keep", lambda *_: None)
    with closing(Store(str(tmp_path / "older"))) as older:
        sweep_all(compact(write(older, WRITES[name][0])))
        assert kept(store) and not kept(older)
        assert data_records(store) == data_records(older)
        assert await store.hash_all() == await older.hash_all()
        assert await store.hash_revisions(0) == await older.hash_revisions(0)


def test_the_deleted_values_are_removed(store):
    sweep_all(compact(write(store, ALL)))
    assert not any(b"secret" in value for value in records(store).values())


@pytest.mark.parametrize("name", ["deferred", "put last"])
def test_a_slice_of_an_older_release_is_noticed(store, monkeypatch, name):
    compact(write(store, WRITES[name][0]))
    while not kept(store):
        assert not store.is_swept
        store.sweep_slice()
    with monkeypatch.context() as older:
        older.setattr(kept_deletes, "keep", lambda *_: None)
        store.sweep_slice()
    sweep_all(store)
    assert store.events_begin == store.revision + 1


def test_a_put_that_its_own_revision_deletes_is_not_missed_silently(store):
    nested = [{"request_put": PutRequest(key=b"k")}, {"request_delete_range": ALL}]
    last = TxnRequest(success=[{"request_txn": TxnRequest(success=[each])} for each in nested])
    sweep_all(compact(write(store, last)))
    assert store.events_begin == store.revision + 1


@pytest.mark.parametrize("last", [PutRequest(key=b"config"), DeleteRangeRequest(key=b"config")])
async def test_the_next_compaction_removes_them(store, last):
    sweep_all(compact(write(store, ALL)))
    earlier = kept(store)
    fill(store, last)
    sweep_all(compact(store))
    assert len(earlier) > len(KEYS) and not {*earlier} & {*kept(store)}
    assert [key_of_event(event) for _, event in await watched(store)] == [b"config"]


def test_removing_them_leaves_a_revision_without_deletes_whole(store):
    sweep_all(compact(write(store, ALL)))
    fill(store, PutRequest(key=b"config"))
    sweep_all(compact(store))
    assert store._swept == compaction.swept_end_intact(store.revision) and not kept(store)


async def test_a_backup_has_them(store, tmp_path):
    sweep_all(compact(write(store, ALL)))
    restored(b"".join([piece async for piece in store.backup(1, 2, 3)]), tmp_path / "b")
    with closing(Store(str(tmp_path / "b"))) as copy:
        assert kept(copy) == kept(store) and copy.events_begin == store.revision


def test_the_old_storage_format_keeps_none(store):
    fill(store, PutRequest(key=b"k"), ALL)
    sweep_all(compact(store))
    assert not kept(store) and store.events_begin == store.revision + 1
