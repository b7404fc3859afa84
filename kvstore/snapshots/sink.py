"""Receives a snapshot from another member: builds it next to the current state, checks it, and switches.

    write     puts records into a LevelDB in a new slot (kvstore.storage.slots)
    finish    flushes, closes, syncs; reopens it as at startup, and counts the records. The new state must
              contain the latest changes of the current one. Otherwise the cluster has lost writes that this
              member has applied
    commit    activates the slot: from here on a restart finds this state
    take      hands the database over to the store

kvstore.storage.slots lists what a crash leaves at each step. All but `take` are called in a thread of the
runtime, one after the other. If the store is closed meanwhile, it waits for the call in progress.

Records arrive in key order, except for the latest versions of large values (shared_values.py), of which
LevelDB gets only pointers. So its tables need little compaction, and a small memtable is enough.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from itertools import islice
from typing import Any, Final, NamedTuple

from kvstore.mvcc.keys import (
    EVENT,
    EVENT_END,
    EVENT_PUT,
    FORMAT,
    FORMAT_WITH_VALUE_FILES,
    META_POSITION,
    POSITION,
    unpack_revision,
)
from kvstore.snapshots.chunks import ChunkDecoder, position_of
from kvstore.snapshots.record_checks import RecordChecks
from kvstore.snapshots.shared_values import unshare_values
from kvstore.storage import leveldb, plyvel, repair, slots
from kvstore.storage.database import Database
from kvstore.storage.errors import HistoriesDiverged, StateFailed, reason_of

logger = logging.getLogger(__name__)

MEMTABLE_BYTES_MAX: Final = 8 * 1024 * 1024

COMPARED_MAX: Final = 64
"""How many of the current state's latest events are looked up in the received state."""

_COUNTED_AT_ONCE: Final = 4096


class _Stage(Enum):
    WRITING = "being written"
    FINISHED = "finished"
    COMMITTED = "committed"
    ENDED = "discarded"


class NewestPuts(NamedTuple):
    """The newest puts of a state. Every later state of the same history has them until they are compacted."""

    applied_index: int = 0
    """A state with a lower index is older and may lack them."""
    events: Sequence[tuple[bytes, bytes]] = ()
    """Their `r` records."""


def newest_puts(level_db: Any) -> NewestPuts:
    """Return the latest puts. Deletions are left out, since their events may be written late
    (kvstore.mvcc.deletes). May be called from any thread."""
    with level_db.iterator(start=EVENT, stop=EVENT_END, reverse=True, verify_checksums=True) as events:
        puts = [(record, event) for record, event in islice(events, COMPARED_MAX) if event[0] == EVENT_PUT]
    # Read afterwards, since commands may be applied meanwhile.
    position = level_db.get(META_POSITION, verify_checksums=True)
    return NewestPuts(POSITION.unpack(position)[0], puts) if position is not None else NewestPuts()


