"""A reader of an old state pins its tables. On a full disk, that space is needed."""

import asyncio
import os
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

import kvstore.state
from kvstore.errors import ApiError
from kvstore.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest
from kvstore.storage import sweeper
from kvstore.store import Store
from tests.support.kvstore.helpers import fill, until


async def test_a_full_disk_ends_backups(store: Store) -> None:
    """They would pin the data that is deleted to free space."""
    fill(store, *(PutRequest(key=b"%d" % i, value=bytes(200_000)) for i in range(20)))
    backup = store.backup(1, 2, 3)
    await anext(backup)
    store.report_space(is_short=True)
    assert await anext(backup) is not None
    store.report_space(is_short=True, is_critical=True)
    assert not store._database._views
    with pytest.raises(ApiError, match="the backup is incomplete"):
        await anext(backup)
    store.report_space(is_short=False)
    assert [piece async for piece in store.backup(1, 2, 3)]


async def test_a_full_disk_ends_hashes(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those that members compare, and those that clients ask for."""

    def never_ends(*_: object) -> Iterator[None]:
        while True:
            yield

    fill(store, PutRequest(key=b"a"))
    with monkeypatch.context() as endless:
        for name in ("hash_all", "hash_revisions"):
            endless.setattr(kvstore.state, name, never_ends)
        hashes = [
            store.hash_in_background(),
            *(asyncio.create_task(work) for work in (store.hash_all(), store.hash_revisions(0))),
        ]
        await until(lambda: len(store._full_scans) == 3)
        store.report_space(is_short=True, is_critical=True)
        assert not store._database._views
        for each in hashes:
            with pytest.raises(ApiError, match="hashing was aborted"):
                await each
    store.report_space(is_short=False)
    assert await store.hash_in_background() == (await store.hash_all())[0]


async def test_on_a_full_disk_the_tables_of_a_reader_go_when_it_leaves(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing else is written then, and LevelDB would keep them."""
    monkeypatch.setattr(sweeper, "FORCED_FLUSH_INTERVAL_S", 0.0)
    fill(store, *(PutRequest(key=b"%d" % i, value=os.urandom(100_000)) for i in range(30)))
    store.flush()
    store.start()
    view = store._view()
    store.report_space(is_short=True)
    fill(store, DeleteRangeRequest(key=b"0", range_end=b"a"))
    fill(store, CompactionRequest(revision=store.revision))
    await store.wait_swept(store.revision)
    await until(lambda: store._sweeper._is_done() and not store._sweeper._is_reclaiming)
    store._db.compact_range()
    assert store.size_bytes() > 6_000_000
    view.close()
    with monkeypatch.context() as full:
        full.setattr(sweeper, "disk_usage", lambda _: SimpleNamespace(free=0))
        full.setattr(store._sweeper, "_sync", None)  # it would fail, and end the member
        store._sweeper._flush_obsolete_files()
    store.report_space(is_short=True)
    await until(lambda: store.size_bytes() < 1_000_000)
