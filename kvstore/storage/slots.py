"""Selects which of several directories (*slots*) holds the state, and switches between them atomically.

    state/active         one line: the name of the slot that holds the state
    state/active.new     the next version of that file, before it is renamed
    state/slot-000001/   a LevelDB with its value files

A slot is in one of three conditions:

    disposable   it has the file DISPOSABLE, because it is still being built, or already being removed.
                 These are the only slots that a start removes
    active       `active` names it. A slot is activated only when it is complete and synced
    retained     any other. It may be the only copy of the data, since `active` may be what is damaged. It is
                 removed once a complete state has replaced it (`Store.remove_damaged`)

If the state is corrupt, or `active` is damaged or missing, a start leaves both as they are, and continues
with an empty, disposable slot. The server activates that only if the log can rebuild the state. Until then,
or until a snapshot arrives, putting the damaged file back restores everything. `store.open_or_rebuild` does
not consult the log, and activates the empty slot immediately.

Crash recovery, by operation and last completed step. The last column is what the next start finds:

    first start   slot created                      nothing is active: a new empty state
                  `active` renamed, not synced      this slot or a new one, both empty
                  `active` synced                   the empty state
    a snapshot    chunks are being received         the old state; the new slot is removed
                  synced, DISPOSABLE unlinked       the old state; the new slot is retained
                  `active` renamed, not synced      the old or the new state, either one complete
                  directory synced                  the new state; the old slot is retained
                  the old slot is half removed      the new state; the rest is removed
    a rebuild     empty slot created                the corrupt state again; the empty slot is removed
                  activated, log partly replayed    the replay continues; the corrupt slot is retained
    a wipe        `active` unlinked, not synced     the old state, or nothing active
                  synced, slot half removed         nothing is active: a new empty state

Only one process works here at a time: the data directory is locked.
"""

import logging
import os
import re
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.storage import value_files
from kvstore.storage.errors import StateCorrupt
from raft import sync_file, sync_path

logger = logging.getLogger(__name__)

ACTIVE_NAME: Final = "active"
_ACTIVE_NEW: Final = "active.new"
_DISPOSABLE: Final = "DISPOSABLE"
_DAMAGED: Final = "damaged"
"""Name of a corrupt slot in older data directories."""
_SLOT: Final = re.compile(r"slot-(\d{6,15})")
_ACTIVE_BYTES_MAX: Final = 64
LEVEL_DB_CURRENT: Final = "CURRENT"
"""LevelDB's own file that names the valid manifest. Without it LevelDB makes an empty database."""
TABLE_SUFFIXES: Final = (".ldb", ".sst")
IMMUTABLE_SUFFIXES: Final = (*TABLE_SUFFIXES, value_files.SUFFIX)
WAL_SUFFIX: Final = ".log"
MANIFEST_PREFIX: Final = "MANIFEST-"


def active_slot(path: str) -> str | None:
    """Return the directory that holds the state; None if there is none, as before the first start.

    Raises StateCorrupt, OSError.
    """
    name, pointer = _active_name(path), os.path.join(path, ACTIVE_NAME)
    if name is None:
        return None
    if not _SLOT.fullmatch(name):
        raise StateCorrupt(path, f"{pointer} does not name a directory")
    slot = os.path.join(path, name)
    if _is_disposable(slot):
        raise StateCorrupt(path, f"{pointer} names {slot}, which is incomplete")
    if LEVEL_DB_CURRENT not in _list_directory(slot):
        raise StateCorrupt(
            path, f"{pointer} names {name}, which holds no state: {slot}/{LEVEL_DB_CURRENT} is missing"
        )
    return slot


def _active_name(path: str) -> str | None:
    try:
        with open(os.path.join(path, ACTIVE_NAME), "rb") as file:
            return file.read(_ACTIVE_BYTES_MAX).removesuffix(b"\n").decode("ascii", "replace")
    except FileNotFoundError:
        return None


def _list_directory(directory: str) -> list[str]:
    """List a directory that may be missing. Raises OSError for any other error, which os.path.exists would
    mistake for a missing file."""
    try:
        return os.listdir(directory)
    except FileNotFoundError:
        return []


def _is_disposable(slot: str) -> bool:
    return _DISPOSABLE in _list_directory(slot)


def all_slots(path: str) -> list[str]:
    """Return the paths of all slots, the oldest first. Raises OSError."""
    names = (name for name in _list_directory(path) if _SLOT.fullmatch(name) or name == _DAMAGED)
    return [os.path.join(path, name) for name in sorted(names)]


