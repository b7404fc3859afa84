"""Restores a backup as the initial state of a new cluster.

The new cluster's log is empty, and its first entry will have index 1, so the state is at index 0, term 0. Its
revision is at least the backup's. Data specific to the old cluster is omitted: its log position and its
members' published attributes. It has the storage format of the backup (ADR 0040).

The new log does not record that it builds on a restored state. The state's origin, its `Base`, is therefore
stored in the state itself, and `store.open_or_rebuild` checks it.

If a member of a restored cluster loses its state, the log cannot rebuild it, even if that log still begins at
index 1. The member waits for a snapshot from another member, which includes the `Base` (`Store.is_lost`).
"""

import hashlib
import os
from itertools import starmap
from struct import Struct
from typing import Any, BinaryIO, Final, NamedTuple

from kvstore.mvcc.keys import (
    META_BASE,
    META_FORMAT,
    META_LEASE,
    META_NUMBER,
    META_POSITION,
    POSITION,
    is_cluster_specific,
)
from kvstore.mvcc.leases import Lease, clock_ms
from kvstore.mvcc.stubs import is_stub
from kvstore.snapshots.backup import SnapshotSummary, SnapshotUnusable
from kvstore.snapshots.formats import Reader, open_reader
from kvstore.snapshots.progress import OnProgress, no_progress
from kvstore.storage import leveldb, migrations, plyvel, slots
from kvstore.storage.database import Database
from kvstore.storage.errors import StateFailed, reason_of

REVISION_MAX: Final = 2**62
"""Half of the int64 range, so that a revision bump at a restore cannot exhaust it by accident."""

TABLE_BYTES: Final = 2 * 1024 * 1024
OPEN_FILES_MAX: Final = 74
"""Together these bound the memory of a restore. Most records arrive in order, so few tables are rewritten.
`TABLE_BYTES` matches LevelDB's other tables, and `OPEN_FILES_MAX` is LevelDB's minimum."""

_BASE: Final = Struct(">32sQ")


class Base(NamedTuple):
    """Identifies the restored state that all members must share before the first log entry."""

    digest: bytes
    """The snapshot's SHA-256, or a hash derived from it: see `of`."""
    bump_revision: int

    @classmethod
    def of(cls, digest: bytes, bump_revision: int, *, mark_compacted: bool) -> Base:
        """Return the base for a restore with these options. `mark_compacted` changes the state too. It goes
        into the digest, since the stored record has no field for it."""
        return cls(
            hashlib.sha256(digest + b"compacted").digest() if mark_compacted else digest, bump_revision
        )

    def packed(self) -> bytes:
        return _BASE.pack(*self)

    @classmethod
    def unpacked(cls, data: bytes) -> Base:
        """The inverse of `packed`. Raises ValueError for invalid data."""
        if len(data) != _BASE.size:
            raise ValueError(f"{len(data)} bytes; the base record of a restored cluster has {_BASE.size}")
        return cls(*_BASE.unpack(data))


def restore_state(
    file: BinaryIO,
    size_bytes: int,
    path: str,
    *,
    bump_revision: int = 0,
    mark_compacted: bool = False,
    renews_leases: bool = False,
    skip_hash_check: bool = False,
    on_progress: OnProgress = no_progress,
) -> SnapshotSummary:
    """Restore a backup or an etcd snapshot durably into `path`, which must not hold a state. Return the
    file's summary.

    `mark_compacted`: compact the history at the new revision. The member sweeps it when it starts.
    `renews_leases`: give each lease its full TTL, since the backup may lack its last renewals.
    `skip_hash_check`: accept an etcd database without a hash.

    Raises SnapshotUnusable, StateError, OSError, and ValueError for a revision that would be too large. After
    an error, the contents of `path` must be discarded.
    """
    with open_reader(file, size_bytes, skip_hash_check=skip_hash_check, on_progress=on_progress) as reader:
        slot = _write_state(reader, path, bump_revision, mark_compacted, renews_leases, on_progress)
        summary = reader.summary
    slots.sync_slot(slot)
    slots.activate(slot)
    _verify(slot, summary, Base.of(summary.digest, bump_revision, mark_compacted=mark_compacted), on_progress)
    return summary


def _write_state(
    reader: Reader,
    path: str,
    bump_revision: int,
    mark_compacted: bool,
    renews_leases: bool,
    on_progress: OnProgress,
) -> str:
    """Write the state into a new slot of `path`, and return the slot."""
    header = reader.header
    header.check_state_format()
    revision = header.revision + bump_revision
    if not header.revision <= revision <= REVISION_MAX:
        raise ValueError(f"the revision would be {revision}; the largest is {REVISION_MAX}")
    state_format = header.restored_format
    os.makedirs(path, mode=0o700, exist_ok=True)
    slot = slots.make_slot(path)
    db = leveldb.open_level_db(
        slot, create=True, memtable_bytes_max=TABLE_BYTES, open_files_max=OPEN_FILES_MAX
    )
    try:
        for records in reader.chunks():
            on_progress("restoring", reader.fraction_read)
            if any(starmap(is_stub, records)):  # it would be mistaken for a value file pointer
                raise SnapshotUnusable("it holds an invalid version of a key")
            leveldb.bulk_load(db, records, state_format)
        batch = db.write_batch()
        if renews_leases:
            _renew_leases(db, batch)
        batch.put(META_FORMAT, META_NUMBER.pack(state_format))
        compact_revision = revision if mark_compacted else header.compact_revision
        batch.put(META_POSITION, POSITION.pack(0, 0, revision, compact_revision))
        base = Base.of(reader.summary.digest, bump_revision, mark_compacted=mark_compacted)
        batch.put(META_BASE, base.packed())
        batch.write()
        leveldb.sync_level_db(db)
    except plyvel.Error as error:
        raise StateFailed(slot, reason_of(error)) from error
    finally:
        db.close()
    return slot


def _renew_leases(db: Any, batch: Any) -> None:
    now_ms = clock_ms(db)
    with db.iterator(prefix=META_LEASE) as leases:
        for record, value in leases:
            batch.put(record, Lease.started(Lease.unpacked(value).ttl_s, now_ms).packed())


def _verify(slot: str, summary: SnapshotSummary, base: Base, on_progress: OnProgress) -> None:
    """Reopen the state as a member will, without LevelDB's WAL, and verify the number of records."""
    database = Database(leveldb.open_level_db(slot, open_files_max=OPEN_FILES_MAX), slot)
    records = 0
    try:
        with database.level_db.iterator(
            include_value=False, verify_checksums=True, fill_cache=False
        ) as found:
            for key in found:
                records += not is_cluster_specific(key)
                on_progress("checking", records / (summary.records or 1))
        if summary.is_from_etcd:
            migrations.record_repaired(slot)
        elif records == summary.records:
            database.repair_state()
    except plyvel.Error as error:
        raise StateFailed(database.slot, reason_of(error)) from error
    finally:
        database.close()
    if records != summary.records or database.metadata.base != base.packed():
        raise StateFailed(
            database.slot, f"{summary.records} records were written, but {records} were read back"
        )
