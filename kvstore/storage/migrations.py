r"""A startup migration that repairs lost deletions. It runs on any state without the MENDED marker file.

Such a state may have been read through LevelDB snapshots (`kvstore.mvcc.view` explains why that is unsafe),
and two large deletes of one txn may share a record in it. So deleted records may have reappeared, or may
reappear in a later LevelDB compaction. A single pass finds them, since they contradict the other records:

    a current version (`c`) of a deleted key      the key's history ends in a delete, or is missing
    an index entry (`k`) of a compacted version   its event is missing
    an event (`r`) of a compacted version         its index entry is missing

A key can still reappear later if it is the last key of one table and the first of the next. The migration
rewrites such a record unchanged, which shadows both of its versions.

Above the compacted history, no index entry or event is ever deleted. If one is missing there, it was lost,
and is rebuilt from its counterpart. The value of a put can be recovered only if it is the key's current
version. If an older value is lost, the state is corrupt.

The pass takes a while for a large state and may be interrupted at any point: the next start restarts it. A
marker file in LevelDB's directory records that it is done, with the name of the manifest, which changes each
time the database is opened. The pass therefore runs again if a release without this migration has opened the
state in between.

Other legacy formats cannot be migrated at startup, and are read as they are:

    storage format 2, backups of version 1   only a command in the log may raise the format (ADR 0040)
    tombstones that were written ahead       kvstore.mvcc.deletes and kvstore.mvcc.history
    a slot named `damaged`                   kvstore.storage.slots
"""

import logging
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from itertools import islice
from time import monotonic
from typing import Any, Final

from kvstore.mvcc.history import Version, versions_at
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_END,
    INDEX,
    INDEX_END,
    INDEX_TOMBSTONE,
    LATEST,
    LATEST_END,
    NO_COMPACTION,
    REVISION_BYTES,
    event_key_for,
    index_flag,
    index_key,
    index_prefix,
    key_of_event,
    pack_revision,
    put_event,
    tombstone_event,
    unpack_header,
    unpack_revision,
)
from kvstore.mvcc.range_tombstones import RangeTombstone, is_deleted
from kvstore.mvcc.view import SnapshotView
from kvstore.storage.deletion_backlog import touch
from kvstore.storage.errors import StateCorrupt, StateWorkStopped
from kvstore.storage.slots import LEVEL_DB_CURRENT

logger = logging.getLogger(__name__)

REPAIRED_NAME: Final = "MENDED"

_TABLES_PROPERTY: Final = b"leveldb.sstables"
_TABLE: Final = re.compile(rb" \d+:\d+\['(.*?)' @ \d+ : [01] \.\. '(.*)' @ \d+ : [01]\]")
"""A table's number, size, first and last key: `12:3456['a' @ 7 : 1 .. 'b' @ 8 : 0]`."""
_ESCAPED: Final = re.compile(rb"\\x([01][0-9a-f]|7f|[89a-f][0-9a-f])")

FAMILIES: Final = (INDEX, EVENT, LATEST)
"""The families, in the order in which `repair_state` reads them."""

_BATCH_RECORDS: Final = 1000

type _Change = tuple[bytes, bytes | None]
"""A record and its new value; None to remove it."""

type OnProgress = Callable[[bytes], None]
"""A progress callback, given the record that the pass has reached. It may raise to stop the pass."""


def is_repaired(slot: str) -> bool:
    """Return whether the LevelDB in `slot` is known to need no repair. Call this before opening it."""
    try:
        return _read(slot, REPAIRED_NAME) == _read(slot, LEVEL_DB_CURRENT)
    except FileNotFoundError:
        return False


def record_repaired(slot: str) -> None:
    """Record that the LevelDB in `slot`, which must be open, needs no repair. Raises OSError."""
    with open(os.path.join(slot, REPAIRED_NAME), "wb") as file:
        file.write(_read(slot, LEVEL_DB_CURRENT))


def _read(slot: str, name: str) -> bytes:
    with open(os.path.join(slot, name), "rb") as file:
        return file.read()


def repair_state(
    level_db: Any,
    revision: int,
    swept: bytes,
    range_tombstones: Sequence[RangeTombstone],
    reached: OnProgress,
) -> int:
    """Remove resurrected records, rebuild missing ones, and return how many records were changed.

    Raises plyvel.Error, StateCorrupt, or any exception from `reached`.
    """
    for record in split_records(level_db.get_property(_TABLES_PROPERTY)):
        touch(level_db, record)
    changed = 0
    index = _versions_checksum(level_db, INDEX, INDEX_END, reached)
    if index != _versions_checksum(level_db, EVENT, EVENT_END, reached):
        with closing(_view(level_db)) as view:
            changed = _apply_changes(level_db, _reconcile_history(view, swept, level_db.name, reached))
    with closing(_view(level_db)) as view, closing(_view(level_db)) as history:
        versions = _versions(history, revision, reached)
        return changed + _apply_changes(level_db, _resurrected_keys(view, versions, swept, range_tombstones))


