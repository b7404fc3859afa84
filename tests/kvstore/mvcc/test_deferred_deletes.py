"""Large deletes that take effect at once: the cost of applying one, and that the remaining work is invisible
and gets done.

test_store_against_model.py has these steps in any order.
"""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore import store as store_module
from kvstore.commands import CommandKind, encode_command
from kvstore.errors import ApiError
from kvstore.mvcc import deletes, history
from kvstore.mvcc.deletes import write_tombstones
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_END,
    INDEX,
    INDEX_END,
    META_RANGE_TOMBSTONE,
    key_of_event,
    pack_revision,
)
from kvstore.mvcc.range_tombstones import RangeTombstone
from kvstore.mvcc.view import READ_AHEAD_MAX
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    HashKVRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.results import DeferredDelete
from kvstore.snapshots.contents import backup_records
from kvstore.storage.errors import StateFailed
from kvstore.store import Store
from tests.kvstore.transfer import install, records
from tests.support.kvstore.files import copy_state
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
    sweep_all,
    until,
    until_swept,
    written_revision,
)
from tests.support.kvstore.replicas import LocalServer
from tests.support.kvstore.rpc import Client
from tests.support.raft.cluster import Cluster


def steps_of(work: Any) -> tuple[int, Any]:
    """Run `work`; return how many times it yielded, and its result."""
    pauses = 0
    while True:
        try:
            next(work)
        except StopIteration as stop:
            return pauses, stop.value
        pauses += 1


def count_of(**fields: Any) -> RangeRequest:
    return RangeRequest(key=b"k", range_end=b"l", count_only=True, **fields)


async def deleted(store: Store, result: object) -> int:
    assert isinstance(result, DeferredDelete), result
    return await store.deleted(result)


def tombstones(store: Store, revision: int) -> int:
    """Return how many events of this revision are written."""
    start, stop = EVENT + pack_revision(revision, 0), EVENT + pack_revision(revision + 1, 0)
    return sum(1 for _ in store._db.iterator(start=start, stop=stop, include_value=False))


class CountedReads:
    """A LevelDB that counts the records it yields."""

    def __init__(self, db: Any) -> None:
        self._db = db
        self.count = 0
        self.raw = self
        self.raw_iterator = db.raw.raw_iterator

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)

    def get(self, record: bytes, *default: bytes, **options: Any) -> Any:
        self.count += 1
        return self._db.get(record, *default, **options)

    def iterator(self, **options: Any) -> Any:
        return CountedIterator(self._db.raw.iterator(**options), self)


class CountedIterator:
    def __init__(self, iterator: Any, reads: CountedReads) -> None:
        self._iterator = iterator
        self._reads = reads

    def __getattr__(self, name: str) -> Any:
        return getattr(self._iterator, name)

    def __iter__(self) -> CountedIterator:
        return self

    def __next__(self) -> Any:
        item = next(self._iterator)
        self._reads.count += 1
        return item


# -- applying it


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("keys", "has_index"), [(2000, False), (KEYS, False), (KEYS, True)])
async def test_applying_it_costs_the_same_whatever_its_size(store: Store, keys: int, has_index: bool) -> None:
    """The cost is counted in yields, records read and records written. The index's cache holds all of 2,000
    keys, so that none would be read."""
    if not has_index:
        store._database.known_keys = None
    filled(store, keys)
    revision = store.revision
    reads = CountedReads(store._db)
    store._db = batches = Batches(reads)
    pauses, [result] = steps_of(begin(store, DELETE_ALL))
    assert (store.revision, result.revision) == (revision + 1, revision + 1)
    assert batches.sizes == [2]  # the range tombstone and the position
    assert reads.count == deletes.LARGE_DELETE_KEYS + 1
    assert pauses <= 2
    assert tombstones(store, revision + 1) == 0 and stored_keys(store) == keys
    assert written_revision(store) == revision
    assert (await ask(store, count_of())).count == 0
    assert (await ask(store, count_of(revision=revision))).count == keys
    assert store.get_nowait(b"k000003") is None
    assert await deleted(store, result) == keys


