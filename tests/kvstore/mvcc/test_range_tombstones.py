"""Deletes of many keys in a txn: done in slices, seen as a whole or not at all; and how the deleted records
are removed.

test_deferred_deletes.py has deletes that are commands of their own.
"""

from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from kvstore.mvcc import compaction, deletes
from kvstore.mvcc.keys import EVENT, INDEX, LATEST, META_RANGE_TOMBSTONE
from kvstore.mvcc.view import SnapshotView
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvstore.slices import run_at_once
from kvstore.storage import deletion_backlog, sweeper
from kvstore.store import Store
from tests.support.kvstore.helpers import (
    DELETE_ALL,
    DELETE_ALL_IN_TXN,
    KEYS,
    Batches,
    ask,
    begin,
    compact_request,
    everything,
    fill,
    filled,
    stored_keys,
    until,
    until_merged,
    write_deferred,
)


async def test_work_between_two_pauses_is_bounded(store: Store) -> None:
    """Counted, not timed: records written at once. At every yield point, reads see the old state."""
    filled(store)
    revision = store.revision
    store._db = batches = Batches(store._db)
    work = begin(store, PutRequest(key=b"before"), DELETE_ALL_IN_TXN, PutRequest(key=b"k5"))
    pauses = 0
    try:
        while True:
            next(work)
            pauses += 1
            assert store.revision == revision + 1  # the put before is done; of the delete nothing shows
            assert store.get_nowait(b"k%06d" % (pauses % KEYS)) is not None
            if pauses % 40 == 0:
                found = await ask(store, RangeRequest(key=b"k", range_end=b"l", count_only=True))
                assert found.count == KEYS and found.header.revision == revision + 1
    except StopIteration as stop:
        results = stop.value
    assert pauses > KEYS / deletes.SLICE_KEYS_MAX
    [deleted] = results[1].responses
    assert (deleted.response_delete_range.deleted, results[1].header.revision) == (KEYS, revision + 2)
    assert max(batches.sizes) <= 2 * deletes.SLICE_KEYS_MAX
    assert [kv.key for kv in (await ask(store, everything())).kvs] == [b"before", b"k5"]
    assert store.get_nowait(b"k000003") is None and stored_keys(store) == KEYS + 2
    old = await ask(store, RangeRequest(key=b"k", range_end=b"l", revision=revision, count_only=True))
    assert old.count == KEYS


def test_a_copy_contains_nothing_of_an_unfinished_delete(store: Store) -> None:
    filled(store, 2000)
    whole = dict(store._db.iterator())
    work = begin(store, DELETE_ALL_IN_TXN)
    while dict(store._db.iterator()) == whole:
        next(work)
    view = SnapshotView(store._db, store.revision, -1, is_swept=True)
    assert dict(chain(*view.scan_all())) == whole
    view.close()
    run_at_once(work)
    view = SnapshotView(store._db, store.revision, -1, is_swept=True)
    assert dict(chain(*view.scan_all())) == dict(store._db.iterator())
    view.close()


@pytest.mark.slow
async def test_deleted_records_are_removed_in_the_background(store: Store) -> None:
    filled(store)
    fill(store, DELETE_ALL, *(PutRequest(key=b"k%06d" % i) for i in range(0, KEYS, 100)))
    before = await ask(store, everything()), await store.hash_all()
    write_deferred(store)
    assert before[0].count == KEYS // 100 and {kv.version for kv in before[0].kvs} == {1}
    assert stored_keys(store) == KEYS
    slices = [store.sweep_slice() for _ in range(3)]
    assert all(0 < len(each.removed) <= deletes.SLICE_KEYS_MAX for each in slices)
    path = store._path
    store.close()
    again = Store(path)  # it goes on where it was
    assert stored_keys(again) == KEYS - sum(len(each.removed) for each in slices)
    assert (await ask(again, everything()), await again.hash_all()) == before
    again.start()
    await until(lambda: not again._range_tombstones)
    assert stored_keys(again) == KEYS // 100
    assert not list(again._db.iterator(prefix=META_RANGE_TOMBSTONE))
    assert (await ask(again, everything()), await again.hash_all()) == before
    fill(again, compact_request(again.revision))
    await until(lambda: again.is_swept)
    assert (await ask(again, everything())).kvs == before[0].kvs
    again.close()


