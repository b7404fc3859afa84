"""Bulk lookup of each event's *predecessor*: the version of the key that the event replaced.

The sweep (kvstore.mvcc.compaction) visits events in revision order, but the history index is sorted by key.
Each event therefore needs a seek in the index, which costs as much as iterating over dozens of records. So
before sweeping a large part of the history, the sweep scans the whole index once. There, each version comes
right after its predecessor, and the scan keeps these (version, predecessor) pairs in memory.

The pairs are only a cache: the scan writes nothing, and the sweep falls back to a seek on a miss. A pair
normally stays valid until the sweep reaches its event, because a put is removed only when the event that
follows it is swept. A pair goes stale if its predecessor is a tombstone, which the sweep removes earlier, or
if a deferred delete later writes a tombstone between the two versions. In both cases the event re-creates the
key, and the sweep never looks up the predecessor of a key's first version.
"""

from collections import defaultdict
from collections.abc import Iterable
from struct import Struct
from typing import Any, Final

from kvstore.mvcc.keys import EVENT, EVENT_END, INDEX, INDEX_END, REVISION_BYTES, SUB_MAX, pack_revision

SCAN_SHARE_MIN = 1 / 8
"""Minimum share of the history to sweep for an index scan to be cheaper than seeks."""
SCAN_SLICE_BYTES = 128 * 1024
"""Index bytes scanned per slice, counting `_RECORD_COST_BYTES` extra per record. About a millisecond."""
PAIRS_BYTES_MAX = 32 * 1024 * 1024
"""Enough for a million pairs. Pairs for later revisions are left to the next scan."""
GROUP_BYTES_MAX = 1024 * 1024
"""A group is unpacked in one step, which takes a few milliseconds at this size. Only large deletes exceed it.
Their remaining predecessors are found by seeks, which run in key order."""

_RECORD_COST_BYTES: Final = 32
_PAIR: Final = Struct(f"{REVISION_BYTES}s{REVISION_BYTES}s")
_GROUP_NAME_BYTES: Final = 7
"""A group holds the pairs of 256 revisions, which share this many leading bytes."""
_LAST_OF_GROUP: Final = pack_revision(255, SUB_MAX)[_GROUP_NAME_BYTES:]


def history_share(db: Any, after: bytes, through: bytes) -> float:
    """Estimate the fraction of the history on disk, in bytes, that lies between two packed revisions."""
    size_bytes: int = db.approximate_size(EVENT + after, EVENT + through)
    total_bytes: int = db.approximate_size(EVENT, EVENT_END)
    return size_bytes / max(total_bytes, 1)


class Predecessors:
    """A cache of predecessors for the events that the sweep visits next. All revisions are in packed form."""

    def __init__(self) -> None:
        self._through = b""
        """The last revision that the current scan covers."""
        self._scan_from = b""
        """The record at which the scan resumes; empty when no scan is running."""
        self._groups: defaultdict[bytes, bytearray] = defaultdict(bytearray)
        """Packed pairs. A dict would take five times the memory."""
        self._size_bytes = 0
        self._unpacked: dict[bytes, bytes] = {}
        """The pairs of the group that the sweep is currently processing."""

    @property
    def is_scanning(self) -> bool:
        return bool(self._scan_from)

    def begin_scan(self, db: Any, swept: bytes, through: bytes) -> bool:
        """Start an index scan for the events from `swept` to `through`, and return True. Return False if the
        previous scan still covers the next events, or if seeking is cheaper."""
        if swept < self._through:
            return False
        self.clear()
        if history_share(db, swept, through) >= SCAN_SHARE_MIN:
            self._through, self._scan_from = through, INDEX
        return self.is_scanning

    def scan_slice(self, db: Any, swept: bytes) -> None:
        """Continue the scan, for the events after `swept`."""
        with db.raw.iterator(
            start=self._scan_from,
            stop=INDEX_END,
            include_value=False,
            verify_checksums=True,
            fill_cache=False,
        ) as records:
            self._scan_from = self._add_pairs(records, swept)
        while self._size_bytes > PAIRS_BYTES_MAX and len(self._groups) > 1:
            self._drop_last_groups()

    def get(self, revision: bytes) -> bytes | None:
        """Return the predecessor of the event at `revision`, if it is known. Call in ascending order."""
        predecessor = self._unpacked.get(revision)
        if predecessor is None and (group := self._groups.pop(revision[:_GROUP_NAME_BYTES], None)):
            self._unpacked = dict(_PAIR.iter_unpack(group))
            return self._unpacked.get(revision)
        return predecessor

    def clear(self) -> None:
        self._through = self._scan_from = b""
        self._groups.clear()
        self._unpacked = {}
        self._size_bytes = 0

    def _add_pairs(self, records: Iterable[bytes], swept: bytes) -> bytes:
        """Add the pairs of one slice of the index. Return the record to resume at; empty after the last."""
        last = last_prefix = b""
        left_bytes = SCAN_SLICE_BYTES
        for record in records:
            prefix = record[:-REVISION_BYTES]
            if prefix == last_prefix and swept < (revision := record[-REVISION_BYTES:]) <= self._through:
                group = self._groups[revision[:_GROUP_NAME_BYTES]]
                if len(group) < GROUP_BYTES_MAX:
                    group += revision + last[-REVISION_BYTES:]
                    self._size_bytes += _PAIR.size
            left_bytes -= len(record) + _RECORD_COST_BYTES
            if left_bytes <= 0 and last:
                return record  # re-read by the next slice, as the next record's predecessor
            last, last_prefix = record, prefix
        return b""

    def _drop_last_groups(self) -> None:
        names = sorted(self._groups)
        kept = len(names) * 7 // 8
        for name in names[kept:]:
            self._size_bytes -= len(self._groups.pop(name))
        self._through = names[kept - 1] + _LAST_OF_GROUP