@pytest.mark.slow
def test_the_slices_that_follow_are_bounded(store: Store) -> None:
    filled(store)
    fill(store, DELETE_ALL, PutRequest(key=b"other"))
    store._db = batches = Batches(store._db)
    slices = 0
    while written_revision(store) < store.revision:
        assert store.sweep_slice().removed == []
        slices += 1
        assert tombstones(store, store.revision - 1) == min(slices * deletes.SLICE_KEYS_MAX, KEYS)
    assert KEYS / deletes.SLICE_KEYS_MAX <= slices <= KEYS / deletes.SLICE_KEYS_MAX + 1
    assert max(batches.sizes) <= 2 * deletes.SLICE_KEYS_MAX + 1
    assert stored_keys(store) == KEYS + 1  # their removal follows
    assert len(store.sweep_slice().removed) == deletes.SLICE_KEYS_MAX


@pytest.mark.slow
def test_a_slice_steps_over_long_histories(store: Store) -> None:
    """There are many keys that were not alive, and many versions. Still the work of a slice is limited, and
    it makes progress."""
    for _ in range(4):
        fill(store, *(PutRequest(key=b"k%04d" % i) for i in range(2000)))
    fill(store, *(PutRequest(key=b"k0777") for _ in range(5000)))
    fill(store, DeleteRangeRequest(key=b"k1", range_end=b"k2"))
    sweep_all(store)
    fill(store, DELETE_ALL, *(PutRequest(key=b"kx%04d" % i) for i in range(3000)))
    [deleted] = store._range_tombstones
    while deleted.is_unwritten:
        reads = CountedReads(store._db)
        deleted, *_ = deletes.write_deferred_slice(reads, deleted)
        assert reads.count <= history.VERSIONS_CHUNK + history.VERSIONS_WALKED_MAX + 2 * READ_AHEAD_MAX
    assert deleted.count == 1000


def test_a_slice_that_ends_with_the_range_is_the_last(
    store: Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """No range tombstone remains that covers nothing: another member would refuse it."""
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 1)
    monkeypatch.setattr(deletes, "SLICE_KEYS_MAX", 2)
    fill(store, *(PutRequest(key=b"k%d" % i) for i in range(4)))
    fill(store, DeleteRangeRequest(key=b"k0", range_end=b"k3\x00"))
    for unwritten in (True, False):
        assert len(store._range_tombstones) == 1 and store._range_tombstones[0].is_unwritten == unwritten
        store.sweep_slice()
        other = Store(str(tmp_path / f"{unwritten}"))
        install(other, store)
        assert other._range_tombstones
        other.close()
        store.sweep_slice()
    assert not store._range_tombstones and stored_keys(store) == 0


def test_deletes_of_few_keys_are_not_deferred(store: Store) -> None:
    fill(store, *(PutRequest(key=b"k%04d" % i) for i in range(deletes.LARGE_DELETE_KEYS)))
    [result] = fill(store, DELETE_ALL)
    assert isinstance(result, DeleteRangeResponse) and result.deleted == deletes.LARGE_DELETE_KEYS
    revision = store.revision
    [result] = fill(store, DELETE_ALL)
    assert isinstance(result, DeleteRangeResponse)
    assert (result.deleted, result.header.revision, store.revision) == (0, revision, revision)
    assert not store._range_tombstones


async def test_large_values_are_not_all_read_to_find_that_they_are_few(store: Store) -> None:
    fill(store, *(PutRequest(key=b"k%02d" % i, value=bytes(100_000)) for i in range(30)))
    [result] = fill(store, DELETE_ALL)
    assert await deleted(store, result) == 30
    sweep_all(store)
    assert await deleted(store, result) == 30


