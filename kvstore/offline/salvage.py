"""Recovers the intact data from a stopped member's damaged state, in three steps (ADR 0045).

    1. Replay the log onto a copy of the state, up to the first write that depends on damaged data.
    2. Copy the current version of each key into a new state, along with the leases, users and roles.
    3. Save that state, compacted at its revision, because a history with gaps would mislead watches.

A value in a value file is lost if its checksum is wrong. A corrupt LevelDB block makes a range of records
unreadable, and nothing in that range is trusted, because an older table may hold outdated versions. If a
key's current version (its `c` record) is unreadable, it is recovered from the history. If the history is
unreadable too, the key range is reported as lost. The data directory is never modified.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvstore.mvcc.compaction import swept_end
from kvstore.mvcc.history import alive_at
from kvstore.mvcc.keys import (
    EVENT,
    INDEX_PUT,
    LATEST,
    LATEST_END,
    META,
    META_AUTH,
    META_END,
    META_FORMAT,
    META_LEASE,
    META_LEASE_CLOCK,
    META_NUMBER,
    META_POSITION,
    META_SWEPT,
    POSITION,
    REVISION_BYTES,
    event_key_for,
    event_payload,
    index_key,
    index_prefix,
    leased_meta,
    pack_revision,
    put_event,
    unpack_header,
    unpack_revision,
)
from kvstore.mvcc.range_tombstones import is_deleted
from kvstore.mvcc.scans import Record
from kvstore.mvcc.view import SnapshotView
from kvstore.results import Result
from kvstore.storage import leveldb, migrations, plyvel, slots
from kvstore.storage.damage import ValueDamaged
from kvstore.storage.database import Metadata, read_metadata
from kvstore.storage.engine import Engine
from kvstore.storage.errors import StateCorrupt, StateError, reason_of, wrong_base
from kvstore.store import Store
from raft import Command, Inspection, ReplayedLog, StorageError, Verdict, replay_log

BATCH_BYTES: Final = 1024 * 1024
"""Size of each write batch for the new state."""

SEARCH_PADDING_BYTES: Final = 64
"""The search for the end of a corrupt block considers keys up to this much longer than the last one read."""

_NO_METADATA: Final = (
    "the corruption is in the state's metadata: its table list, log position, leases or users. "
    "What to do: use the data directory of another member, or a backup"
)


class LostKey(NamedTuple):
    key: bytes
    revision: int
    """The revision at which the lost value was written."""


class LostRange(NamedTuple):
    """A range [start, end) whose keys are unknown."""

    start: bytes
    end: bytes
    """Empty if the range has no upper bound."""


@dataclass
class Losses:
    """Data omitted by a salvage, apart from the history."""

    keys: list[LostKey] = field(default_factory=list)
    ranges: list[LostRange] = field(default_factory=list)
    first_entry: int = 0
    """The first entry of the log that could not be applied; 0 if all were."""


class _DamagedStore(Store):
    """A temporary copy of a damaged state."""

    def apply(self, commands: Sequence[Command], applied_index: int) -> Sequence[Result | None]:
        """Write each command separately, so that hitting corruption does not lose the earlier commands."""
        for command in commands:
            super().apply([command], command.index)
        return super().apply([], applied_index)

    def flush(self) -> int:
        """Do nothing: a new table could make LevelDB compact a corrupt table, and then refuse all writes."""
        return self.applied_index

    @property
    def engine(self) -> Engine:
        """The storage engine, which remains readable after the store has failed."""
        return self._db


def salvage(
    inspection: Inspection, base: bytes, work: str, target: str, *, has_log: bool
) -> tuple[ReplayedLog, Losses]:
    """Build a state in the empty directory `target` from what is intact in a data directory. The other
    arguments are as for StoppedMember. Raises StorageError, OSError."""
    if not base:
        _check_not_restored(inspection, work)
    problem = f"there is no state in {inspection.path} to salvage"
    for number, slot in enumerate(_candidate_slots(inspection, has_log=has_log)):
        path = os.path.join(work, f"source-{number}")
        try:
            with closing(_open_copy(slot, path, base)) as store:
                if has_log or store.applied_index or store.base:
                    return _salvage(inspection if has_log else None, store, target)
        except StateCorrupt, plyvel.CorruptionError:
            problem = _NO_METADATA
        except (StorageError, StateError, plyvel.Error) as error:
            problem = reason_of(error)
        leveldb.wipe(target)
    raise StorageError(problem)


def _check_not_restored(inspection: Inspection, work: str) -> None:
    """Raise StorageError if a state came from a backup. Replaying its log onto an empty state would silently
    lose the backup's contents."""
    for number, slot in enumerate(filter(None, _candidate_slots(inspection, has_log=False))):
        path = os.path.join(work, f"probe-{number}")
        with suppress(StateError, OSError), closing(_open_copy(slot, path, None)) as store:
            if store.base:
                raise StorageError(str(wrong_base(slot, b"")))
        leveldb.wipe(path)


