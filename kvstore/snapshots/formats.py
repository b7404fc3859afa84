"""Opens a file that is either a quorumlog backup or an etcd snapshot."""

import errno
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import BinaryIO

from kvstore.snapshots.backup import MAGIC, SnapshotReader
from kvstore.snapshots.etcd import bolt
from kvstore.snapshots.etcd.history import History
from kvstore.snapshots.etcd.reader import EtcdReader
from kvstore.snapshots.progress import OnProgress, no_progress

type Reader = SnapshotReader | EtcdReader


def is_from_etcd(file: BinaryIO) -> bool:
    """Return whether `file` has the signature of an etcd database, and rewind it. Raises OSError."""
    file.seek(0)
    start = file.read(bolt.SIGNATURE_BYTES)
    file.seek(0)
    return bolt.has_signature(start) and not start.startswith(MAGIC)


@contextmanager
def open_reader(
    file: BinaryIO, size_bytes: int, *, skip_hash_check: bool = False, on_progress: OnProgress = no_progress
) -> Iterator[Reader]:
    """Yield a reader for the format of `file`. Raises SnapshotUnusable, OSError.

    `skip_hash_check`: accept an etcd database without a hash.
    """
    if not is_from_etcd(file):
        reader = SnapshotReader(file, size_bytes)
        reader.check_end()
        yield reader
        return
    try:
        with closing(History()) as history:
            yield EtcdReader(
                file, size_bytes, history, skip_hash_check=skip_hash_check, on_progress=on_progress
            )
    except sqlite3.OperationalError as error:
        raise OSError(errno.EIO, f"the temporary index in TMPDIR (by default /var/tmp): {error}") from error