@pytest.mark.slow
async def test_a_repeated_delete_does_not_scan_deleted_records(store: Store) -> None:
    """It finds what was written in between, and reads nothing else."""
    filled(store)
    fill(store, DELETE_ALL)
    revision = store.revision
    pauses, [result] = steps_of(begin(store, DELETE_ALL))
    assert pauses <= 2 and result.deleted == 0 and store.revision == revision
    fill(store, PutRequest(key=b"k5"), PutRequest(key=b"kk"), PutRequest(key=b"m"), PutRequest(key=b"k6"))
    fill(store, DeleteRangeRequest(key=b"k6"))
    pauses, [result] = steps_of(begin(store, DeleteRangeRequest(key=b"a", range_end=b"\x00")))
    assert pauses <= 2 and result.deleted == 3
    assert (await ask(store, everything())).count == 0
    # After too many writes it scans the range instead.
    events = deletes.SCANNED_EVENTS_MAX + 1
    fill(store, *(PutRequest(key=b"m%05d" % i) for i in range(events)), PutRequest(key=b"k7"))
    pauses, [result] = steps_of(begin(store, DELETE_ALL))
    assert pauses > KEYS / 256 and result.deleted == 1


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("slices", [0, 20, 70])
def test_what_a_txn_put_after_its_delete_is_found(store: Store, slices: int) -> None:
    """Such a key has the same revision as the txn's range tombstone, and is alive."""
    filled(store, 6000)
    to_the_end = DeleteRangeRequest(key=b"k", range_end=b"\x00")
    put = RequestOp(request_put=PutRequest(key=b"k000700"))
    fill(store, TxnRequest(success=[RequestOp(request_delete_range=to_the_end), put]))
    for _ in range(slices):
        store.sweep_slice()
    [result] = fill(store, DELETE_ALL)
    assert isinstance(result, DeleteRangeResponse) and result.deleted == 1


@pytest.mark.slow
async def test_too_many_at_once_wait_for_the_background_work(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "RANGE_TOMBSTONES_MAX", 3)
    filled(store, 6000)
    results = fill(
        store, *(DeleteRangeRequest(key=b"k00%d" % i, range_end=b"k00%d" % (i + 1)) for i in range(6))
    )
    assert len(store._range_tombstones) == 3
    assert [await deleted(store, result) for result in results] == [1000] * 6
    fill(store, DELETE_ALL_IN_TXN)
    assert (await ask(store, everything())).count == 0
    sweep_all(store)
    assert stored_keys(store) == 0


# -- what readers see


@pytest.mark.slow
async def test_the_progress_of_the_background_work_is_invisible(store: Store, tmp_path: Path) -> None:
    """Reads, hashes and backups are the same at every moment on a member that writes the tombstones and on
    one that does not."""
    other = Store(str(tmp_path / "other"))
    requests = [
        *(PutRequest(key=b"k%06d" % i, value=b"2") for i in range(0, 2000, 3)),
        DeleteRangeRequest(key=b"k0011", range_end=b"k0013"),
        DeleteRangeRequest(key=b"k0001", range_end=b"k0015"),
        *(PutRequest(key=b"k%06d" % i, value=b"3") for i in range(0, 2000, 7)),
        PutRequest(key=b"kx"),
        DeleteRangeRequest(key=b"k0007", range_end=b"\x00"),
        PutRequest(key=b"k001000"),
        DELETE_ALL,
        PutRequest(key=b"k000007"),
    ]
    for each in (store, other):
        filled(each, 2000)
        fill(each, *requests)
        fill(each, compact_request(2500))
    reads = [everything(revision=r) for r in range(2600, store.revision + 1, 43)]
    reads += [everything(revision=store.revision - back) for back in range(6)]
    reads += [RangeRequest(key=b"k000007", revision=store.revision - back) for back in range(6)]
    expected = [await ask(other, request) for request in reads]
    assert {answer.count for answer in expected} >= {0, 1}

    async def shown(of: Store) -> Any:
        backup = b"".join([piece async for piece in of.backup(1, 2, 3)])
        return await of.hash_all(), [await of.hash_revisions(r) for r in (0, 2700, of.revision - 1)], backup

    hashes = await shown(other)
    slices = 0
    while written_revision(store) < store.revision:
        assert [await ask(store, request) for request in reads] == expected
        assert await shown(store) == hashes
        store.sweep_slice()
        slices += 1
    assert slices > 15 and written_revision(other) < 2700
    sweep_all(store)
    assert [await ask(store, request) for request in reads] == expected
    assert (await shown(store))[:2] == hashes[:2]
    sweep_all(other)
    assert records(store) == records(other)
    other.close()