def _candidate_slots(inspection: Inspection, *, has_log: bool) -> Iterator[str | None]:
    """Yield candidate slots, best first. None stands for the empty state, which needs a complete log."""
    assert inspection.directory is not None, "the data directory is not initialized"
    path = inspection.directory.state_path
    if has_log and inspection.verdict is not Verdict.RECOVERING:  # a recovering log may lag its state
        yield None
    active = None
    with suppress(StateError):
        active = slots.active_slot(path)
    yield from sorted(reversed(slots.complete_slots(path)), key=lambda slot: slot != active)


def _open_copy(slot: str | None, path: str, base: bytes | None) -> _DamagedStore:
    os.mkdir(path, 0o700)
    if slot:
        slots.activate(copy := slots.copy_slot(slot, path))
        with suppress(FileNotFoundError):
            os.unlink(os.path.join(copy, leveldb.CORRUPT_MARKER))
    return _DamagedStore(path, base=base)


def _salvage(inspection: Inspection | None, store: _DamagedStore, target: str) -> tuple[ReplayedLog, Losses]:
    losses, replayed = Losses(), None
    if inspection is not None:
        with suppress(StateError):
            replayed = replay_log(inspection, store)
    metadata = read_metadata(store.engine, target)
    if replayed is None:
        replayed = ReplayedLog(metadata.applied_index, 0, metadata.applied_index, has_lost_data=True)
        losses.first_entry = 0 if inspection is None else metadata.applied_index + 1
    _write_state(target, metadata, _salvaged_records(store.engine, metadata, losses))
    losses.keys.sort()
    return replayed, losses


def _write_state(path: str, metadata: Metadata, groups: Iterator[list[Record]]) -> None:
    slot = slots.make_slot(path)
    with closing(leveldb.open_level_db(slot, create=True, memtable_bytes_max=8 * BATCH_BYTES)) as db:
        position = POSITION.pack(
            metadata.applied_index, metadata.applied_term, metadata.revision, metadata.revision
        )
        batch = [
            (META_FORMAT, META_NUMBER.pack(metadata.format)),
            (META_POSITION, position),
            (META_SWEPT, swept_end(metadata.revision)),
        ]
        size_bytes = 0
        for records in groups:
            batch += records
            size_bytes += sum(len(name) + len(value) for name, value in records)
            if size_bytes >= BATCH_BYTES:
                leveldb.bulk_load(db, batch, metadata.format)
                batch, size_bytes = [], 0
        leveldb.bulk_load(db, batch, metadata.format)
        leveldb.sync_level_db(db)
        migrations.record_repaired(slot)
    slots.activate(slot)