@pytest.mark.slow
async def test_no_long_row_of_deletion_markers_remains(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """LevelDB compacts a range before more records are removed there; less often in the history."""
    monkeypatch.setattr(deletion_backlog, "BACKLOG_RECORDS_MAX", 1000)
    monkeypatch.setattr(deletion_backlog, "HISTORY_BACKLOG_RECORDS_MAX", 3000)
    monkeypatch.setattr(deletion_backlog, "OVERFULL_FACTOR", 1)
    filled(store, 8000)
    sizes: dict[bytes, list[int]] = {LATEST: [], INDEX: [], EVENT: []}
    lying_before: list[int] = []
    merge = store._sweeper._compact_backlog

    def merge_and_look(ripe: Any) -> int:
        before = stored_keys(store)
        given_back = merge(ripe)
        for removed in ripe:
            sizes[removed.low[:1]].append(removed.count)
        lying_before.append(before - stored_keys(store))
        return given_back

    monkeypatch.setattr(store._sweeper, "_compact_backlog", merge_and_look)
    store.start()
    fill(store, DELETE_ALL)
    fill(store, compact_request(store.revision))
    await until_merged(store)
    assert stored_keys(store) == 0
    assert len(sizes[LATEST]) >= 7
    assert all(1000 <= each < 1000 + deletes.SLICE_KEYS_MAX for each in sizes[LATEST][:-1])
    for family in (INDEX, EVENT):  # the put of each key
        assert len(sizes[family]) >= 2
        assert all(3000 <= each < 3000 + 2 * compaction.SLICE_EVENTS_MAX for each in sizes[family][:-1])
    assert not any(lying_before)  # nothing was removed meanwhile


@pytest.mark.slow
async def test_space_that_merges_have_given_back_is_not_asked_for_again(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise LevelDB would rewrite the whole store after each large removal."""
    monkeypatch.setattr(sweeper, "RECLAIM_BYTES_MIN", 200_000)
    monkeypatch.setattr(sweeper, "RECLAIM_SHARE", 2**40)
    monkeypatch.setattr(store._sweeper, "reclaim_soon", lambda: asked.append(store._sweeper._removed_bytes))
    asked: list[int] = []
    filled(store, 8000)
    store.start()

    async def removed() -> None:
        fill(store, DELETE_ALL)
        fill(store, compact_request(store.revision))
        await until_merged(store)

    monkeypatch.setattr(deletion_backlog, "BACKLOG_RECORDS_MAX", 1000)
    monkeypatch.setattr(deletion_backlog, "HISTORY_BACKLOG_RECORDS_MAX", 1000)
    await removed()
    assert not asked and store._sweeper._removed_bytes < 200_000
    monkeypatch.setattr(deletion_backlog, "BACKLOG_RECORDS_MAX", 10**6)
    monkeypatch.setattr(deletion_backlog, "HISTORY_BACKLOG_RECORDS_MAX", 10**6)
    filled(store, 8000)
    await removed()
    assert asked and asked[-1] >= 200_000


def test_in_a_txn_it_counts_what_the_txn_has_put(store: Store) -> None:
    """Later ops of the txn see the delete. If the txn fails at its end, nothing is deleted."""
    filled(store, 2000)
    delete = RequestOp(request_delete_range=DELETE_ALL)
    put = RequestOp(request_put=PutRequest(key=b"k000005"))
    new = RequestOp(request_put=PutRequest(key=b"knew"))
    child = RequestOp(request_txn=TxnRequest(success=[put, new]))
    deleting_child = RequestOp(request_txn=TxnRequest(success=[delete]))
    get = RequestOp(request_range=everything())
    [result] = fill(store, TxnRequest(success=[child, get, deleting_child, get]))
    assert isinstance(result, TxnResponse)
    assert result.responses[1].response_range.count == 2001
    assert result.responses[2].response_txn.responses[0].response_delete_range.deleted == 2001
    assert result.responses[3].response_range.count == 0
    assert store.get_nowait(b"k000005") is None and store.get_nowait(b"knew") is None


async def test_both_large_deletes_of_one_txn_are_remembered(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first deletes only what the txn itself has put. Removing its records must not end the removal for
    the other."""
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    fill(store, *(PutRequest(key=b"a%d" % i) for i in range(5)))
    puts = [RequestOp(request_put=PutRequest(key=b"m%d" % i)) for i in range(5)]
    ops = [
        RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=end))
        for key, end in ((b"m", b"\x00"), (b"a", b"b"))
    ]
    child = RequestOp(request_txn=TxnRequest(success=puts))
    [result] = fill(store, TxnRequest(success=[child, *ops]))
    assert isinstance(result, TxnResponse)
    assert [each.response_delete_range.deleted for each in result.responses[1:]] == [5, 5]
    store.sweep_slice()
    store.close()
    again = Store(store._path)
    assert (await ask(again, everything())).count == 0
    again.close()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("put_first", [True, False])
