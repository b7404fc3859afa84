"""The index of keys equals LevelDB, or states would diverge, and it spares reads."""

import asyncio
from contextlib import closing
from random import Random

import pytest

from kvstore.mvcc import known_keys as known_keys_module
from kvstore.mvcc.deletes import LARGE_DELETE_KEYS
from kvstore.mvcc.keys import LATEST
from kvstore.mvcc.known_keys import known_keys
from kvstore.mvcc.view import Overlay, SnapshotView
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest
from kvstore.slices import run_at_once
from kvstore.store import Store
from tests.support.kvstore.helpers import ask, begin, everything, fill, needs_key_index, sweep_all

pytestmark = needs_key_index


def records(prefix, count):
    return [LATEST + b"%s/%06d" % (prefix, number) for number in range(count)]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("seed", "shared_bytes", "key_bytes_max"),
    [(1, 0, 4), (2, 0, 40), (3, 0, 20_000), (4, 45, 3), (5, 100, 3)],
)
def test_the_index_equals_a_sorted_dict(seed, shared_bytes, key_bytes_max):
    """It grows, shrinks to nearly nothing, and grows again."""
    random, known, model = Random(seed), known_keys(is_empty=True), {}
    prefix = LATEST + bytes(shared_bytes)
    pool = [prefix + random.randbytes(random.randint(1, key_bytes_max)) for _ in range(1500)]
    for put_share in (0.9, 0.01, 0.0, 0.6):
        for step in range(5000):
            record = random.choice(pool)
            if random.random() < put_share:
                model[record] = random.randbytes(random.choice((0, 8, 32, 50)))
                assert known.record_write(record, model[record])
            else:
                assert known.record_write(record, None) == (model.pop(record, None) is not None)
            assert known.head(other := random.choice(pool)) == (model[other][:32] if other in model else None)
            if step % 100 == 0:
                start, stop, limit = random.choice(pool), random.choice(pool), random.choice((1, 200, 2000))
                expected = sorted(each for each in model if start <= each < stop)
                assert known.count(start, stop) == len(expected)
                assert known.records(start, stop, limit) == expected[:limit]
                assert known.records(start, stop, limit, backwards=True) == expected[::-1][:limit]


def test_memory_follows_the_live_keys():
    known = known_keys(is_empty=True)
    for record in (all_records := records(b"queue", 50_000)):
        known.record_write(record, bytes(32))
    full_bytes = known.size_bytes
    for number, record in enumerate(all_records):
        if number % 100:
            known.record_write(record, None)
    assert full_bytes < 50_000 * 70 and known.size_bytes < full_bytes / 10


