"""Finds, for many events at once, the version that each one has replaced: its *predecessor*.

The sweep (kvstore.mvcc.compaction) visits events in the order of their revisions, but the index is in the
order of keys. So it seeks in the index for each event, which costs as much as stepping over dozens of
records. If a large share of the history is to be swept, it first scans the whole index once, where each
version follows its predecessor, and keeps the pairs in memory.

The pairs are only a cache: the scan writes nothing, and the sweep seeks whatever it does not find here. A
pair normally stays valid until the sweep reaches its event, because a put is removed only when the event that
follows it is swept. A pair goes stale if its predecessor is a tombstone, which removes itself, or if a
deferred delete later writes a tombstone between the two versions. In both cases the event re-creates the key,
and the sweep never looks up the predecessor of a key's first version.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from struct import Struct
from typing import Any, Final

from kvstore import accelerated
from kvstore.mvcc.keys import EVENT, EVENT_END, INDEX, INDEX_END, REVISION_BYTES, SUB_MAX, pack_revision

SCAN_SHARE_MIN = 1 / 8
"""Minimum share of the history to sweep for an index scan to be cheaper than seeks."""
SCAN_SLICE_BYTES = 128 * 1024
"""How much of the index a slice scans, with `_RECORD_COST_BYTES` for each record: about a millisecond."""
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
    """Return the share of the events in LevelDB's tables that lies between two packed revisions, by size."""
    size_bytes: int = db.approximate_size(EVENT + after, EVENT + through)
    whole_bytes: int = db.approximate_size(EVENT, EVENT_END)
    return size_bytes / max(whole_bytes, 1)


class Predecessors:
    """The predecessors of the next events of one state. All revisions here are packed."""

    def __init__(self) -> None:
        self._through = b""
        """The last revision that the current scan covers."""
        self._scan_from = b""
        """The record at which the scan resumes; empty when no scan is running."""
        self._groups: defaultdict[bytes, bytearray] = defaultdict(bytearray)
        """Packed pairs. A dict would take five times the memory."""
        self._size_bytes = 0
        self._unpacked: dict[bytes, bytes] = {}
        """The group that the sweep has reached."""

    @property
    def is_scanning(self) -> bool:
        return bool(self._scan_from)

    def begin_scan(self, db: Any, swept: bytes, through: bytes) -> bool:
        """Begin a scan for the sweep from `swept` to `through`, unless the last one covers the next events,
        or seeks are cheaper. Return whether it has begun."""
        if swept < self._through:
            return False
        self.clear()
        if history_share(db, swept, through) >= SCAN_SHARE_MIN:
            self._through, self._scan_from = through, INDEX
        return self.is_scanning

    def scan_slice(self, db: Any, swept: bytes) -> None:
        """Continue the scan, for the events after `swept`."""
        self._add_pairs(db, swept)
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

    def _add_pairs(self, db: Any, swept: bytes) -> None:
        find = find_pairs if accelerated.sweep is None else accelerated.sweep.find_pairs
        with db.raw.iterator(
            start=self._scan_from,
            stop=INDEX_END,
            include_value=False,
            verify_checksums=True,
            fill_cache=False,
        ) as records:
            added_bytes, self._scan_from = find(
                records, self._groups, swept, self._through, SCAN_SLICE_BYTES, GROUP_BYTES_MAX
            )
        self._size_bytes += added_bytes

    def _drop_last_groups(self) -> None:
        names = sorted(self._groups)
        kept = len(names) * 7 // 8
        for name in names[kept:]:
            self._size_bytes -= len(self._groups.pop(name))
        self._through = names[kept - 1] + _LAST_OF_GROUP


def find_pairs(
    records: Iterable[bytes],
    groups: defaultdict[bytes, bytearray],
    swept: bytes,
    through: bytes,
    left_bytes: int,
    group_bytes_max: int,
) -> tuple[int, bytes]:
    """Add to `groups` the pairs among the next `left_bytes` of the index, for the events after `swept` and up
    to `through`. Return their size, and the record at which to continue, which is empty at the end."""
    last = last_prefix = b""
    added_bytes = 0
    for record in records:
        prefix = record[:-REVISION_BYTES]
        if prefix == last_prefix and swept < (revision := record[-REVISION_BYTES:]) <= through:
            group = groups[revision[:_GROUP_NAME_BYTES]]
            if len(group) < group_bytes_max:
                group += revision + last[-REVISION_BYTES:]
                added_bytes += _PAIR.size
        left_bytes -= len(record) + _RECORD_COST_BYTES
        if left_bytes <= 0 and last:
            return added_bytes, record  # re-read by the next slice, as the next record's predecessor
        last, last_prefix = record, prefix
    return added_bytes, b""
