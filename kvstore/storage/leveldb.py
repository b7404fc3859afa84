"""Opens, syncs and merges the LevelDB that holds a state.

kvstore.storage.slots tells in which directory it lies.

LevelDB's own log is never trusted. Writes to it are not synced, and after a power cut an unsynced log may
keep newer records and lose older ones: replayed, it would produce a state that never was. So `*.log` is
deleted at every start. What remains is the synced tables, which always hold a whole prefix of the writes:
LevelDB moves its memory table to disk whole, in order. Each batch contains the position (`m|position`), so
that tells exactly which prefix it is, and the Raft log is replayed from there. A clean stop flushes first, so
nothing is replayed and no marker is needed.

What a crash leaves:

    while applying             the memory table is lost; the log replays it.
    in the middle of a flush   the new table is not in the manifest yet: LevelDB deletes it.
    while deleting `*.log`     the next start deletes the rest.
    in a switch to another directory, or in a wipe: see kvstore.storage.slots.
"""

from __future__ import annotations

import logging
import os
import sys
from contextlib import suppress
from threading import Lock, Thread
from time import monotonic, sleep
from typing import Any

from kvstore.mvcc.keys import META_END
from kvstore.storage import plyvel, slots
from kvstore.storage.errors import StateCorrupt, state_failed
from kvstore.storage.slots import sync_path

logger = logging.getLogger(__name__)

CORRUPT_MARKER = "CORRUPT"
"""Present once a read met bytes that fail their checksum: this state must not be opened again."""

BLOOM_BITS = 10
"""A put of a new key asks whether there is an old one. The filter answers that without reading a block."""

BLOCK_BYTES = 8 * 1024
"""Twice LevelDB's default. Tables are smaller and quicker to write, but a read unpacks a whole block."""

BLOCK_CACHE_BYTES = 32 * 1024 * 1024

MEMTABLE_BYTES_MAX = 512 * 1024 * 1024
"""At this size LevelDB would move its memory table to disk by itself. That must not happen: the next write
would wait until the previous table is written and the young tables are merged, on the event loop. On a busy
disk that took ten seconds. `compact_range` moves the table earlier, in a thread."""

YOUNG_TABLES_MAX = 11
"""With one more, LevelDB would stop all writes until it has merged. From eight on it delays each write by a
millisecond."""
_YOUNG_TABLES_PROPERTY = b"leveldb.num-files-at-level0"
_YOUNG_TABLES_POLL_S = 0.005
_YOUNG_TABLES_WAIT_S_MAX = 30.0
"""After this something is wrong with the disk, and the next write will tell."""

MERGES_NICENESS = 10
"""The niceness of LevelDB's thread, relative to the rest of the process: when both want a CPU, the
event loop gets nine tenths of it. Not all: sometimes that thread holds LevelDB's mutex, for which the loop
waits."""

MOVES_MAX = 20
"""How often to ask LevelDB to move its memory table. If the request comes while another thread writes, it may
take the request for a part of that write, and forget it."""

_merges = Lock()
_are_merges_nice = False

_moving = Lock()
"""Held while a memory table is moved. A second move would wait for the first at the head of LevelDB's queue
of writers, and all writes behind it."""


def open_level_db(slot: str, *, create: bool = False, memtable_bytes_max: int = 0) -> Any:
    """Open the LevelDB in `slot`, or make it if `create`. `memtable_bytes_max`: 0 is the default.

    Raises StateCorrupt, StateFailed.
    """
    try:
        if os.path.exists(os.path.join(slot, CORRUPT_MARKER)):
            raise StateCorrupt(slot, "an earlier run met corrupt data and left a marker")
        _delete_logs(slot)
        level_db = plyvel.DB(
            slot,
            create_if_missing=create,
            paranoid_checks=True,
            write_buffer_size=memtable_bytes_max or MEMTABLE_BYTES_MAX,
            lru_cache_size=BLOCK_CACHE_BYTES,
            block_size=BLOCK_BYTES,
            bloom_filter_bits=BLOOM_BITS,
        )
        _make_merges_nice(level_db)
        return level_db
    except plyvel.CorruptionError as error:
        raise StateCorrupt(slot, str(error)) from error
    except (plyvel.Error, OSError) as error:
        raise state_failed(slot, error) from error


