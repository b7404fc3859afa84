"""Views: an overlay reads like a plain dict, and a view is point-in-time without a LevelDB snapshot."""

import os
from collections.abc import Iterator
from contextlib import aclosing, closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import kvstore
from kvstore.mvcc import view as view_module
from kvstore.mvcc.keys import INDEX, LATEST, LATEST_END, split_stored
from kvstore.mvcc.view import Overlay, SnapshotView
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.storage.leveldb import compact_range, open_level_db
from kvstore.store import Store
from tests.support.kvstore.helpers import fill

records = st.sampled_from([b"a", b"b", b"c", b"d", b"e", b"f"])
changes = st.lists(st.tuples(records, st.one_of(st.none(), st.sampled_from([b"1", b"2"]))), max_size=6)


@pytest.fixture(scope="module")
def db(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    directory: Path = tmp_path_factory.mktemp("view")
    db = open_level_db(str(directory), create=True)
    yield db
    db.close()


def assert_reads(overlay: Overlay, expected: dict[bytes, bytes]) -> None:
    for start, stop in ((b"a", b"z"), (b"b", b"e"), (b"c", b"c"), (b"c", b"d"), (b"e", b"b")):
        inside = sorted(item for item in expected.items() if start <= item[0] < stop)
        assert list(overlay.items(start, stop)) == inside
        assert list(overlay.keys(start, stop)) == [record for record, _ in inside]
        assert overlay.last(start, stop) == (inside[-1] if inside else None)
    for record in (b"a", b"b", b"c", b"d", b"e", b"f", b"g"):
        assert overlay.get(record) == expected.get(record)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(stored=st.dictionaries(records, st.just(b"0")), first=changes, undone=changes, last=changes)
def test_overlay_against_a_dict(
    db: Any,
    stored: dict[bytes, bytes],
    first: list[tuple[bytes, bytes | None]],
    undone: list[tuple[bytes, bytes | None]],
    last: list[tuple[bytes, bytes | None]],
) -> None:
    for record, _ in list(db.iterator()):
        db.delete(record)
    for record, value in stored.items():
        db.put(record, value)
    overlay = Overlay(db, revision=1)
    expected = dict(stored)
    for step in (first, last):
        for record, value in step:
            overlay.set(record, value)
            expected.pop(record, None)
            if value is not None:
                expected[record] = value
        assert_reads(overlay, expected)
        overlay.begin()
        for record, value in undone:
            overlay.set(record, value)
        list(overlay.items(b"", b"\xff"))  # a scan remembers the order of the keys
        overlay.sub = 1
        overlay.rollback()
        assert (overlay.sub, overlay.revision) == (0, 1)
        assert_reads(overlay, expected)


async def test_merges_keep_one_version_of_a_key_whoever_reads(store: Store) -> None:
    """If neighbouring tables hold two versions, LevelDB may forget the newer one first."""
    value = os.urandom(1024 * 1024)
    fill(store, PutRequest(key=b"k", value=value))
    store.flush()
    async with aclosing(store.backup(1, 1, 0)) as backup:
        await anext(backup)
        with closing(store._view()) as view, closing(store.open_snapshot()) as source:
            chunks = source.chunks(None)
            fill(store, PutRequest(key=b"k", value=b"new"))
            compact_range(store._db, LATEST, LATEST_END)
            assert store._db.approximate_size(LATEST, INDEX) < 1000
            stored = view.get(LATEST + b"k")
            assert stored is not None and split_stored(stored) == (2, value)
            assert value in next(chunks).data
        assert any([value in piece async for piece in backup])


def test_no_module_takes_a_leveldb_snapshot() -> None:
    paths = list(Path(kvstore.__file__).parent.rglob("*.py"))
    assert Path(view_module.__file__) in paths
    for path in paths:
        assert ".snapshot()" not in path.read_text(), path


def test_scans_of_one_view_do_not_disturb_each_other(store: Store) -> None:
    keys = [b"%02d" % i for i in range(20)]
    fill(store, *(PutRequest(key=key) for key in keys))
    with closing(SnapshotView(store._db, store.revision, -1, is_swept=True)) as view:
        fill(store, PutRequest(key=b"00x"))
        pairs = zip(view.keys(LATEST, LATEST_END), view.keys(LATEST + b"05", LATEST + b"15"), strict=False)
        assert [(one[1:], other[1:]) for one, other in pairs] == list(zip(keys, keys[5:15], strict=False))
        assert view.get(LATEST + b"00x") is None
        assert view.last(LATEST, LATEST + b"10") == (LATEST + b"09", view.get(LATEST + b"09"))


async def test_a_scan_backwards_returns_the_same_in_reverse(store: Store) -> None:
    fill(store, *(PutRequest(key=b"%03d" % i) for i in range(300)))
    fill(store, DeleteRangeRequest(key=b"100", range_end=b"200"), DeleteRangeRequest(key=b"250"))
    for start, stop in ((b"", b"~"), (b"050", b"250"), (b"299", b"~"), (b"100", b"200"), (b"2", b"1")):
        forwards = await store.scan(start, stop)
        assert await store.scan(start, stop, backwards=True) == forwards[::-1]
        assert await store.scan(start, stop, 7, backwards=True) == forwards[::-1][:7]
    assert len(await store.scan(b"", b"~")) == 199
