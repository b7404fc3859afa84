"""A range tombstone is a single record that deletes all keys in a range, or only those with a given lease.

The deleted keys still have their `c` records (current versions; see kvstore.mvcc.keys) in LevelDB, so every
read of current versions checks all range tombstones. The history also needs a *key tombstone*, or delete
event, for each key. A *deferred* delete writes these in the background (kvstore.mvcc.deletes).
"""

from collections.abc import Callable, Sequence
from struct import Struct
from typing import NamedTuple

from kvstore.mvcc.keys import (
    LEASE_ID,
    META_RANGE_TOMBSTONE,
    REVISION_BYTES,
    pack_revision,
    unpack_header,
    unpack_revision,
)

RANGE_TOMBSTONES_MAX = 64
"""Every read checks all range tombstones. At this limit, range deletes wait for the sweeper to remove one."""

_LENGTH = Struct(">I")
_DEFERRED = 2**31
"""Set in the encoded length of `start` if the delete is deferred. A `_PROGRESS` field then follows."""
_HAS_LEASE = 2**30
"""Set in the same field if only the keys of one lease are deleted. The lease id then precedes `_PROGRESS`."""
_PROGRESS = Struct(">QI")
"""The number of key tombstones written so far, and the length of `unwritten_from`, which comes next."""


class RangeTombstone(NamedTuple):
    """A marker that deletes the `c` records in [start, stop) with a mod revision below `revision`."""

    start: bytes
    stop: bytes
    revision: int
    sub: int
    """Sub-revision of the first key tombstone. With `revision` it identifies the range tombstone."""
    count: int = 0  # type: ignore[assignment]  # tuple.count is shadowed on purpose
    """The number of key tombstones. A deferred delete counts only those written so far. Other deletes do not
    persist `count` and `excluded`, which are needed only to write the key tombstones."""
    excluded: frozenset[bytes] = frozenset()
    """Records in the range that the same command wrote earlier, and therefore deleted individually."""
    is_deferred: bool = False
    """Whether the key tombstones are written in the background. A deferred delete is the only change in its
    revision, so any live key in its range was written at a later revision."""
    unwritten_from: bytes = b""
    """For a deferred delete: the `c` record of the first key whose tombstone may be unwritten; empty if all
    are written."""
    lease_id: int = 0
    """If nonzero, only versions attached to this lease are deleted. Such a delete is always deferred."""

    @property
    def is_unwritten(self) -> bool:
        return bool(self.unwritten_from)

    @property
    def written_through(self) -> bytes:
        """The packed revision that immediately precedes the next key tombstone to be written."""
        next_revision = pack_revision(self.revision, self.sub + self.count)
        return (int.from_bytes(next_revision) - 1).to_bytes(REVISION_BYTES)

    def to_record(self) -> tuple[bytes, bytes]:
        """Serialize to a LevelDB key and value, which are stored until the deleted records are removed."""
        name = META_RANGE_TOMBSTONE + pack_revision(self.revision, self.sub)
        size = len(self.start)
        if not self.is_deferred:
            return name, _LENGTH.pack(size) + self.start + self.stop
        progress = _PROGRESS.pack(self.count, len(self.unwritten_from)) + self.unwritten_from
        flags = _DEFERRED
        if self.lease_id:
            flags |= _HAS_LEASE
            progress = LEASE_ID.pack(self.lease_id) + progress
        return name, _LENGTH.pack(flags | size) + progress + self.start + self.stop


def unpack_range_tombstone(record: bytes, value: bytes) -> RangeTombstone:
    """Deserialize the output of `to_record`. Raises struct.error for invalid data."""
    revision, sub = unpack_revision(record, len(META_RANGE_TOMBSTONE))
    (size,) = _LENGTH.unpack_from(value)
    offset = _LENGTH.size
    count = lease_id = 0
    unwritten_from = b""
    is_deferred = bool(size & _DEFERRED)
    if is_deferred:
        size -= _DEFERRED
        if size & _HAS_LEASE:
            size -= _HAS_LEASE
            (lease_id,) = LEASE_ID.unpack_from(value, offset)
            offset += LEASE_ID.size
        count, from_bytes = _PROGRESS.unpack_from(value, offset)
        offset += _PROGRESS.size
        unwritten_from = value[offset : offset + from_bytes]
        offset += from_bytes
    start, stop = value[offset : offset + size], value[offset + size :]
    return RangeTombstone(
        start,
        stop,
        revision,
        sub,
        count,
        is_deferred=is_deferred,
        unwritten_from=unwritten_from,
        lease_id=lease_id,
    )


def is_deleted(tombstones: Sequence[RangeTombstone], record: bytes, payload: bytes) -> bool:
    """Return whether a `c` record in LevelDB is deleted by one of `tombstones`."""
    _, mod, _, lease_id = unpack_header(payload)
    return any(
        t.start <= record < t.stop and mod < t.revision and t.lease_id in (0, lease_id) for t in tombstones
    )


def is_deleted_since(
    unwritten: Sequence[RangeTombstone], record: bytes, main: int, revision: int, payload: Callable[[], bytes]
) -> bool:
    """Return whether one of the `unwritten` deletes removed a version of a key at or before `revision`.

    `record` is the key's `c` record. The version, written at revision `main`, must be the key's newest one as
    of `revision`. `payload` returns its header and value.
    """
    return any(
        main < t.revision <= revision
        and t.start <= record < t.stop
        and (not t.lease_id or t.lease_id == unpack_header(payload())[3])
        for t in unwritten
    )


def is_lease_index_needed(tombstones: Sequence[RangeTombstone], lease_id: int, record: bytes) -> bool:
    """Return whether any of `tombstones` still needs this lease's index entry for the `c` record `record`."""
    return any(t.lease_id == lease_id and t.start <= record < t.stop for t in tombstones)


def overlapping(tombstones: Sequence[RangeTombstone], start: bytes, stop: bytes) -> Sequence[RangeTombstone]:
    return [t for t in tombstones if t.start < stop and start < t.stop] if tombstones else ()


def overlapping_unwritten(
    tombstones: Sequence[RangeTombstone], start: bytes, stop: bytes
) -> Sequence[RangeTombstone]:
    """Return the tombstones that overlap [start, stop) and still have unwritten key tombstones."""
    return [t for t in overlapping(tombstones, start, stop) if t.is_unwritten] if tombstones else ()
