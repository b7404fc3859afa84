"""Applies DeleteRange requests, from a single key up to millions of keys.

For each key, a delete writes a tombstone (the `r` and `k` records) and removes the latest version (`c`). A
large delete does not fit into one batch or one iteration of the event loop, but must appear atomic. So one
batch, the *switch*, writes the new revision, the applied index and a range tombstone
(kvstore.mvcc.range_tombstones). Which work comes before the switch depends on what the response needs:

    in a txn, or with prev_kv: the response depends on every key, so later commands wait
      1  count        the live keys in the range, in slices; only this step can fail
      2  tombstones   in slices, at the next revision, which readers cannot see yet
      3  switch       the batch
      4  removal      of the deleted records, in slices, in the background; finally of the range tombstone

    any other delete is deferred: later commands are applied without waiting
      1  search       for a few live keys, to determine whether the delete is large
      2  switch       the batch; the range tombstone records that its key tombstones are unwritten
      3  tombstones   in slices, in the background; the receiving member counts them for its response
      4  removal      as above

Revoking a lease with many keys is deferred too. Its range tombstone covers only the keys attached to that
lease, which are found through the lease's key index (kvstore.mvcc.leases).

A crash before the switch leaves at most some tombstones above the current revision. Replaying the command
writes the same tombstones at the same sub-revisions: it starts with an empty overlay (`Store.apply_sliced`),
so the numbering does not depend on how commands were grouped. After the switch the delete has taken effect.
Reads of `c` check the range tombstones until the removal is finished, historical reads check those with
unwritten key tombstones, and after a crash the background work resumes where it stopped.

The history index determines which keys a deferred delete has deleted: those that were live just below its
revision. The latest versions cannot be used for this, since they keep changing. So compacted history is swept
only up to the first unwritten key tombstone, which preserves the version of each key that was live then.

Tombstones take up to twice the space of the keys, and a compaction that covers the delete removes them again,
along with the versions that they deleted. So if a compaction already covers a deferred delete, step 3 writes
no tombstones and only removes those versions. While the disk is full, step 3 waits for such a compaction or
for free space. The resulting state is the same as if each tombstone had been written and removed at once.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Any

from kvstore.mvcc import kept_deletes
from kvstore.mvcc.compaction import SweptSlice, bytes_in_files
from kvstore.mvcc.history import (
    Version,
    count_all,
    index_bounds,
    version_at,
    versions_at,
    versions_with_lease,
)
from kvstore.mvcc.keys import (
    EVENT,
    HEADER_BYTES,
    INDEX_TOMBSTONE,
    LATEST,
    META_SWEPT,
    NO_COMPACTION,
    Span,
    event_key_for,
    index_key,
    index_prefix,
    key_of_event,
    leased_meta,
    pack_revision,
    request_span,
    tombstone_event,
    unpack_header,
)
from kvstore.mvcc.range_tombstones import RangeTombstone, is_deleted, is_lease_index_needed, overlapping
from kvstore.mvcc.ranges import ITEM_BYTES, Budget, fill_kv
from kvstore.mvcc.view import Overlay, SnapshotView, View
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, DeleteRangeResponse
from kvstore.results import DeferredDelete
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES, Sliced

LARGE_DELETE_KEYS = 512
"""Deletes of more keys than this use a range tombstone. Not configurable: all members must agree on it."""

SEARCHED_BYTES_MAX = 1024 * 1024
"""Deletes of more bytes than this use a range tombstone too, to avoid reading all values."""

SLICE_KEYS_MAX = 128
"""Maximum keys per slice. Each key has two records."""
SLICE_BYTES_MAX = 256 * 1024

TOMBSTONE_BYTES = 48
"""The overhead of the two records of a key tombstone, besides the key."""

SCANNED_EVENTS_MAX = 4096
"""Maximum number of events to scan for live keys under the newest range tombstone. With more events, the
range itself is scanned, deleted records included."""


# -- applying a delete --------------------------------------------------------------------------------------


def delete(state: Overlay, request: DeleteRangeRequest) -> Sliced[DeleteRangeResponse | DeferredDelete]:
    """Apply a standalone delete (not part of a txn)."""
    response = DeleteRangeResponse()
    span = request_span(request.key, request.range_end)
    if span.end is None or span.is_empty or request.prev_kv:
        yield from delete_range(state, request, response)
        return response
    start, stop = span.latest()
    live_records = yield from _find_small_delete(state, start, stop)
    if live_records is None:
        revision = state.base_revision + 1
        state.delete_range(RangeTombstone(start, stop, revision, 0, is_deferred=True, unwritten_from=start))
        state.sub += 1
        return DeferredDelete(revision)
    delete_keys(state, [record[len(LATEST) :] for record in live_records])
    response.deleted = len(live_records)
    response.header.revision = state.revision
    return response


def delete_range(
    state: Overlay,
    request: DeleteRangeRequest,
    response: DeleteRangeResponse,
    budget: Budget | None = None,
) -> Sliced[None]:
    """Apply a delete of one key or of a range, and fill in `response`.

    Raises RESPONSE_TOO_LARGE, in which case nothing has changed.
    """
    span = request_span(request.key, request.range_end)
    keys: list[bytes] = []
    count = 0
    budget = budget or Budget()
    if span.end is None:
        payload = (state.get if request.prev_kv else state.head)(LATEST + span.key)
        if payload is not None:
            count = 1
            keys.append(span.key)
            if request.prev_kv:
                budget.charge(len(span.key) + len(payload) + ITEM_BYTES)
                fill_kv(response.prev_kvs.add(), span.key, payload)
    elif not span.is_empty:
        work_bytes = 0
        for item in (state if request.prev_kv else state.without_values()).live_items(*span.latest()):
            if item is None:
                yield
                continue
            record, payload = item
            count += 1
            work_bytes += len(payload) + RECORD_COST_BYTES
            if request.prev_kv:
                budget.charge(len(record) + len(payload) + ITEM_BYTES)
                fill_kv(response.prev_kvs.add(), record[1:], payload)
            if count <= LARGE_DELETE_KEYS:
                keys.append(record[1:])
            if work_bytes >= SLICE_BYTES:
                work_bytes = 0
                yield
    if count > LARGE_DELETE_KEYS:
        _delete_many(state, span, count)
    else:
        delete_keys(state, keys)
    response.deleted = count
    response.header.revision = state.revision


def delete_keys(state: Overlay, keys: Iterable[bytes]) -> None:
    revision = state.base_revision + 1
    for key in keys:
        payload = state.head(LATEST + key)
        if payload is not None and (lease_id := unpack_header(payload)[3]):
            state.detach_from_lease(lease_id, key)
        position = pack_revision(revision, state.sub)
        state.change(LATEST + key, None, position, tombstone_event(key), index_prefix(key) + position)


def delete_leased(state: Overlay, lease_id: int, first: bytes) -> None:
    """Delete all keys attached to a lease, starting at `first`, as the only change of a revision. None of
    them may be pending."""
    index_start = leased_meta(lease_id)
    last = state.last(index_start, index_start[:-1] + b"0")  # "0" follows "/"
    assert last is not None, "the lease's key index is unexpectedly empty"
    start, stop = LATEST + first, LATEST + last[0][len(index_start) :] + b"\x00"
    revision = state.base_revision + 1
    state.delete_range(
        RangeTombstone(start, stop, revision, 0, is_deferred=True, unwritten_from=start, lease_id=lease_id)
    )
    state.sub += 1


def _delete_many(state: Overlay, span: Span, count: int) -> None:
    """Delete the `count` live keys of a span with one range tombstone.

    Keys written by the current command are not in LevelDB yet, so they are deleted individually. Nothing else
    is pending, since earlier commands were written first.
    """
    start, stop = span.latest()
    pending = state.pending_in(start, stop)
    pending_keys = [record[1:] for record in pending if state.pending[record] is not None]
    delete_keys(state, pending_keys)
    remaining = count - len(pending_keys)
    if remaining:  # an empty range tombstone would have the same record key as the next one
        revision = state.base_revision + 1
        state.delete_range(RangeTombstone(start, stop, revision, state.sub, remaining, frozenset(pending)))
        state.sub += remaining


def _find_small_delete(state: Overlay, start: bytes, stop: bytes) -> Sliced[list[bytes] | None]:
    """Return the live `c` records in [start, stop), or None if there are too many for a small delete."""
    assert not state.pending, "pending changes are not in the history yet"
    records: list[bytes] = []
    size = slice_bytes = 0
    for item in _live_records(state.without_values(), start, stop):
        if item is None:
            yield
            continue
        record, payload_bytes = item
        records.append(record)
        # The decision must not depend on whether this member stores the value inline or in a file.
        size += payload_bytes if payload_bytes > HEADER_BYTES else state.record_size(record)
        if len(records) > LARGE_DELETE_KEYS or size > SEARCHED_BYTES_MAX:
            return None
        slice_bytes += payload_bytes + RECORD_COST_BYTES
        if slice_bytes >= SLICE_BYTES:
            slice_bytes = 0
            yield
    return records


def _live_records(state: Overlay, start: bytes, stop: bytes) -> Iterator[tuple[bytes, int] | None]:
    """Yield the live `c` records in [start, stop) in order, and the size of each; None at yield points.

    A range that was just deleted may still hold a million deleted records. Any live key among them was
    written after that delete, so the later events are scanned instead.
    """
    overlaps = overlapping(state.range_tombstones, start, stop)
    deferred = [tombstone for tombstone in overlaps if tombstone.is_deferred and not tombstone.lease_id]
    if deferred:
        newest = deferred[-1]
        written = yield from _written_keys(state, newest, max(start, newest.start), min(stop, newest.stop))
        if written is not None:
            yield from _scan_live_records(state, start, newest.start)
            for record in written:
                payload = state.get(record)
                if payload is not None:
                    yield record, len(payload)
            start = max(start, newest.stop)
    yield from _scan_live_records(state, start, stop)


def _scan_live_records(state: Overlay, start: bytes, stop: bytes) -> Iterator[tuple[bytes, int] | None]:
    if start < stop:
        for item in state.live_items(start, stop):
            yield None if item is None else (item[0], len(item[1]))


def _written_keys(
    state: Overlay, deleted: RangeTombstone, start: bytes, stop: bytes
) -> Sliced[list[bytes] | None]:
    """Return the sorted `c` records in [start, stop) that were written since `deleted`, or None if
    there are too many events to scan."""
    written: set[bytes] = set()
    read_bytes = 0
    events = state.items(*_events_between(deleted.revision, state.base_revision))
    for event_count, (_, event) in enumerate(events, 1):
        read_bytes += len(event)
        if event_count > SCANNED_EVENTS_MAX or read_bytes > SEARCHED_BYTES_MAX:
            return None
        if event_count % SLICE_KEYS_MAX == 0:
            yield
        record = LATEST + key_of_event(event)
        if start <= record < stop:
            written.add(record)
    return sorted(written)


def _events_between(after: int, through: int) -> tuple[bytes, bytes]:
    return EVENT + pack_revision(after + 1, 0), EVENT + pack_revision(through + 1, 0)


def tombstones_bytes(view: View, key: bytes, range_end: bytes) -> Sliced[int]:
    """Return the size of the tombstones for all keys in a range, including already deleted keys."""
    total = work_bytes = 0
    for record, payload in view.without_values().items(*request_span(key, range_end).latest()):
        total += 2 * len(record) + TOMBSTONE_BYTES
        work_bytes += len(payload) + RECORD_COST_BYTES
        if work_bytes >= SLICE_BYTES:
            work_bytes = 0
            yield
    return total


# -- key tombstones of a range tombstone --------------------------------------------------------------------


def write_tombstones(db: Any, deleted: RangeTombstone, earlier: Sequence[RangeTombstone]) -> Sliced[int]:
    """Write all key tombstones of a delete that is not deferred, ahead of its revision; return their bytes.

    `earlier` lists the range tombstones that precede `deleted`.
    """
    earlier = overlapping(earlier, deleted.start, deleted.stop)
    sub = deleted.sub
    written = scanned = read_bytes = 0
    batch = db.write_batch()
    with db.raw.iterator(
        start=deleted.start, stop=deleted.stop, verify_checksums=True, fill_cache=False
    ) as records:
        for record, payload in records:
            scanned += 1
            read_bytes += len(payload)
            if record not in deleted.excluded and not (earlier and is_deleted(earlier, record, payload)):
                key = record[1:]
                position = pack_revision(deleted.revision, sub)
                batch.put(EVENT + position, tombstone_event(key))
                batch.put(index_prefix(key) + position, INDEX_TOMBSTONE)
                written += 2 * len(key) + 64
                sub += 1
            if scanned >= SLICE_KEYS_MAX or read_bytes >= SLICE_BYTES_MAX:
                scanned = read_bytes = 0
                batch.write()
                batch.clear()
                yield
    batch.write()
    assert sub == deleted.sub + deleted.count, "the deleted keys do not match the earlier count"
    return written


def write_deferred_slice(
    db: Any, deleted: RangeTombstone, *, is_compacted: bool = False, is_kept: bool = False
) -> tuple[RangeTombstone, SweptSlice]:
    """Write the next few key tombstones of a deferred delete, and its progress, in one atomic batch.

    Pass `is_compacted` if a compaction covers the delete and the sweep has reached its first unwritten
    tombstone. The deleted versions are then removed without writing tombstones. Pass `is_kept` if the delete
    is at the compact revision, whose events must be preserved (kvstore.mvcc.kept_deletes).

    Returns the updated range tombstone and the slice's result, whose sweep cursor is valid only if
    `is_compacted`. The tombstones of older deletes must all be written. Call this from the applying thread.
    """
    prefix = b""
    count = visited = worked_bytes = 0
    removed: list[bytes] = []
    deletes: list[bytes] = []
    batch = db.write_batch()
    with (
        closing(SnapshotView(db, deleted.revision, NO_COMPACTION, is_swept=False)) as view,
        closing(_versions_before(view, deleted)) as versions,
    ):
        for version in versions:
            if version is not None:
                prefix = version.prefix
                visited += 1
                if version.is_put:
                    position = pack_revision(deleted.revision, deleted.sub + deleted.count + count)
                    count += 1
                    if is_compacted:
                        deletes.append(position + index_key(prefix))
                        event = event_key_for(version.record)
                        size_bytes = len(view.head(event) or b"")
                        removed += version.record, event
                        # an older state may already hold this tombstone, written ahead of its revision
                        if view.get(EVENT + position) is not None:
                            removed += prefix + position, EVENT + position
                    else:
                        tombstone = tombstone_event(index_key(prefix))
                        size_bytes = len(tombstone) + len(prefix) + TOMBSTONE_BYTES
                        batch.put(EVENT + position, tombstone)
                        batch.put(prefix + position, INDEX_TOMBSTONE)
                    worked_bytes += size_bytes
            elif not visited:
                continue
            if version is None or visited >= SLICE_KEYS_MAX or worked_bytes >= SLICE_BYTES_MAX:
                next_record = LATEST + index_key(prefix) + b"\x00"
                unwritten_from = next_record if next_record < deleted.stop else b""
                break
        else:
            unwritten_from = b""
    assert not unwritten_from or deleted.unwritten_from < unwritten_from, "the slice made no progress"
    updated = deleted._replace(count=deleted.count + count, unwritten_from=unwritten_from)
    batch.put(*updated.to_record())
    if is_kept:
        kept_deletes.keep(
            db, batch, deleted.revision, deleted.written_through, updated.written_through, deletes
        )
    if is_compacted:
        batch.put(META_SWEPT, updated.written_through)
        for record in removed:
            batch.delete(record)
    value_bytes, written_bytes = (worked_bytes, 0) if is_compacted else (0, worked_bytes)
    done = SweptSlice(
        updated.written_through, 0, removed, value_bytes, written_bytes, bytes_in_files(db, removed)
    )
    batch.write()
    return updated, done


def _versions_before(view: SnapshotView, deleted: RangeTombstone) -> Generator[Version | None]:
    """Yield the keys whose tombstones may be unwritten, as they were just before `deleted`."""
    if deleted.lease_id:
        return versions_with_lease(view, deleted)
    return versions_at(view, *index_bounds(deleted.unwritten_from, deleted.stop), deleted.revision - 1)


def count_deleted(view: SnapshotView, deleted: RangeTombstone) -> Sliced[int]:
    """Return the key count of a deferred delete whose tombstones are still unwritten in `view`."""
    view = view.without_values()
    start = deleted.unwritten_from  # earlier keys are already in `deleted.count`
    rewritten_keys: set[bytes] = set()
    work_bytes = 0
    for _, event in view.items(*_events_between(deleted.revision, view.revision)):
        key = key_of_event(event)
        if start <= LATEST + key < deleted.stop:
            rewritten_keys.add(key)
        work_bytes += len(event) + RECORD_COST_BYTES
        if work_bytes >= SLICE_BYTES:
            work_bytes = 0
            yield
    overlaps = overlapping(view.range_tombstones, start, deleted.stop)
    older = [tombstone for tombstone in overlaps if tombstone.revision < deleted.revision]
    count = deleted.count
    if not rewritten_keys and not older:
        # Every record in the range was live just before the delete.
        return count + (yield from count_all(view.scan(start, deleted.stop)))
    for record, payload in view.items(start, deleted.stop):
        is_older = unpack_header(payload)[1] < deleted.revision
        count += is_older and not (older and is_deleted(older, record, payload))
        work_bytes += len(payload) + RECORD_COST_BYTES
        if work_bytes >= SLICE_BYTES:
            work_bytes = 0
            yield
    # These keys were not counted yet: their `c` record is newer than the delete, or missing.
    for visited, key in enumerate(rewritten_keys, 1):
        count += version_at(view, key, deleted.revision - 1) is not None
        if visited % SLICE_KEYS_MAX == 0:
            yield
    return count


# -- removal of deleted records -----------------------------------------------------------------------------


def remove_deleted_slice(
    db: Any, deleted: RangeTombstone, later: Sequence[RangeTombstone]
) -> tuple[RangeTombstone | None, list[bytes], int]:
    """Remove the next few records that `deleted` covers, and finally the range tombstone itself.

    `later` lists the newer range tombstones. Returns the remainder of `deleted`, the keys of the removed
    records, and the size of their values.
    """
    if deleted.lease_id:
        return _remove_leased_slice(db, deleted, later)
    removed: list[bytes] = []
    scanned = read_bytes = value_bytes = 0
    remaining: RangeTombstone | None = None
    batch = db.write_batch()
    with db.raw.iterator(
        start=deleted.start, stop=deleted.stop, verify_checksums=True, fill_cache=False
    ) as records:
        for record, payload in records:
            scanned += 1
            read_bytes += len(payload)
            _, revision, _, lease_id = unpack_header(payload)
            if revision < deleted.revision:
                batch.delete(record)
                removed.append(record)
                value_bytes += len(payload)
                if lease_id:
                    name = leased_meta(lease_id, record[len(LATEST) :])
                    batch.delete(name)
                    removed.append(name)
            if scanned >= SLICE_KEYS_MAX or read_bytes >= SLICE_BYTES_MAX:
                start = record + b"\x00"
                remaining = deleted._replace(start=start) if start < deleted.stop else None
                break
    _write_removal(batch, deleted, remaining)
    return remaining, removed, value_bytes


def _remove_leased_slice(
    db: Any, deleted: RangeTombstone, later: Sequence[RangeTombstone]
) -> tuple[RangeTombstone | None, list[bytes], int]:
    """Like `remove_deleted_slice`, for the keys of a lease. Also removes their entries in the lease's key
    index, unless the revocation of a `later` lease with the same id still needs them."""
    removed: list[bytes] = []
    remaining: RangeTombstone | None = None
    batch = db.write_batch()
    read_bytes = value_bytes = 0
    index_start = leased_meta(deleted.lease_id)
    start, stop = (index_start + bound[len(LATEST) :] for bound in (deleted.start, deleted.stop))
    with db.iterator(
        start=start, stop=stop, include_value=False, verify_checksums=True, fill_cache=False
    ) as index_records:
        for visited, name in enumerate(index_records, 1):
            record = LATEST + name[len(index_start) :]
            payload = db.raw.get(record, b"", verify_checksums=True)
            read_bytes += len(payload)
            _, revision, _, lease_id = unpack_header(payload or bytes(HEADER_BYTES))
            if lease_id == deleted.lease_id and revision < deleted.revision:
                batch.delete(record)
                removed.append(record)
                value_bytes += len(payload)
            is_detached = lease_id != deleted.lease_id or revision < deleted.revision
            if is_detached and not is_lease_index_needed(later, deleted.lease_id, record):
                batch.delete(name)
                removed.append(name)
            if visited >= SLICE_KEYS_MAX or read_bytes >= SLICE_BYTES_MAX:
                next_record = record + b"\x00"
                remaining = deleted._replace(start=next_record) if next_record < deleted.stop else None
                break
    _write_removal(batch, deleted, remaining)
    return remaining, removed, value_bytes


def _write_removal(batch: Any, deleted: RangeTombstone, remaining: RangeTombstone | None) -> None:
    """Write a removal batch, updating the range tombstone to `remaining` or deleting it."""
    if remaining is not None:
        batch.put(*remaining.to_record())
    else:
        batch.delete(deleted.to_record()[0])
    batch.write()
