"""Consistent views of the store, through which reads and commands access its records.

LevelDB holds a `c` record for the current version of each key, an `r` record for each event, and `k` records
that index the events by key (kvstore.mvcc.keys). A variable named `record` is such a LevelDB key, whereas a
`Record` is a (key, value) pair. The *head* of a value is its beginning, up to the end of the MVCC header.

A `SnapshotView` is a point-in-time view: writes continue concurrently, and a long scan may pause between any
two slices. Commands use an `Overlay`, which combines LevelDB with the changes for its next write batch.

No view takes a LevelDB snapshot, and no other code may, because LevelDB 1.22 then loses deletions. (The fix,
its commit 13e3c4e, is in no release.) A LevelDB compaction that runs while a snapshot is open keeps two
versions of a key, perhaps in two adjacent tables. A later compaction may pick up only the newer version, a
deletion, and drop it, which resurrects the key. Views use iterators instead. An iterator does not affect
compactions: it pins the current tables and memtable until it is closed.

Where possible, views find records through the in-memory index (kvstore.mvcc.known_keys), to avoid iterating
over deleted and overwritten ones. If LevelDB holds only a pointer to a value file (kvstore.mvcc.stubs), they
read the value from that file; `head` and `without_values` skip this read. All reads use `verify_checksums`,
since LevelDB would otherwise return corrupt data as valid.
"""

from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from itertools import chain, islice
from math import inf
from time import perf_counter
from typing import Any, Protocol

from kvstore.mvcc.exact_ranges import ExactRanges
from kvstore.mvcc.keys import (
    EVENT,
    INDEX,
    INDEX_PUT,
    INDEX_TOMBSTONE,
    INDEXED,
    INDEXED_PREFIXES,
    LATEST,
    META_LEASED,
    NO_COMPACTION,
    REVISION_BYTES,
    leased_meta,
    pack_revision,
)
from kvstore.mvcc.range_tombstones import (
    RangeTombstone,
    is_deleted,
    is_lease_index_needed,
    overlapping,
    overlapping_unwritten,
)
from kvstore.mvcc.scans import ALL, SLICE_RECORDS, Record, Scan, filtered, in_slices
from kvstore.mvcc.stubs import STUB_MIN, full_bytes, head_of
from kvstore.slices import SLICE_BYTES

SKIPPED_PER_SLICE_MAX = 256
"""The maximum number of deleted records that a scan skips before it yields to the event loop."""

SEEK_BATCH_MIN = 16
SEEK_BATCH_MAX = 1024
"""Bounds on the number of keys that a scan fetches from the index at once, and then seeks individually."""
SLOW_STEP_S = 100e-6
"""An iterator step that takes this long has skipped hundreds of deleted or overwritten records."""
READ_AHEAD_MAX = 64
"""The maximum batch size for a scan that continues beyond the `needed` records its caller asked for."""

type Expand = Callable[[bytes, bytes], bytes]
"""Converts a record that may be a stub to the form that a view returns."""


