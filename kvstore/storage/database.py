"""The life cycle of a store's LevelDB database: opening it, creating views, syncing and closing.

Each database lives in its own directory, called a *slot* (see slots.py). Installing a snapshot switches the
store to a new database, while reads in progress finish on the old one. A database therefore counts its open
views, and is closed only after the last one is released.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from kvstore.mvcc.alarms import Alarm, unpack_alarms
from kvstore.mvcc.compaction import NOTHING_SWEPT
from kvstore.mvcc.exact_ranges import ExactRanges
from kvstore.mvcc.keys import (
    FORMAT,
    FORMAT_WITH_VALUE_FILES,
    META_ALARMS,
    META_AUTH,
    META_BASE,
    META_FORMAT,
    META_LEASE,
    META_LEASE_CLOCK,
    META_NUMBER,
    META_POSITION,
    META_RANGE_TOMBSTONE,
    META_SESSION,
    META_SESSION_FLOOR,
    META_SWEPT,
    NO_COMPACTION,
    POSITION,
)
from kvstore.mvcc.known_keys import known_keys
from kvstore.mvcc.leases import LeaseTable
from kvstore.mvcc.predecessors import Predecessors
from kvstore.mvcc.range_tombstones import RangeTombstone, unpack_range_tombstone
from kvstore.mvcc.sessions import Sessions
from kvstore.mvcc.view import SnapshotView
from kvstore.storage import leveldb, migrations, plyvel
from kvstore.storage.engine import Engine
from kvstore.storage.errors import StateCorrupt, StateFormatUnknown, never, reason_of, state_failed
from kvstore.storage.migrations import Progress

logger = logging.getLogger(__name__)

FIRST_REVISION = 1
"""Revision of an empty store; the first write makes it 2, as in etcd."""


class Metadata(NamedTuple):
    """The metadata that is read from a database when it is opened."""

    applied_index: int = 0
    applied_term: int = 0
    revision: int = FIRST_REVISION
    compact_revision: int = NO_COMPACTION
    swept: bytes = NOTHING_SWEPT
    """The sweep cursor: the packed revision up to which compacted history has been removed."""
    range_tombstones: tuple[RangeTombstone, ...] = ()
    """Large range deletes whose records have not all been removed yet, in revision order."""
    base: bytes = b""
    """Identifies the backup that the cluster was restored from; empty if it was never restored."""
    alarms: frozenset[Alarm] = frozenset()
    auth_record: bytes | None = None
    format: int = FORMAT

    @property
    def is_empty(self) -> bool:
        """Whether the database has no applied commands and was not restored from a backup."""
        return not self.applied_index and self.revision == FIRST_REVISION and not self.base


class Database:
    """An open database, owned by a store. Views must be opened and closed on the event loop thread."""

    def __init__(self, level_db: Engine, slot: str) -> None:
        """Take ownership of `level_db`, which is open in the directory `slot`. Raises StateError."""
        self.level_db = level_db
        self.predecessors = Predecessors()
        self.slot = slot
        self._views = 0
        self._when_unused: Callable[[], None] | None = None
        self.leases = LeaseTable()
        self.exact_ranges = ExactRanges(level_db)
        try:
            self.metadata = read_metadata(level_db, slot)
            self.known_keys = known_keys(is_empty=self.metadata.is_empty)
            if self.known_keys is not None:
                level_db.on_stub = self.known_keys.add_stub
            _read_leases(level_db, self.leases)
            self.sessions = Sessions(
                level_db.iterator(prefix=META_SESSION, verify_checksums=True),
                level_db.get(META_SESSION_FLOOR, verify_checksums=True),
            )
        except plyvel.CorruptionError as error:
            level_db.close()
            raise StateCorrupt(slot, reason_of(error)) from error
        except plyvel.Error as error:
            level_db.close()
            raise state_failed(slot, error) from error
        except BaseException:
            level_db.close()
            raise

    def view(
        self,
        revision: int,
        compact_revision: int,
        *,
        is_swept: bool,
        range_tombstones: Sequence[RangeTombstone],
    ) -> SnapshotView:
        """Open a read-only view of the current data. The arguments are the store's current metadata."""
        view = SnapshotView(
            self.level_db,
            revision,
            compact_revision,
            is_swept=is_swept,
            range_tombstones=range_tombstones,
            known_keys=self.known_keys,
            released=self._released,
        )
        self._views += 1
        return view

    def _released(self) -> None:
        self._views -= 1
        if self._when_unused is not None:
            self._notify_if_unused()

    def when_unused(self, callback: Callable[[], None]) -> None:
        """Run `callback` as soon as no view is open. No new view may be opened afterwards."""
        self._when_unused = callback
        self._notify_if_unused()

    def _notify_if_unused(self) -> None:
        if not self._views and self._when_unused is not None:
            callback, self._when_unused = self._when_unused, None
            callback()

    def sync(self) -> None:
        """Make all writes durable. May be called from any thread. Raises plyvel.Error, OSError."""
        leveldb.sync_level_db(self.level_db)

    def repair_state(self, should_stop: Callable[[], bool] = never) -> None:
        """Remove deleted records that have reappeared, and rebuild missing ones (see migrations.py).

        Raises StateError, OSError; StateWorkStopped if `should_stop` returned True.
        """
        metadata = self.metadata
        progress = Progress(self.level_db, migrations.FAMILIES, should_stop)
        with state_errors(self.slot):
            changed = migrations.repair_state(
                self.level_db, metadata.revision, metadata.swept, metadata.range_tombstones, progress.reached
            )
            self.sync()
        if changed:
            logger.warning("repaired %d incorrect or missing records in %s", changed, self.slot)
        migrations.record_repaired(self.slot)

    def size_bytes(self) -> int:
        return leveldb.directory_bytes(self.slot)

    def close(self) -> None:
        """Close LevelDB, even if views are open. Unsynced writes are discarded at the next startup."""
        self._when_unused = None
        self.level_db.close()


