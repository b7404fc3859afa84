"""A file that records the lease id of a process, so that its successor need not wait for that lease to
expire.

After a crash, the servers keep the lease until it expires: they cannot tell a dead process from one that is
partitioned and still working. The kernel of its machine can. It releases the lock on this file when the
process ends, and not before. So whoever gets the lock may revoke the lease.
"""

from __future__ import annotations

import fcntl
import os
from types import TracebackType
from typing import Final

from kvstore.client.errors import RequestRefused

_BYTES_MAX: Final = 32


class LeaseFile:
    """Open for as long as the process may rely on its lease."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = os.fspath(path)
        self._descriptor = -1

    def __enter__(self) -> LeaseFile:
        """Raises OSError, and RequestRefused if another process uses the file."""
        self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._descriptor)
            raise RequestRefused(
                f"somebody uses {self._path} now: give each lock its own",
                code="FAILED_PRECONDITION",
            ) from None
        return self

    def read(self) -> int:
        """Return the lease id of the previous process; 0 if there is none. Raises ValueError if the file
        contains something else."""
        text = os.pread(self._descriptor, _BYTES_MAX, 0)
        try:
            return int(text, 16) if text else 0
        except ValueError:
            raise ValueError(f"{self._path} does not contain a lease: give another file") from None

    def write(self, lease_id: int) -> None:
        self.forget()
        os.pwrite(self._descriptor, b"%x" % lease_id, 0)

    def forget(self) -> None:
        """Clear the file, so that the next process waits for the lease to expire: somebody may still rely on
        it."""
        os.ftruncate(self._descriptor, 0)

    def __exit__(
        self,
        exception_type: type[BaseException] | None,
        exception: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        os.close(self._descriptor)