async def test_a_delete_to_the_open_end_beside_a_put(store: Store, put_first: bool) -> None:
    """This is the one pair that the check for keys changed twice accepts, as etcd's does."""
    filled(store, 2000)
    put = RequestOp(request_put=PutRequest(key=b"k000005", value=b"new"))
    delete = RequestOp(request_delete_range=DeleteRangeRequest(key=b"k", range_end=b"\x00"))
    [result] = fill(store, TxnRequest(success=[put, delete] if put_first else [delete, put]))
    assert isinstance(result, TxnResponse)
    left = [] if put_first else [(b"k000005", b"new", 1)]
    while True:
        found = await ask(store, everything())
        assert [(kv.key, kv.value, kv.version) for kv in found.kvs] == left
        assert (store.get_nowait(b"k000005") is None) == put_first
        if not store._range_tombstones:
            break
        store.sweep_slice()


async def test_a_txn_that_fails_after_it_has_deleted_nothing(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    filled(store, 2000)
    fill(store, PutRequest(key=b"z", value=bytes(100_000)))
    before = await store.hash_all()
    monkeypatch.setattr("kvstore.mvcc.ranges.RESPONSE_BYTES_MAX", 50_000)
    failing = RequestOp(request_range=RangeRequest(key=b"z"))
    [result] = fill(store, TxnRequest(success=[RequestOp(request_delete_range=DELETE_ALL), failing]))
    assert isinstance(result, Exception)
    assert await store.hash_all() == before
    assert not store._range_tombstones
    monkeypatch.undo()
    assert (await ask(store, RangeRequest(key=b"k", range_end=b"l", count_only=True))).count == 2000


@pytest.mark.slow
async def test_one_after_another_and_over_each_other(store: Store, tmp_path: Path) -> None:
    """Large deletes act like small ones, however they are grouped. The hash covers every record and its
    place."""
    other = Store(str(tmp_path / "other"))
    halves = [DeleteRangeRequest(key=b"k000%d" % i, range_end=b"k0015") for i in (5, 0)]
    requests = [
        *halves,
        PutRequest(key=b"k000700"),
        PutRequest(key=b"k000900"),
        DELETE_ALL,
        PutRequest(key=b"kx"),
        DELETE_ALL,
    ]
    for each in (store, other):
        filled(each, 2000)
    together = fill(store, *requests)
    for request in requests:
        [single] = fill(other, request)
        while other._range_tombstones:
            other.sweep_slice()
        assert single == together.pop(0)
    assert await store.hash_all() == await other.hash_all()
    assert (await ask(store, everything())).count == 0
    other.close()


def test_previous_values_come_in_the_answer(store: Store) -> None:
    filled(store, 2000)
    [result] = fill(store, DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True))
    assert isinstance(result, DeleteRangeResponse)
    assert [kv.key for kv in result.prev_kvs] == [b"k%06d" % i for i in range(2000)]


def test_comparisons_ignore_deleted_records(store: Store) -> None:
    filled(store, 2000)
    fill(store, DELETE_ALL, PutRequest(key=b"k000007"))
    compare = Compare(
        key=b"k",
        range_end=b"l",
        target=Compare.VERSION,
        version=0,
        result=Compare.GREATER,  # type: ignore[arg-type]
    )
    [result] = fill(store, TxnRequest(compare=[compare]))
    assert isinstance(result, TxnResponse) and result.succeeded
    work = begin(store, TxnRequest(compare=[compare], success=[RequestOp(request_delete_range=DELETE_ALL)]))
    [result] = run_at_once(work)
    assert result.responses[0].response_delete_range.deleted == 1
