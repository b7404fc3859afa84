"""Builds a state from the records of another member (source.py).

Records arrive in key order, except for the latest versions of large values (shared_values.py), of which
LevelDB gets only pointers. So its tables need little compaction, and a small memtable is enough. At the end
the state is flushed, closed, and reopened as at a start, and its records are counted.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.mvcc.keys import FORMAT, FORMAT_WITH_VALUE_FILES
from kvstore.snapshots.chunks import ChunkDecoder, position_of
from kvstore.snapshots.record_checks import RecordChecks
from kvstore.snapshots.shared_values import unshare_values
from kvstore.storage import leveldb, migrations
from kvstore.storage.database import Database
from kvstore.storage.errors import StateFailed, StateWorkStopped

MEMTABLE_BYTES_MAX: Final = 8 * 1024 * 1024

_COUNTED_AT_ONCE: Final = 4096


class RecordBuilder:
    """Implements the sink's Builder."""

    def __init__(self, slot: str) -> None:
        """Raises StateError."""
        self._slot = slot
        self._checks = RecordChecks()
        self._chunks = ChunkDecoder()
        self._engine = leveldb.open_level_db(slot, create=True, memtable_bytes_max=MEMTABLE_BYTES_MAX)

    def write(self, data: bytes) -> None:
        checks = self._checks
        position, records = self._chunks.unpack(data)
        if position != (position_of(checks.last) if checks.count else b""):
            raise ValueError("a chunk that does not follow the one before")
        state_format = self._chunks.state_format
        shared = unshare_values(records) if state_format == FORMAT_WITH_VALUE_FILES else []
        checks.check(records)
        checks.check_shared(shared)
        leveldb.bulk_load(self._engine, shared + records, state_format)

    def finish(self, should_stop: Callable[[], bool]) -> Database:
        self._checks.end()
        leveldb.sync_level_db(self._engine)
        self._engine.close()
        self._engine = leveldb.open_level_db(self._slot)
        database = Database(self._engine, self._slot)
        if database.facts.format != max(self._chunks.state_format, FORMAT):
            raise ValueError("its chunks and its state have different formats")
        self._count(should_stop)
        if self._checks.agree_on_keys:
            migrations.record_repaired(self._slot)
        else:
            database.repair_state(should_stop)
        return database

    def _count(self, should_stop: Callable[[], bool]) -> None:
        found = 0
        # plyvel may mistake corruption in the last block for the end. The count detects that too.
        with self._engine.iterator(include_value=False, verify_checksums=True, fill_cache=False) as records:
            for _ in records:
                found += 1
                if found % _COUNTED_AT_ONCE == 0 and should_stop():
                    raise StateWorkStopped(self._slot)
        if found != self._checks.count:
            raise StateFailed(
                self._slot, f"{self._checks.count} records were written, but {found} were read back"
            )

    def close(self) -> None:
        self._engine.close()
