"""The wire format of the snapshot chunks that members exchange.

    chunk     format of the records (1 byte), length of the position (4), position, records (records.py)
    part      like a chunk, but with the high bit of the first byte set, and with an offset (8) and a fragment
              of one record in place of the records

A record that is too large for a chunk is sent in parts. This can happen because a key may be as large as a
request, and the index escapes its zero bytes.

All numbers are big endian. `position` identifies the last record of the previous chunk, and is empty in the
first chunk. This lets the receiver detect a gap, a duplicate, or a chunk of another snapshot. The transport
protects each chunk with a CRC (see proto/raft/pb/peer.proto).

The records are those of `kvstore.mvcc.keys`, in strictly ascending order. Format 2 sends all of them.
Format 5 sends each large value once (shared_values.py).
"""

from collections.abc import Iterator
from hashlib import sha256
from struct import Struct
from typing import Final

from kvstore.mvcc.keys import FORMAT, FORMAT_WITH_VALUE_FILES
from kvstore.snapshots.records import LENGTHS, pack_records, unpack_records
from raft import SNAPSHOT_CHUNK_BYTES_MAX

KEY_IN_POSITION_BYTES_MAX: Final = 64 * 1024
"""Positions of longer keys hold only a prefix and a digest, since a key may be as large as a request and
every chunk carries a position."""

WHOLE_BYTES_MAX: Final = 64 * 1024 * 1024
"""A record whose key and value together exceed this is sent in parts."""
PART_BYTES: Final = 4 * 1024 * 1024
RECORD_BYTES_MAX: Final = 128 * 1024 * 1024
"""The largest record that is accepted in parts. A record can be a few bytes more than twice the largest
configurable request."""

_HEAD: Final = Struct(">BI")
_OFFSET: Final = Struct(">Q")
_PART: Final = 0x80
_WHOLE: Final = b"\x00"
_TRUNCATED: Final = b"\x01"
_WITHIN: Final = b"\x02"
_DIGEST_BYTES: Final = 32


def position_after(key: bytes) -> bytes:
    if len(key) <= KEY_IN_POSITION_BYTES_MAX:
        return _WHOLE + key
    return _TRUNCATED + sha256(key).digest() + key[:KEY_IN_POSITION_BYTES_MAX]


def decode_position(position: bytes) -> tuple[bytes, bytes]:
    """Return the key of the record that `position` follows, and an empty digest. For a long key, return its
    prefix, which sorts before it, and its digest."""
    if position.startswith(_TRUNCATED):
        return position[1 + _DIGEST_BYTES :], position[1 : 1 + _DIGEST_BYTES]
    return position[1:], b""


def matches_digest(key: bytes, digest: bytes) -> bool:
    return len(key) > KEY_IN_POSITION_BYTES_MAX and sha256(key).digest() == digest


def position_within(position: bytes, offset: int) -> bytes:
    """Return the position after `offset` bytes of the record that follows `position`."""
    return _WITHIN + _OFFSET.pack(offset) + position


def split_position(position: bytes) -> tuple[bytes, int]:
    """Return the position after a whole record, and how many bytes of the next record lie before
    `position`."""
    if not position.startswith(_WITHIN):
        return position, 0
    (offset,) = _OFFSET.unpack_from(position, 1)
    return position[1 + _OFFSET.size :], offset


def pack_parts(
    position: bytes, key: bytes, value: bytes, offset: int, state_format: int
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the parts of a record from `offset` on, each with the position after it."""
    record = pack_records([(key, value)])
    head = _HEAD.pack(_PART | state_format, len(position)) + position
    while offset < len(record):
        end = offset + PART_BYTES
        after = position_within(position, end) if end < len(record) else position_after(key)
        yield head + _OFFSET.pack(offset) + record[offset:end], after
        offset = end


def pack_chunk(position: bytes, packed_records: bytes, state_format: int = FORMAT) -> bytes:
    return _HEAD.pack(state_format, len(position)) + position + packed_records


class ChunkDecoder:
    """Decodes the chunks of one snapshot, in order."""

    def __init__(self) -> None:
        self._record = bytearray()
        """The parts of a split record that were received so far."""
        self.state_format = 0
        """The format of the records; 0 before the first chunk."""

    def unpack(self, data: bytes) -> tuple[bytes, list[tuple[bytes, bytes]]]:
        """Return the position before a chunk, and its records, which are empty for a non-final part.

        Raises ValueError for invalid data.
        """
        size = len(data)
        if not _HEAD.size < size <= SNAPSHOT_CHUNK_BYTES_MAX:
            raise ValueError(f"invalid chunk size: {size} bytes")
        format_byte, position_bytes = _HEAD.unpack_from(data)
        self._check_format(format_byte & ~_PART)
        records_offset = _HEAD.size + position_bytes
        if records_offset >= size:
            raise ValueError("a chunk contains no records")
        position = data[_HEAD.size : records_offset]
        if format_byte & _PART:
            return position, self._add_part(data, records_offset)
        if self._record:
            raise ValueError("the rest of a record is missing")
        return position, unpack_records(data, records_offset)

    def _check_format(self, chunk_format: int) -> None:
        known = (FORMAT, FORMAT_WITH_VALUE_FILES)
        if chunk_format not in known:
            raise ValueError(
                f"its records have format {chunk_format}, but the newest supported is {max(known)}"
            )
        if self.state_format not in (0, chunk_format):
            raise ValueError("its chunks have different formats")
        self.state_format = chunk_format

    def _add_part(self, data: bytes, records_offset: int) -> list[tuple[bytes, bytes]]:
        part = data[records_offset + _OFFSET.size :]
        if not part or _OFFSET.unpack_from(data, records_offset) != (len(self._record),):
            raise ValueError("a part of a record is out of sequence")
        self._record += part
        if len(self._record) < LENGTHS.size:
            return []
        record_bytes = LENGTHS.size + sum(LENGTHS.unpack_from(self._record))
        if record_bytes > RECORD_BYTES_MAX:
            raise ValueError(f"a record of {record_bytes} bytes exceeds the limit")
        if len(self._record) < record_bytes:
            return []
        record, self._record = bytes(self._record), bytearray()
        return unpack_records(record)
