"""Checks the files of a state where LevelDB does not, and finds out which of them is damaged.

Opening a LevelDB rewrites its manifest, and deletes the tables that the manifest does not list. So whatever
could mislead it, or stop it halfway, is looked for first. Nothing here changes the state.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

from kvstore.storage import plyvel, slots
from kvstore.storage.engine import Engine
from kvstore.storage.errors import StateCorrupt, StateWorkStopped
from kvstore.storage.repair import REPAIRED_NAME

_REWRITTEN: Final = ("LOCK", REPAIRED_NAME)
_MANIFEST_LINE: Final = re.compile(rb"(MANIFEST-[0-9]{1,20})\n")

_BLOCK_BYTES: Final = 32 * 1024
_RECORD_HEADER: Final = Struct("<4xHB")
"""A manifest consists of blocks of records. Each record has a checksum, the length of its payload, a type,
and the payload. The checksum does not cover the length."""
_FINAL_TYPES: Final = (1, 4)
"""A whole record, and the last fragment of one that spans blocks. LevelDB silently drops other fragments at
the end of the file, and the rest of a block after a header of zeros."""
_LISTED_TABLE: Final = re.compile(rb"^ ([0-9]+):([0-9]+)\[", re.MULTILINE)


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
            file.seek(max(manifest.stat().st_size - 1, 0) // _BLOCK_BYTES * _BLOCK_BYTES)
            last_block = file.read()
    except FileNotFoundError:
        raise StateCorrupt(slot, f"{current} names {manifest}, which is missing") from None
    offset = 0
    while offset + _RECORD_HEADER.size <= len(last_block):
        payload_bytes, record_type = _RECORD_HEADER.unpack_from(last_block, offset)
        if record_type not in _FINAL_TYPES:
            break
        offset += _RECORD_HEADER.size + payload_bytes
    return manifest, offset != len(last_block)


def check_table_sizes(engine: Engine) -> None:
    """Raise StateCorrupt if a table is truncated, which LevelDB would report as an I/O error."""
    for number, size_bytes in _LISTED_TABLE.findall(engine.get_property(b"leveldb.sstables")):
        table = Path(engine.name, f"{int(number):06}{slots.TABLE_SUFFIXES[0]}")
        with suppress(FileNotFoundError):  # it has just been merged
            if table.stat().st_size < int(size_bytes):
                raise StateCorrupt(engine.name, f"{table} is truncated")


def check_tables(engine: Engine, should_stop: Callable[[], bool]) -> None:
    """Read all records with their checksums. Raises plyvel.Error, StateWorkStopped."""
    with engine.raw.raw_iterator(verify_checksums=True, fill_cache=False) as cursor:
        cursor.seek_to_first()
        while cursor.valid():
            if should_stop():
                raise StateWorkStopped(engine.name)
            cursor.next()


def corrupt_tables(slot: str) -> list[str]:
    """Return the paths of the corrupt tables, for an error message. Empty if they cannot be determined.

    LevelDB's errors do not name the table. But its repair moves each corrupt one into a directory `lost`, so
    that is run on links to the tables, in a scratch slot.
    """
    found = []
    with suppress(OSError, plyvel.Error):
        tables = [name for name in os.listdir(slot) if name.endswith(slots.TABLE_SUFFIXES)]
        scratch = slots.make_slot(os.path.dirname(slot))
        try:
            for name in tables:
                os.symlink(os.path.abspath(os.path.join(slot, name)), os.path.join(scratch, name))
            plyvel.repair_db(scratch, paranoid_checks=True)
            found = [name for name in tables if os.path.islink(os.path.join(scratch, "lost", name))]
        finally:
            slots.remove_slot(scratch)
    return [os.path.join(slot, name) for name in sorted(found)]
