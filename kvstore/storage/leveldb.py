"""Opens, flushes and compacts the LevelDB that holds a state.

LevelDB's own write-ahead log (WAL) is never trusted. Writes to it are not synced, and after a power cut an
unsynced WAL may keep newer records and lose older ones: replaying it would produce a state that never
existed. So `*.log` is deleted at every startup. What remains is the synced tables, which always hold a prefix
of the writes, because LevelDB flushes whole memtables in order. Each batch contains the applied position
(`m|position`), which identifies that prefix, and the Raft log is replayed from there. A clean shutdown
flushes first, so nothing is replayed and no shutdown marker is needed.

The effect of a crash depends on when it happens:

    while applying             the memtable is lost; the Raft log is replayed.
    in the middle of a flush   the new table is not in the manifest yet: LevelDB deletes it.
    while deleting `*.log`     the next start deletes the rest.
    in a switch to another directory, or in a wipe: see kvstore.storage.slots.
"""

import logging
import os
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from shutil import disk_usage
from threading import Lock, Thread
from time import monotonic, sleep
from typing import Any

from kvstore.mvcc.keys import FORMAT_WITH_VALUE_FILES, META_END
from kvstore.storage import plyvel, slots
from kvstore.storage.engine import Engine, newest_log
from kvstore.storage.errors import StateCorrupt, reason_of, state_failed
from kvstore.storage.value_files import ValueFiles
from raft import sync_file, sync_path

logger = logging.getLogger(__name__)

CORRUPT_MARKER = "CORRUPT"
"""Marker file created when a running member finds its state corrupt. It contains the reason."""

BLOOM_BITS = 10
"""A put looks up the key's previous version. For a new key, the filter avoids reading a block."""

BLOCK_BYTES = 8 * 1024
"""Twice LevelDB's default. Tables are smaller and faster to write, but a read decompresses a whole block."""

BLOCK_CACHE_BYTES = 32 * 1024 * 1024

TABLE_SUFFIX = ".ldb"
TABLE_BYTES = 2 * 1024 * 1024
SMALL_DISK_BYTES = 1024 * 1024 * 1024
"""A compaction may write two dozen tables before it removes any, which may not fit in a small reserve. With
less free space than this at startup, tables are half the usual size (LevelDB's minimum)."""

OPEN_FILES_MAX = 1000
"""LevelDB's default. Open tables are memory-mapped, so the pages read from them count as resident memory."""

MEMTABLE_BYTES_MAX = 512 * 1024 * 1024
"""At this size LevelDB would flush its memtable on its own. That must not happen: the next write would block
the event loop until the previous memtable is written and level 0 is compacted, which can take ten seconds on
a busy disk. `compact_range` flushes the memtable earlier, in a thread."""

LEVEL0_TABLES_MAX = 11
"""With one more level-0 table, LevelDB would stall all writes until it has compacted. From eight on it delays
each write by a millisecond."""
_LEVEL0_TABLES_PROPERTY = b"leveldb.num-files-at-level0"
_LISTED_TABLE = re.compile(rb"^ ([0-9]+):([0-9]+)\[", re.MULTILINE)
_LISTED_LEVEL = re.compile(rb"^ +([0-9]) +([0-9]+) +([0-9]+) ", re.MULTILINE)
"""A level's number, tables and MiB, in LevelDB's statistics."""
_OVERLAP_BYTES = 10 * TABLE_BYTES
"""LevelDB ends a table before it overlaps more than this of the next level."""
_LEVEL0_POLL_S = 0.005
_LEVEL0_WAIT_S_MAX = 30.0
"""After this long something is wrong with the disk, and the next write will report it."""

COMPACTION_NICENESS = 3
"""The niceness of LevelDB's thread, relative to the rest of the process: when both want a CPU, the event loop
gets two thirds of it. Every flush waits for that thread, so on a busy machine a lower priority would starve
the writers too, and an unprivileged process cannot raise it again."""

FLUSH_ATTEMPTS_MAX = 20
"""Maximum attempts to request a memtable flush. LevelDB may group the request with another thread's write,
which drops it."""

_priority_lock = Lock()
_is_priority_lowered = False

_flush_lock = Lock()
"""Held during a memtable flush. A second flush would wait for the first at the head of LevelDB's writer
queue, and block all writes behind it."""


def open_level_db(
    slot: str,
    *,
    create: bool = False,
    trusts_wal: bool = False,
    memtable_bytes_max: int = 0,
    open_files_max: int = OPEN_FILES_MAX,
) -> Engine:
    """Open the LevelDB in `slot`, or create it if `create`. `trusts_wal`: replay the WAL, which was copied
    from a running member. `memtable_bytes_max`: 0 selects the default.

    Raises StateCorrupt, StateFailed.
    """
    try:
        if not trusts_wal:
            _delete_logs(slot)
        files = ValueFiles(slot)
        memtable_bytes_max = memtable_bytes_max or MEMTABLE_BYTES_MAX
        level_db = plyvel.DB(
            slot,
            create_if_missing=create,
            paranoid_checks=True,
            write_buffer_size=memtable_bytes_max,
            max_open_files=open_files_max,
            max_file_size=TABLE_BYTES if disk_usage(slot).free >= SMALL_DISK_BYTES else TABLE_BYTES // 2,
            lru_cache_size=BLOCK_CACHE_BYTES,
            block_size=BLOCK_BYTES,
            bloom_filter_bits=BLOOM_BITS,
        )
        _lower_compaction_priority(level_db)
        return Engine(level_db, files, memtable_bytes_max)
    except plyvel.CorruptionError as error:
        raise StateCorrupt(slot, reason_of(error)) from error
    except (plyvel.Error, OSError) as error:
        raise state_failed(slot, error) from error


