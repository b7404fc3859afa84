"""A file that is written atomically: it is written as NAME.part, synced, and then renamed.

A crash before the rename leaves NAME unchanged, and the next attempt overwrites NAME.part. After the rename,
NAME is complete; the name is durable once the directory is synced.
"""

import contextlib
import fcntl
import os
from typing import BinaryIO

from quorumlog._disk_sync import sync_file, sync_path
from quorumlog_server.files.scratch import scratch_directory

SUFFIX = ".part"
_SCRATCH_PREFIX = "quorumlog-scratch-"
_WRITE_BACK_BYTES = 4 << 20


class PartFileBusy(OSError):
    """Another process is writing the same file."""


class PartFile:
    """A context manager for one atomic write: write to `file`, and then call `commit`.

    Without `commit` nothing is left behind. Raises OSError.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self.part_path = path + SUFFIX
        descriptor = os.open(self.part_path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise PartFileBusy(f"another process is writing {self.part_path}") from None
            # The previous lock holder may have committed meanwhile, so this could be its finished file.
            if not _is_same_file(self.part_path, descriptor):
                raise PartFileBusy(f"another process has just written {self.part_path}")
            os.fchmod(descriptor, 0o600)  # even if it existed: it holds keys and values
            os.ftruncate(descriptor, 0)
            self.file: BinaryIO = os.fdopen(descriptor, "w+b")
        except BaseException:
            os.close(descriptor)
            raise
        self._is_committed = False
        self._written_back_bytes = 0
        self._scratch = contextlib.ExitStack()

    def __enter__(self) -> PartFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.clean_up()
        with contextlib.suppress(OSError):  # a full disk leaves data in the buffer
            self.file.close()

    def clean_up(self) -> None:
        """Remove everything but a committed file."""
        self._scratch.close()
        if not self._is_committed:
            with contextlib.suppress(OSError):
                os.unlink(self.part_path)

    def scratch_directory(self) -> str:
        """Return an empty directory next to the file. It is removed on exit."""
        parent = os.path.dirname(os.path.abspath(self.path))
        return self._scratch.enter_context(scratch_directory(parent, _SCRATCH_PREFIX))

    def write_back(self) -> None:
        """Flush `file`, and start writing it to the disk, so that `commit` need not wait for all of it."""
        self.file.flush()
        start, end = self._written_back_bytes, self.file.tell()
        if end - start >= _WRITE_BACK_BYTES and hasattr(os, "posix_fadvise"):
            os.posix_fadvise(self.file.fileno(), start, end - start, os.POSIX_FADV_DONTNEED)
            self._written_back_bytes = end

    def commit(self, *, replaces: bool) -> None:
        """Make the content durable, and then the name. Raises FileExistsError if the file exists, unless
        `replaces`."""
        self.file.flush()
        sync_file(self.file.fileno())
        if not replaces and os.path.lexists(self.path):
            raise FileExistsError(f"{self.path} already exists")
        os.rename(self.part_path, self.path)
        self._is_committed = True
        sync_path(os.path.dirname(os.path.abspath(self.path)))


def _is_same_file(path: str, descriptor: int) -> bool:
    try:
        return os.path.samestat(os.stat(path), os.fstat(descriptor))
    except FileNotFoundError:
        return False
