"""Builds a state from the files of another member (checkpoint.py), and trusts none of them.

The files are written as they arrive. LevelDB then opens them, which verifies the manifest and the WAL, and
moves the writes of the WAL to a table. Finally every block and every value is read with its checksum, so
that the sender's damage is never copied.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from io import FileIO
from pathlib import Path
from typing import Final

from kvstore.snapshots.checkpoint import CHUNK_HEADER, MARKER
from kvstore.storage import leveldb, manifest, migrations, plyvel, slots, verification
from kvstore.storage.database import Database
from kvstore.storage.engine import Engine
from kvstore.storage.errors import StateCorrupt, StateFailed, reason_of
from kvstore.storage.value_files import WRITEBACK_BYTES
from raft import sync_file

_NAME: Final = re.compile(rb"MANIFEST-[0-9]{6,19}|[0-9]{6,19}\.(ldb|log|values)")


class CheckpointBuilder:
    """Implements the sink's Builder."""

    def __init__(self, slot: str, spare_bytes: Callable[[], float]) -> None:
        """`spare_bytes` returns how much may be written to the disk."""
        self._slot = slot
        self._spare_bytes = spare_bytes
        self._left_bytes: int | None = None
        self._file: FileIO | None = None
        self._unsynced_bytes = 0
        self._engine: Engine | None = None

    def write(self, data: bytes) -> None:
        marker, left_bytes, name_bytes = CHUNK_HEADER.unpack_from(data.ljust(CHUNK_HEADER.size, b"\0"))
        name = data[CHUNK_HEADER.size : CHUNK_HEADER.size + name_bytes]
        content = memoryview(data)[CHUNK_HEADER.size + name_bytes :]
        if marker != MARKER or not _NAME.fullmatch(name):
            raise ValueError("a chunk that is no part of a state's file")
        if self._left_bytes is None and left_bytes > self._spare_bytes():
            # Records may fit all the same, since they include no garbage.
            raise StateFailed(self._slot, f"the disk has no space for files of {left_bytes} bytes")
        if self._left_bytes not in (None, left_bytes):
            raise ValueError("a chunk that does not follow the one before")
        self._left_bytes = left_bytes - len(content)
        self._append(os.path.join(self._slot, name.decode()), content)

    def _append(self, path: str, content: memoryview) -> None:
        """Write to a file. Small syncs keep the kernel from writing everything at once, ahead of the log."""
        if self._file is None or self._file.name != path:
            self._end_file()
            self._file = FileIO(path, "x", opener=lambda path, flags: os.open(path, flags, 0o600))
        self._unsynced_bytes += len(content)
        while content:
            content = content[os.write(self._file.fileno(), content) :]
        if self._unsynced_bytes >= WRITEBACK_BYTES:
            sync_file(self._file.fileno(), data_only=True)
            self._unsynced_bytes = 0

    def _end_file(self) -> None:
        file, self._file, self._unsynced_bytes = self._file, None, 0
        if file is not None:
            with file:
                sync_file(file.fileno(), data_only=True)

    def finish(self, should_stop: Callable[[], bool]) -> Database:
        self._end_file()
        if self._left_bytes != 0:
            raise ValueError("its files are incomplete")
        _select_version(self._slot)
        try:
            self._engine = engine = leveldb.open_level_db(self._slot, trusts_wal=True)
            verification.check_table_sizes(engine)
            verification.check_tables_and_values(engine, should_stop)
            database = Database(engine, self._slot)
        except StateCorrupt as error:
            raise ValueError(f"a file is damaged: {error.reason}") from error
        except plyvel.CorruptionError as error:
            raise ValueError(f"a file is damaged: {reason_of(error)}") from error
        migrations.record_repaired(self._slot)
        return database

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        if self._engine is not None:
            self._engine.close()


def _select_version(slot: str) -> None:
    """Make the manifest end with the version whose files have arrived. Raises ValueError if it has none.

    LevelDB writes an edit before it uses the new version, so the sender's manifest may have been ahead of the
    tables that it has pinned.
    """
    names = os.listdir(slot)
    tables, logs = (
        {int(name.removesuffix(suffix)) for name in names if name.endswith(suffix)}
        for suffix in (leveldb.TABLE_SUFFIX, slots.WAL_SUFFIX)
    )
    manifests = [name for name in names if name.startswith(slots.MANIFEST_PREFIX)]
    if len(manifests) != 1:
        raise ValueError(f"it has {len(manifests)} manifests")
    with open(os.path.join(slot, manifests[0]), "r+b") as file:
        ends = [
            each.end for each in manifest.versions(file) if each.tables == tables and each.log_number in logs
        ]
        if not ends:
            raise ValueError("its manifest does not describe its files")
        file.truncate(ends[-1])
    Path(slot, slots.LEVEL_DB_CURRENT).write_text(f"{manifests[0]}\n")
