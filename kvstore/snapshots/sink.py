"""Receives a snapshot from another member: builds it next to the current state, checks it, and switches.

    write     gives each chunk to a builder, which fills a new slot (kvstore.storage.slots). The first chunk
              shows whether files arrive (checkpoint_builder.py) or records (record_builder.py)
    finish    lets the builder verify the state, and syncs it. The new state must contain the latest changes
              of the current one. Otherwise the cluster has lost writes that this member has applied
    commit    activates the slot: from here on a restart finds this state
    take      hands the database over to the store

kvstore.storage.slots lists what a crash leaves at each step. All but `take` are called in a thread of the
runtime, one after the other. If the store is closed meanwhile, it waits for the call in progress.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

from kvstore.mvcc.keys import EVENT, EVENT_END, EVENT_PUT, META_POSITION, POSITION, unpack_revision
from kvstore.snapshots import checkpoint
from kvstore.snapshots.checkpoint_builder import CheckpointBuilder
from kvstore.snapshots.record_builder import RecordBuilder
from kvstore.storage import plyvel, slots
from kvstore.storage.database import Database
from kvstore.storage.errors import HistoriesDiverged, StateFailed, StateWorkStopped, reason_of

logger = logging.getLogger(__name__)

COMPARED_MAX: Final = 64
"""How many of the current state's latest events are looked up in the received state."""


class Builder(Protocol):
    """Builds a state in an empty slot. Its methods raise ValueError for bad data, and also StateError,
    OSError and plyvel.Error."""

    def write(self, data: bytes) -> None:
        """Take the next chunk."""

    def finish(self, should_stop: Callable[[], bool]) -> Database:
        """Verify the complete state, and return it with nothing left to flush."""

    def close(self) -> None:
        """Close all files, at any stage."""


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
        spare_bytes: Callable[[], float],
    ) -> None:
        """Create a new slot in the state directory `path`.

        `base`: the backup that the state must have been restored from. `newest`: the result of `newest_puts`
        for the current state. `diverged` is called if the received state lacks one of those puts, and
        `commit_failed` if it is unknown which state a restart would find. `space_problem` returns "" if the
        disk has more space than the member itself needs, and `spare_bytes` how much more. Raises OSError.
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
        """A step has failed, or is running."""
        self._builder: Builder | None = None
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
            if database.facts.base != self._base:
                raise ValueError("it is not based on the backup that this member was restored from")
            self._compare(database)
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
                if self._builder is not None:
                    self._builder.close()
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
