"""Checks state files for problems that LevelDB misses, and identifies the corrupt file.

Opening a LevelDB rewrites its manifest and deletes unlisted tables. Anything that could mislead or interrupt
that step is therefore checked first. Nothing here changes the state.
"""

import os
import re
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from kvstore.mvcc.keys import EVENT
from kvstore.mvcc.stubs import STUB_MIN, pointer_of
from kvstore.storage import leveldb, plyvel, slots
from kvstore.storage.engine import Engine
from kvstore.storage.errors import StateCorrupt, StateWorkStopped
from kvstore.storage.manifest import BLOCK_BYTES, FINAL_TYPES, FRAGMENT_HEADER
from kvstore.storage.migrations import REPAIRED_NAME

_REWRITTEN: Final = ("LOCK", REPAIRED_NAME)
_MANIFEST_LINE: Final = re.compile(rb"(MANIFEST-[0-9]{1,20})\n")

_BATCH_RECORDS: Final = 256
_BATCH_VALUE_BYTES: Final = 1024 * 1024


def check_access(slot: str) -> None:
    """Raise OSError unless this process may open the files that it will need."""
    for name in os.listdir(slot):
        if name in _REWRITTEN or name.endswith(slots.IMMUTABLE_SUFFIXES):
            os.close(os.open(os.path.join(slot, name), os.O_RDWR if name in _REWRITTEN else os.O_RDONLY))


def check_manifest(slot: str) -> tuple[Path, bool]:
    """Return the path of the manifest, and whether its last record is incomplete. Raises
    StateCorrupt, OSError."""
    current = Path(slot, slots.LEVEL_DB_CURRENT)
    match = _MANIFEST_LINE.fullmatch(current.read_bytes())
    if match is None:
        raise StateCorrupt(slot, f"{current} does not name a manifest")
    manifest = Path(slot, match[1].decode())
    try:
        with open(manifest, "rb") as file:
            file.seek(max(manifest.stat().st_size - 1, 0) // BLOCK_BYTES * BLOCK_BYTES)
            last_block = file.read()
    except FileNotFoundError:
        raise StateCorrupt(slot, f"{current} names {manifest}, which is missing") from None
    offset = 0
    while offset + FRAGMENT_HEADER.size <= len(last_block):
        payload_bytes, record_type = FRAGMENT_HEADER.unpack_from(last_block, offset)
        if record_type not in FINAL_TYPES:
            break
        offset += FRAGMENT_HEADER.size + payload_bytes
    return manifest, offset != len(last_block)


def check_table_sizes(engine: Engine) -> None:
    """Raise StateCorrupt if a table is truncated, which LevelDB would report as an I/O error."""
    for number, size_bytes in leveldb.table_sizes(engine).items():
        table = Path(engine.name, leveldb.table_name(number))
        with suppress(FileNotFoundError):  # just removed by a compaction
            if table.stat().st_size < size_bytes:
                raise StateCorrupt(engine.name, f"{table} is truncated")


def check_tables(engine: Engine, should_stop: Callable[[], bool]) -> None:
    """Read all records with their checksums. Raises plyvel.Error, StateWorkStopped."""
    deque(_scan_event_stubs(engine, should_stop), maxlen=0)


def check_tables_and_values(engine: Engine, should_stop: Callable[[], bool]) -> None:
    """Like `check_tables`, and verify the values in files too. A `c` record shares its event's value."""
    stubs, size_bytes = [], 0
    for record, stub in _scan_event_stubs(engine, should_stop):
        stubs.append((record, stub))
        size_bytes += pointer_of(stub)[2]
        if size_bytes >= _BATCH_VALUE_BYTES:
            _check_values(engine, stubs)
            stubs, size_bytes = [], 0
    _check_values(engine, stubs)


def _scan_event_stubs(engine: Engine, should_stop: Callable[[], bool]) -> Iterator[tuple[bytes, bytes]]:
    """Read all records with their checksums, and yield the events whose values are in files."""
    options = {"verify_checksums": True, "fill_cache": False}
    last = b""
    with engine.raw.iterator(stop=EVENT, include_value=False, **options) as records:
        while tail := deque(islice(records, _BATCH_RECORDS), maxlen=1):
            last = tail[-1]
            if should_stop():
                raise StateWorkStopped(engine.name)
    with engine.raw.iterator(start=EVENT, **options) as records:
        while events := list(islice(records, _BATCH_RECORDS)):
            last = events[-1][0]
            if should_stop():
                raise StateWorkStopped(engine.name)
            yield from [event for event in events if event[1] >= STUB_MIN]
    # plyvel's iterator mistakes a corrupt final block for the end. A raw iterator reports it.
    with engine.raw.raw_iterator(**options) as cursor:
        cursor.seek(last)
        while cursor.valid():
            cursor.next()


def _check_values(engine: Engine, stubs: list[tuple[bytes, bytes]]) -> None:
    for error in engine.files.find_damaged(stubs):
        raise error


def corrupt_tables(slot: str) -> list[str]:
    """Return the paths of the corrupt tables, for an error message. Empty if they cannot be determined.

    LevelDB's errors do not name the table, but `repair_db` moves corrupt tables into a directory `lost`. This
    function therefore runs it on symlinks to the tables, in a scratch slot.
    """
    corrupt = []
    with suppress(OSError, plyvel.Error):
        tables = [name for name in os.listdir(slot) if name.endswith(slots.TABLE_SUFFIXES)]
        scratch = slots.make_slot(os.path.dirname(slot))
        try:
            for name in tables:
                os.symlink(os.path.abspath(os.path.join(slot, name)), os.path.join(scratch, name))
            plyvel.repair_db(scratch, paranoid_checks=True)
            corrupt = [name for name in tables if os.path.islink(os.path.join(scratch, "lost", name))]
        finally:
            slots.remove_slot(scratch)
    return [os.path.join(slot, name) for name in sorted(corrupt)]
