"""Deliberate bugs. These tests must find each of them, or they prove nothing.

Most of them change the interface of LevelDB or of the disk and not the code of the store, so they remain
bugs when the store changes.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from kvstore.mvcc.keys import META_POSITION
from kvstore.storage import leveldb, plyvel, slots
from kvstore.storage.collector import Collector
from kvstore.storage.engine import Engine
from tests.powercut.disk import Directory, Inode


class _Database:
    """LevelDB with one bug."""

    def __init__(self, db: Any) -> None:
        self._db = db

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)


class _PositionApart(_Database):
    def write_batch(self, **options: Any) -> Any:
        return _BatchWithoutPosition(self._db, self._db.write_batch(**options))


class _BatchWithoutPosition:
    """A batch that writes its applied index later and separately."""

    def __init__(self, db: Any, batch: Any) -> None:
        self._db = db
        self._batch = batch
        self._position: bytes | None = None

    def put(self, record: bytes, value: bytes) -> None:
        if record == META_POSITION:
            self._position = value
        else:
            self._batch.put(record, value)

    def write(self) -> None:
        self._batch.write()
        if self._position is not None:
            self._db.put(META_POSITION, self._position)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)


def _plant(kind: type[_Database]) -> Callable[[], None]:
    def plant() -> None:
        make: Any = plyvel.DB
        plyvel.DB = lambda *args, **options: kind(make(*args, **options))

    return plant


def _slots_are_not_synced() -> None:
    sync_path = slots.sync_path
    slots.sync_path = lambda path: None if "/slot-0" in path else sync_path(path)


def _nothing_is_flushed() -> None:
    """`flush` returns an applied index without moving any data to a table."""
    leveldb.sync_level_db = lambda level_db: None


def _full_memtable_is_overlooked() -> None:
    Engine._is_memtable_full = lambda self: False


def _values_follow_the_last_sync() -> None:
    Engine._is_memtable_closed = lambda self: False


def _files_are_removed_without_a_flush() -> None:
    init = Collector.__init__
    Collector.__init__ = lambda *args, **options: init(*args, **{**options, "flush": lambda: None})


CHILD: dict[str, Callable[[], None]] = {
    "slot-not-synced": _slots_are_not_synced,
    "flush-without-table": _nothing_is_flushed,
    "position-apart": _plant(_PositionApart),
    "full-memtable-overlooked": _full_memtable_is_overlooked,
    "values-after-last-sync": _values_follow_the_last_sync,
    "removal-without-flush": _files_are_removed_without_a_flush,
}
"""Bugs in the recorded program."""


@contextmanager
def logs_are_kept() -> Iterator[None]:
    """LevelDB replays its own log when the state is opened."""
    delete_logs = leveldb._delete_logs
    leveldb._delete_logs = lambda slot: None
    try:
        yield
    finally:
        leveldb._delete_logs = delete_logs


JUDGE: dict[str, Callable[[], Any]] = {"logs-kept": logs_are_kept}
"""Bugs in the program that opens the state after the power cut."""

DISK: dict[str, Callable[[str, Inode], bool]] = {
    "table-not-synced": lambda path, inode: path.endswith(".ldb"),
    "values-not-synced": lambda path, inode: path.endswith(".values"),
    "manifest-not-synced": lambda path, inode: os.path.basename(path).startswith("MANIFEST"),
    "directory-not-synced": lambda path, inode: isinstance(inode, Directory),
    "switch-not-synced": lambda path, inode: os.path.basename(path) == "state",
}
"""Bugs in the disk: syncs that do nothing, as if the program had forgotten them."""

ALL = (*CHILD, *JUDGE, *DISK)

SCENARIOS = {
    "full-memtable-overlooked": "automatic",
    "values-after-last-sync": "flushes",
    "removal-without-flush": "flushes",
}
"""The scenarios for bugs that one short start does not show."""
