"""Reserves free disk space for a member, so that it can always start and clean up.

When less than the reserve is free, new writes are rejected (`kvstore.tasks.space`). Deletes, compactions,
LevelDB's background work and log rotation continue, and may use the reserve.

Other programs may fill the same disk, even while the member is down, so the member also preallocates a
ballast file with the space that a start needs: LevelDB resumes its merges then, and they write before they
delete anything. The file follows that need, up to a third of the reserve. The member removes it when it needs
the space, and recreates it when it can.
"""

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
_START_BYTES_MIN: Final = 8 << 20
"""What a start needs besides the merges: for the log, LevelDB's manifest, and the writes of a measurement."""
_STEP_BYTES: Final = 4 << 20
_AMPLE_RESERVES: Final = 5
"""With less free space than this many reserves, the ballast has its full size. It would otherwise take and
return the room that writes are counting on."""
SHORTAGE_WINDOW_S: Final = 20.0
"""How long a shortage counts as recent. This is longer than a member takes to stop after a failed write."""


class DiskReserve:
    """The reserve of one data directory. Every method may raise OSError."""

    def __init__(self, data_dir: str, reserve_bytes: int) -> None:
        self._data_dir = data_dir
        self._path = os.path.join(data_dir, FILE_NAME)
        self._reserve_bytes = reserve_bytes
        self._ballast_bytes_max = reserve_bytes // 3
        self.start_bytes = self._ballast_bytes_max
        """The free space that startup may need."""
        self._is_idle = False
        self._last_shortage_s = -math.inf

    def open(self) -> None:
        """Free the space that startup needs. The ballast's size tells how much that is."""
        if held_bytes := self._held_bytes:
            self.start_bytes = min(held_bytes, self.start_bytes)
            if free_bytes(self._data_dir) < self._reserve_bytes // 2:
                self._remove_ballast()

    def free_bytes(self) -> int:
        """Return the free space, not counting the ballast file."""
        return min([free_bytes(self._data_dir), *self._free_on_other_disks()])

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

    def expect_merge(self, merge_bytes: int) -> None:
        """Record the space that the state needs for its next flush and merge. Call this periodically."""
        start_bytes = min(merge_bytes + _START_BYTES_MIN, self._ballast_bytes_max)
        self._is_idle, self.start_bytes = start_bytes == self.start_bytes, start_bytes

    def adjust(self) -> None:
        """Remove the ballast if its space is needed, or else bring it to its size."""
        free = free_bytes(self._data_dir)
        if free < self._reserve_bytes:
            self._last_shortage_s = time.monotonic()
        if self._held_bytes and free < self._reserve_bytes // 4:
            self._remove_ballast()
        else:
            self.replenish()

    def replenish(self) -> None:
        """Create or enlarge the ballast if that fits. Shrink it only while nothing is written, since the need
        rises and falls with each flush."""
        free, held = free_bytes(self._data_dir), self._held_bytes
        wanted = self._ballast_bytes_max
        if free + held >= _AMPLE_RESERVES * self._reserve_bytes:
            wanted = min(wanted, math.ceil(self.start_bytes / _STEP_BYTES) * _STEP_BYTES)
        if wanted > held and free >= self._reserve_bytes // 2 + wanted - held:
            self._enlarge_ballast(held, wanted)
        elif wanted < held and self._is_idle:
            os.truncate(self._path, wanted)

    @property
    def _held_bytes(self) -> int:
        try:
            return os.path.getsize(self._path)
        except FileNotFoundError, NotADirectoryError:
            return 0

    def _free_on_other_disks(self) -> list[int]:
        device = os.stat(self._data_dir).st_dev
        paths = [os.path.join(self._data_dir, name) for name in _SUBDIRECTORIES]
        return [free_bytes(path) for path in paths if os.stat(path).st_dev != device]

    def _enlarge_ballast(self, held_bytes: int, size_bytes: int) -> None:
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            _allocate(descriptor, held_bytes, size_bytes - held_bytes)
        except OSError:
            os.ftruncate(descriptor, held_bytes)
            raise
        finally:
            os.close(descriptor)

    def _remove_ballast(self) -> None:
        logger.info("removing %s: its space is needed", self._path)
        os.unlink(self._path)


def _allocate(descriptor: int, end: int, size_bytes: int) -> None:
    """Allocate `size_bytes` more disk space to a file that ends at `end`. Raises OSError."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, end, size_bytes)
    else:
        os.lseek(descriptor, end, os.SEEK_SET)
        while size_bytes:
            size_bytes -= os.write(descriptor, bytes(min(size_bytes, _WRITE_BYTES_MAX)))


def free_bytes(path: str) -> int:
    """Return the bytes available on the disk of `path`. Raises OSError."""
    stats = os.statvfs(path)
    return stats.f_bavail * stats.f_frsize
