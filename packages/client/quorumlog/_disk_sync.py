"""Makes files durable. All syncs of this project go through `sync_file`, except LevelDB's own, and those
of the log's compiled writer on Linux (raft/_file_writer.pyx).

On macOS, fsync only passes the data to the drive, which may lose or reorder it in a power cut. F_FULLFSYNC
also flushes the drive's cache. LevelDB uses it there, too.

`raft` exports both functions. They are defined here so that a command can use them without importing it.
"""

import errno
import fcntl
import os
from typing import Final

_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
_UNSUPPORTED: Final = frozenset({errno.ENOTSUP, errno.ENOTTY, errno.EINVAL})
"""The errors from file systems without F_FULLFSYNC, such as network shares, which fall back to fsync."""


def sync_file(descriptor: int, *, data_only: bool = False) -> None:
    """Make an open file or directory durable. With `data_only`, its timestamps may be lost, which is faster.

    Raises OSError. Never retry: a second sync may report success for data that the first has lost.
    """
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    if data_only and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)  # noqa: TID251
    else:
        os.fsync(descriptor)  # noqa: TID251


def sync_path(path: str | os.PathLike[str]) -> None:
    """Make a file durable, or the names in a directory. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
