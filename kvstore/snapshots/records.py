"""The record encoding shared by snapshots and backups.

record    length of the key (4 bytes, big endian), length of the value (4), key, value
"""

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


def unpack_records(data: bytes, offset: int = 0) -> list[Record]:
    """Decode the records from `offset` to the end of `data`. Raises ValueError."""
    size, unpack_lengths, lengths_bytes = len(data), LENGTHS.unpack_from, LENGTHS.size
    records = []
    while (key_offset := offset + lengths_bytes) < size:
        key_bytes, value_bytes = unpack_lengths(data, offset)
        if not key_bytes:
            break
        value_offset = key_offset + key_bytes
        offset = value_offset + value_bytes
        records.append((data[key_offset:value_offset], data[value_offset:offset]))
    if offset != size:
        raise ValueError("a record does not fit its chunk")
    return records
