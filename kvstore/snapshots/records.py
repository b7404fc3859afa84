"""How snapshots and backups encode a sequence of records.

record    length of the key (4 bytes, big endian), length of the value (4), key, value
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Final

from kvstore.mvcc.scans import Record

LENGTHS: Final = Struct(">II")


def pack_records(records: Iterable[Record]) -> bytes:
    parts: list[bytes] = []
    for key, value in records:
        parts += (LENGTHS.pack(len(key), len(value)), key, value)
    return b"".join(parts)


def unpack_records(data: bytes, at: int = 0) -> list[Record]:
    """Return the records from the offset `at` to the end. Raises ValueError."""
    size, lengths_at, lengths_bytes = len(data), LENGTHS.unpack_from, LENGTHS.size
    records = []
    while (key_at := at + lengths_bytes) < size:
        key_bytes, value_bytes = lengths_at(data, at)
        if not key_bytes:
            break
        value_at = key_at + key_bytes
        at = value_at + value_bytes
        records.append((data[key_at:value_at], data[value_at:at]))
    if at != size:
        raise ValueError("a record does not fit its chunk")
    return records
