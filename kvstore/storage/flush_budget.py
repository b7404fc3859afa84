"""Counts the bytes that were written since the last flush, and says when the next one is due."""

from __future__ import annotations

import os

SEPARATED_WEIGHT = 1 / 4
"""How much records count towards a flush if their values go to a file. They take no room in the memtable, and
are quick to replay. Each flush is costly, since reads soon make LevelDB merge its table with all others."""

FLUSH_FREE_SHARE = 64
"""A flush creates a table, and LevelDB compacts a dozen of them at once, also at startup. It rewrites all of
them before it removes any. So a flush is limited to the free disk space divided by this."""
FLUSH_BYTES_MIN = 1024 * 1024
"""Less is not worth a sync."""


class FlushBudget:
    """Only the loop's thread counts writes, and only the flushing thread calls `renew`: no lock is needed."""

    def __init__(self, path: str, bytes_max: int) -> None:
        """`path` is on the disk of the state."""
        self._path = path
        self._bytes_max = bytes_max
        self.limit_bytes = self._limit_for_free_space()
        self.written_bytes = 0
        """Since the store was opened."""
        self._discounted_bytes = 0
        self.flushed_bytes = 0
        """`weighted_bytes` when the last flush began."""

    @property
    def weighted_bytes(self) -> int:
        return self.written_bytes - self._discounted_bytes

    @property
    def unflushed_bytes(self) -> int:
        return self.weighted_bytes - self.flushed_bytes

    @property
    def is_used_up(self) -> bool:
        return self.written_bytes - self._discounted_bytes - self.flushed_bytes >= self.limit_bytes

    def discount(self, separated_bytes: int) -> None:
        """Count written values less, because they went to a value file."""
        self._discounted_bytes += int(separated_bytes * (1 - SEPARATED_WEIGHT))

    def renew(self, flushed_bytes: int) -> None:
        """Record a flush that began at this value of `weighted_bytes`."""
        self.flushed_bytes = flushed_bytes
        self.limit_bytes = self._limit_for_free_space()

    def _limit_for_free_space(self) -> int:
        try:
            found = os.statvfs(self._path)
        except OSError:
            return self._bytes_max
        fitting = found.f_bavail * found.f_frsize // FLUSH_FREE_SHARE
        return min(self._bytes_max, max(fitting, FLUSH_BYTES_MIN))
