"""A backup that the user named: opens and verifies it, and says what is wrong with it."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, BinaryIO

from quorumlog_cli.commands.exits import UsageError

if TYPE_CHECKING:
    from kvstore.snapshots.backup import SnapshotSummary


def open_backup(path: str) -> BinaryIO:
    """Raises UsageError."""
    try:
        return open(path, "rb")
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror or error}") from None


def check_backup(path: str) -> tuple[SnapshotSummary, int]:
    """Verify a whole backup. Return its summary and the number of live keys. Raises UsageError."""
    with open_backup(path) as file:
        try:
            return read_through(file, path)
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror or error}") from None


def read_through(file: BinaryIO, name: str) -> tuple[SnapshotSummary, int]:
    """Like `check_backup`, for an open file positioned at its start. Raises UsageError, OSError."""
    from kvstore.mvcc.keys import LATEST
    from kvstore.snapshots.backup import SnapshotDamaged, SnapshotReader, SnapshotVersionUnknown

    keys = 0
    try:
        reader = SnapshotReader(file, os.fstat(file.fileno()).st_size)
        for records in reader.chunks():
            keys += sum(key.startswith(LATEST) for key, _ in records)
    except (SnapshotDamaged, SnapshotVersionUnknown) as error:
        raise UsageError(f"{name} is not a usable snapshot: {error}") from None
    return reader.summary, keys


def time_text(time_ms: int) -> str:
    """Return the time in a backup's header, in UTC."""
    try:
        return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time_ms / 1000))
    except (OverflowError, ValueError, OSError):
        return f"{time_ms} ms"
