"""Deleted records that LevelDB has not forgotten yet.

LevelDB deletes a record by writing a marker over it, and a scan steps over a long row of markers in one call:
that takes a third of a second for a million. Markers disappear when LevelDB merges the tables in which they
lie, and only if

    no deeper level has records in the same range        what they cover might lie there
    a higher level has something in this range           a merge goes from one level to the next: the deepest
                                                         tables are never merged by themselves

The second condition is a trap. The events of history are written in ascending order, so nothing is ever
written again where they were removed, and markers that had sunk to the deepest level stayed there forever.
After ten million overwritten keys half of the state was markers, and the first event lay behind a second of
stepping over them. `compact_range` saw no reason to touch them. So before it is asked, `touch` writes the
first and the last record of the range once more, unchanged: a table with these two then lies above the whole
range, and sinks through it.
"""

from __future__ import annotations

from typing import Any

from kvstore.mvcc.keys import LATEST

BACKLOG_RECORDS_MAX = 20_000
"""Markers in a row: 6 ms for a scan."""
HISTORY_BACKLOG_RECORDS_MAX = 50_000
"""The same among versions and events, 15 ms: few requests scan these, and they take long anyway. A merge
rewrites every table that it touches, on each level, and a table holds some tens of thousands of these
records. With a lower limit the same tables would be rewritten again and again."""
BACKLOG_BYTES_MAX = 4 * 1024 * 1024
"""Markers contain the key, and take space until they are merged, also on a full disk. Only long keys reach
this limit first."""


class RemovedRange:
    """What was removed of one family of records since LevelDB merged last, and the range in which it lay."""

    __slots__ = ("count", "high", "low", "marker_bytes", "size_bytes")

    def __init__(self, record: bytes) -> None:
        self.low = self.high = record
        self.count = self.size_bytes = self.marker_bytes = 0

    def add(self, record: bytes, size_bytes: int) -> None:
        if record < self.low:
            self.low = record
        elif record > self.high:
            self.high = record
        self.count += 1
        self.size_bytes += size_bytes
        self.marker_bytes += len(record)

    @property
    def is_full(self) -> bool:
        records_max = BACKLOG_RECORDS_MAX if self.low[:1] == LATEST else HISTORY_BACKLOG_RECORDS_MAX
        return self.count >= records_max or self.marker_bytes >= BACKLOG_BYTES_MAX


class DeletionBacklog:
    """Used on the loop's thread, while nothing else writes."""

    def __init__(self, level_db: Any) -> None:
        self._level_db = level_db
        self._open: dict[bytes, RemovedRange] = {}
        self._full: list[RemovedRange] = []

    @property
    def has_full(self) -> bool:
        """Whether some ranges wait to be merged."""
        return bool(self._full)

    def add(self, record: bytes, size_bytes: int) -> None:
        """Note that `record` was deleted."""
        family = record[:1]
        removed = self._open.get(family)
        if removed is None:
            removed = self._open[family] = RemovedRange(record)
        removed.add(record, size_bytes)
        if removed.is_full:
            self._full.append(self._open.pop(family))

    def take_full(self) -> list[RemovedRange]:
        """Take the ranges that are full, prepared for a merge."""
        full, self._full = self._full, []
        for removed in full:
            touch(self._level_db, removed.low)
            touch(self._level_db, removed.high)
        return full


def touch(level_db: Any, record: bytes) -> None:
    """Write `record` again as it is, deleted or not. Only while nobody else writes."""
    value = level_db.get(record, verify_checksums=True)
    if value is None:
        level_db.delete(record)
    else:
        level_db.put(record, value)
