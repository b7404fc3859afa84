"""Checks the files of a state where LevelDB does not, and finds out which of them is damaged.

Opening a LevelDB rewrites its manifest, and deletes the tables that the manifest does not list. So whatever
could mislead it, or stop it halfway, is ruled out first. Nothing here changes the state.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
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
_RECORD_HEADER: Final = Struct("<IH")
"""A manifest consists of blocks of records. Each record has a checksum, the length of its payload, a type of
one byte, and the payload. The checksum covers type and payload, but not the length."""
_CRC32C_POLYNOMIAL: Final = 0x82F63B78
_CRC_MASK_DELTA: Final = 0xA282EAD8
_32_BITS: Final = 0xFFFFFFFF


def check_access(slot: str) -> None:
    """Raise OSError unless this process may open the files that it will need."""
    for name in os.listdir(slot):
        if name in _REWRITTEN or name.endswith(slots.IMMUTABLE_SUFFIXES):
            os.close(os.open(os.path.join(slot, name), os.O_RDWR if name in _REWRITTEN else os.O_RDONLY))


def checked_manifest(slot: str) -> Path:
    """Return the path of the manifest. Raises StateCorrupt, OSError."""
    current = Path(slot, slots.LEVEL_DB_CURRENT)
    match = _MANIFEST_LINE.fullmatch(current.read_bytes())
    if match is None:
        raise StateCorrupt(slot, f"{current} does not name a manifest")
    manifest = Path(slot, match[1].decode())
    try:
        with open(manifest, "rb") as file:
            file.seek(manifest.stat().st_size // _BLOCK_BYTES * _BLOCK_BYTES)
            last_block = file.read()
    except FileNotFoundError:
        raise StateCorrupt(slot, f"{current} names {manifest}, which is missing") from None
    if _has_wrong_length(last_block):
        raise StateCorrupt(slot, f"a record in {manifest} has a wrong length")
    return manifest


def _has_wrong_length(last_block: bytes) -> bool:
    """Whether a record seems to extend beyond the end of the file, although its checksum shows that it is
    complete. LevelDB would take it for a torn write, and silently drop it and all later records."""
    offset = 0
    while (start := offset + _RECORD_HEADER.size) < len(last_block):
        checksum, length = _RECORD_HEADER.unpack_from(last_block, offset)
        offset = start + 1 + length
        if offset > len(last_block):
            return checksum in _prefix_checksums(last_block[start:])
    return False


def _prefix_checksums(data: bytes) -> Iterator[int]:
    """Yield LevelDB's checksum, a masked CRC-32C, for each prefix of `data`."""
    register = _32_BITS
    for byte in data:
        register ^= byte
        for _ in range(8):
            register = register >> 1 ^ (_CRC32C_POLYNOMIAL if register & 1 else 0)
        crc = register ^ _32_BITS
        yield ((crc >> 15 | crc << 17) + _CRC_MASK_DELTA) & _32_BITS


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