async def test_a_txn_sees_it_as_written(store: Store) -> None:
    """A txn reads at an old revision, before and after it writes."""
    filled(store, 2000)
    [_, put] = fill(store, DELETE_ALL, PutRequest(key=b"k000001"))
    assert isinstance(put, int)

    def get(key: bytes, revision: int) -> RequestOp:
        return RequestOp(request_range=RangeRequest(key=key, revision=revision))

    ops = [get(b"k000001", put - 2), get(b"k000001", put - 1), get(b"k000001", put), get(b"k000002", put - 1)]
    [result] = fill(store, TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"z")), *ops]))
    assert [each.response_range.count for each in result.responses[1:]] == [1, 0, 1, 0]  # type: ignore[attr-defined]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("slices", [0, 3, 1000])
async def test_the_count_is_of_keys_that_lived_at_the_delete(store: Store, slices: int) -> None:
    """It does not matter what was written or deleted there since, or how late the count is requested."""
    filled(store, 3000)
    results = fill(
        store,
        DeleteRangeRequest(key=b"k0005", range_end=b"k0012"),  # 700
        *(PutRequest(key=b"k%06d" % i) for i in range(600, 620)),
        DELETE_ALL,  # 3000 - 700 + 20
        *(PutRequest(key=b"k%06d" % i) for i in range(610, 1300)),
        DeleteRangeRequest(key=b"k000700"),
        PutRequest(key=b"k000700"),
        DeleteRangeRequest(key=b"k000701"),
        DeleteRangeRequest(key=b"k0012", range_end=b"k0013"),
        DeleteRangeRequest(key=b"k", range_end=b"\x00"),  # 690 - 101
        PutRequest(key=b"k000001"),
    )
    late = [result for result in results if isinstance(result, DeferredDelete)]
    for _ in range(slices):
        store.sweep_slice()
    assert [await store.deleted(each) for each in late] == [700, 2320, 589]


@pytest.mark.slow
@pytest.mark.usefixtures("paused_everywhere")
async def test_a_failed_count_still_says_that_the_delete_was_applied(store: Store, tmp_path: Path) -> None:
    """The count fails if a snapshot replaces the state before the count is requested or finished."""
    other = Store(str(tmp_path / "other"))
    filled(store)
    filled(other)
    [result] = fill(store, DELETE_ALL)
    fill(other, DELETE_ALL)
    sweep_all(other)
    counting = asyncio.ensure_future(deleted(store, result))
    await asyncio.sleep(0)
    assert not counting.done()
    install(store, other)
    assert await counting == KEYS  # it has begun, on the state that was
    with pytest.raises(ApiError) as caught:
        await deleted(store, result)
    assert caught.value.applied == "yes" and not caught.value.retryable
    other.close()


@pytest.mark.slow
async def test_only_recent_counts_are_kept(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.DELETE_COUNTS_MAX", 2)
    late = []
    for _ in range(4):
        filled(store, 1000)
        late += fill(store, DELETE_ALL)
        sweep_all(store)
    assert [await deleted(store, each) for each in late[2:]] == [1000, 1000]
    with pytest.raises(ApiError):
        await deleted(store, late[1])


# -- the background work


@pytest.mark.slow
async def test_a_crash_at_every_slice(store: Store, tmp_path: Path) -> None:
    """The files of every moment lead to the same state, also on a member to which they are sent."""
    filled(store, 1500)
    fill(store, PutRequest(key=b"z"), PutRequest(key=b"z"))
    fill(store, DeleteRangeRequest(key=b"k", range_end=b"k001"), PutRequest(key=b"k000010"), DELETE_ALL)
    fill(store, compact_request(store.revision), PutRequest(key=b"k000020"))
    crashed: list[Store] = []
    number = 0
    while not store.is_swept or store._range_tombstones:
        if number % 3 == 0:
            store.flush()
            crashed.append(Store(copy_state(store._path, str(tmp_path / f"crashed{number}"))))
            receiver = Store(str(tmp_path / f"receiver{number}"))
            install(receiver, store)
            crashed.append(receiver)
        store.sweep_slice()
        number += 1
    expected = records(store)
    assert len(crashed) > 10 and any(each._range_tombstones for each in crashed)
    for each in crashed:
        assert (await ask(each, everything())).count == 2
        sweep_all(each)
        assert records(each) == expected
        each.close()


@pytest.mark.slow
async def test_compaction_waits_for_it(store: Store) -> None:
    filled(store, 2000)
    revision = store.revision
    fill(store, DELETE_ALL, PutRequest(key=b"k000005"))
    fill(store, compact_request(store.revision))
    with pytest.raises(ApiError, match="compacted"):
        await ask(store, everything(revision=revision))
    before = await store.hash_all(), await store.hash_revisions(0)
    assert tombstones(store, revision + 1) == 0
    store.start()
    await until_swept(store)
    assert written_revision(store) == store.revision and not store._range_tombstones
    assert [key_of_event(event) for _, event in store._db.iterator(start=EVENT, stop=EVENT_END)] == [
        b"k000005"
    ]
    assert sum(1 for _ in store._db.iterator(start=INDEX, stop=INDEX_END)) == 1
    assert (await store.hash_all(), await store.hash_revisions(0)) == before


class BytesPut:
    """Counts what a LevelDB is given in batches, without deletions."""

    def __init__(self, db: Any) -> None:
        self._db = db
        self.count = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)

    def write_batch(self) -> Any:
        return BytesPutBatch(self._db.write_batch(), self)


