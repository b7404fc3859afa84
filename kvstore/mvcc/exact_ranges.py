"""Tracks the ranges in which the key index (kvstore.mvcc.known_keys) matches LevelDB while still loading.

Even a scan of an empty range makes LevelDB step over all deleted records up to the next live one. Log replay
runs while the index loads, and may scan a lease's records for each put (`leases.has_keys_outside`), which
would take quadratic time.

The index records every write from the start. So once a LevelDB range has been observed empty, the index is
complete for that range from then on.
"""

from typing import Any, Final

from kvstore.validation import IntervalSet

ADDED_MAX: Final = 65_536
"""The set is cleared after this many ranges (about 10 MB)."""


class ExactRanges:
    """A cache of the key ranges that have been observed empty in LevelDB."""

    def __init__(self, db: Any) -> None:
        self._db = db
        self._ranges, self._range_count = IntervalSet(), 0

    def covers(self, start: bytes, stop: bytes) -> bool:
        """Return whether [start, stop) is empty in LevelDB, or was empty when checked earlier."""
        if self._ranges.covers(start, stop):
            return True
        with self._db.raw.raw_iterator(verify_checksums=True) as iterator:
            iterator.seek(start)
            next_record: bytes = iterator.key() if iterator.valid() else stop
        if self._range_count >= ADDED_MAX:
            self._ranges, self._range_count = IntervalSet(), 0
        self._ranges.add(start, next_record)
        self._range_count += 1
        return stop <= next_record