def _salvaged_records(db: Engine, metadata: Metadata, losses: Losses) -> Iterator[list[Record]]:
    """Yield the records of the new state, grouped by key."""
    for item in _scan_readable(db, META, META_END):
        # Metadata is essential. Without the users, for example, the backup would have no access control.
        if isinstance(item, _UnreadableRange):
            raise StorageError(_NO_METADATA)
        if item[0] in (META_AUTH, META_LEASE_CLOCK) or item[0].startswith(META_LEASE):
            yield [item]
    for sub, (key, stored) in enumerate(_live_keys(db, metadata, losses)):
        _, revision, _, lease_id = unpack_header(stored)
        packed_revision = pack_revision(revision, sub)
        yield [
            (LATEST + key, stored),
            (index_prefix(key) + packed_revision, INDEX_PUT),
            (EVENT + packed_revision, put_event(key, stored)),
            *([(leased_meta(lease_id, key), b"")] if lease_id else []),
        ]


def _live_keys(db: Engine, metadata: Metadata, losses: Losses) -> Iterator[tuple[bytes, bytes]]:
    """Yield each live key whose header and value are intact."""
    for item in _scan_readable(db, LATEST, LATEST_END):
        if isinstance(item, _UnreadableRange):
            yield from _recover_from_history(db, metadata, item, losses)
        elif not is_deleted(metadata.range_tombstones, *item):
            try:
                yield item[0][len(LATEST) :], db.resolve_stub(*item)
            except ValueDamaged as error:
                losses.keys.append(LostKey(error.value.key, error.value.revision))


class _UnreadableRange(NamedTuple):
    """An unreadable record range [start, stop)."""

    start: bytes
    stop: bytes


def _recover_from_history(
    db: Engine, metadata: Metadata, unreadable: _UnreadableRange, losses: Losses
) -> Iterator[tuple[bytes, bytes]]:
    """Like `_live_keys`, for keys whose `c` records are unreadable."""
    start = unreadable.start
    view = SnapshotView(
        db,
        metadata.revision,
        metadata.compact_revision,
        is_swept=False,
        range_tombstones=metadata.range_tombstones,
    )
    with closing(view):
        try:
            for version in filter(None, alive_at(view.without_values(), *unreadable, metadata.revision)):
                key, event = index_key(version[:-REVISION_BYTES]), None
                with suppress(plyvel.CorruptionError):
                    event = db.get(event_key_for(version))
                if event is None:
                    losses.keys.append(LostKey(key, unpack_revision(version[-REVISION_BYTES:])[0]))
                else:
                    yield key, event_payload(event, key)
                start = LATEST + key + b"\x00"
        except plyvel.CorruptionError:
            losses.ranges.append(LostRange(start[len(LATEST) :], unreadable.stop[len(LATEST) :]))


def _scan_readable(db: Engine, start: bytes, stop: bytes) -> Iterator[Record | _UnreadableRange]:
    """Yield LevelDB's records in [start, stop), and the ranges that corrupt blocks hide."""
    while start < stop:
        try:
            with db.raw.raw_iterator(verify_checksums=True, fill_cache=False) as cursor:
                cursor.seek(start)
                while cursor.valid() and (record := cursor.key()) < stop:
                    yield record, cursor.value()
                    start = record + b"\x00"
                    cursor.next()
            return
        except plyvel.CorruptionError:
            end = _next_readable(db, start, stop)
            yield _UnreadableRange(start, end)
            start = end


def _next_readable(db: Engine, start: bytes, stop: bytes) -> bytes:
    """Return a bound above `start` at which a scan can resume, or `stop`.

    A seek fails if it lands in a corrupt block. This runs an exponential search, treating record keys as
    integers.
    """
    width = len(start) + SEARCH_PADDING_BYTES
    low, end = (int.from_bytes(bound.ljust(width, b"\x00")) for bound in (start, stop))

    def is_readable(number: int) -> bool:
        with suppress(plyvel.CorruptionError), db.raw.raw_iterator(verify_checksums=True) as cursor:
            cursor.seek(number.to_bytes(width))
            return True
        return False

    step = 1
    while (high := min(low + step, end)) < end and not is_readable(high):
        low, step = high, 2 * step
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if is_readable(middle) else (middle, high)
    return stop if high == end else high.to_bytes(width)
