"""Stubs, which LevelDB stores in place of records whose large values are kept in value files (ADR 0039).

Only current versions (`c` records) and events (`r` records) hold values; see kvstore.mvcc.keys. A stub is the
record up to the end of its header, with the highest bit of the first byte set, followed by a pointer.

That bit is never set in a full record: `c` begins with a revision, and `r` with its flags. The key, mod
revision, version and lease keep their offsets, so code that needs only these fields can treat stubs and full
records alike. The pointer refers to the header and value, which together form the full `c` record.
"""

from struct import Struct
from typing import Final

from kvstore.mvcc.keys import EVENT, EVENT_HEAD_BYTES, HEADER_BYTES, LATEST, unpack_event_head

LARGE_BYTES_MIN = 1024
"""Minimum size of header plus value for storage in a value file. Smaller values are cheaper in LevelDB, which
compresses them, and reads many at once."""

POINTER: Final = Struct(">QQII")
"""File number, offset, length and CRC-32."""
POINTER_BYTES: Final = POINTER.size
type Pointer = tuple[int, int, int, int]

FAMILIES: Final = (EVENT, LATEST)
"""The records that hold values."""

STUB_MIN: Final = b"\x80"
"""Stubs sort after this value, and full records before it. Hot paths compare with it to avoid a call."""


def is_stub(record: bytes, value: bytes) -> bool:
    return value >= STUB_MIN and record.startswith(FAMILIES)


def make_stub(head: bytes, pointer: bytes) -> bytes:
    """Return the stub for a record, given its `head`: the record up to the end of its header."""
    return (head[0] | 0x80).to_bytes() + head[1:] + pointer


def head_of(record: bytes, value: bytes) -> bytes:
    """Strip the pointer and the marker bit from a stub. Return any other value unchanged."""
    if value < STUB_MIN or not record.startswith(FAMILIES):
        return value
    return (value[0] & 0x7F).to_bytes() + value[1:-POINTER_BYTES]


def pointer_of(stub: bytes) -> Pointer:
    return POINTER.unpack_from(stub, -POINTER_BYTES)


def header_offset(record: bytes, value: bytes) -> int:
    """Return where the header begins in a `c` or `r` record, or in its stub."""
    return EVENT_HEAD_BYTES + unpack_event_head(value)[1] if record.startswith(EVENT) else 0


def file_bytes(record: bytes, value: bytes) -> int:
    """Return the number of value file bytes that a record points to."""
    return pointer_of(value)[2] if is_stub(record, value) else 0


def full_bytes(record: bytes, value: bytes) -> int:
    """Return a record's size including its value."""
    if len(value) < POINTER_BYTES or not is_stub(record, value):
        return len(value)
    return len(value) - HEADER_BYTES - POINTER_BYTES + pointer_of(value)[2]