def test_a_store_works_on_after_its_index_has_overflowed(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(known_keys_module, "INDEX_BYTES_MAX", 10_000)
    store = Store(str(tmp_path))
    for _ in range(2):
        fill(store, *(PutRequest(key=b"%d" % number) for number in range(1000)))
    assert store._database.known_keys.has_overflowed and caplog.text.count("index exceeded") == 1
    assert [each.version for each in asyncio.run(ask(store, everything())).kvs] == [2] * 1000
    store.close()


def test_a_lock_does_not_scan_what_earlier_holders_have_left(store, monkeypatch):
    """LevelDB would step over each deleted key."""
    for number in range(100):
        key = b"lock/%d" % number
        fill(store, PutRequest(key=key))
        fill(store, DeleteRangeRequest(key=key))
    fill(store, PutRequest(key=b"lock/x"))
    monkeypatch.delattr(SnapshotView, "_iterate_from")
    holders = RangeRequest(key=b"lock/", range_end=b"lock0", limit=1, sort_target="CREATE")
    monkeypatch.delattr(Overlay, "items")
    [applied] = fill(
        store, TxnRequest(success=[{"request_put": {"key": b"lock/y"}}, {"request_range": holders}])
    )
    assert [each.key for each in applied.responses[1].response_range.kvs] == [b"lock/x"]
    assert [each.key for each in asyncio.run(ask(store, holders)).kvs] == [b"lock/x"]


def test_a_new_key_asks_the_database_nothing():
    known = known_keys(is_empty=True)
    overlay = Overlay(None, revision=1, known_keys=known)
    assert overlay.get(LATEST + b"new") is None


def test_a_get_of_a_missing_key_asks_the_database_nothing(store, monkeypatch):
    """Such gets would make LevelDB compact its tables, and each new transaction has some."""
    fill(store, PutRequest(key=b"deleted"))
    fill(store, DeleteRangeRequest(key=b"deleted"))
    monkeypatch.setattr(store._db, "raw", None)
    assert [store.get_nowait(key) for key in (b"new", b"deleted")] == [None, None]
    monkeypatch.undo()


def test_a_get_finds_a_key_that_the_index_has_not_loaded(tmp_path):
    with closing(Store(str(tmp_path))) as store:
        fill(store, PutRequest(key=b"old"))
    with closing(Store(str(tmp_path))) as store:
        assert not store._database.known_keys.is_complete and store.get_nowait(b"old") is not None


class Asked(dict):
    """A database that notes which records are read."""

    def __init__(self, values):
        super().__init__(values)
        self.records = []

    def get(self, record, *, verify_checksums):
        self.records.append(record)
        return super().get(record)


def test_what_was_just_read_or_written_is_not_read_again():
    read, written, deleted = records(b"a", 3)
    db, known = Asked({read: b"1"}), known_keys(is_empty=False)
    known.record_write(written, b"2")
    known.record_write(deleted, None)
    for _ in range(2):
        assert [known.read(db, record) for record in (read, written, deleted)] == [b"1", b"2", None]
    assert db.records == [read]


def test_a_large_value_is_not_kept_and_replaces_a_small_one():
    [record], large = records(b"a", 1), bytes(2048)
    db, known = Asked({record: large}), known_keys(is_empty=True)
    known.record_write(record, b"small")
    known.record_write(record, large)
    assert [known.read(db, record), known.read(db, record)] == [large, large]
    assert db.records == [record, record]


def test_few_values_are_kept():
    many, value = records(b"a", 5_000), bytes(100)
    db, known = Asked(dict.fromkeys(many, value)), known_keys(is_empty=True)
    for record in many:
        known.record_write(record, value)
    assert [known.read(db, many[0]), known.read(db, many[-1])] == [value, value]
    assert db.records == [many[0]]


@pytest.mark.parametrize("is_swept", [False, True])
def test_no_kept_value_outlives_a_large_delete(store, is_swept):
    keys = [b"a%04d" % number for number in range(2 * LARGE_DELETE_KEYS)]
    fill(store, *(PutRequest(key=key) for key in keys))
    fill(store, DeleteRangeRequest(key=b"a", range_end=b"b"))
    if is_swept:
        sweep_all(store)
    fill(store, PutRequest(key=keys[-1]))
    assert [each.version for each in asyncio.run(ask(store, everything())).kvs] == [1]


async def learned(store, *, meanwhile=()):
    """Let the store load its index, and put other keys meanwhile."""
    store.start()
    assert not store._database.known_keys.is_complete
    await asyncio.sleep(0)
    for key in meanwhile:
        fill(store, PutRequest(key=key))
    await store._key_loading
    assert store._database.known_keys.is_complete


def test_a_store_learns_the_keys_that_it_had_before(tmp_path):
    keys = [b"%04d" % number for number in range(5000)]
    store = Store(str(tmp_path))
    fill(store, *(PutRequest(key=key) for key in keys))
    store.close()

    store = Store(str(tmp_path))
    asyncio.run(learned(store, meanwhile=[b"new"]))
    fill(store, *(PutRequest(key=key) for key in [*keys, b"new"]))
    versions = asyncio.run(ask(store, everything())).kvs
    assert {each.version for each in versions} == {2}
    assert len(versions) == len(keys) + 1
    store.close()


async def test_ranges_do_not_keep_searching_many_unwritten_changes(store):
    first = everything(limit=1)
    run_at_once(begin(store, *(PutRequest(key=b"k%03d" % number) for number in range(100))))
    assert store.range_nowait(RangeRequest(key=b"k007").SerializeToString())
    assert store.range_nowait(first.SerializeToString()) is None
    await store.range(first)
    assert RangeResponse.FromString(store.range_nowait(first.SerializeToString())).count == 100
