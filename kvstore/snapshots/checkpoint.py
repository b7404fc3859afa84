"""Sends a state as its files, so that no record is encoded or decoded (ADR 0056).

A *checkpoint* is the files of a state with their sizes at one moment: the tables, the value files, LevelDB's
manifest and its WAL. All of them are immutable, or only appended to. The sender copies nothing. A view keeps
the tables and value files from being deleted, and a descriptor keeps each WAL readable.

A start never trusts the WAL (kvstore.storage.leveldb). Here it is exact, since no power cut lies between its
writing and its reading.

    chunk     MARKER (1 byte), the bytes of all files that are still to come, with those of this chunk (8),
              length of the file's name (1), name, the next bytes of that file

All numbers are big endian. The receiver is checkpoint_builder.py. It may refuse a checkpoint, and the sender
then falls back to records (source.py).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from io import FileIO
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple

from kvstore.mvcc.view import SnapshotView
from kvstore.storage import leveldb, slots, value_files
from kvstore.storage.engine import Engine
from raft import SNAPSHOT_CHUNK_BYTES, SnapshotChunk

MARKER: Final = b"\x40"
"""A chunk of records begins with their format. No format has this number."""
CHUNK_HEADER: Final = Struct(">cQB")

_POSITION: Final = Struct(">IQ")
"""The number of a file in the checkpoint, and an offset in it."""


class _File(NamedTuple):
    name: str
    size_bytes: int
    opened: FileIO | None = None
    """For a file that the view does not pin."""


class CheckpointSource:
    """Implements raft's SnapshotSource. Use it on the thread that writes the state."""

    def __init__(self, engine: Engine, index: int, open_view: Callable[[], SnapshotView]) -> None:
        """`index`: the applied index, up to which everything is written. Raises OSError."""
        self.index = index
        self._slot = engine.name
        self._files: list[_File] = []
        while not self._files:
            with ExitStack() as pins:
                tables = leveldb.table_sizes(engine)
                logs = _open_logs(self._slot, pins)
                pins.callback(open_view().close)
                if leveldb.table_sizes(engine) != tables:
                    continue  # LevelDB's thread has finished a flush or a merge: the view may pin others
                self._files = [
                    *(_File(os.path.basename(log.name), os.fstat(log.fileno()).st_size, log) for log in logs),
                    *(_File(leveldb.table_name(number), size) for number, size in tables.items()),
                    *(
                        _File(value_files.name_of(number), size)
                        for number, size in engine.files.sizes.items()
                    ),
                ]
                self._pins = pins.pop_all()

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        """Yield the chunks that follow `after`. Raises OSError."""
        first, offset = _POSITION.unpack(after) if after else (0, 0)
        left_bytes = sum(file.size_bytes for file in self._files[first:]) - offset
        for number, file in islice(enumerate(self._files), first, None):
            while True:  # an empty file takes a chunk too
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
                continue  # a flush has just ended
    if not logs:
        raise FileNotFoundError(f"{slot} has no manifest")
    return logs