def _lower_compaction_priority(level_db: Any) -> None:
    """Lower the CPU priority of LevelDB's compaction thread, which all databases of the process share.

    LevelDB starts that thread when it first has work, and the thread inherits the niceness of the caller that
    triggered the work. So a thread with a higher niceness triggers it, by flushing an empty memtable, which
    only adds a record to the manifest. On systems other than Linux, niceness applies to the whole process.
    """
    global _is_priority_lowered
    with _priority_lock:
        if _is_priority_lowered or sys.platform != "linux":
            return
        _is_priority_lowered = True

        def start_compaction_thread() -> None:
            os.nice(COMPACTION_NICENESS)
            level_db.compact_range(start=b"\xff\xff", stop=b"\xff\xff")

        thread = Thread(target=start_compaction_thread, name="kvstore begin")
        thread.start()
        thread.join()


def bulk_load(level_db: Engine, records: Iterable[tuple[bytes, bytes]], state_format: int) -> None:
    """Add `records` to a state that is not active yet, and will have `state_format`. Raises plyvel.Error."""
    batch = level_db.separating_batch()
    put = batch.put if state_format >= FORMAT_WITH_VALUE_FILES else batch.raw.put
    for record, value in records:
        put(record, value)
    level_db.load(batch)


def sync_level_db(level_db: Engine) -> None:
    """Make all writes durable. May be called from any thread. Raises plyvel.Error, OSError.

    `compact_range` flushes the memtable to a synced table, and then compacts the given keys: none here, since
    no record begins with 0xFF. If writing the table fails, LevelDB reports that only by failing later writes,
    so a dummy write follows.
    """
    is_flushed = compact_range(level_db, b"\xff\xff", b"\xff\xff")
    level_db.delete(META_END)  # the dummy write: there is no such record
    if not is_flushed:
        raise plyvel.IOError("LevelDB could not create a new log file, so the memtable was not flushed")


def compact_range(level_db: Engine, start: bytes, stop: bytes) -> bool:
    """Flush the memtable and compact the range from `start` to `stop`, without stalling writes. Call it from
    any thread but the loop's. Raises plyvel.Error, OSError.

    Returns whether the memtable was flushed. LevelDB creates a new WAL file for the next memtable, and if it
    cannot, it silently does nothing.
    """
    with _flush_lock:
        end_s = monotonic() + _LEVEL0_WAIT_S_MAX
        while level0_tables(level_db) >= LEVEL0_TABLES_MAX:
            if monotonic() >= end_s:
                break
            sleep(_LEVEL0_POLL_S)
        log = newest_log(level_db.name)
        for attempt in range(FLUSH_ATTEMPTS_MAX):
            sleep(attempt / 1000)
            level_db.compact_range(start=start, stop=stop)
            if newest_log(level_db.name) != log:
                return True
        return False


def level0_tables(level_db: Engine) -> int:
    """Return the number of level-0 tables: flushed, but not yet compacted."""
    return int(level_db.get_property(_LEVEL0_TABLES_PROPERTY) or 0)


def merge_bytes(level_db: Engine) -> int:
    """Estimate the most that a flush and the next compaction write before they remove a file.

    That compaction may take all of levels 0 and 1, or a table of a deeper level with those that it overlaps.
    A flush can put a whole memtable there, which shows as a level that is too large for its number of tables.
    """
    size_bytes = _OVERLAP_BYTES
    for row in _LISTED_LEVEL.findall(level_db.get_property(b"leveldb.stats")):
        level, tables, size_mib = map(int, row)
        size_bytes += max((size_mib << 20) - (tables * TABLE_BYTES if level > 1 else 0), 0)
    return level_db.unflushed_bytes + min(size_bytes, level_db.table_bytes())


def table_sizes(level_db: Engine) -> dict[int, int]:
    """Return the sizes of LevelDB's live tables, by table number."""
    listed = _LISTED_TABLE.findall(level_db.get_property(b"leveldb.sstables"))
    return {int(number): int(size_bytes) for number, size_bytes in listed}


def table_name(number: int) -> str:
    return f"{number:06}{TABLE_SUFFIX}"


def _delete_logs(slot: str) -> None:
    # This needs no lock. If another process still has the database open, its WAL is never read either, and
    # LevelDB's own lock then keeps this process out.
    for name in os.listdir(slot):
        if name.endswith(slots.WAL_SUFFIX):
            os.unlink(os.path.join(slot, name))


def mark_corrupt(slot: str, reason: str) -> None:
    """Mark the state in `slot` as corrupt, for the next start. Best effort: the disk may refuse writes."""
    try:
        descriptor = os.open(os.path.join(slot, CORRUPT_MARKER), os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.write(descriptor, reason.encode(errors="replace") + b"\n")
            sync_file(descriptor)
        finally:
            os.close(descriptor)
        sync_path(slot)
    except OSError:
        logger.exception("cannot write the %s marker in %s", CORRUPT_MARKER, slot)


def wipe(path: str, *, keeps_retained: bool = False) -> None:
    """Remove any state in `path`. If interrupted by a crash, this leaves no state, or one to wipe again.

    Raises StateFailed.
    """
    try:
        slots.remove_all(path, keeps_retained=keeps_retained)
    except OSError as error:
        raise state_failed(path, error) from error


def directory_bytes(path: str, suffix: str = "") -> int:
    """Return the size of the files in `path` whose names end in `suffix`. The result is approximate, since
    files change concurrently."""
    total = 0
    with os.scandir(path) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                total += entry.stat().st_size if entry.name.endswith(suffix) else 0
    return total
