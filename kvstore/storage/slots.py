"""Selects which of several directories (*slots*) holds the state, and switches between them atomically.

    state/active         one line: the name of the slot that holds the state
    state/active.new     the next version of that file, before it is renamed
    state/slot-000001/   a LevelDB with its value files. All but the active one are leftovers: a snapshot that
                         was received but never activated, or a state that was replaced

A slot is activated only when it is complete and synced, and removed only after `active` names another or
none. So `active` always names a complete state. Leftovers are removed at every start and never read.

What a crash leaves, and what the next start finds (each line: the last step that was done):

    first start   slot created                      nothing is active: a new empty state
                  `active` renamed, not synced      this slot or a new one, both empty
                  `active` synced                   the empty state
    a snapshot    records are being received        the old state; the new slot is removed
                  all flushed and synced            the old state; the new slot is removed
                  `active.new` written              the old state; the new slot is removed
                  renamed, directory not synced     the old or the new state, either one complete
                  directory synced                  the new state; the old slot is removed
                  the old slot is half removed      the new state; the rest is removed
    a wipe        `active` unlinked, not synced     the corrupt state, wiped again; or nothing active
                  synced, slot half removed         nothing is active: a new empty state

If `active` is damaged or names nothing, that is StateCorrupt like any other damage. If it is missing while
there are slots, that looks like an interrupted first start and is treated as one. This is safe because an
empty state is never trusted: the caller compares it with the log and with its base.

Only one process works here at a time: the data directory is locked.
"""

from __future__ import annotations

import logging
import os
import re
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

from kvstore.storage import value_files
from kvstore.storage.errors import StateCorrupt, StateFailed
from raft import sync_file, sync_path

logger = logging.getLogger(__name__)

ACTIVE_NAME: Final = "active"
_ACTIVE_NEW: Final = "active.new"
DAMAGED_NAME: Final = "damaged"
_SLOT: Final = re.compile(r"slot-(\d{6,15})")
_ACTIVE_BYTES_MAX: Final = 64
LEVEL_DB_CURRENT: Final = "CURRENT"
"""LevelDB's own file that names the valid manifest. Without it LevelDB makes an empty database."""
_IMMUTABLE: Final = (".ldb", ".sst", value_files.SUFFIX)
_LOG: Final = ".log"


def active_slot(path: str) -> str | None:
    """Return the directory that holds the state; None if there is none, as before the first start.

    Raises StateCorrupt, StateFailed, OSError.
    """
    if os.path.exists(os.path.join(path, LEVEL_DB_CURRENT)):
        raise StateFailed(
            path,
            "a build before release 0.1.0 made it, and kept its files directly there. What to do: make "
            "the directory slot-000001 in it, move all its files in there, and write the line slot-000001 "
            "into a file named active beside it",
        )
    try:
        with open(os.path.join(path, ACTIVE_NAME), "rb") as file:
            content = file.read(_ACTIVE_BYTES_MAX)
    except FileNotFoundError:
        return None
    name = content.removesuffix(b"\n").decode("ascii", "replace")
    if not _SLOT.fullmatch(name):
        raise StateCorrupt(path, f"the file {ACTIVE_NAME} does not name a directory")
    slot = os.path.join(path, name)
    if not os.path.exists(os.path.join(slot, LEVEL_DB_CURRENT)):
        raise StateCorrupt(path, f"{ACTIVE_NAME} names {name}, and no state is there")
    return slot


def make_slot(path: str) -> str:
    """Create an empty directory for a new state, and return its path. Raises OSError."""
    numbers = [int(match[1]) for name in os.listdir(path) if (match := _SLOT.fullmatch(name))]
    slot = os.path.join(path, f"slot-{max(numbers, default=0) + 1:06}")
    os.mkdir(slot, 0o700)
    return slot


def sync_slot(slot: str) -> None:
    """Sync all files in `slot`, and the directory itself. Raises OSError."""
    with os.scandir(slot) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):  # LevelDB removes files that it no longer needs
                sync_path(entry.path)
    sync_path(slot)


def activate(slot: str, renaming: Callable[[], None] = lambda: None) -> None:
    """Atomically and durably make `slot`, which must be complete and synced, the active slot.

    `renaming` is called right before the rename. If an error follows it, either state may be the active one.
    Raises OSError.
    """
    path, name = os.path.split(slot)
    new = os.path.join(path, _ACTIVE_NEW)
    with open(new, "wb") as file:
        file.write(name.encode() + b"\n")
        file.flush()
        sync_file(file.fileno())
    sync_path(path)  # the slot's directory entry must be durable before `active` refers to it
    renaming()
    os.rename(new, os.path.join(path, ACTIVE_NAME))
    sync_path(path)


def copy_active(path: str, target: str, link: Callable[[str, str], None] = os.link) -> None:
    """Copy the state in `path`, which nobody has open, to the directory `target`. Without a state `target`
    stays as it is.

    Tables and value files never change while they are shared, so both use links where the file system allows.
    os.symlink as `link` reaches other file systems; then the copy needs the original. Raises
    StateCorrupt, StateFailed, OSError.
    """
    slot = active_slot(path)
    if slot is not None:
        copy_slot(slot, target, link)


def copy_slot(slot: str, target: str, link: Callable[[str, str], None] = os.link) -> str:
    """Like `copy_active`, for any slot. Return the copy."""
    copy = make_slot(target)
    for name in os.listdir(slot):
        source, place = os.path.join(slot, name), os.path.join(copy, name)
        if name.endswith(_LOG):
            continue  # never read: see kvstore.storage.leveldb
        if name.endswith(_IMMUTABLE):
            try:
                link(source, place)
                continue
            except OSError:  # another file system, or one without links
                pass
        shutil.copyfile(source, place)
    activate(copy)
    return copy


def deactivate(path: str) -> None:
    """Remove `active`, so that the next start finds no state. Raises OSError."""
    with suppress(FileNotFoundError):
        os.unlink(os.path.join(path, ACTIVE_NAME))
    sync_path(path)


def set_aside(path: str, slot: str) -> None:
    """Keep a corrupt `slot` under another name until the state is rebuilt, since it may be the only copy
    left. If a slot is already set aside, that one is kept instead. Raises OSError."""
    deactivate(path)  # first: while `active` names a slot that is gone, no start succeeds
    damaged = os.path.join(path, DAMAGED_NAME)
    if _SLOT.fullmatch(os.path.basename(slot)) and os.path.isdir(slot) and not os.path.exists(damaged):
        os.rename(slot, damaged)


def remove_others(path: str, keep: Collection[str]) -> None:
    """Remove all slots but those in `keep`, and other leftovers of an interrupted switch. Raises OSError."""
    with suppress(FileNotFoundError):
        os.unlink(os.path.join(path, _ACTIVE_NEW))
    for name in sorted(os.listdir(path)):
        slot = os.path.join(path, name)
        if _SLOT.fullmatch(name) and slot not in keep:
            logger.info("removing %s, which is not the active state", slot)
            remove_slot(slot)


def remove_slot(slot: str, should_stop: Callable[[], bool] = lambda: False) -> None:
    """Remove a slot that is not active. Raises OSError.

    Stops early if `should_stop`, which is checked before each file. The next start then removes the rest.
    """
    with suppress(FileNotFoundError):
        for name in os.listdir(slot):
            if should_stop():
                return
            os.unlink(os.path.join(slot, name))
        os.rmdir(slot)
