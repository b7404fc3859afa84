"""A store that delays its batches answers like any other, and calls nothing durable that is not."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.server.room import Limit, Room
from kvstore.storage import plyvel
from kvstore.storage.errors import StateFailed
from kvstore.store import Store
from tests.kvstore.files import copy_state
from tests.kvstore.helpers import ask, compact_request, everything, fill, put, sweep_all
from tests.kvstore.transfer import install


@pytest.fixture(autouse=True)
def delayed(store: Store) -> None:
    """LevelDB has the key a, but not yet the key b."""
    store.delays_writes = True
    store.apply([put(1, b"a")], 1)
    store.apply([put(2, b"b")], 2)
    assert sum(store.commits.counts) == 1


def test_a_get_finds_it(store: Store) -> None:
    assert store.get_nowait(b"b") is not None


async def test_a_range_finds_it(store: Store) -> None:
    assert (await ask(store, everything())).count == 2


async def test_the_next_group_finds_it(store: Store) -> None:
    store.apply([put(3, b"b")], 3)
    assert [item.version for item in (await ask(store, everything())).kvs] == [1, 2]


def test_it_takes_its_room_on_a_disk_that_is_nearly_full(store: Store) -> None:
    room = Room(store, count_members=lambda: 1)
    room.update([Limit(10_000, store.written_bytes)], is_short=False)
    assert room.left_bytes() < 10_000


def test_a_flush_returns_the_index_that_a_crash_leaves(store: Store, tmp_path: Path) -> None:
    assert store.flush() == 1
    again = Store(copy_state(store._path, str(tmp_path / "crashed")))
    assert (again.applied_index, again.get_nowait(b"b")) == (1, None)
    again.close()


def test_a_regular_end_keeps_it(store: Store) -> None:
    store.flush()
    store.close()
    again = Store(store._path)
    assert again.applied_index == 2 and again.get_nowait(b"b") is not None
    again.close()


def test_history_is_removed_only_after_its_compaction_is_written(store: Store, tmp_path: Path) -> None:
    fill(store, compact_request(3))
    sweep_all(store)
    store.flush()
    again = Store(copy_state(store._path, str(tmp_path / "crashed")))
    assert again.compact_revision == 3
    again.close()


def test_it_does_not_get_into_the_state_of_another_member(store: Store, other: Store) -> None:
    other.apply([put(9, b"c")], 9)
    install(store, other)
    assert (store.get_nowait(b"b"), store.flush()) == (None, 9)


def test_a_write_that_fails_late_ends_the_store(store: Store) -> None:
    class Full:
        def write_batch(self) -> None:
            raise plyvel.IOError("no space")

    failures: list[Exception] = []
    store.on_failure, store._db = failures.append, Full()
    for _ in range(2):
        with pytest.raises(StateFailed):
            store.get_nowait(b"b")
    assert len(failures) == 1