def split_records(tables: bytes) -> list[bytes]:
    """Return the records whose versions may span two adjacent tables in LevelDB's listing `tables`."""
    records = []
    last = None
    for line in tables.split(b"\n"):
        table = _TABLE.fullmatch(line)
        if table is not None and table[1] == last:
            # A key may contain text that looks like an escaped byte. Such a key is missed.
            records.append(_ESCAPED.sub(lambda escaped: bytes([int(escaped[1], 16)]), table[1]))
        last = None if table is None else table[2]
    return records


def _view(level_db: Any) -> SnapshotView:
    return SnapshotView(level_db, 0, NO_COMPACTION, is_swept=False)


def _versions_checksum(level_db: Any, start: bytes, stop: bytes, reached: OnProgress) -> tuple[int, int]:
    """Return an order-independent checksum of the versions in a record family."""
    count = total = 0
    with level_db.iterator(
        start=start, stop=stop, include_value=False, verify_checksums=True, fill_cache=False
    ) as records:
        for record in records:
            count += 1
            total += hash(record[-REVISION_BYTES:])
            reached(record)
    return count, total


def _apply_changes(level_db: Any, changes: Iterator[_Change]) -> int:
    changed = 0
    while chunk := list(islice(changes, _BATCH_RECORDS)):
        with level_db.write_batch() as batch:
            for record, value in chunk:
                if value is None:
                    batch.delete(record)
                else:
                    batch.put(record, value)
        changed += len(chunk)
    return changed


def _reconcile_history(view: SnapshotView, swept: bytes, slot: str, reached: OnProgress) -> Iterator[_Change]:
    """Yield the changes needed so that each version has both an event and an index entry, or neither."""
    for record, flag in view.items(INDEX, INDEX_END):
        reached(record)
        event = event_key_for(record)
        if view.get(event) is None:
            was_compacted = record[-REVISION_BYTES:] <= swept
            yield (record, None) if was_compacted else (event, _rebuild_event(view, record, flag, slot))
    for record, event in view.items(EVENT, EVENT_END):
        reached(record)
        version = record[len(EVENT) :]
        index = index_prefix(key_of_event(event)) + version
        if view.get(index) is None:
            yield (record, None) if version <= swept else (index, index_flag(event))


def _rebuild_event(view: SnapshotView, index: bytes, flag: bytes, slot: str) -> bytes:
    """Return the event to which a record of the index points. Raises StateCorrupt if its content is lost."""
    key = index_key(index[:-REVISION_BYTES])
    if flag == INDEX_TOMBSTONE:
        return tombstone_event(key)
    revision, _ = unpack_revision(index, len(index) - REVISION_BYTES)
    stored = view.get(LATEST + key)
    if stored is None or unpack_header(stored)[1] != revision:
        raise StateCorrupt(slot, f"it has lost what was put at revision {revision}")
    return put_event(key, stored)


def _versions(history: SnapshotView, revision: int, reached: OnProgress) -> Iterator[Version]:
    prefix = INDEX
    for version in versions_at(history, INDEX, INDEX_END, revision):
        if version is None:
            reached(LATEST + index_key(prefix))
        else:
            prefix = version.prefix
            yield version


def _resurrected_keys(
    view: SnapshotView, versions: Iterator[Version], swept: bytes, range_tombstones: Sequence[RangeTombstone]
) -> Iterator[_Change]:
    """Yield the removal of `c` records whose keys are deleted, except those that `range_tombstones` cover."""
    version = next(versions, None)
    for record, stored in view.without_values().items(LATEST, LATEST_END):
        prefix = index_prefix(record[len(LATEST) :])
        while version is not None and version.prefix < prefix:
            version = next(versions, None)
        if version is not None and version.prefix == prefix and version.record:
            is_dead = not version.is_put
        else:
            is_dead = pack_revision(unpack_header(stored)[1], 0) <= swept
        if is_dead and not is_deleted(range_tombstones, record, stored):
            yield record, None


# -- progress of a long repair ------------------------------------------------------------------------------

REPORT_S: Final = 5.0
"""The interval between progress log lines. Shorter work logs nothing."""


class Progress:
    """Logs the progress of a pass over some families of records, and stops it on demand."""

    def __init__(self, level_db: Any, families: Sequence[bytes], should_stop: Callable[[], bool]) -> None:
        """`families` lists the record prefixes in processing order. `should_stop` is polled often."""
        self._level_db = level_db
        self._families = families
        self._should_stop = should_stop
        self._report_at_s = monotonic() + REPORT_S

    def reached(self, record: bytes) -> None:
        """Report that the pass has reached `record`. Raises StateWorkStopped."""
        if self._should_stop():
            raise StateWorkStopped(self._level_db.name)
        if monotonic() >= self._report_at_s:
            self._report_at_s = monotonic() + REPORT_S
            logger.info(
                "checking the state in %s: step %d of %d, %d%% done",
                self._level_db.name,
                self._families.index(record[:1]) + 1,
                len(self._families),
                self._percent(record),
            )

    def _percent(self, record: bytes) -> int:
        """Return the percentage of the records with this prefix that precede `record`, by size on disk."""
        family = record[:1]
        end = bytes([family[0] + 1])
        total_bytes: int = self._level_db.approximate_size(family, end)
        passed_bytes: int = self._level_db.approximate_size(family, record)
        return 100 * passed_bytes // max(total_bytes, 1)