class BytesPutBatch:
    def __init__(self, batch: Any, counted: BytesPut) -> None:
        self._batch, self._counted = batch, counted

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)

    def put(self, record: bytes, value: bytes) -> None:
        self._counted.count += len(record) + len(value)
        self._batch.put(record, value)


@pytest.mark.slow
async def test_on_a_full_disk_it_needs_no_space_for_tombstones(store: Store) -> None:
    """They wait for space, or for a compaction that makes them superfluous."""
    filled(store, 3000)
    store._db = written = BytesPut(store._db)
    store.report_space(is_short=True)
    [result] = fill(store, DELETE_ALL)
    assert await deleted(store, result) == 3000
    hashes = await store.hash_all(), await store.hash_revisions(0)
    written.count = 0
    store.start()
    assert store._sweeper._is_done()
    store.sweep_slice()
    assert tombstones(store, store.revision) == 0 and written.count < 100
    assert (await store.hash_all(), await store.hash_revisions(0)) == hashes

    fill(store, compact_request(store.revision))
    assert not store._sweeper._is_done()
    written.count = 0
    sweep_all(store)
    assert not stored_keys(store) and not list(store._db.iterator(start=EVENT, stop=EVENT_END))
    slices = 2 * 3000 / deletes.SLICE_KEYS_MAX + 3
    assert written.count < 100 * slices  # how far the work is
    assert await deleted(store, result) == 3000


async def test_tombstones_are_written_once_there_is_space(store: Store) -> None:
    filled(store, 1000)
    store.start()
    store.report_space(is_short=True)
    fill(store, DELETE_ALL)
    store.report_space(is_short=False)
    await until(lambda: tombstones(store, store.revision) == 1000)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("slices", [0, 1, 5, 8])
async def test_a_compaction_in_the_middle_of_the_tombstones(store: Store, slices: int) -> None:
    """Those that were written go, too. A watch from this revision on gets all events, or learns that it
    cannot."""
    filled(store, 1000)
    [result] = fill(store, DELETE_ALL)
    for _ in range(slices):
        store.sweep_slice()
    revision = store.revision
    fill(store, PutRequest(key=b"k000007"), compact_request(revision))
    hashes = await store.hash_all(), await store.hash_revisions(0)
    while not store.is_swept or store._range_tombstones:
        if store.events_begin == revision:
            events, _ = await store.events_after(revision - 1, is_wanted=lambda _: True)
            assert len(events) == 1001
        assert await deleted(store, result) == 1000
        store.sweep_slice()
    assert store.events_begin == revision + 1
    assert (await store.hash_all(), await store.hash_revisions(0)) == hashes
    assert [key_of_event(event) for _, event in store._db.iterator(start=EVENT, stop=EVENT_END)] == [
        b"k000007"
    ]


