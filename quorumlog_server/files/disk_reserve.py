"""Reserves free disk space for a member, so that it can always start and clean up.

When less than the reserve is free, new writes are rejected (`kvstore.tasks.space`). Deletes, compactions,
LevelDB's background work and log rotation continue, and may use the reserve.

Other programs may fill the same disk, even while the member is down, so the member also preallocates a
ballast file a third the size of the reserve. LevelDB resumes its merges at startup, and they write before
they delete anything. The member removes the file when it needs the space, and recreates it when it can.
"""

from __future__ import annotations

import logging
import math
import os
import time
from typing import Final

logger = logging.getLogger("quorumlog.serve")

FILE_NAME: Final = "reserve"
_SUBDIRECTORIES: Final = ("log", "state")
"""Parts of a data directory that may be on separate disks."""
_WRITE_BYTES_MAX: Final = 1 << 20
SHORTAGE_WINDOW_S: Final = 20.0
"""How long a shortage counts as recent. This is longer than a member takes to stop after a failed write."""


class DiskReserve:
    """The reserve of one data directory. Every method may raise OSError."""

    def __init__(self, data_dir: str, reserve_bytes: int) -> None:
        self._data_dir = data_dir
        self._path = os.path.join(data_dir, FILE_NAME)
        self._reserve_bytes = reserve_bytes
        self._ballast_bytes = reserve_bytes // 3
        self._last_shortage_s = -math.inf

    def open(self) -> None:
        """Free the space that startup needs."""
        if self._has_ballast and free_bytes(self._data_dir) < self._reserve_bytes // 2:
            self._remove_ballast()

    def free_bytes(self) -> int:
        """Return the free space, not counting the ballast file."""
        return min([free_bytes(self._data_dir), *self._free_on_other_disks()])

    @property
    def start_bytes(self) -> int:
        """The free space that startup may need."""
        return self._ballast_bytes

    def has_space_for_start(self) -> bool:
        return self.free_bytes() >= self.start_bytes

    def has_spare_space(self) -> bool:
        """Return whether the free space exceeds the reserve by at least 25%, so that writes can continue."""
        return self.spare_bytes() >= 0

    def was_short(self) -> bool:
        """Return whether the disk is nearly full now, or was recently measured below the reserve."""
        return not self.has_spare_space() or time.monotonic() - self._last_shortage_s < SHORTAGE_WINDOW_S

    def spare_bytes(self) -> int:
        """Return the free space beyond the reserve and its 25% margin. The result may be negative."""
        return self.free_bytes() - self._reserve_bytes * 5 // 4

    def adjust(self) -> None:
        """Remove the ballast if its space is needed, or create it if it fits."""
        free = free_bytes(self._data_dir)
        if free < self._reserve_bytes:
            self._last_shortage_s = time.monotonic()
        if self._has_ballast and free < self._reserve_bytes // 4:
            self._remove_ballast()
        else:
            self.replenish()

    def replenish(self) -> None:
        """Create the ballast if it is missing and fits."""
        reserve = self._reserve_bytes
        if (
            not self._has_ballast
            and reserve
            and free_bytes(self._data_dir) >= reserve // 2 + self._ballast_bytes
        ):
            self._create_ballast()

    @property
    def _has_ballast(self) -> bool:
        return os.path.exists(self._path)

    def _free_on_other_disks(self) -> list[int]:
        device = os.stat(self._data_dir).st_dev
        paths = [os.path.join(self._data_dir, name) for name in _SUBDIRECTORIES]
        return [free_bytes(path) for path in paths if os.stat(path).st_dev != device]

    def _create_ballast(self) -> None:
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            _allocate(descriptor, self._ballast_bytes)
        except OSError:
            os.unlink(self._path)
            raise
        finally:
            os.close(descriptor)

    def _remove_ballast(self) -> None:
        logger.info("removing %s: its space is needed", self._path)
        os.unlink(self._path)


def _allocate(descriptor: int, size_bytes: int) -> None:
    """Allocate `size_bytes` of disk space to an empty file. Raises OSError."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, size_bytes)
    else:
        while size_bytes:
            size_bytes -= os.write(descriptor, bytes(min(size_bytes, _WRITE_BYTES_MAX)))


def free_bytes(path: str) -> int:
    """Return the bytes available on the disk of `path`. Raises OSError."""
    stats = os.statvfs(path)
    return stats.f_bavail * stats.f_frsize
