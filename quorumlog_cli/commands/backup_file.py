"""Opens and verifies a backup file specified by the user."""

from __future__ import annotations

import fcntl
import os
from contextlib import ExitStack
from typing import TYPE_CHECKING, BinaryIO

from quorumlog_cli.console.arguments import reading
from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.console.progress import Progress

if TYPE_CHECKING:
    from kvstore.snapshots.backup import SnapshotSummary


def open_backup(path: str) -> BinaryIO:
    """Open a backup, or an etcd snapshot. Raises UsageError."""
    from kvstore.snapshots.formats import is_from_etcd

    with reading(path), ExitStack() as on_error:
        file = on_error.enter_context(open(path, "rb"))
        if not file.seekable():
            raise UsageError(f"{path} is a pipe or a terminal: save the snapshot to a file first")
        if is_from_etcd(file) and _is_locked(file):
            raise UsageError(f"etcd is using {path}: stop it, or use `etcdctl snapshot save`")
        on_error.pop_all()
        return file


def _is_locked(file: BinaryIO) -> bool:
    """Return whether etcd has locked its database. If not, take a shared lock so that etcd cannot start."""
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:  # other errors come from a file system without locks
        return isinstance(error, BlockingIOError)
    return False


def check_backup(path: str, *, skip_hash_check: bool = False) -> tuple[SnapshotSummary, int]:
    """Verify a whole backup. Return its summary and the number of live keys. Raises UsageError."""
    with open_backup(path) as file, reading(path):
        return verify_backup(file, path, skip_hash_check=skip_hash_check)


def verify_backup(file: BinaryIO, name: str, *, skip_hash_check: bool = False) -> tuple[SnapshotSummary, int]:
    """Verify an open backup. Return its summary and the number of live keys. Raises UsageError, OSError."""
    from kvstore.mvcc.keys import LATEST
    from kvstore.snapshots.backup import SnapshotUnusable
    from kvstore.snapshots.formats import open_reader

    keys, size_bytes = 0, os.fstat(file.fileno()).st_size
    try:
        with (
            Progress() as progress,
            open_reader(
                file, size_bytes, skip_hash_check=skip_hash_check, on_progress=progress.bar
            ) as reader,
        ):
            for records in reader.chunks():
                progress.bar("verifying", reader.fraction_read)
                keys += sum(key.startswith(LATEST) for key, _ in records)
    except SnapshotUnusable as error:
        raise UsageError(f"{name} is not a usable snapshot: {error}") from None
    return reader.summary, keys
