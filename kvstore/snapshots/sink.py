"""Receives a snapshot from another member: builds it next to the current state, checks it, and switches.

1. `write` passes each chunk to a builder, which fills a new state directory, or *slot*. The first chunk
   selects the builder: `CheckpointBuilder` for files, or `RecordBuilder` for records.
2. `finish` verifies the new state and syncs it. It must contain the latest changes of the current state.
   Otherwise the cluster has lost writes that this member has applied.
3. `commit` activates the slot, so that a restart opens the new state.
4. `take` hands the database over to the store.

kvstore.storage.slots describes crash recovery for each step. All steps but `take` run sequentially in a
runtime thread. Closing the store waits for the step in progress.
"""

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
from kvstore.snapshots import checkpoint
from kvstore.snapshots.checkpoint import CheckpointBuilder
from kvstore.snapshots.chunks import ChunkDecoder, position_after
from kvstore.snapshots.record_checks import RecordChecks
from kvstore.snapshots.shared_values import unshare_values
from kvstore.storage import leveldb, migrations, plyvel, slots
from kvstore.storage.database import Database
from kvstore.storage.errors import HistoriesDiverged, StateFailed, StateWorkStopped, reason_of

MEMTABLE_BYTES_MAX: Final = 8 * 1024 * 1024

_STOP_CHECK_RECORDS: Final = 4096

logger = logging.getLogger(__name__)

COMPARED_MAX: Final = 64
"""Number of the current state's latest events to look up in the received state."""


class RecordBuilder:
    """Builds a state from the records of another member (source.py).

    Records arrive in key order, so LevelDB needs little compaction and a small memtable is enough. The
    exception is the latest versions of large values (shared_values.py), for which LevelDB stores only
    pointers. At the end, the state is flushed, closed and reopened as at startup, and its records counted.
    """

    def __init__(self, slot: str) -> None:
        """Create a LevelDB in the empty `slot`. Raises StateError."""
        self._slot = slot
        self._checks = RecordChecks()
        self._chunks = ChunkDecoder()
        self._engine = leveldb.open_level_db(slot, create=True, memtable_bytes_max=MEMTABLE_BYTES_MAX)

    def write(self, data: bytes) -> None:
        checks = self._checks
        position, records = self._chunks.unpack(data)
        if position != (position_after(checks.last) if checks.count else b""):
            raise ValueError("a chunk is out of sequence")
        state_format = self._chunks.state_format
        shared = unshare_values(records) if state_format == FORMAT_WITH_VALUE_FILES else []
        checks.check(records)
        checks.check_shared(shared)
        leveldb.bulk_load(self._engine, shared + records, state_format)

    def finish(self, should_stop: Callable[[], bool]) -> Database:
        self._checks.end()
        leveldb.sync_level_db(self._engine)
        self._engine.close()
        self._engine = leveldb.open_level_db(self._slot)
        database = Database(self._engine, self._slot)
        if database.metadata.format != max(self._chunks.state_format, FORMAT):
            raise ValueError("its chunks and its state have different formats")
        self._verify_count(should_stop)
        if self._checks.keys_match_history:
            migrations.record_repaired(self._slot)
        else:
            database.repair_state(should_stop)
        return database

    def _verify_count(self, should_stop: Callable[[], bool]) -> None:
        count = 0
        # plyvel may mistake corruption in the last block for the end. The count detects that too.
        with self._engine.iterator(include_value=False, verify_checksums=True, fill_cache=False) as records:
            for _ in records:
                count += 1
                if count % _STOP_CHECK_RECORDS == 0 and should_stop():
                    raise StateWorkStopped(self._slot)
        if count != self._checks.count:
            raise StateFailed(
                self._slot, f"{self._checks.count} records were written, but {count} were read back"
            )

    def close(self) -> None:
        self._engine.close()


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
    """The puts' event records (kvstore.mvcc.keys)."""