class View(Protocol):
    """Read access to the raw records of one state."""

    @property
    def revision(self) -> int:
        """The current revision. Once a txn has written something, this is the revision of that txn."""
        ...

    @property
    def compact_revision(self) -> int: ...

    def get(self, record: bytes) -> bytes | None: ...

    def head(self, record: bytes) -> bytes | None:
        """Like `get`, but the value after a key's header may be missing."""
        ...

    def without_values(self) -> View:
        """Return a view that may omit values, as `head` does. Valid until this one changes or closes."""
        ...

    def scan(self, start: bytes, stop: bytes) -> Scan:
        """Return a scan of the records in [start, stop), as they are stored."""
        ...

    def latest(self, start: bytes, stop: bytes, needed: int = ALL) -> Scan:
        """Return a scan of the live `c` records in [start, stop)."""
        ...

    def count(self, start: bytes, stop: bytes) -> int | None:
        """Return the number of live `c` records in [start, stop); None if that would take a scan."""
        ...

    def has_range_tombstone(self, start: bytes, stop: bytes) -> bool:
        """Whether a range tombstone overlaps [start, stop). `items` and `keys` ignore range tombstones."""
        ...

    def unwritten(self, start: bytes, stop: bytes) -> Sequence[RangeTombstone]:
        """Return the range tombstones in [start, stop) whose per-key tombstones are still being written, in
        revision order. `items`, `keys` and `last` omit the tombstones that are not written yet."""
        ...

    def items(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Like `scan`, but yield individual records, and read value files lazily."""
        ...

    def keys(self, start: bytes, stop: bytes) -> Iterator[bytes]:
        """Like `items`, but yield only the keys."""
        ...

    def last(self, start: bytes, stop: bytes) -> tuple[bytes, bytes] | None:
        """Return the last record in [start, stop), or None."""
        ...


class KnownKeys(Protocol):
    """The in-memory index and cache of a state (kvstore.mvcc.known_keys). `head`, `count` and `records` may
    be used only while it `is_complete`, or within `ExactRanges`."""

    is_complete: bool
    has_overflowed: bool
    size_bytes: int
    changes: int
    """Incremented whenever a record is added or removed."""

    def head(self, record: bytes) -> bytes | None:
        """Return the first 32 bytes of a record's value; None if there is no such record."""
        ...

    def stub(self, record: bytes) -> bytes | None:
        """Return the stub of a `c` record, or None if it has no stub or has not been loaded yet."""
        ...

    def count(self, start: bytes, stop: bytes) -> int: ...

    def records(self, start: bytes, stop: bytes, limit: int, backwards: bool = False) -> list[bytes]:
        """Return the first `limit` records in [start, stop), or the last ones in reverse order."""
        ...

    def read(self, db: Any, record: bytes) -> bytes | None:
        """Return the value of an indexed record in `db`, without reading `db` if possible."""
        ...

    def record_write(self, record: bytes, payload: bytes | None) -> bool:
        """Record a put, or a delete if `payload` is None. Return False if the write is a known no-op."""
        ...

    def add(self, record: bytes, payload: bytes) -> None:
        """Add a record loaded from LevelDB."""
        ...

    def add_stub(self, record: bytes, stub: bytes) -> None:
        """Add a `c` record that is stored as a stub, or update the stub after its value has moved."""
        ...

    def finish_loading(self) -> None: ...


class SnapshotView:
    """A point-in-time view of LevelDB at one revision. Create and use it on the event loop's thread."""

    __slots__ = (
        "_expand",
        "_index_changes",
        "_known_keys",
        "_pin",
        "_reads_files",
        "_released",
        "_scanner",
        "_seeker",
        "compact_revision",
        "is_swept",
        "range_tombstones",
        "revision",
    )

    def __init__(
        self,
        db: Any,
        revision: int,
        compact_revision: int,
        *,
        is_swept: bool,
        range_tombstones: Sequence[RangeTombstone] = (),
        known_keys: KnownKeys | None = None,
        released: Callable[[], None] | None = None,
    ) -> None:
        """Pin the current state of `db`. `released` is called when the view is closed."""
        self._known_keys = known_keys
        self._index_changes = 0 if known_keys is None else known_keys.changes
        # A long scan must not evict hot blocks from the cache.
        self._scanner = db.raw.iterator(verify_checksums=True, fill_cache=False)
        self._seeker = db.raw.raw_iterator(verify_checksums=True)
        self._pin = db.files.pin
        self._expand: Expand = db.resolve_stub
        self._reads_files: bool = db.has_value_files
        self.range_tombstones = range_tombstones
        self._released = released
        self.revision = revision
        self.compact_revision = compact_revision
        self.is_swept = is_swept
        """Whether all history compacted at `compact_revision` has been physically removed."""

    def ignore_index(self) -> None:
        self._known_keys = None

    def _index(self, record: bytes) -> KnownKeys | None:
        """Return the index if it covers `record`, and no keys were added or removed since this view was
        created. The heads in the index may still be newer than the view."""
        known = self._known_keys
        if known is None or not known.is_complete or known.changes != self._index_changes:
            return None
        return known if record.startswith(INDEXED_PREFIXES) else None

    def without_values(self) -> SnapshotView:
        if not self._reads_files:
            return self
        view = copy(self)
        view._expand, view._reads_files = head_of, False
        view._pin = view._released = None
        return view

    def keeping_stubs(self) -> SnapshotView:
        """Return a view that ignores the index and leaves stubs unresolved. Valid until this one closes."""
        view = copy(self)
        view._expand = _keep_stub
        view._pin = view._released = view._known_keys = None
        return view

    def expand(self, record: bytes, value: bytes) -> bytes:
        """Convert a record from `keeping_stubs` to the form that this view returns."""
        return self._expand(record, value)

    def get(self, record: bytes) -> bytes | None:
        value = self._get_raw(record)
        return value if value is None or value < STUB_MIN else self._expand(record, value)

    def head(self, record: bytes) -> bytes | None:
        value = self._get_raw(record)
        return None if value is None else head_of(record, value)

    def record_size(self, record: bytes) -> int:
        """Return the full size of a record, or 0 if it does not exist. Does not read value files."""
        return full_bytes(record, self._get_raw(record) or b"")

    def _get_raw(self, record: bytes) -> bytes | None:
        if (index := self._index(record)) is not None and index.head(record) is None:
            return None
        seeker = self._seeker
        seeker.seek(record)
        if not seeker.valid() or seeker.key() != record:
            return None
        value: bytes = seeker.value()
        if (
            self.range_tombstones
            and record.startswith(LATEST)
            and is_deleted(self.range_tombstones, record, value)
        ):
            return None
        return value

    def latest(self, start: bytes, stop: bytes, needed: int = ALL) -> Scan:
        if not self.has_range_tombstone(start, stop):
            return self.scan(start, stop, needed)
        return self._scan_live(self._items(start, stop), start, stop, needed)

    def latest_backwards(self, start: bytes, stop: bytes, needed: int = ALL) -> Scan:
        """Like `latest`, in reverse order. Call no other method of this view while iterating."""
        return self._scan_live(self._items_backwards(start, stop), start, stop, needed)

    def _scan_live(self, items: Iterator[Record], start: bytes, stop: bytes, needed: int) -> Scan:
        live = _without_deleted(items, overlapping(self.range_tombstones, start, stop), {})
        return in_slices((item and self._expand_item(item) for item in live), needed)

    def count(self, start: bytes, stop: bytes) -> int | None:
        index = self._index(start)
        return None if index is None or self.has_range_tombstone(start, stop) else index.count(start, stop)

    def has_range_tombstone(self, start: bytes, stop: bytes) -> bool:
        return bool(overlapping(self.range_tombstones, start, stop))

    def unwritten(self, start: bytes, stop: bytes) -> Sequence[RangeTombstone]:
        return overlapping_unwritten(self.range_tombstones, start, stop)

    def scan(self, start: bytes, stop: bytes, needed: int = ALL) -> Scan:
        return self._scan_stored(start, stop, self._expand, needed)

    def items(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        return map(self._expand_item, self._items(start, stop))

    def _expand_item(self, item: Record) -> Record:
        return item if item[1] < STUB_MIN else (item[0], self._expand(*item))

    def _items(self, start: bytes, stop: bytes) -> Iterator[Record]:
        return chain.from_iterable(self._scan_stored(start, stop, _keep_stub, needed=1))

    def _scan_stored(self, start: bytes, stop: bytes, expand: Expand, needed: int) -> Scan:
        """Scan LevelDB. In indexed ranges, seek to the first few records directly, then iterate. Go back to
        seeking whenever an iterator step is slow because it skips many dead records."""
        is_indexed, last = _is_indexed(start, stop), stop
        visited = 0
        seeks = seeks_left = SEEK_BATCH_MIN
        while True:
            count_max = (
                min(needed - visited, SLICE_RECORDS) if visited < needed else min(3 * visited, READ_AHEAD_MAX)
            )
            names = []
            if is_indexed and (index := self._index(start)) is not None:
                if not (names := index.records(start, stop, min(count_max, seeks_left) or 1)):
                    return
                [last] = index.records(start, stop, 1, backwards=True)
            if names and seeks_left:
                records, _ = _read_slice(zip(names, map(self._seek, names), strict=True), last, stop, expand)
                seeks_left -= len(records)
            else:
                items = self._iterate_from(names[0] if names else start, count_max)
                records, is_slow = _read_slice(items, last, stop, expand, bool(names))
                if is_slow:
                    seeks = seeks_left = min(2 * seeks, SEEK_BATCH_MAX)
            if not records:
                # plyvel 1.5.1 checks LevelDB's status only after reading another record. Corruption in the
                # very last block looks like an early end, which would silently truncate a copy or hash of the
                # state. This seek repeats the last step and raises the error.
                self._seeker.seek(start)
                return
            reached, visited = records[-1][0], visited + len(records)
            if reached >= stop:
                records.pop()
            if records:
                yield records
            if reached >= last:
                return
            start = reached + b"\x00"

    def _iterate_from(self, start: bytes, count_max: int) -> Iterator[Record]:
        """Return an iterator that is valid until the next call. Each call seeks, so scans may interleave."""
        self._scanner.seek(start)
        return islice(self._scanner, count_max)

    def _items_backwards(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        while _is_indexed(start, stop) and (index := self._index(start)) is not None:
            records = index.records(start, stop, SEEK_BATCH_MIN, backwards=True)
            for record in records:
                yield record, self._seek(record)
            if len(records) < SEEK_BATCH_MIN:
                return
            stop = records[-1]
        yield from _iterate_backwards(self._seeker, start, stop)

    def _seek(self, record: bytes) -> bytes:
        """Return the value of a record that is in the index."""
        seeker = self._seeker
        seeker.seek(record)
        if not seeker.valid() or seeker.key() != record:
            raise AssertionError("an indexed record is missing from LevelDB")
        return seeker.value()  # type: ignore[no-any-return]

    def scan_all(self, after: bytes = b"") -> Scan:
        """Scan all records after the key `after`, to create a replica that can continue with the same log.

        An unfinished large delete may have written tombstones above the current revision
        (kvstore.mvcc.deletes). They are omitted, because the replica applies that delete from the log.
        """
        bound = pack_revision(self.revision + 1, 0)
        families = (EVENT, INDEX)
        for records in self.scan(after + b"\x00" if after else b"", b"\xff"):
            kept = [
                item for item in records if item[0][-REVISION_BYTES:] < bound or item[0][:1] not in families
            ]
            yield from filtered(records, kept)

    def keys(self, start: bytes, stop: bytes) -> Iterator[bytes]:
        return (record for record, _ in self._items(start, stop))

    def last(self, start: bytes, stop: bytes) -> tuple[bytes, bytes] | None:
        item = next(self._items_backwards(start, stop), None)
        return item and self._expand_item(item)

    def close(self) -> None:
        """Release the tables and value files that this view pins. Idempotent."""
        self._pin = None
        self._scanner.close()
        self._seeker.close()
        released, self._released = self._released, None
        if released is not None:
            released()


class Overlay:
    """The state in LevelDB plus the pending changes of the commands that were applied since its last batch.

    `pending` maps each changed record to its new value, or to None if it was deleted. It holds only the
    latest change of each record, and eventually becomes the write batch. `rollback` undoes a txn that fails
    midway, so that no other command sees its partial effects.
    """

    __slots__ = (
        "_exact_ranges",
        "_has_values",
        "_journal",
        "_new_range_tombstones_before",
        "_order",
        "base_revision",
        "committed_bytes",
        "committed_records",
        "compact_revision",
        "db",
        "has_published",
        "known_keys",
        "lease_records",
        "new_range_tombstones",
        "pending",
        "pending_bytes",
        "previous",
        "range_tombstones",
        "sub",
    )

    def __init__(
        self,
        db: Any,
        revision: int,
        compact_revision: int = NO_COMPACTION,
        range_tombstones: Sequence[RangeTombstone] = (),
        known_keys: KnownKeys | None = None,
        exact_ranges: ExactRanges | None = None,
    ) -> None:
        """Create an empty overlay on `db`. Without `known_keys`, every read goes to LevelDB. `exact_ranges`
        lists the ranges in which the index can already be used while it is loading."""
        self._exact_ranges = exact_ranges
        self.db = db
        self._has_values = True
        self.known_keys = known_keys
        self.range_tombstones = range_tombstones
        """Large deletes, including pending ones. The LevelDB records that they cover count as deleted."""
        self.new_range_tombstones: list[RangeTombstone] = []
        self._new_range_tombstones_before = 0
        self.base_revision = revision
        """The revision before the current command. That command writes at `base_revision + 1`."""
        self.sub = 0
        """Number of changes made by the current command, which is also its next sub-revision."""
        self.compact_revision = compact_revision
        """The compact revision after the commands applied so far."""
        self.pending: dict[bytes, bytes | None] = {}
        self.pending_bytes = 0
        """Total size of the values set so far: an upper bound on the values in `pending`."""
        self.previous: dict[bytes, bytes] | None = None
        """Previous versions of some changed keys, by `r` record. None unless a watch requested `prev_kv`."""
        self.committed_records = self.committed_bytes = 0
        """`len(pending)` and `pending_bytes` before the current group of commands was applied."""
        self.lease_records: set[bytes] = set()
        """The pending lease records, which must also be applied to the in-memory `leases.LeaseTable`."""
        self.has_published = False
        """Whether a member's published attributes are among the pending records."""
        self._order: list[bytes] = []
        """Keys of `pending` as of the last scan, sorted lazily. Most overlays never scan, and sorted
        insertion would take quadratic time when a lease with very many keys is revoked."""
        self._journal: list[tuple[bytes, bool, bytes | None]] | None = None

    @property
    def revision(self) -> int:
        return self.base_revision + 1 if self.sub else self.base_revision

    # -- reading ------------------------------------------------------------------------------------

    def without_values(self) -> Overlay:
        if not self.db.has_value_files:
            return self
        view = copy(self)
        view._has_values = False
        return view

    def head(self, record: bytes) -> bytes | None:
        if record in self.pending or not record.startswith(LATEST):
            return self.get(record)
        if self.known_keys is not None and self.known_keys.is_complete:
            value = self.known_keys.head(record)
        else:
            value = self._stored_head(record)
        if self.range_tombstones and value is not None and is_deleted(self.range_tombstones, record, value):
            return None
        return value

    def _stored_head(self, record: bytes) -> bytes | None:
        value = self.db.raw.get(record, verify_checksums=True)
        return None if value is None else head_of(record, value)

    def record_size(self, record: bytes) -> int:
        """Return the full size of a record that has no pending change. Does not read value files."""
        return full_bytes(record, self.db.raw.get(record, b"", verify_checksums=True))

    def get(self, record: bytes) -> bytes | None:
        if record in self.pending:
            return self.pending[record]
        if not self._has_values:
            value = self._stored_head(record)
        elif self.known_keys is not None and record.startswith(INDEXED_PREFIXES):
            value = self.known_keys.read(self.db, record)
        else:
            value = self.db.get(record, verify_checksums=True)
        if self.range_tombstones and value is not None and record.startswith(LATEST):
            return None if is_deleted(self.range_tombstones, record, value) else value
        return value

    def scan(self, start: bytes, stop: bytes) -> Scan:
        return in_slices(self.items(start, stop))

    def latest(self, start: bytes, stop: bytes, needed: int = ALL) -> Scan:
        return in_slices(self.live_items(start, stop), needed)

    def live_items(self, start: bytes, stop: bytes) -> Iterator[Record | None]:
        """Like `latest`, but yield individual records, and None wherever the caller should pause."""
        range_tombstones = overlapping(self.range_tombstones, start, stop)
        items = self.items(start, stop)
        return _without_deleted(items, range_tombstones, self.pending) if range_tombstones else items

    def count(self, start: bytes, stop: bytes) -> int | None:
        index = self._index(start, stop)
        if index is None or self.has_range_tombstone(start, stop):
            return None
        changed = self.pending_in(start, stop)
        added = sum((self.pending[r] is not None) - (index.head(r) is not None) for r in changed)
        return index.count(start, stop) + added

    def has_range_tombstone(self, start: bytes, stop: bytes) -> bool:
        return bool(overlapping(self.range_tombstones, start, stop))

    def unwritten(self, start: bytes, stop: bytes) -> Sequence[RangeTombstone]:
        return overlapping_unwritten(self.range_tombstones, start, stop)

    def items(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        stored = self._scan_stored(start, stop)
        changed = self.pending_in(start, stop)
        return self._merge(stored, changed) if changed else stored

    def _index(self, start: bytes, stop: bytes) -> KnownKeys | None:
        known, exact = self.known_keys, self._exact_ranges
        if known is None or known.has_overflowed or not _is_indexed(start, stop):
            return None
        if known.is_complete or (exact and start.startswith(META_LEASED) and exact.covers(start, stop)):
            return known
        return None

    def _scan_stored(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield LevelDB's records in [start, stop). The sweeper may remove deleted records meanwhile."""
        while (index := self._index(start, stop)) is not None:
            records = index.records(start, stop, SEEK_BATCH_MAX)
            for record in records:
                value = index.read(self.db, record) if self._has_values else self._stored_head(record)
                if value is not None:
                    yield record, value
            if len(records) < SEEK_BATCH_MAX:
                return
            start = records[-1] + b"\x00"
            if index.count(start, stop) > SEEK_BATCH_MAX:  # iterating is faster than that many lookups
                break
        if self._has_values:
            yield from self.db.iterator(start=start, stop=stop, verify_checksums=True)
        else:
            for record, value in self.db.raw.iterator(start=start, stop=stop, verify_checksums=True):
                yield record, head_of(record, value)

    def keys(self, start: bytes, stop: bytes) -> Iterator[bytes]:
        return (record for record, _ in self.items(start, stop))

    def last(self, start: bytes, stop: bytes) -> tuple[bytes, bytes] | None:
        changed = self.pending_in(start, stop)
        with self.db.raw.raw_iterator(verify_checksums=True) as iterator:
            for record, value in _iterate_backwards(iterator, start, stop):
                while changed and changed[-1] > record:
                    newest = changed.pop()
                    pending = self.pending[newest]
                    if pending is not None:
                        return newest, pending
                if record not in self.pending:
                    return record, self.db.resolve_stub(record, value)
                pending = self.pending[record]
                if pending is not None:
                    return record, pending
        for record in reversed(changed):
            pending = self.pending[record]
            if pending is not None:
                return record, pending
        return None

    def _merge(
        self, stored: Iterator[tuple[bytes, bytes]], changed: list[bytes]
    ) -> Iterator[tuple[bytes, bytes]]:
        position = 0
        for record, value in stored:
            while position < len(changed) and changed[position] < record:
                pending = self.pending[changed[position]]
                if pending is not None:
                    yield changed[position], pending
                position += 1
            if position < len(changed) and changed[position] == record:
                continue  # the pending value is yielded below
            yield record, value
        for record in changed[position:]:
            pending = self.pending[record]
            if pending is not None:
                yield record, pending

    def pending_in(self, start: bytes, stop: bytes) -> list[bytes]:
        """Return a new sorted list of the pending records in [start, stop), including deletes."""
        if len(self._order) < len(self.pending):
            self._order += islice(self.pending, len(self._order), None)  # new keys are at the end of a dict
            self._order.sort()  # fast, since the list is mostly sorted
        return self._order[bisect_left(self._order, start) : bisect_left(self._order, stop)]

    # -- writing ------------------------------------------------------------------------------------

    def set(self, record: bytes, value: bytes | None) -> None:
        """Put `record`, or delete it if `value` is None."""
        if self._journal is not None:
            self._journal.append((record, record in self.pending, self.pending.get(record)))
        self.pending[record] = value
        if value is not None:
            self.pending_bytes += len(value)

    def set_lease(self, record: bytes, value: bytes | None) -> None:
        """Like `set`, for the record of a lease or of the lease clock."""
        self.lease_records.add(record)
        self.set(record, value)

    def detach_from_lease(self, lease_id: int, key: bytes) -> None:
        """Remove `key` from this lease's index. If the deferred revocation of an earlier lease with this id
        still needs the entry, keep it: the revocation removes it later."""
        if self.can_detach_from_lease(lease_id, key):
            self.set(leased_meta(lease_id, key), None)

    def can_detach_from_lease(self, lease_id: int, key: bytes) -> bool:
        return not is_lease_index_needed(self.range_tombstones, lease_id, LATEST + key)

    def change(self, latest: bytes, payload: bytes | None, at: bytes, event: bytes, index: bytes) -> None:
        """Put or delete one key at the next sub-revision. This writes its `c` record `latest`, its `event` at
        the packed revision `at`, and its `k` record `index`."""
        self.set(latest, payload)
        self.set(EVENT + at, event)
        self.set(index, INDEX_PUT if payload is not None else INDEX_TOMBSTONE)
        self.sub += 1

    def delete_range(self, tombstone: RangeTombstone) -> None:
        """Add a range tombstone, which hides the LevelDB records in its range."""
        self.new_range_tombstones.append(tombstone)
        self.range_tombstones = (*self.range_tombstones, tombstone)

    def begin(self) -> None:
        """Start journaling changes, so that `rollback` can undo them. `end_command` stops the journal."""
        self._journal = []
        self._new_range_tombstones_before = len(self.new_range_tombstones)

    def end_command(self) -> None:
        """Advance the revision if the command has changed anything."""
        self._journal = None
        if self.sub:
            self.base_revision += 1
            self.sub = 0

    @contextmanager
    def atomically(self) -> Iterator[None]:
        """If the block raises, undo its single-key puts and deletes, even if they span several revisions."""
        pending, revision = self.pending.copy(), self.base_revision
        try:
            yield
        except Exception:
            self.pending.clear()
            self.pending.update(pending)
            self.base_revision, self.sub, self._order = revision, 0, []
            raise

    def rollback(self) -> None:
        assert self._journal is not None, "rollback without begin"
        for record, was_pending, value in reversed(self._journal):
            if was_pending:
                self.pending[record] = value
            else:
                del self.pending[record]
        undone = len(self.new_range_tombstones) - self._new_range_tombstones_before
        if undone:
            del self.new_range_tombstones[-undone:]
            self.range_tombstones = self.range_tombstones[:-undone]
        self._order = []
        self._journal = None
        self.sub = 0


def _is_indexed(start: bytes, stop: bytes) -> bool:
    return any(low <= start and stop <= high for low, high in INDEXED)


def _keep_stub(record: bytes, value: bytes) -> bytes:
    return value


def _read_slice(
    items: Iterable[Record], last: bytes, stop: bytes, expand: Expand, is_timed: bool = False
) -> tuple[list[Record], bool]:
    """Take up to `SLICE_BYTES` of `items`, stopping after the first record >= `last`, and expand those before
    `stop`. If `is_timed`, also stop at a slow step. Return the records, and whether a step was slow."""
    records = []
    left_bytes, deadline_s = SLICE_BYTES, inf
    for item in items:
        record, value = item
        if value >= STUB_MIN and record < stop:
            item = record, value = record, expand(record, value)
            deadline_s = inf  # a value file read does not count as a slow step
        records.append(item)
        left_bytes -= len(record) + len(value)
        if left_bytes <= 0 or record >= last:
            break
        if is_timed:
            if (now_s := perf_counter()) > deadline_s:
                return records, True
            deadline_s = now_s + SLOW_STEP_S
    return records, False


def _without_deleted(
    items: Iterator[tuple[bytes, bytes]],
    range_tombstones: Sequence[RangeTombstone],
    pending: Container[bytes],
) -> Iterator[tuple[bytes, bytes] | None]:
    visited = read_bytes = 0
    for item in items:
        if item[0] in pending or not is_deleted(range_tombstones, *item):
            yield item
            continue
        visited += 1
        read_bytes += len(item[1])
        if visited >= SKIPPED_PER_SLICE_MAX or read_bytes >= SLICE_BYTES:
            visited = read_bytes = 0
            yield None


def _iterate_backwards(iterator: Any, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the stored records in [start, stop) in reverse, using a raw `iterator`.

    plyvel 1.5.1's `iterator(reverse=True)` is unusable: it yields nothing if no record lies at or after
    `stop`.
    """
    iterator.seek(stop)
    if iterator.valid():
        iterator.prev()
    else:
        iterator.seek_to_last()
    while iterator.valid():
        record = iterator.key()
        if not start <= record < stop:
            return
        yield record, iterator.value()
        iterator.prev()
