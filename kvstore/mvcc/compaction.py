"""The sweep, which physically removes compacted history from disk.

A compaction has two phases. First, the logged command raises the compact revision C on every member, which
immediately makes everything below C unreadable. Each member then removes the records in the background, at
its own pace. This module implements the second phase.

After a finished compaction at C each key still has its newest version <= C, unless that is a tombstone, and
everything above C (etcd's rule). Equivalently, each event at a revision <= C supersedes at most two versions,
whatever C is:

    a put that is not the key's first     the version just before it
    a delete                              the version just before it, and its own tombstone

So one pass over the events in order, up to C, removes exactly the superseded versions. No event is visited
twice, and a live key that is never written costs a compaction nothing. (etcd walks all keys each time.)
A pass over a large part of the history scans the index first, to save seeks (kvstore.mvcc.predecessors).
`swept` is the cursor of the pass. It is written in the same batch as the removals, so after a crash the pass
resumes from the last durable batch. A compaction at a higher C during a pass simply extends the pass.

A read at R >= C is unaffected: whatever an event <= C removes is shadowed by that event. But a watch from C
needs the deletes at C itself. So the cursor also records whether the pass has removed any of them from the
history (`events_begin`), and kvstore.mvcc.kept_deletes keeps a copy of those removed.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from kvstore.mvcc import kept_deletes
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_HEAD_BYTES,
    EVENT_TOMBSTONE,
    META_SWEPT,
    SUB_MAX,
    index_prefix,
    key_of_event,
    pack_revision,
    unpack_event_head,
    unpack_header,
)
from kvstore.mvcc.predecessors import Predecessors
from kvstore.mvcc.stubs import file_bytes

SLICE_EVENTS_MAX = 512
"""Maximum events per slice. The record limit is usually reached first, unless the events create keys."""
SLICE_RECORDS_MAX = 256
"""Maximum records removed per slice: two for each overwrite, and four for each delete. Every two records take
at most one seek, which adds up to 2 ms on a slow machine."""
SLICE_BYTES_MAX = 256 * 1024
"""Maximum event bytes read per slice. At least one event is read, bounded by the request size limit."""
LAST_SLICE_FACTOR = 8
"""The factor by which a slice may grow to avoid stopping in the middle of the compact revision. A cursor
there cannot record that the revision's events are all retained, so a state without kept deletes would have to
refuse watches that start at it."""

NOTHING_SWEPT = pack_revision(0, 0)


class SweptSlice(NamedTuple):
    """The result of one slice of the sweep."""

    swept: bytes
    """The sweep cursor: the packed revision up to which the sweep is done."""
    events: int
    removed: list[bytes]
    """The keys of the removed records."""
    value_bytes: int = 0
    """Approximate size of the removed values, assuming each is as large as its successor. Within one slice,
    these values belong either all to events or all to latest versions."""
    written_bytes: int = 0
    """The size of the key tombstones written. Log replay does not rewrite them, so they do not count towards
    the flush threshold."""
    garbage_bytes: int = 0
    """The size of the removed values that are in value files. `value_bytes` counts only their stubs."""
    begins_scan: bool = False
    """Whether the next slices scan the whole index."""
    has_deletes: bool = False
    """Whether the slice contained deleted keys, which leave deletion markers among the latest versions."""


def swept_end(compact_revision: int) -> bytes:
    """Return the lowest cursor at which the sweep for this compact revision is finished."""
    return NOTHING_SWEPT if compact_revision <= 0 else pack_revision(compact_revision, SUB_MAX - 1)


def swept_end_intact(compact_revision: int) -> bytes:
    """Return the cursor of a finished sweep that has kept all events of the compact revision itself."""
    return NOTHING_SWEPT if compact_revision <= 0 else pack_revision(compact_revision, SUB_MAX)


def events_begin(swept: bytes, compact_revision: int) -> int:
    """Return the oldest revision whose events are all in the history."""
    has_begun = compact_revision > 0 and swept >= pack_revision(compact_revision, 0)
    return compact_revision + (has_begun and swept < swept_end_intact(compact_revision))


def sweep_slice(
    db: Any,
    predecessors: Predecessors,
    swept: bytes,
    compact_revision: int,
    through: bytes = b"",
    *,
    keeps_deletes: bool = False,
) -> SweptSlice:
    """Remove the next few superseded records and advance the cursor, in one atomic batch. Before a long
    sweep, the first slices only fill `predecessors`.

    If given, `through` is the packed revision to stop at, since later key tombstones are still unwritten.
    Call this from the applying thread: a write between the reads here and the batch would be overlooked.
    """
    end = through or swept_end_intact(compact_revision)
    if (scanned := _scan_index_slice(db, predecessors, swept, end)) is not None:
        return scanned
    start, stop = (EVENT + cursor + b"\x00" for cursor in (swept, end))
    with (
        db.raw.iterator(start=start, stop=stop, verify_checksums=True, fill_cache=False) as events,
        db.raw.raw_iterator(verify_checksums=True) as seeker,
    ):
        superseded = _Superseded(seeker, predecessors, swept, compact_revision)
        if superseded.read(events):
            end = superseded.through
        else:
            # plyvel ignores corruption in the very last block (`SnapshotView.items`), which would look like
            # the end of the events. This seek raises the error.
            seeker.seek(EVENT + superseded.through + b"\x00")
            if not through:
                outdated = kept_deletes.outdated(db, compact_revision, SLICE_RECORDS_MAX)
                if len(outdated) == SLICE_RECORDS_MAX:  # defer the events: see LAST_SLICE_FACTOR
                    superseded, end = _Superseded(seeker, predecessors, swept, compact_revision), swept
                elif not superseded.is_intact:
                    end = swept_end(compact_revision)
                superseded.records += outdated
    garbage_bytes = bytes_in_files(db, superseded.records)
    batch = db.write_batch()
    for record in superseded.records:
        batch.delete(record)
    if keeps_deletes and not superseded.removes_put and end != swept_end_intact(compact_revision):
        kept_deletes.keep(db, batch, compact_revision, swept, end, superseded.deletes)
    batch.put(META_SWEPT, end)
    batch.write()
    if end >= swept_end(compact_revision):
        predecessors.clear()
    result = SweptSlice(end, superseded.events, superseded.records, superseded.value_bytes)
    return result._replace(garbage_bytes=garbage_bytes, has_deletes=superseded.has_deletes)


def _scan_index_slice(db: Any, predecessors: Predecessors, swept: bytes, end: bytes) -> SweptSlice | None:
    """Begin or continue a scan of the index, as one slice. Return None if no scan is needed."""
    if predecessors.begin_scan(db, swept, end):
        return SweptSlice(swept, 0, [], begins_scan=True)
    if predecessors.is_scanning:
        predecessors.scan_slice(db, swept)
        return SweptSlice(swept, 0, [])
    return None


def bytes_in_files(db: Any, records: list[bytes]) -> int:
    """Return the number of value file bytes referenced by the events among `records`."""
    if not db.has_value_files:
        return 0
    events = (record for record in records if record.startswith(EVENT))
    return sum(file_bytes(event, db.raw.get(event, b"", verify_checksums=True)) for event in events)


class _Superseded:
    """The records that the events of one slice supersede."""

    def __init__(self, seeker: Any, predecessors: Predecessors, swept: bytes, compact_revision: int) -> None:
        self._seeker = seeker
        self._predecessors = predecessors
        self._compact_start = pack_revision(max(compact_revision, 0), 0)
        self.through = swept
        """The packed revision of the last event that was read."""
        self.events = 0
        self.records: list[bytes] = []
        self.value_bytes = 0
        self.has_deletes = False
        self.is_intact = swept < self._compact_start
        """Whether all events of the compact revision are known to be retained."""
        self.deletes: list[bytes] = []
        """The deletes at the compact revision, in the format that `kept_deletes.keep` expects."""
        self.removes_put = False
        """Whether a put of the compact revision is removed. A nested txn can put and then delete a key."""

    def read(self, events: Iterator[tuple[bytes, bytes]]) -> bool:
        """Collect the records superseded by `events`. Return True if the slice fills up first."""
        for _ in range(LAST_SLICE_FACTOR):
            if not self._read_to_limit(events):
                return False
            if not self.is_intact or self.through < self._compact_start:
                break
        return True

    def _read_to_limit(self, events: Iterator[tuple[bytes, bytes]]) -> bool:
        """Add the records of each event's predecessor. Return whether a limit of a slice was reached."""
        events_max, records_max = self.events + SLICE_EVENTS_MAX, len(self.records) + SLICE_RECORDS_MAX
        read_bytes = 0
        for record, event in events:
            self.through = revision = record[len(EVENT) :]
            self.events += 1
            read_bytes += len(event)
            flags, key_bytes = unpack_event_head(event)
            key_end = EVENT_HEAD_BYTES + key_bytes
            # Version 1 supersedes nothing: if the key existed before, its delete superseded the old version.
            if flags == EVENT_TOMBSTONE or unpack_header(event, key_end)[2] != 1:
                prefix = index_prefix(event[EVENT_HEAD_BYTES:key_end])
                older = self._predecessors.get(revision) or _seek_predecessor(self._seeker, prefix, revision)
                self.records += prefix + older, EVENT + older
                if flags == EVENT_TOMBSTONE:
                    read_bytes += self._add_delete(prefix, revision, event, older)
                else:
                    self.value_bytes += len(event)
            if self.events >= events_max or len(self.records) >= records_max or read_bytes >= SLICE_BYTES_MAX:
                return True
        return False

    def _add_delete(self, prefix: bytes, revision: bytes, tombstone: bytes, predecessor: bytes) -> int:
        """Add the tombstone's own records. Return the size of the version that it deleted."""
        self.records += prefix + revision, EVENT + revision
        self.has_deletes = True
        if revision >= self._compact_start:
            self.is_intact = False
            self.deletes.append(revision + key_of_event(tombstone))
            self.removes_put |= predecessor >= self._compact_start
        self._seeker.seek(EVENT + predecessor)
        deleted_bytes = len(self._seeker.value()) if self._seeker.valid() else 0
        self.value_bytes += deleted_bytes + len(tombstone)
        return deleted_bytes


def _seek_predecessor(index: Any, prefix: bytes, revision: bytes) -> bytes:
    """Return the packed revision of the version before `revision`, of the key with this index prefix."""
    record = prefix + revision
    # Both records exist and are adjacent, so the iterator never has to skip deleted records.
    index.seek(record)
    assert index.valid() and index.key() == record, "an event is not in the index"
    index.prev()
    previous: bytes = index.key() if index.valid() else b""
    assert previous.startswith(prefix), "an event replaced a version that is not in the index"
    return previous[len(prefix) :]
