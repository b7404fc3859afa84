"""Tracks deletion markers that LevelDB has not compacted away yet.

LevelDB deletes a record by writing a deletion marker, and a scan skips a long run of markers in one blocking
call: a third of a second for a million. A LevelDB compaction drops a marker only if both of these hold:

* No deeper level has records in the same range, since the marker might be shadowing one of them.
* A higher level has data in that range. A compaction merges one level into the next, so the tables of the
  deepest level are never compacted on their own.

The second condition is easy to miss. Events are written in ascending order, so a range of removed events is
never written to again. Markers that reach the deepest level would stay there forever, since even
`compact_range` skips them. After ten million overwrites they would make up half of the state, and a seek to
the first event would take a second. So before `compact_range` is called, `touch` rewrites the first and last
records of the range unchanged. The resulting table spans the range, and is compacted through every level.
"""

from bisect import bisect_left
from typing import Any

from kvstore.mvcc.keys import EVENT, LATEST
from kvstore.mvcc.stubs import FAMILIES

BACKLOG_RECORDS_MAX = 20_000
"""The limit on consecutive markers among the latest versions. A scan takes 6 ms to skip this many."""
HISTORY_BACKLOG_RECORDS_MAX = 50_000
"""The limit for the history (15 ms), which is higher because only rare, slow requests scan it. A compaction
rewrites every table that it touches on each level, and a table holds tens of thousands of these records. With
a lower limit, the same tables would be rewritten repeatedly."""
BACKLOG_BYTES_MAX = 4 * 1024 * 1024
"""Markers contain the key, and take space until they are compacted, even on a full disk. Only long keys reach
this limit first."""
OVERFULL_FACTOR = 4
"""While LevelDB compacts, the sweeper may remove up to this multiple of the limits from the history. Under
sustained writes LevelDB's thread is busy, and a sweeper that waited for it each time would never catch up."""
REMAINDER_FILL_MIN = 1 / 8
"""If a sweep reached the limits at least once, its last, partial range is also compacted, provided that it
has reached this fraction of the limits."""


class RemovedRange:
    """The bounds, count and size of deleted records of one type (*family*) that await compaction."""

    __slots__ = ("count", "high", "is_remainder", "low", "marker_bytes", "size_bytes")

    def __init__(self, record: bytes) -> None:
        self.low = self.high = record
        self.count = self.size_bytes = self.marker_bytes = 0
        self.is_remainder = False

    def add(self, records: list[bytes], value_bytes: int) -> None:
        """Extend the range by `records`, which must be sorted."""
        marker_bytes = sum(map(len, records))
        self.low, self.high = min(self.low, records[0]), max(self.high, records[-1])
        self.count += len(records)
        self.size_bytes += marker_bytes + value_bytes
        self.marker_bytes += marker_bytes

    @property
    def fill(self) -> float:
        """Marker count or size as a fraction of its limit, whichever is higher."""
        records_max = BACKLOG_RECORDS_MAX if self.low[:1] == LATEST else HISTORY_BACKLOG_RECORDS_MAX
        return max(self.count / records_max, self.marker_bytes / BACKLOG_BYTES_MAX)

    @property
    def is_full(self) -> bool:
        """Whether this range is due for compaction."""
        return self.is_remainder or self.fill >= 1

    @property
    def is_overfull(self) -> bool:
        """Whether nothing more may be removed until this range is compacted."""
        return self.fill >= (1 if self.low[:1] == LATEST else OVERFULL_FACTOR)


class DeletionBacklog:
    """The deleted ranges, by family. Use it on the loop's thread, while nothing else writes."""

    def __init__(self, level_db: Any) -> None:
        self._level_db = level_db
        self._open: dict[bytes, RemovedRange] = {}
        self._filled: set[bytes] = set()
        """The families that have reached a limit during the current sweep."""
        self.last_event = EVENT
        """The key of the newest event that was deleted."""

    @property
    def has_full(self) -> bool:
        return any(removed.is_full for removed in self._open.values())

    @property
    def has_overfull(self) -> bool:
        return any(removed.is_overfull for removed in self._open.values())

    def add(self, records: list[bytes], value_bytes: int) -> None:
        """Record that `records` were deleted. `value_bytes`: see `SweptSlice`."""
        remaining = sorted(records)
        while remaining:
            family = remaining[-1][:1]
            first = bisect_left(remaining, family)
            removed = self._open.setdefault(family, RemovedRange(remaining[-1]))
            removed.add(remaining[first:], value_bytes if family in FAMILIES else 0)
            if family == EVENT:
                self.last_event = max(self.last_event, removed.high)
            if removed.is_full:
                self._filled.add(family)
            del remaining[first:]

    def end_sweep(self) -> None:
        for family, removed in self._open.items():
            removed.is_remainder |= family in self._filled and removed.fill >= REMAINDER_FILL_MIN
        self._filled.clear()

    def take_full(self) -> list[RemovedRange]:
        """Remove and return the full ranges, prepared for `compact_range`."""
        full = [self._open.pop(family) for family, removed in list(self._open.items()) if removed.is_full]
        for removed in full:
            touch(self._level_db, removed.low)
            touch(self._level_db, removed.high)
        return full


def touch(level_db: Any, record: bytes) -> None:
    """Rewrite `record` unchanged, or its deletion marker. There must be no concurrent writer."""
    value = level_db.raw.get(record, verify_checksums=True)
    if value is None:
        level_db.delete(record)
    else:
        level_db.put(record, value)
