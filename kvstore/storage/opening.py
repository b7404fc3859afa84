"""Opens the state on disk at startup, or creates an empty one. No data is removed, whatever goes wrong.

See kvstore.storage.slots for crash recovery.
"""

import logging
import os
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.storage import leveldb, migrations, slots, verification
from kvstore.storage.collector import make_room_for_replay
from kvstore.storage.database import Database, state_errors
from kvstore.storage.errors import StateCorrupt, wrong_base
from raft import sync_path

logger = logging.getLogger(__name__)

_LEVEL_DB_CORRUPTION: Final = "Corruption: "
"""Appears in every LevelDB error about a corrupt file."""


class Opened(NamedTuple):
    database: Database
    retained: set[str]
    """The other slots that may have data."""
    lost_reason: str
    """Why the state on disk is unusable, or "". If set, `database` is an inactive substitute."""


def open_state(path: str, base: bytes | None, should_stop: Callable[[], bool], lost_reason: str) -> Opened:
    """Open the state in the directory `path`. Create an empty one if none exists or `lost_reason` is set.

    A non-empty state must have been restored from the backup `base`, unless `base` is None.

    Raises StateError; StateWorkStopped if `should_stop` returned True while the state was being checked.
    """
    with state_errors(path), ExitStack() as on_error:
        os.makedirs(path, mode=0o700, exist_ok=True)
        retained = set(slots.complete_slots(path))
        slot = None if lost_reason else slots.active_slot(path)
        if slot is not None:
            database, lost_reason = _open_active(slot, should_stop)
            on_error.callback(database.close)
            if base is not None and database.metadata.base != base and not database.metadata.is_empty:
                raise wrong_base(path, base)
        else:
            if any(map(os.listdir, retained)) and not lost_reason:
                lost_reason = f"{os.path.join(path, slots.ACTIVE_NAME)} is missing"
            slots.remove_disposable(path)
            slot = slots.make_slot(path)
            database = Database(leveldb.open_level_db(slot, create=True), slot)
            on_error.callback(database.close)
            migrations.record_repaired(slot)
            slots.sync_slot(slot)
            if not lost_reason:
                slots.activate(slot)
            sync_path(os.path.dirname(os.path.abspath(path)))
        on_error.pop_all()
    return Opened(database, retained - {database.slot}, lost_reason)


def _open_active(slot: str, should_stop: Callable[[], bool]) -> tuple[Database, str]:
    """Open the active slot, or a copy of it. Also return the reason for a copy.

    LevelDB treats an incomplete manifest record as a torn write, and deletes the tables of any later records.
    But the file may instead be truncated, or contain a corrupt length. Only the log can show whether those
    tables are needed, so LevelDB gets a copy, which shares the large files.
    """
    verification.check_access(slot)
    manifest, is_incomplete = verification.check_manifest(slot)
    if not is_incomplete:
        return _open_slot(slot, manifest, should_stop), ""
    reason = f"{manifest} ends in an incomplete record"
    copy = slots.copy_slot(slot, os.path.dirname(slot))
    slots.sync_slot(copy)
    try:
        return _open_slot(copy, manifest, should_stop), reason
    except StateCorrupt as error:
        raise StateCorrupt(slot, reason) from error


def _open_slot(slot: str, manifest: Path, should_stop: Callable[[], bool]) -> Database:
    is_suspect = _had_corrupt_table(slot)
    is_repaired = migrations.is_repaired(slot)
    try:
        engine = leveldb.open_level_db(slot)
    except StateCorrupt as error:
        raise StateCorrupt(slot, f"{error.reason} (while reading {manifest})") from error
    try:
        with state_errors(slot), ExitStack() as on_error:
            on_error.callback(engine.close)
            # LevelDB's lock is held now, so no other process owns these slots.
            slots.remove_disposable(os.path.dirname(slot), [slot])
            if is_repaired:
                migrations.record_repaired(slot)
            verification.check_table_sizes(engine)
            if is_suspect:
                logger.info("verifying the tables in %s, since an earlier run found one corrupt", slot)
                verification.check_tables(engine, should_stop)
                os.unlink(os.path.join(slot, leveldb.CORRUPT_MARKER))
            database = Database(engine, slot)
            if not is_repaired:
                logger.info("checking the state in %s (normal after an upgrade or interrupted start)", slot)
                database.repair_state(should_stop)
            engine.files.record_newest()
            make_room_for_replay(engine, should_stop)
            on_error.pop_all()
    except StateCorrupt as error:
        if _LEVEL_DB_CORRUPTION in error.reason and (tables := verification.corrupt_tables(slot)):
            raise StateCorrupt(slot, f"{error.reason} in {', '.join(tables)}") from error
        raise
    return database


def _had_corrupt_table(slot: str) -> bool:
    """Whether an earlier run hit a corrupt table, which may have been restored since. Raises StateCorrupt if
    the state was marked for a reason that cannot be verified at startup, such as a hash mismatch."""
    marker = Path(slot, leveldb.CORRUPT_MARKER)
    try:
        reason = marker.read_text("utf-8", "replace").strip()
    except FileNotFoundError:
        return False
    if _LEVEL_DB_CORRUPTION not in reason:
        raise StateCorrupt(slot, f"an earlier run found corrupt data, and left the marker {marker}: {reason}")
    return True