def complete_slots(path: str) -> list[str]:
    """Return the active slot and the retained ones, the oldest first. Raises OSError."""
    return [slot for slot in all_slots(path) if not _is_disposable(slot)]


def make_slot(path: str) -> str:
    """Create a disposable slot for a new state, and return its path. Raises OSError."""
    taken = [*os.listdir(path), _active_name(path) or ""]  # a missing slot may be restored later
    numbers = [int(match[1]) for name in taken if (match := _SLOT.fullmatch(name))]
    slot = os.path.join(path, f"slot-{max(numbers, default=0) + 1:06}")
    os.mkdir(slot, 0o700)
    Path(slot, _DISPOSABLE).write_bytes(b"")
    return slot


def sync_slot(slot: str) -> None:
    """Sync all files in `slot`, and the directory itself. Raises OSError."""
    with os.scandir(slot) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):  # LevelDB removes files that it no longer needs
                sync_path(entry.path)
    sync_path(slot)


def activate(slot: str, before_rename: Callable[[], None] = lambda: None) -> None:
    """Atomically and durably make `slot`, which must be complete and synced, the active slot.

    `before_rename` is called right before the rename. After a later error, either state may be active.
    Raises OSError.
    """
    path, name = os.path.split(slot)
    os.unlink(os.path.join(slot, _DISPOSABLE))
    sync_path(slot)
    new = os.path.join(path, _ACTIVE_NEW)
    with open(new, "wb") as file:
        file.write(name.encode() + b"\n")
        file.flush()
        sync_file(file.fileno())
    sync_path(path)  # the slot's directory entry must be durable before `active` refers to it
    before_rename()
    os.rename(new, os.path.join(path, ACTIVE_NAME))
    sync_path(path)


def copy_active(path: str, target: str, link: Callable[[str, str], None] = os.link) -> None:
    """Copy the state in `path`, which must not be open, to the directory `target`. Without a state `target`
    is left unchanged.

    Tables and value files never change while they are shared, so both use links where the file system allows.
    Passing os.symlink as `link` works across file systems, but the copy then depends on the original. Raises
    StateCorrupt, StateFailed, OSError.
    """
    slot = active_slot(path)
    if slot is not None:
        activate(copy_slot(slot, target, link))


def copy_slot(slot: str, target: str, link: Callable[[str, str], None] = os.link) -> str:
    """Like `copy_active`, for any slot. Return the copy, which is not activated."""
    copy = make_slot(target)
    for name in os.listdir(slot):
        source, destination = os.path.join(slot, name), os.path.join(copy, name)
        if name.endswith(WAL_SUFFIX):
            continue  # never read: see kvstore.storage.leveldb
        if name.endswith(IMMUTABLE_SUFFIXES):
            try:
                link(source, destination)
                continue
            except OSError:  # another file system, or one without links
                pass
        shutil.copyfile(source, destination)
    return copy


def remove_all(path: str, *, keeps_retained: bool = False) -> None:
    """Remove the slots, so that the next start finds no active state. Raises OSError."""
    if not _list_directory(path):
        return
    kept = set(complete_slots(path) if keeps_retained else ())
    kept.discard(os.path.join(path, _active_name(path) or ""))
    with suppress(FileNotFoundError):
        os.unlink(os.path.join(path, ACTIVE_NAME))
    sync_path(path)
    for slot in all_slots(path):
        if slot not in kept:
            remove_slot(slot)


def remove_disposable(path: str, keep: Collection[str] = ()) -> None:
    """Remove the disposable slots, except those in `keep`, and `active.new`. Raises OSError."""
    with suppress(FileNotFoundError):
        os.unlink(os.path.join(path, _ACTIVE_NEW))
    for slot in all_slots(path):
        if slot not in keep and _is_disposable(slot):
            logger.info("removing %s, which is incomplete", slot)
            remove_slot(slot)


def remove_slot(slot: str, should_stop: Callable[[], bool] = lambda: False) -> None:
    """Remove a slot whose data is no longer needed. Raises OSError.

    Stops early if `should_stop`, which is checked before each file. The next start then removes the rest.
    """
    if os.path.islink(slot):  # an operator has moved it to another disk
        return os.unlink(slot)
    with suppress(FileNotFoundError):  # rename, since creating a file may fail on a full disk
        os.rename(os.path.join(slot, LEVEL_DB_CURRENT), os.path.join(slot, _DISPOSABLE))
        sync_path(slot)
    with suppress(FileNotFoundError):
        for entry in sorted(os.scandir(slot), key=lambda entry: entry.name == _DISPOSABLE):
            if should_stop():
                return
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry.path)
            else:
                os.unlink(entry.path)
        os.rmdir(slot)