def _make_merges_nice(level_db: Any) -> None:
    """Let LevelDB's thread, one for all databases of the process, run only when other threads leave time.

    LevelDB starts that thread with the first work for it, and it inherits the niceness of the thread that
    brings the work. So a thread with another niceness does: it moves a memory table that is empty, which only
    adds a line to the manifest. On systems other than Linux niceness belongs to the whole process.
    """
    global _are_merges_nice
    with _merges:
        if _are_merges_nice or sys.platform != "linux":
            return
        _are_merges_nice = True

        def begin() -> None:
            os.nice(MERGES_NICENESS)
            level_db.compact_range(start=b"\xff\xff", stop=b"\xff\xff")

        thread = Thread(target=begin, name="kvstore begin")
        thread.start()
        thread.join()


def sync_level_db(level_db: Any) -> None:
    """Make durable what was written. From any thread. Raises plyvel.Error, OSError.

    `compact_range` moves the memory table into a synced table, and then compacts the given keys: none here,
    since no record begins with 0xFF. LevelDB remembers if writing a table has failed and refuses the next
    write, so a write tells.
    """
    is_moved = compact_range(level_db, b"\xff\xff", b"\xff\xff")
    level_db.delete(META_END)  # no such record; the write is what counts
    if not is_moved:
        raise plyvel.IOError("LevelDB could not begin another log, and has written nothing")


def compact_range(level_db: Any, start: bytes, stop: bytes) -> bool:
    """Call LevelDB's compact_range in such a way that no write has to wait for it: it moves the memory table,
    then merges what lies between `start` and `stop`. From any thread but the loop's. Raises plyvel.Error,
    OSError.

    Returns whether the memory table was moved. LevelDB begins another log for the next one, and if it cannot,
    it does nothing and reports nothing.
    """
    with _moving:
        end_s = monotonic() + _YOUNG_TABLES_WAIT_S_MAX
        while int(level_db.get_property(_YOUNG_TABLES_PROPERTY) or 0) >= YOUNG_TABLES_MAX:
            if monotonic() >= end_s:
                break
            sleep(_YOUNG_TABLES_POLL_S)
        log = _newest_log(level_db.name)
        for attempt in range(MOVES_MAX):
            sleep(attempt / 1000)
            level_db.compact_range(start=start, stop=stop)
            if _newest_log(level_db.name) != log:
                return True
        return False


def _newest_log(slot: str) -> int:
    logs = (int(name.removesuffix(".log")) for name in os.listdir(slot) if name.endswith(".log"))
    return max(logs, default=0)  # none if a second process, which was refused, has removed them


def _delete_logs(slot: str) -> None:
    # This needs no lock. If another process still has the database open, its logs are just as worthless, and
    # LevelDB's own lock refuses this one right after.
    for name in os.listdir(slot):
        if name.endswith(".log"):
            os.unlink(os.path.join(slot, name))


def mark_corrupt(slot: str, reason: str) -> None:
    """Mark the state in `slot` so that it is never opened again. Best effort: the disk may refuse writes."""
    try:
        descriptor = os.open(os.path.join(slot, CORRUPT_MARKER), os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.write(descriptor, reason.encode(errors="replace") + b"\n")
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        sync_path(slot)
    except OSError:
        logger.exception("cannot leave the marker %s in %s", CORRUPT_MARKER, slot)


def wipe(path: str) -> None:
    """Remove whatever state is in `path`. After a crash on the way, there is none or it must be wiped again.

    Raises StateFailed.
    """
    if not os.path.isdir(path):
        return
    try:
        slots.deactivate(path)
        slots.remove_others(path, ())
    except OSError as error:
        raise state_failed(path, error) from error


def directory_bytes(path: str) -> int:
    """Return the size of the files in `path`. Files come and go meanwhile, so it is approximate."""
    total = 0
    with os.scandir(path) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                total += entry.stat().st_size
    return total
