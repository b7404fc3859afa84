"""How snapshots and backups encode a sequence of records.

    record    length of the key (4 bytes, big endian), length of the value (4), key, value

A sender scans only the stubs of large values. Compiled code (kvstore.accelerated) then reads all values of a
chunk from their files straight into it. Events are scanned in about the order in which their values were
written, so few reads are needed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from struct import Struct
from typing import Final

from zlib_ng.zlib_ng import crc32

from kvstore import accelerated
from kvstore.mvcc.history import Record
from kvstore.storage.value_files import ValueFiles

LENGTHS: Final = Struct(">II")


def pack_records(records: Iterable[Record]) -> bytes:
    parts: list[bytes] = []
    for key, value in records:
        parts += (LENGTHS.pack(len(key), len(value)), key, value)
    return b"".join(parts)


def gather_records(records: Sequence[Record], files: ValueFiles) -> bytes | None:
    """Like `pack_records`, but replace each stub with its value, whose checksum is verified.

    Return None if a value cannot be read, or the compiled module is missing. The caller must then read the
    values one by one, which identifies a damaged one.
    """
    if accelerated.bulk_reader is None:
        return None
    try:
        with files.descriptors() as descriptor_of:
            packed: bytes = accelerated.bulk_reader.gather(tuple(records), descriptor_of, crc32)
    except OSError:
        return None
    return packed


def unpack_records(data: bytes, at: int = 0) -> list[Record]:
    """Return the records from the offset `at` to the end. Raises ValueError."""
    size = len(data)
    records = []
    while at < size:
        if at + LENGTHS.size > size:
            raise ValueError("a record does not fit its chunk")
        key_bytes, value_bytes = LENGTHS.unpack_from(data, at)
        key_at = at + LENGTHS.size
        value_at = key_at + key_bytes
        at = value_at + value_bytes
        if not key_bytes or at > size:
            raise ValueError("a record does not fit its chunk")
        records.append((data[key_at:value_at], data[value_at:at]))
    return records