def test_a_full_disk_delays_only_a_limited_number(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "RANGE_TOMBSTONES_MAX", 3)
    filled(store, 6000)
    store.report_space(is_short=True)
    fill(store, *(DeleteRangeRequest(key=b"k00%d" % i, range_end=b"k00%d" % (i + 1)) for i in range(6)))
    assert len(store._range_tombstones) == 3
    assert all(each.count == 0 for each in store._range_tombstones), "only the oldest need space"


async def test_the_background_work_does_it_by_itself(store: Store) -> None:
    store.start()
    filled(store, 3000)
    [result] = fill(store, DELETE_ALL)
    revision = store.revision
    assert tombstones(store, revision) == 0
    assert await deleted(store, result) == 3000
    await until(lambda: written_revision(store) == revision)
    assert tombstones(store, revision) == 3000
    await until(lambda: not store._range_tombstones)
    assert stored_keys(store) == 0 and not list(store._db.iterator(prefix=META_RANGE_TOMBSTONE))


@pytest.mark.slow
async def test_tombstones_are_flushed_before_they_fill_the_memory(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No command is applied meanwhile, so nothing else causes a flush."""
    monkeypatch.setattr("kvstore.storage.sweeper.UNSYNCED_BYTES_MAX", 50_000)
    sync = store._sweeper._sync
    written_at_syncs: list[int] = []

    def counted() -> None:
        written_at_syncs.append(tombstones(store, store.revision))
        sync()
        assert tombstones(store, store.revision) == written_at_syncs[-1], "it did not rest"

    monkeypatch.setattr(store._sweeper, "_sync", counted)
    filled(store, 4000)
    fill(store, DELETE_ALL)
    store.start()
    await until(lambda: written_revision(store) == store.revision)
    assert len(written_at_syncs) >= 4000 * 60 // 50_000
    await until(lambda: not store._range_tombstones)


# -- who waits for what


@pytest.mark.slow
async def test_later_commands_do_not_wait_for_the_tombstones(tmp_path: Path) -> None:
    """Three members with real logs. The test looks at what is written when the answers come, not at the
    clock."""
    cluster: Any = Cluster(tmp_path)
    cluster.make_machine = lambda node_id: Store(str(tmp_path / f"state{node_id}"))
    async with cluster:
        for store in cluster.machines.values():
            store.start()
        leader = await cluster.leader()
        node, store = cluster.nodes[leader], cluster.machines[leader]
        for first in range(0, KEYS, 100):
            puts = [PutRequest(key=b"k%06d" % i) for i in range(first, first + 100)]
            txn = TxnRequest(success=[RequestOp(request_put=put) for put in puts])
            await node.propose(encode_command(CommandKind.TXN, txn.SerializeToString()), timeout_s=20)
        delete = encode_command(CommandKind.DELETE_RANGE, DELETE_ALL.SerializeToString())
        put = encode_command(CommandKind.PUT, PutRequest(key=b"k000001").SerializeToString())

        async def read() -> int:
            await node.read_barrier(timeout_s=20)
            return int((await ask(store, RangeRequest(key=b"k000001"))).count)

        asked = [node.propose(each, timeout_s=20) for each in (delete, put)]
        result, revision, _ = await asyncio.gather(*asked, read())
        assert await read() == 1
        assert revision == result.revision + 1
        assert tombstones(store, result.revision) < KEYS / 2
        assert written_revision(store) < result.revision
        counted = await deleted(store, result)
        assert counted == KEYS
        await cluster.applied_everywhere()
        await until(lambda: all(not each._range_tombstones for each in cluster.machines.values()))
        hashes = [await each.hash_all() for each in cluster.machines.values()]
        assert hashes[0] == hashes[1] == hashes[2]
        assert tombstones(store, result.revision) == KEYS


def test_the_answer_has_the_count_and_the_revision_of_the_delete(server: LocalServer) -> None:
    client = Client(server.port)
    server.run(_filled(server.store))
    before = server.store.revision
    answer = client.call("KV/DeleteRange", DELETE_ALL)
    assert (answer.deleted, answer.header.revision) == (2000, before + 1)
    assert answer.header.member_id and answer.header.raft_term
    assert client.call("KV/Range", everything(count_only=True)).count == 0
    found = client.call("Maintenance/HashKV", HashKVRequest())
    assert found.header.revision == before + 1
    client.close()


async def _filled(store: Store) -> None:
    filled(store, 2000)


def test_a_client_that_gives_up_is_told_that_it_was_applied(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client(server.port)
    server.run(_filled(server.store))

    async def never(delete: DeferredDelete) -> int:
        await asyncio.Event().wait()
        raise AssertionError

    monkeypatch.setattr(server.store, "deleted", never)
    # The answer comes long before the client gives up by itself.
    monkeypatch.setattr("kvstore.server.requests.context.DEADLINE_SHARE", 0.1)
    answer = client.call("KV/DeleteRange", DELETE_ALL, timeout_s=5)
    unfinished = (
        f"etcdserver: the keys were deleted but are still being counted (revision {server.store.revision})"
    )
    assert answer[:2] == (grpc.StatusCode.ABORTED, unfinished)  # clients repeat what is UNAVAILABLE
    assert answer.trailers["quorumlog-applied"] == "yes"
    assert client.call("KV/Range", everything(count_only=True)).count == 0
    client.close()


# -- on states that were left in the middle of something else ------------------------------------------


@pytest.mark.slow
async def test_tombstones_that_an_older_release_wrote_ahead_appear_once(store: Store, tmp_path: Path) -> None:
    """That release wrote the tombstones before the switch, and was killed before it. The log brings the
    delete again, to a release that writes them afterwards. Those that exist already must not appear twice."""
    filled(store, 2000)
    write_ahead(store)
    store.flush()
    left = Store(copy_state(store._path, str(tmp_path / "left")))
    [result] = fill(left, DELETE_ALL)
    clean = Store(str(tmp_path / "clean"))
    filled(clean, 2000)
    fill(clean, DELETE_ALL)
    assert isinstance(result, DeferredDelete) and await left.deleted(result) == 2000
    sent = Store(str(tmp_path / "sent"))
    install(sent, left)
    for each in (left, sent):
        for _ in range(3):
            assert await each.hash_revisions(0) == await clean.hash_revisions(0)
            assert await each.hash_all() == await clean.hash_all()
            assert backup_of(each) == backup_of(clean)
            each.sweep_slice()
        sweep_all(each)
        assert await each.hash_all() == await clean.hash_all()
        each.close()
    clean.close()


def test_a_compaction_removes_tombstones_that_an_older_release_wrote_ahead(store: Store) -> None:
    filled(store, 2000)
    write_ahead(store)
    fill(store, DELETE_ALL, compact_request(store.revision + 1))
    sweep_all(store)
    assert not list(store._db.iterator(start=INDEX, stop=INDEX_END))
    assert not list(store._db.iterator(start=EVENT, stop=EVENT_END))


def write_ahead(store: Store) -> None:
    """Write some of the tombstones of a delete of 2000 keys that is not applied yet."""
    work = write_tombstones(store._db, RangeTombstone(b"ck", b"cl", store.revision + 1, 0, 2000), ())
    for _ in range(5):
        next(work)
    work.close()


async def test_a_count_on_a_failed_state_says_that_the_delete_was_applied(store: Store) -> None:
    """The member stops, but knows that the delete is applied, so it must not report "unknown"."""
    filled(store, 1000)
    [result] = fill(store, DELETE_ALL)
    assert isinstance(result, DeferredDelete)
    failure = store._fail(StateFailed("here", "a read failed"))
    with pytest.raises(ApiError) as caught:
        await store.deleted(result)
    assert caught.value.applied == "yes" and caught.value.__cause__ is failure


def backup_of(store: Store) -> list[tuple[bytes, bytes]]:
    view = store._view()
    found = [record for records in backup_records(view) for record in records]
    view.close()
    return found


def test_scans_over_large_inline_values_yield_by_size(store: Store) -> None:
    fill(store, *(PutRequest(key=b"k%d" % i, value=bytes(deletes.SLICE_BYTES)) for i in range(20)))
    fill(store, DELETE_ALL)
    view = store._view()
    assert len(list(deletes.count_deleted(view, store._range_tombstones[0]))) == 20
    assert list(view.latest(b"ck", b"cl")) == [[]] * 20
    view.close()
