"""Write throttling: gradually slows down applying when storage cannot keep up, to avoid hard stalls.

*Pressure* runs from 0 to 1. It rises with the bytes that are applied while a flush is running, which are held
in memory, and with the level-0 tables that LevelDB has yet to compact. Each written byte costs a delay that
grows without bound as the pressure nears 1. Writers therefore settle at the rate that storage can sustain. A
long compaction slows them down gradually, instead of driving the pressure to 1.

At a pressure of 1 nothing is applied until the flush ends. If it then makes no progress, the member is
stalled (raft.runtime.log_stalls).
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from kvstore.storage.leveldb import LEVEL0_TABLES_MAX

HEADROOM_FLUSHES = 2
HEADROOM_BYTES_MAX = 128 * 1024 * 1024
"""Limit on bytes applied beyond the flush threshold: `HEADROOM_FLUSHES` times the threshold, up to this."""

LEVEL0_COMPACTION_TRIGGER = 4
"""LevelDB starts a compaction at this many level-0 tables."""

HALF_PRESSURE_BYTES_PER_S = 32 * 1024 * 1024
"""Write rate at a pressure of 0.5. The rate is nine times higher at 0.25, and nine times lower at 0.75."""

DELAY_S_MIN = 0.002
"""Shorter delays accumulate, since timers are only exact to a millisecond."""
DELAY_S_MAX = 0.5
"""The longest delay of one group while there is headroom. Reads and renewals wait behind it."""
STEP_S = 0.02
"""Interval for re-measuring the pressure, so that a delay ends as soon as its cause does."""

SEPARATED_WEIGHT = 1 / 4
"""Records whose values go to a value file count towards the flush threshold at this fraction of their size,
since those values use no memtable space and replay quickly. Flushes are best avoided: reads soon cause
LevelDB to compact the new table with all others."""

FLUSH_FREE_SHARE = 64
"""A flush creates a table, and LevelDB compacts a dozen of them at once, also at startup. It rewrites all of
them before it removes any. So a flush is limited to the free disk space divided by this."""
FLUSH_BYTES_MIN = 1024 * 1024
"""Lower bound of the flush size limit. A smaller flush is not worth a sync."""


def flush_pressure(unflushed_bytes: int, flush_bytes: int) -> float:
    return (unflushed_bytes - flush_bytes) / min(HEADROOM_FLUSHES * flush_bytes, HEADROOM_BYTES_MAX)


def merge_pressure(level0_tables: int) -> float:
    """Return the pressure from level-0 tables. It stays below 1, since only a further write reveals that
    compactions have failed."""
    excess = min(level0_tables, LEVEL0_TABLES_MAX) - LEVEL0_COMPACTION_TRIGGER
    return excess / (LEVEL0_TABLES_MAX + 1 - LEVEL0_COMPACTION_TRIGGER)


def merge_progress(path: str) -> int:
    """Return the size of the tables and manifests in `path`, as a progress indicator for LevelDB's background
    thread. All slots count, because an incoming snapshot uses the same thread."""
    total = 0
    with suppress(OSError):  # a file was just removed, or there is no free descriptor
        for file in Path(path).glob("*/*"):
            if file.suffix == ".ldb" or file.name.startswith("MANIFEST"):
                total += file.stat().st_size
    return total


class Backpressure:
    """Converts the current pressure into delays between groups of commands."""

    def __init__(self, pressure: Callable[[], float]) -> None:
        self._pressure = pressure
        self.settled_bytes = 0
        """The written bytes for which applying has already been delayed."""

    def delays(self, written_bytes: int) -> Iterator[float]:
        """Yield the seconds to wait before the next group, given the total of bytes written so far."""
        base_s = (written_bytes - self.settled_bytes) / HALF_PRESSURE_BYTES_PER_S
        waited_s = 0.0
        while (pressure := self._pressure()) > 0:
            step_s = STEP_S
            if pressure < 1:
                delay_s = min(base_s * (pressure / (1 - pressure)) ** 2, DELAY_S_MAX)
                if delay_s < DELAY_S_MIN and not waited_s:
                    return
                step_s = min(delay_s - waited_s, STEP_S)
                if step_s < DELAY_S_MIN:
                    break
            yield step_s
            waited_s += step_s
        self.settled_bytes = written_bytes


class FlushBudget:
    """Counts the bytes that were written since the last flush, to decide when the next flush is due.

    Only the loop's thread counts writes, and only the flushing thread calls `renew`, so no lock is needed.
    """

    def __init__(self, path: str, bytes_max: int) -> None:
        """Limit a flush to `bytes_max`, or less if the disk that holds `path` is nearly full."""
        self._path = path
        self._bytes_max = bytes_max
        self.limit_bytes = self._limit_for_free_space()
        self.written_bytes = 0
        """Total since the store was opened."""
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
        self._discounted_bytes += int(separated_bytes * (1 - SEPARATED_WEIGHT))

    def renew(self, flushed_bytes: int) -> None:
        """Record a flush that began at this value of `weighted_bytes`."""
        self.flushed_bytes = flushed_bytes
        self.limit_bytes = self._limit_for_free_space()

    def _limit_for_free_space(self) -> int:
        try:
            stats = os.statvfs(self._path)
        except OSError:
            return self._bytes_max
        fitting_bytes = stats.f_bavail * stats.f_frsize // FLUSH_FREE_SHARE
        return min(self._bytes_max, max(fitting_bytes, FLUSH_BYTES_MIN))
