"""Historical reads: the keys that existed at a revision, and ordered scans of the history records.

The key tombstones of a deferred delete are written after it has taken effect (kvstore.mvcc.deletes). Until
then, only the range tombstone represents them. This module hides that: `alive_at` and `lookup` ignore a
version that the range tombstone deletes, and `index_records` and `event_records` yield the key tombstones as
if they were already written. To do so, the latter two must scan the affected keys.

kvstore.mvcc.keys describes the records: `c` (current versions), `r` (events) and `k` (events by key).

Every revision after the first has an event, except those that a restore has skipped. Such a *gap* represents
the writes that the old cluster made after the backup, so reads inside it and watches across it are rejected.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.mvcc import kept_deletes
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_HEAD_BYTES,
    HEADER_BYTES,
    INDEX,
    INDEX_END,
    INDEX_PUT,
    INDEX_TOMBSTONE,
    LATEST,
    LATEST_END,
    REVISION_BYTES,
    event_key_for,
    event_payload,
    index_key,
    index_prefix,
    index_prefix_end,
    key_of_event,
    leased_meta,
    pack_revision,
    tombstone_event,
    unpack_header,
    unpack_revision,
)
from kvstore.mvcc.range_tombstones import RangeTombstone, is_deleted_since
from kvstore.mvcc.scans import Record, Scan, flatten_scan, in_slices
from kvstore.mvcc.view import View
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES, Sliced

VERSIONS_WALKED_MAX = 16
"""How many versions of one key a historical read steps over before it seeks instead."""

VERSIONS_CHUNK = 256
"""The number of index records scanned between yield points, which takes about half a millisecond."""

LEASED_CHUNK = 32
"""The number of leased keys processed between yield points. Each takes three reads."""

EVENTS_BYTES = 1024 * 1024
"""The number of bytes after which `events_after` stops at the next revision boundary."""

RESULT_BYTES_MAX = 64 * 1024 * 1024
"""Maximum result size of `events_after`: a few hundred thousand deletes."""

COUNT_CHUNK = 1024
"""Records counted between two yield points."""


class Version(NamedTuple):
    """A key that has history, and its newest version at or below a revision."""

    prefix: bytes
    """The common prefix of its `k` records."""
    record: bytes
    """The version's `k` record; empty if the key has no version that old."""
    flag: bytes

    @property
    def is_put(self) -> bool:
        return bool(self.record) and self.flag != INDEX_TOMBSTONE


def versions_at(view: View, start: bytes, stop: bytes, revision: int) -> Generator[Version | None]:
    """Yield every key with `k` records in [start, stop), in order. None is a yield point, before which all
    earlier keys have been yielded. Unwritten tombstones are ignored."""
    bound = pack_revision(revision + 1, 0)
    visited_records = 0
    while True:
        prefix = newest = flag = b""
        versions = 0
        for record, value in view.items(start, stop):
            visited_records += 1
            if not visited_records % VERSIONS_CHUNK:
                yield None
            if record[:-REVISION_BYTES] != prefix:
                if prefix:
                    yield Version(prefix, newest, flag)
                prefix, newest, versions = record[:-REVISION_BYTES], b"", 0
            versions += 1
            if versions > VERSIONS_WALKED_MAX:  # a hot key: seek in it, and continue after it
                newest, flag = view.last(prefix, prefix + bound) or (b"", b"")
                start = index_prefix_end(prefix)
                break
            if record[-REVISION_BYTES:] < bound:
                newest, flag = record, value
        else:
            start = b""
        if prefix:
            yield Version(prefix, newest, flag)
        if not start:
            return


def index_bounds(start: bytes, stop: bytes) -> tuple[bytes, bytes]:
    """Convert the bounds of a range of `c` records to the bounds of its `k` records."""
    return (
        index_prefix(start[len(LATEST) :]),
        INDEX_END if stop == LATEST_END else index_prefix(stop[len(LATEST) :]),
    )


def alive_at(view: View, start: bytes, stop: bytes, revision: int) -> Iterator[bytes | None]:
    """Yield the `k` record of each key's version as of `revision`, skipping keys that did not exist then.
    `start` and `stop` are bounds of `c` records. None marks a yield point."""
    unwritten = view.unwritten(start, stop)
    for version in versions_at(view, *index_bounds(start, stop), revision):
        if version is None:
            yield None
        elif version.is_put:
            if not (unwritten and _is_deleted_since(view, unwritten, version.record, revision)):
                yield version.record


