"""The key filter has no false negatives, which would make states diverge, and few false positives."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.mvcc.deletes import LARGE_DELETE_KEYS
from kvstore.mvcc.keys import LATEST
from kvstore.mvcc.known_keys import LOADED_AT_ONCE, known_keys
from kvstore.mvcc.txn import compiled
from kvstore.mvcc.view import Overlay
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.store import Store
from tests.support.kvstore.helpers import ask, everything, fill, sweep_all


def records(prefix, count):
    return [LATEST + b"%s/%06d" % (prefix, number) for number in range(count)]


@pytest.mark.parametrize("words_max", [64, 1 << 16])
def test_no_key_is_missed_while_it_grows(words_max):
    known = compiled.KnownKeys(16, words_max, is_complete=True)
    for record in (added := records(b"there", 20_000)):
        known.add(record)
        assert known.may_have(record)
    assert all(map(known.may_have, added))


def test_few_missing_keys_are_taken_for_known_ones():
    known = compiled.KnownKeys(1 << 10, 1 << 16, is_complete=True)
    for record in records(b"there", 20_000):
        known.add(record)
    assert sum(map(known.may_have, records(b"elsewhere", 20_000))) < 1_000


def test_a_new_key_asks_the_database_nothing():
    known = known_keys(is_complete=True)
    overlay = Overlay(None, revision=1, known_keys=known)
    assert overlay.get(LATEST + b"new") is None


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
    db, known = Asked({read: b"1"}), known_keys(is_complete=False)
    known.note_write(written, b"2")
    known.note_write(deleted, None)
    for _ in range(2):
        assert [known.read(db, record) for record in (read, written, deleted)] == [b"1", b"2", None]
    assert db.records == [read]


def test_a_large_value_is_not_kept_and_replaces_a_small_one():
    [record], large = records(b"a", 1), bytes(2048)
    db, known = Asked({record: large}), known_keys(is_complete=True)
    known.note_write(record, b"small")
    known.note_write(record, large)
    assert [known.read(db, record), known.read(db, record)] == [large, large]
    assert db.records == [record, record]


def test_few_values_are_kept():
    many = records(b"a", 5_000)
    db, known = Asked(dict.fromkeys(many, b"1")), known_keys(is_complete=True)
    for record in many:
        known.note_write(record, b"1")
    assert [known.read(db, many[0]), known.read(db, many[-1])] == [b"1", b"1"]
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
    """Let the store load its key filter, and put other keys meanwhile."""
    store.start()
    assert not store._database.known_keys.is_complete
    await asyncio.sleep(0)
    for key in meanwhile:
        fill(store, PutRequest(key=key))
    await store._key_loading
    assert store._database.known_keys.is_complete


def test_a_store_learns_the_keys_that_it_had_before(tmp_path):
    keys = [b"%03d" % number for number in range(2 * LOADED_AT_ONCE)]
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
