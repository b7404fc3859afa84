"""Restores a backup as the initial state of a new cluster.

The new cluster's log is empty, and its first entry will have index 1, so the state is at index 0, term 0. Its
revision is that of the backup, or larger. What belongs to the old cluster is left out: its log position, and
its members' published attributes.

Nothing in the new log shows that it builds on a restored state. So the origin of the state, its `Base`, is
written into the state, and `store.open_or_rebuild` requires it.

If a member of a restored cluster loses its state, the log cannot rebuild it, even if that log still begins at
index 1. The member waits for a snapshot from another member, which includes the `Base` (`Store.is_lost`).
"""

from __future__ import annotations

import os
from struct import Struct
from typing import Any, BinaryIO, Final, NamedTuple

from kvstore.mvcc.keys import (
    FORMAT,
    FORMAT_WITH_AUTH,
    FORMAT_WITH_LEASES,
    FORMATS_READ,
    META_BASE,
    META_FORMAT,
    META_LEASE,
    META_NUMBER,
    META_POSITION,
    POSITION,
    is_own,
)
from kvstore.mvcc.leases import Lease, clock_ms
from kvstore.snapshots.backup import SnapshotDamaged, SnapshotReader, SnapshotSummary, SnapshotVersionUnknown
from kvstore.storage import leveldb, plyvel, slots
from kvstore.storage.database import Database
from kvstore.storage.errors import StateFailed, reason_of

REVISION_MAX: Final = 2**62
"""Half of the int64 range, so that a revision bump at a restore cannot exhaust it by accident."""

_BASE: Final = Struct(">32sQ")


class Base(NamedTuple):
    """What the members of a restored cluster must have in common before the first entry of their log."""

    digest: bytes
    """SHA-256 of the snapshot."""
    bump_revision: int
    """How much the revision was raised."""

    def packed(self) -> bytes:
        return _BASE.pack(*self)

    @classmethod
    def unpacked(cls, data: bytes) -> Base:
        """The inverse of `packed`. Raises ValueError for invalid data."""
        if len(data) != _BASE.size:
            raise ValueError(f"{len(data)} bytes; the base record of a restored cluster has {_BASE.size}")
        return cls(*_BASE.unpack(data))


def restore_state(
    file: BinaryIO, size_bytes: int, path: str, *, bump_revision: int = 0, renews_leases: bool = False
) -> SnapshotSummary:
    """Restore a backup durably into `path`, which must not hold a state, and return the backup's summary.

    `renews_leases`: give each lease its full TTL, since the backup may lack its last renewals.

    Raises SnapshotDamaged, SnapshotVersionUnknown, StateError, OSError, and ValueError for a revision that
    would be too large. After an error, the contents of `path` must be discarded.
    """
    reader = SnapshotReader(file, size_bytes)
    header = reader.header
    if header.state_format not in (*FORMATS_READ, FORMAT_WITH_LEASES, FORMAT_WITH_AUTH):
        raise SnapshotVersionUnknown(
            f"its records have format {header.state_format}, and this program knows {FORMAT}"
        )
    revision = header.revision + bump_revision
    if not header.revision <= revision <= REVISION_MAX:
        raise ValueError(f"the revision would be {revision}; the largest is {REVISION_MAX}")
    os.makedirs(path, mode=0o700, exist_ok=True)
    slot = slots.make_slot(path)
    db = leveldb.open_level_db(slot, create=True)
    try:
        _copy(reader, db)
        summary = reader.summary
        batch = db.write_batch()
        if renews_leases:
            _renew_leases(db, batch)
        batch.put(META_FORMAT, META_NUMBER.pack(FORMAT))
        batch.put(META_POSITION, POSITION.pack(0, 0, revision, header.compact_revision))
        batch.put(META_BASE, Base(summary.digest, bump_revision).packed())
        batch.write()
        leveldb.sync_level_db(db)
    except plyvel.Error as error:
        raise StateFailed(slot, reason_of(error)) from error
    finally:
        db.close()
    slots.sync_slot(slot)
    slots.activate(slot)
    _check(slot, summary, Base(summary.digest, bump_revision))
    return summary


def _copy(reader: SnapshotReader, db: Any) -> None:
    for records in reader.chunks():
        batch = db.write_batch()
        for key, value in records:
            if is_own(key):
                raise SnapshotDamaged(reader.offset, "it holds a record that no snapshot has")
            batch.put(key, value)
        batch.write()


def _renew_leases(db: Any, batch: Any) -> None:
    now_ms = clock_ms(db)
    with db.iterator(prefix=META_LEASE) as leases:
        for record, value in leases:
            batch.put(record, Lease.begun(Lease.unpacked(value).ttl_s, now_ms).packed())


def _check(slot: str, summary: SnapshotSummary, base: Base) -> None:
    """Reopen the state as a member will, without LevelDB's WAL, and verify the number of records."""
    database = Database(leveldb.open_level_db(slot), slot)
    try:
        with database.level_db.iterator(
            include_value=False, verify_checksums=True, fill_cache=False
        ) as found:
            records = sum(not is_own(key) for key in found)
        if records == summary.records:
            database.repair_state()
    except plyvel.Error as error:
        raise StateFailed(database.slot, reason_of(error)) from error
    finally:
        database.close()
    if records != summary.records or database.facts.base != base.packed():
        raise StateFailed(
            database.slot, f"{summary.records} records were written, but {records} were read back"
        )