def _is_deleted_since(
    view: View, unwritten: Sequence[RangeTombstone], index_record: bytes, revision: int
) -> bool:
    main, _ = unpack_revision(index_record, len(index_record) - REVISION_BYTES)
    key = index_key(index_record[:-REVISION_BYTES])
    return is_deleted_since(
        unwritten, LATEST + key, main, revision, lambda: read_payload(view, index_record, key)
    )


def version_at(view: View, key: bytes, revision: int) -> bytes | None:
    """Return the `k` record of a key as of `revision`, or None if it was not alive."""
    prefix = index_prefix(key)
    newest = view.last(prefix, prefix + pack_revision(revision + 1, 0))
    if newest is None or newest[1] == INDEX_TOMBSTONE:
        return None
    latest = LATEST + key
    unwritten = view.unwritten(latest, latest + b"\x00")
    return None if unwritten and _is_deleted_since(view, unwritten, newest[0], revision) else newest[0]


def lookup(view: View, key: bytes, revision: int) -> bytes | None:
    """Return the header and value of a key as of `revision` (0 for the current one), or None."""
    if not revision:
        return view.get(LATEST + key)
    version = version_at(view, key, revision)
    return None if version is None else read_payload(view, version, key)


def read_payload(view: View, index_record: bytes, key: bytes) -> bytes:
    """Return the payload of the version of `key` that a `k` record points to."""
    event = view.get(event_key_for(index_record))
    assert event is not None, "the index points to a missing event"
    return event_payload(event, key)


def versions_with_lease(view: View, deleted: RangeTombstone) -> Generator[Version | None]:
    """Yield the keys in the revoked lease's index, in order, starting at the first unwritten tombstone.

    A version is a put if its key was still attached just before the delete. None marks a yield point.
    """
    view, revision = view.without_values(), deleted.revision - 1
    index_start = leased_meta(deleted.lease_id)
    start, stop = (index_start + bound[len(LATEST) :] for bound in (deleted.unwritten_from, deleted.stop))
    for visited, name in enumerate(view.keys(start, stop), 1):
        key = name[len(index_start) :]
        record = version_at(view, key, revision)
        if record is not None and unpack_header(read_payload(view, record, key))[3] != deleted.lease_id:
            record = None
        yield Version(index_prefix(key), record or b"", INDEX_PUT)
        if visited % LEASED_CHUNK == 0:
            yield None


# -- the records, including tombstones that are not written yet ---------------------------------------------


def event_records(view: View, revision: int, after: int = 0) -> Scan:
    """Scan the `r` records above the revision `after` and up to `revision`."""
    start = EVENT + pack_revision(after + 1, 0)
    for deleted in view.unwritten(LATEST, LATEST_END):
        if deleted.revision > revision:
            break
        if deleted.revision <= after:
            continue
        # Stop at the first unwritten sub-revision. An older state may hold tombstones beyond it, which were
        # written ahead of their revision before a crash.
        yield from view.scan(start, EVENT + pack_revision(deleted.revision, deleted.sub + deleted.count))
        yield from in_slices(_unwritten_events(view, deleted))
        start = EVENT + pack_revision(deleted.revision + 1, 0)
    yield from view.scan(start, EVENT + pack_revision(revision + 1, 0))


def gap_end(view: View, revision: int) -> int:
    """If a restore has skipped `revision`, which must not be compacted, return the revision at which the
    restored cluster began. Otherwise return 0."""
    start, stop = (EVENT + pack_revision(main, 0) for main in (revision, view.revision + 1))
    record = next(iter(view.keys(start, stop)), stop)
    deferred = (t.revision for t in view.unwritten(LATEST, LATEST_END) if t.revision >= revision)
    end: int = min([unpack_revision(record, len(EVENT))[0], *deferred]) - 1
    return end if end > revision else 0


class RevisionSkipped(Exception):
    """A restore skipped the revisions from the requested revision up to `end`."""

    def __init__(self, end: int) -> None:
        super().__init__(end)
        self.end = end


class RevisionTooLarge(Exception):
    """A single revision exceeds the size limit of `events_after`. `records` holds its first events."""

    def __init__(self, revision: int, records: list[Record]) -> None:
        super().__init__(revision)
        self.revision = revision
        self.records = records


