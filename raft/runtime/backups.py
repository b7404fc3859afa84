"""The backup file of a ready-made state machine: the chunks of a snapshot.

    "raft backup 1\\n"    the format
    chunks               each with its length in four bytes, big-endian
    32 bytes             the SHA-256 of all that precedes them

The file gets its name only when it is complete and durable.
"""

import errno
import os
import re
import tempfile
from asyncio import to_thread
from collections.abc import Generator, Iterator
from contextlib import suppress
from hashlib import sha256
from typing import BinaryIO, Final

from quorumlog._disk_sync import sync_path
from raft.core.errors import StorageError
from raft.runtime.state_machine import SnapshotSource
from raft.storage.errors import FormatTooNew

FORMAT: Final = 1
_FIRST_LINE: Final = re.compile(rb"raft backup (\d{1,9})\n")
_LENGTH_BYTES: Final = 4
_CHECKSUM_BYTES: Final = 32
_READ_BYTES: Final = 1024 * 1024


def require_new(path: str) -> None:
    """Raise FileExistsError if something has this name."""
    if os.path.lexists(path):
        raise FileExistsError(errno.EEXIST, "a backup overwrites nothing. Choose another name", path)


async def write_backup(source: SnapshotSource, path: str) -> None:
    """Write a snapshot to a new file, one chunk in each turn of the event loop. Raises OSError, and then
    leaves nothing behind."""
    directory, name = os.path.split(path)
    descriptor, partial_path = tempfile.mkstemp(".part", f"{name}.", directory or os.curdir)
    try:
        with open(descriptor, "wb") as file:  # noqa: ASYNC230 - it only wraps the descriptor
            checksum = sha256()
            for data in _framed(source):
                checksum.update(data)
                await to_thread(file.write, data)
            file.write(checksum.digest())
        await to_thread(_publish, partial_path, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(partial_path)


def _framed(source: SnapshotSource) -> Iterator[bytes]:
    yield b"raft backup %d\n" % FORMAT
    for data, _ in source.chunks(None):
        yield len(data).to_bytes(_LENGTH_BYTES) + data


def _publish(partial_path: str, path: str) -> None:
    sync_path(partial_path)
    require_new(path)
    os.rename(partial_path, path)
    sync_path(os.path.dirname(partial_path))


def read_backup(path: str) -> Generator[bytes]:
    """Yield the chunks of a backup, after verifying all of it. Blocks. Raises StorageError, OSError."""
    with open(path, "rb") as file:
        if not (first := _FIRST_LINE.fullmatch(file.readline(32))):
            raise StorageError(f"{path} is not a file of Node.backup, or its beginning is damaged")
        if int(first[1]) > FORMAT:
            raise FormatTooNew(path, int(first[1]), FORMAT)
        end = os.fstat(file.fileno()).st_size - _CHECKSUM_BYTES
        if not _is_intact(file, end):
            raise StorageError(f"the backup {path} is damaged or incomplete. What to do: use another one")
        file.seek(first.end())
        while file.tell() < end:
            yield file.read(int.from_bytes(file.read(_LENGTH_BYTES)))


def _is_intact(file: BinaryIO, end: int) -> bool:
    checksum = sha256()
    file.seek(0)
    for start in range(0, end, _READ_BYTES):
        checksum.update(file.read(min(_READ_BYTES, end - start)))
    return file.read() == checksum.digest()