class StateSink:
    """Implements raft's SnapshotSink."""

    def __init__(
        self,
        path: str,
        base: bytes,
        newest: NewestPuts,
        diverged: Callable[[HistoriesDiverged], object],
        commit_failed: Callable[[Exception], None],
        space_problem: Callable[[], str],
    ) -> None:
        """Create a new slot in the state directory `path`.

        `base`: the backup that the state must have been restored from. `newest`: the result of `newest_puts`
        for the current state. `diverged` is called if the received state lacks one of those puts, and
        `commit_failed` if it is unknown which state a restart would find. `space_problem` returns "" if the
        disk has more space than the member itself needs. Raises OSError, StateError.
        """
        self._path = path
        self._base = base
        self._newest = newest
        self._diverged = diverged
        self._commit_failed = commit_failed
        self._space_problem = space_problem
        self._lock = threading.Lock()
        self._is_cancelled = threading.Event()
        self._stage = _Stage.WRITING
        self._is_broken = False
        """A step has failed, or is running."""
        self._checks = RecordChecks()
        self._chunks = ChunkDecoder()
        self._database: Database | None = None
        self.slot = slots.make_slot(path)
        try:
            self._level_db: Any = leveldb.open_level_db(
                self.slot, create=True, memtable_bytes_max=MEMTABLE_BYTES_MAX
            )
        except BaseException:
            slots.remove_slot(self.slot)
            raise

    def write(self, data: bytes) -> None:
        """Write the next chunk. Raises ValueError, StateFailed."""
        with self._step(_Stage.WRITING):
            if problem := self._space_problem():
                raise StateFailed(self.slot, problem)
            checks = self._checks
            position, records = self._chunks.unpack(data)
            if position != (position_of(checks.last) if checks.count else b""):
                raise ValueError("a chunk that does not follow the one before")
            state_format = self._chunks.state_format
            shared = unshare_values(records) if state_format == FORMAT_WITH_VALUE_FILES else []
            checks.check(records)
            checks.check_shared(shared)
            leveldb.bulk_load(self._level_db, shared + records, state_format)

    def finish(self) -> None:
        """Check the received state and make it durable. Raises ValueError, StateError, OSError."""
        with self._step(_Stage.WRITING):
            self._checks.end()
            leveldb.sync_level_db(self._level_db)
            self._level_db.close()
            self._database = database = Database(leveldb.open_level_db(self.slot), self.slot)
            self._level_db = database.level_db
            if database.facts.base != self._base:
                raise ValueError("it is not based on the backup that this member was restored from")
            if database.facts.format != max(self._chunks.state_format, FORMAT):
                raise ValueError("its chunks and its state have different formats")
            self._compare(database)
            self._count(database.level_db)
            if self._checks.agree_on_keys:
                repair.record_repaired(self.slot)
            else:
                database.repair_state(self._is_cancelled.is_set)
            slots.sync_slot(self.slot)
            self._stage = _Stage.FINISHED

    def _compare(self, database: Database) -> None:
        if database.facts.applied_index < self._newest.applied_index:
            return  # this member has caught up from the log, and will not switch to this state
        for record, event in self._newest.events:
            revision, _ = unpack_revision(record, len(EVENT))
            found = database.level_db.get(record)
            # Compacted history may lack the change, but has no other one in its place.
            if found != event and (found is not None or revision > database.facts.compact_revision):
                error = HistoriesDiverged(self._path, revision)
                self._diverged(error)
                raise error

    def _count(self, level_db: Any) -> None:
        found = 0
        # plyvel may mistake corruption in the last block for the end. The count detects that too.
        with level_db.iterator(include_value=False, verify_checksums=True, fill_cache=False) as records:
            for _ in records:
                found += 1
                if found % _COUNTED_AT_ONCE == 0 and self._is_cancelled.is_set():
                    raise StateFailed(self.slot, "the transfer was cancelled")
        if found != self._checks.count:
            raise StateFailed(
                self.slot, f"{self._checks.count} records were written, but {found} were read back"
            )

    def commit(self) -> None:
        """Activate the received state, so that a restart finds it. Raises OSError."""
        renaming = False

        def before_renaming() -> None:
            nonlocal renaming
            renaming = True

        with self._step(_Stage.FINISHED):
            try:
                slots.activate(self.slot, before_renaming)
            except OSError as error:
                if renaming:
                    self._stage = _Stage.COMMITTED  # possibly: so it must not be removed
                    self._commit_failed(error)
                raise
            self._stage = _Stage.COMMITTED

    @property
    def index(self) -> int:
        """The applied index of the state once it is finished, and 0 before."""
        return self._database.facts.applied_index if self._database is not None else 0

    def give_up(self) -> None:
        """Cancel the transfer, so that a long check stops soon. May be called from any thread."""
        self._is_cancelled.set()

    @property
    def is_committed(self) -> bool:
        return self._stage is _Stage.COMMITTED

    def take(self) -> Database:
        """Hand over the committed database. Call this on the loop's thread."""
        assert self.is_committed and self._database is not None, f"this state is {self._stage.value}"
        database, self._database = self._database, None
        return database

    def discard(self) -> None:
        """Remove the received state, unless it is already committed. Never raises."""
        self._is_cancelled.set()
        with self._lock:
            if self._stage in (_Stage.COMMITTED, _Stage.ENDED):
                return
            self._stage = _Stage.ENDED
            try:
                self._level_db.close()
                slots.remove_slot(self.slot)
            except Exception as error:
                logger.warning("%s could not be removed; the next transfer retries: %s", self.slot, error)

    def close(self) -> None:
        """Release everything, since the store is being closed. Never raises."""
        self.discard()
        if self._database is not None:
            self._database.close()

    @contextmanager
    def _step(self, stage: _Stage) -> Iterator[None]:
        with self._lock:
            if self._stage is not stage:
                raise StateFailed(self.slot, f"it is {self._stage.value}")
            if self._is_broken:
                raise StateFailed(self.slot, "an earlier step has failed")
            self._is_broken = True
            try:
                yield
            except plyvel.Error as error:
                raise StateFailed(self.slot, reason_of(error)) from error
            self._is_broken = False