@contextmanager
def state_errors(path: str) -> Iterator[None]:
    try:
        yield
    except plyvel.CorruptionError as error:
        raise StateCorrupt(path, reason_of(error)) from error
    except (plyvel.Error, OSError) as error:
        raise state_failed(path, error) from error


def _read_leases(db: Any, leases: LeaseTable) -> None:
    for prefix in (META_LEASE_CLOCK, META_LEASE):
        for record, value in db.iterator(prefix=prefix, verify_checksums=True):
            leases.update(record, value)


def read_metadata(db: Any, slot: str) -> Metadata:
    """Read the metadata of the database in the directory `slot`. Raises plyvel.Error, StateError."""
    stored_format = db.get(META_FORMAT, verify_checksums=True)
    if stored_format is None:
        # The format is always written first, so no other record can exist without it.
        if next(db.iterator(include_value=False, verify_checksums=True), None) is not None:
            raise StateCorrupt(slot, "the database has records but no format version")
        db.put(META_FORMAT, META_NUMBER.pack(FORMAT))
        return Metadata()
    (state_format,) = META_NUMBER.unpack(stored_format)
    if state_format not in (FORMAT, FORMAT_WITH_VALUE_FILES):
        raise StateFormatUnknown(slot, state_format, FORMAT_WITH_VALUE_FILES)
    metadata = Metadata()
    position = db.get(META_POSITION, verify_checksums=True)
    if position is not None:
        metadata = Metadata(*POSITION.unpack(position))
    range_tombstones = db.iterator(prefix=META_RANGE_TOMBSTONE, verify_checksums=True)
    return metadata._replace(
        format=state_format,
        swept=db.get(META_SWEPT, NOTHING_SWEPT, verify_checksums=True),
        base=db.get(META_BASE, b"", verify_checksums=True),
        alarms=unpack_alarms(db.get(META_ALARMS, b"", verify_checksums=True)),
        auth_record=db.get(META_AUTH, verify_checksums=True),
        range_tombstones=tuple(unpack_range_tombstone(record, value) for record, value in range_tombstones),
    )
