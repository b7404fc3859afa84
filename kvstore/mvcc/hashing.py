"""Checksums of the state, used to compare members. They are comparable only with each other: etcd's values
depend on its file format and cannot be reproduced here.

Each member removes compacted history at its own pace. The hash therefore covers only the records that a
finished sweep retains (kvstore.mvcc.compaction), even if others are still on disk. It also covers the key
tombstones of large deletes, even if they are not written yet (kvstore.mvcc.history). Two members that have
applied the same log have the same hash at every moment.
"""

from zlib_ng.zlib_ng import crc32

from kvstore.mvcc.history import event_records, index_records
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_TOMBSTONE,
    INDEX_TOMBSTONE,
    LATEST,
    LATEST_END,
    META_ALARMS,
    META_AUTH,
    META_LEASE,
    META_LEASE_CLOCK,
    META_MEMBER,
    META_SESSIONS,
    REVISION_BYTES,
    event_payload,
    index_prefix,
    key_of_event,
    pack_revision,
    unpack_event_head,
    unpack_header,
    unpack_revision,
)
from kvstore.mvcc.range_tombstones import is_deleted_since
from kvstore.mvcc.scans import Scan, flatten_scan, in_slices
from kvstore.mvcc.sessions import HEAD_BYTES
from kvstore.mvcc.view import SnapshotView
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES, Sliced

FORM = 1
"""The version of the `hash_all` algorithm, published as `hash_form`. Increment it with any change that
alters the hash of a given state: members compare only hashes of the same version."""

SUPERSEDED_COST_BYTES = 16 * RECORD_COST_BYTES
"""Cost of checking whether an event is superseded: one or two reads."""


def hash_revisions(view: SnapshotView, revision: int) -> Sliced[int]:
    """Return the CRC-32 of all changes up to `revision` that the compaction keeps, in their order. It is the
    same on every member with the same compact revision, whatever that member has applied above `revision`."""
    if revision < 0:
        return crc32(b"")
    return (yield from _hash_events(view, revision, 0))


def hash_all(view: SnapshotView) -> Sliced[int]:
    """Return the CRC-32 of every record that all members have in common: `c`, `k`, `r`, leases, alarms, users
    and roles, sessions, and published member attributes. The applied index is left out: it differs between
    members while there is nothing to apply."""
    crc = yield from _hash(view.latest(LATEST, LATEST_END), 0)
    crc = yield from _hash(view.scan(META_MEMBER, META_MEMBER[:-1] + b"\xff"), crc)
    for record in (META_ALARMS, META_AUTH):
        crc = yield from _hash(view.scan(record, record + b"\x00"), crc)
    # The leases' key index is left out: it may have stale entries, and each key records its lease anyway.
    crc = yield from _hash(view.scan(META_LEASE_CLOCK, META_LEASE[:-1] + b"0"), crc)  # "0" follows "/"
    # Stored responses are left out: the compiled code stores some of them in a shorter form.
    sessions = view.items(META_SESSIONS, META_SESSIONS + b"\xff")
    crc = yield from _hash(in_slices((record, value[:HEAD_BYTES]) for record, value in sessions), crc)
    crc = yield from _hash_index(view, crc)
    return (yield from _hash_events(view, view.revision, crc))


def _hash(scan: Scan, crc: int) -> Sliced[int]:
    for records in scan:
        for record, value in records:
            crc = crc32(value, crc32(record, crc))
        yield
    return crc


def _hash_index(view: SnapshotView, crc: int) -> Sliced[int]:
    """Extend the CRC `crc` with the retained `k` records. Whether a version is superseded depends on the
    next version of the same key."""
    bound = pack_revision(max(view.compact_revision, 0) + 1, 0)
    end = pack_revision(view.revision + 1, 0)
    last = b""
    for records in index_records(view):
        for record, flag in records:
            packed_revision = record[-REVISION_BYTES:]
            if packed_revision >= end:
                continue  # written ahead by an unfinished large delete (kvstore.mvcc.deletes)
            if last and not (packed_revision < bound and record[:-REVISION_BYTES] == last[:-REVISION_BYTES]):
                crc = crc32(last, crc)
            last = b""
            if flag != INDEX_TOMBSTONE:
                last = record
            elif packed_revision >= bound:
                crc = crc32(record + flag, crc)
        yield
    return crc32(last, crc)


def _hash_events(view: SnapshotView, revision: int, crc: int) -> Sliced[int]:
    """Extend the CRC `crc` with the retained `r` records up to `revision`."""
    bound = b"" if view.is_swept else EVENT + pack_revision(view.compact_revision + 1, 0)
    work_bytes = 0
    for item in flatten_scan(event_records(view, revision)):
        if item is None:
            yield
            continue
        record, event = item
        may_be_superseded = record < bound
        if not (may_be_superseded and _is_superseded(view, record, event)):
            crc = crc32(event, crc32(record, crc))
        if may_be_superseded:
            work_bytes += SUPERSEDED_COST_BYTES
        work_bytes += len(event) + RECORD_COST_BYTES
        if work_bytes >= SLICE_BYTES:
            work_bytes = 0
            yield
    return crc


def _is_superseded(view: SnapshotView, record: bytes, event: bytes) -> bool:
    """Return whether the compaction will remove this event, which is at or below the compact revision."""
    flags, _ = unpack_event_head(event)
    if flags == EVENT_TOMBSTONE:
        return True
    key = key_of_event(event)
    packed_revision = record[len(EVENT) :]
    main, _ = unpack_revision(packed_revision)
    name = LATEST + key
    latest = view.get(name)
    if latest is not None:
        newest = unpack_header(latest)[1]
        if newest <= view.compact_revision:
            # Either this version is the newest, or a later one exists at or below the compact revision.
            # Seeking that version would cost ten times as much.
            return bool(newest != main)
    unwritten = view.unwritten(name, name + b"\x00")
    if is_deleted_since(unwritten, name, main, view.compact_revision, lambda: event_payload(event, key)):
        return True
    prefix = index_prefix(key)
    bound = prefix + pack_revision(view.compact_revision + 1, 0)
    return next(iter(view.keys(prefix + packed_revision + b"\x00", bound)), None) is not None