def newest_puts(level_db: Any) -> NewestPuts:
    """Return the latest puts. Deletions are left out, since their events may be written late
    (kvstore.mvcc.deletes). May be called from any thread."""
    with level_db.iterator(start=EVENT, stop=EVENT_END, reverse=True, verify_checksums=True) as events:
        puts = [(record, event) for record, event in islice(events, COMPARED_MAX) if event[0] == EVENT_PUT]
    # Read the position last, since commands may be applied concurrently.
    position = level_db.get(META_POSITION, verify_checksums=True)
    return NewestPuts(POSITION.unpack(position)[0], puts) if position is not None else NewestPuts()


class StateSink:
    """Receives one snapshot. Implements raft's SnapshotSink."""

    def __init__(
        self,
        path: str,
        base: bytes,
        newest: NewestPuts,
        diverged: Callable[[HistoriesDiverged], object],
        commit_failed: Callable[[Exception], None],
        space_problem: Callable[[], str | None],
        spare_bytes: Callable[[], float],
    ) -> None:
        """Create a new slot in the state directory `path`.

        `base` is the backup that the state must have been restored from. `diverged` is called if the received
        state lacks one of the current state's `newest` puts. `commit_failed` is called if it is unknown which
        state a restart would open. `space_problem` returns an error message if the disk has no space to
        spare, or else None. `spare_bytes` returns how much it can spare. Raises OSError.
        """
        self._path = path
        self._base = base
        self._newest = newest
        self._diverged = diverged
        self._commit_failed = commit_failed
        self._space_problem = space_problem
        self._spare_bytes = spare_bytes
        self._lock = threading.Lock()
        self._is_cancelled = threading.Event()
        self._stage = _Stage.WRITING
        self._is_broken = False
        """Set while a step runs, and left set if it fails."""
        self._builder: CheckpointBuilder | RecordBuilder | None = None
        self._database: Database | None = None
        self.slot = slots.make_slot(path)

    def write(self, data: bytes) -> None:
        """Write the next chunk. Raises ValueError, StateError, OSError."""
        with self._step(_Stage.WRITING):
            if problem := self._space_problem():
                raise StateFailed(self.slot, problem)
            if self._builder is None:
                if data.startswith(checkpoint.MARKER):
                    self._builder = CheckpointBuilder(self.slot, self._spare_bytes)
                else:
                    self._builder = RecordBuilder(self.slot)
            self._builder.write(data)

    def finish(self) -> None:
        """Check the received state and make it durable. Raises ValueError, StateError, OSError."""
        with self._step(_Stage.WRITING):
            if self._builder is None:
                raise ValueError("it is empty")
            try:
                self._database = database = self._builder.finish(self._is_cancelled.is_set)
            except StateWorkStopped:
                raise StateFailed(self.slot, "the transfer was cancelled") from None
            if database.metadata.base != self._base:
                raise ValueError("it is not based on the backup that this member was restored from")
            self._check_not_diverged(database)
            slots.sync_slot(self.slot)
            self._stage = _Stage.FINISHED

    def _check_not_diverged(self, database: Database) -> None:
        if database.metadata.applied_index < self._newest.applied_index:
            return  # this member has caught up from the log, and will not switch to this state
        for record, event in self._newest.events:
            revision, _ = unpack_revision(record, len(EVENT))
            received = database.level_db.get(record)
            # Compacted history may lack the event, but never has a different event at that revision.
            if received != event and (received is not None or revision > database.metadata.compact_revision):
                error = HistoriesDiverged(self._path, revision)
                self._diverged(error)
                raise error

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
                    self._stage = _Stage.COMMITTED  # the slot may be active, so keep it
                    self._commit_failed(error)
                raise
            self._stage = _Stage.COMMITTED

    @property
    def index(self) -> int:
        """The applied index of the state once it is finished, and 0 before."""
        return self._database.metadata.applied_index if self._database is not None else 0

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
                if self._builder is not None:
                    self._builder.close()
                slots.remove_slot(self.slot)
            except Exception as error:
                logger.warning("%s could not be removed; the next transfer retries: %s", self.slot, error)

    def close(self) -> None:
        """Release all resources when the store closes. Never raises."""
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
