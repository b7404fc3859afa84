"""Transfers a state as its files, so that no record is encoded or decoded (ADR 0056).

A *checkpoint* is the files of a state with their sizes at one moment: the tables, the value files, LevelDB's
manifest and its WAL. All of them are immutable, or only appended to. The sender copies nothing. A view keeps
the tables and value files from being deleted, and a descriptor keeps each WAL readable.

Startup never trusts the WAL, because a power cut may have damaged it (kvstore.storage.leveldb). A
checkpoint's WAL is safe to replay, since it was read from a running member.

    chunk     MARKER (1 byte), total file bytes remaining, including this chunk (8),
              length of the file's name (1), name, the next bytes of that file

All numbers are big endian. The receiver is `CheckpointBuilder`. It may refuse a checkpoint, and the sender
then falls back to records (source.py).
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from io import FileIO
from itertools import islice
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from kvstore.mvcc.view import SnapshotView
from kvstore.storage import leveldb, manifest, migrations, plyvel, slots, value_files, verification
from kvstore.storage.database import Database
from kvstore.storage.engine import Engine
from kvstore.storage.errors import StateCorrupt, StateFailed, reason_of
from kvstore.storage.value_files import WRITEBACK_BYTES
from raft import SNAPSHOT_CHUNK_BYTES, SnapshotChunk, sync_file

MARKER: Final = b"\x40"
"""First byte of a checkpoint chunk. Record chunks begin with their format, which is never this value."""
CHUNK_HEADER: Final = Struct(">cQB")

_POSITION: Final = Struct(">IQ")
"""A file's index in the checkpoint, and an offset in that file."""

_NAME: Final = re.compile(rb"MANIFEST-[0-9]{6,19}|[0-9]{6,19}\.(ldb|log|values)")


class _File(NamedTuple):
    name: str
    size_bytes: int
    opened: FileIO | None = None
    """Open descriptor, for files that the view does not pin."""


class CheckpointSource:
    """Sends the files of a state in chunks. Implements raft's SnapshotSource. Use it on the thread that
    writes the state."""

    def __init__(self, engine: Engine, index: int, open_view: Callable[[], SnapshotView]) -> None:
        """Pin the files, which must contain all changes up to the applied `index`. Raises OSError."""
        self.index = index
        self._slot = engine.name
        self._files: list[_File] = []
        while not self._files:
            with ExitStack() as pins:
                tables = leveldb.table_sizes(engine)
                logs = _open_logs(self._slot, pins)
                pins.callback(open_view().close)
                if leveldb.table_sizes(engine) != tables:
                    continue  # a flush or compaction finished meanwhile, so the view may pin other tables
                self._files = [
                    *(_File(os.path.basename(log.name), os.fstat(log.fileno()).st_size, log) for log in logs),
                    *(_File(leveldb.table_name(number), size) for number, size in tables.items()),
                    *(
                        _File(value_files.file_name(number), size)
                        for number, size in engine.files.sizes.items()
                    ),
                ]
                self._pins = pins.pop_all()

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        """Yield the chunks that follow `after`. Raises OSError."""
        first, offset = _POSITION.unpack(after) if after else (0, 0)
        left_bytes = sum(file.size_bytes for file in self._files[first:]) - offset
        for number, file in islice(enumerate(self._files), first, None):
            while True:  # an empty file still needs a chunk
                data = self._read(file, offset)
                header = CHUNK_HEADER.pack(MARKER, left_bytes, len(file.name)) + file.name.encode()
                left_bytes -= len(data)
                offset = offset + len(data) if offset + len(data) < file.size_bytes else 0
                yield SnapshotChunk(header + data, _POSITION.pack(number if offset else number + 1, offset))
                if not offset:
                    break

    def _read(self, file: _File, offset: int) -> bytes:
        size_bytes = min(SNAPSHOT_CHUNK_BYTES, file.size_bytes - offset)
        with ExitStack() as stack:
            opened = file.opened or stack.enter_context(FileIO(os.path.join(self._slot, file.name)))
            data = os.pread(opened.fileno(), size_bytes, offset)
        if len(data) != size_bytes:
            raise OSError(f"{opened.name} is truncated")
        return data

    def close(self) -> None:
        self._pins.close()


def _open_logs(slot: str, pins: ExitStack) -> list[FileIO]:
    """Open the manifest and the WALs, of which there are two during a flush."""
    logs = []
    for name in sorted(os.listdir(slot)):
        if name.startswith(slots.MANIFEST_PREFIX) or name.endswith(slots.WAL_SUFFIX):
            try:
                logs.append(pins.enter_context(FileIO(os.path.join(slot, name))))
            except FileNotFoundError:
                continue  # deleted by a flush that just finished
    if not logs:
        raise FileNotFoundError(f"{slot} has no manifest")
    return logs


class CheckpointBuilder:
    """Builds a state from the files of another member, and verifies all of them.

    The files are written as they arrive. LevelDB then opens them, which verifies the manifest and the WAL,
    and moves the writes of the WAL to a table. Finally every block and every value is read with its checksum,
    so that the sender's corruption is never copied.
    """

    def __init__(self, slot: str, spare_bytes: Callable[[], float]) -> None:
        """Build in the empty `slot`. `spare_bytes` returns the usable disk space."""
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
            raise ValueError("a chunk does not belong to a state file")
        if self._left_bytes is None and left_bytes > self._spare_bytes():
            # A record transfer may still fit, since it excludes garbage.
            raise StateFailed(self._slot, f"the disk has no space for files of {left_bytes} bytes")
        if self._left_bytes not in (None, left_bytes):
            raise ValueError("a chunk is out of sequence")
        self._left_bytes = left_bytes - len(content)
        self._append(os.path.join(self._slot, name.decode()), content)

    def _append(self, path: str, content: memoryview) -> None:
        """Append to a file. Frequent small syncs prevent a large writeback from delaying the Raft log."""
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
    """Truncate the manifest to the version that matches the received files. Raises ValueError if none does.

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
        ends = [v.end for v in manifest.versions(file) if v.tables == tables and v.log_number in logs]
        if not ends:
            raise ValueError("its manifest does not describe its files")
        file.truncate(ends[-1])
    Path(slot, slots.LEVEL_DB_CURRENT).write_text(f"{manifests[0]}\n")