def events_after(
    view: View, after: int, is_wanted: Callable[[bytes], object]
) -> Sliced[tuple[list[Record], int]]:
    """Return the next `r` records after revision `after` whose keys satisfy `is_wanted`, and the revision up
    to which the list is complete. A revision is never split, and the list ends before a gap or a revision
    that is too large. Raises RevisionSkipped or RevisionTooLarge if that comes first."""
    if after < view.revision and (end := gap_end(view, after + 1)):
        raise RevisionSkipped(end)
    matches: list[Record] = []
    read_bytes = work_bytes = match_bytes = through = complete_matches = 0
    main = b""
    records = flatten_scan(event_records(view.without_values(), view.revision, after))
    if after < view.compact_revision:
        records = _merge_sorted(records, kept_deletes.events(view))
    for item in records:
        if item is None:
            yield
            continue
        record, event = item
        if not record.startswith(main) or not main:
            revision = unpack_revision(record, len(EVENT))[0]
            if read_bytes >= EVENTS_BYTES or 0 < through < revision - 1:
                return matches, through
            main, through, complete_matches = record[: len(EVENT) + 8], revision, len(matches)
        key = key_of_event(event)
        if (wanted := is_wanted(key)) and len(event) == EVENT_HEAD_BYTES + len(key) + HEADER_BYTES:
            event = view.get(record) or event  # its value is in a file, or empty
        cost = len(event) + RECORD_COST_BYTES
        read_bytes += cost
        work_bytes += cost
        if wanted:
            matches.append((record, event))
            match_bytes += cost
            if match_bytes > RESULT_BYTES_MAX:
                if complete_matches:
                    return matches[:complete_matches], through - 1
                raise RevisionTooLarge(through, matches)
        if work_bytes >= SLICE_BYTES:
            work_bytes = 0
            yield
    return matches, through or view.revision


def index_records(view: View) -> Scan:
    scan = view.scan(INDEX, INDEX_END)
    for deleted in view.unwritten(LATEST, LATEST_END):
        scan = in_slices(_merge_sorted(flatten_scan(scan), _unwritten_index(view, deleted)))
    return scan


def _unwritten_tombstones(view: View, deleted: RangeTombstone) -> Iterator[tuple[bytes, bytes] | None]:
    """Yield the unwritten key tombstones of a range tombstone, each as the key's index prefix and the
    tombstone's packed revision."""
    sub = deleted.sub + deleted.count
    for prefix in _deleted_key_prefixes(view, deleted):
        if prefix is None:
            yield None
        else:
            yield prefix, pack_revision(deleted.revision, sub)
            sub += 1


def _deleted_key_prefixes(view: View, deleted: RangeTombstone) -> Iterator[bytes | None]:
    """Yield the index prefixes of the keys whose tombstones are unwritten."""
    if deleted.lease_id:
        for version in versions_with_lease(view, deleted):
            if version is None or version.is_put:
                yield version and version.prefix
    else:
        for record in alive_at(view, deleted.unwritten_from, deleted.stop, deleted.revision - 1):
            yield record and record[:-REVISION_BYTES]


def _unwritten_events(view: View, deleted: RangeTombstone) -> Iterator[Record | None]:
    for tombstone in _unwritten_tombstones(view, deleted):
        yield None if tombstone is None else (EVENT + tombstone[1], tombstone_event(index_key(tombstone[0])))


def _unwritten_index(view: View, deleted: RangeTombstone) -> Iterator[Record | None]:
    for tombstone in _unwritten_tombstones(view, deleted):
        yield None if tombstone is None else (tombstone[0] + tombstone[1], INDEX_TOMBSTONE)


_END: Final = b"\xff", b""
"""Sorts after every record."""


def _merge_sorted(records: Iterator[Record | None], more: Iterator[Record | None]) -> Iterator[Record | None]:
    next_extra = next(more, _END)
    for record in records:
        if record is not None:
            while next_extra is None or next_extra < record:
                yield next_extra
                next_extra = next(more, _END)
            if next_extra == record:  # an old state may have written the tombstone ahead (`event_records`)
                next_extra = next(more, _END)
        yield record
    while next_extra is not _END:
        yield next_extra
        next_extra = next(more, _END)


def count_all(scan: Scan) -> Sliced[int]:
    count = 0
    for records in scan:
        count += len(records)
        yield
    return count
