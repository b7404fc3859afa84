"""Reads LevelDB's manifest, which records each change to the set of tables.

A manifest consists of blocks of fragments. Each fragment has a checksum, the length of its payload, a type,
and the payload. The checksum does not cover the length, and only LevelDB verifies it.

One or more fragments make a *version edit*: a sequence of tagged fields, which add tables, delete tables, and
name the oldest WAL whose writes are in no table yet. A *version* is the result of all edits so far.
"""

from collections.abc import Iterator
from struct import Struct
from typing import BinaryIO, Final, NamedTuple

BLOCK_BYTES: Final = 32 * 1024
FRAGMENT_HEADER: Final = Struct("<4xHB")
FINAL_TYPES: Final = (1, 4)
"""Fragment types that end an edit: a whole edit, or the last fragment of one. LevelDB silently drops other
fragments at the end of the file, and the rest of a block after an all-zero header."""

_LOG_NUMBER: Final = 2
_DELETED_TABLE: Final = 6
_NEW_TABLE: Final = 7
_FIELDS: Final = {
    1: (0, 1),  # the comparator's name
    _LOG_NUMBER: (1, 0),
    3: (1, 0),  # the next file number
    4: (1, 0),  # the last sequence number
    5: (1, 1),  # a level, and the key at which its next compaction begins
    _DELETED_TABLE: (2, 0),  # its level and number
    _NEW_TABLE: (3, 2),  # its level, number and size; its first and last key
    9: (1, 0),  # the previous log number
}
"""For each tag, the field's number of varints, and the number of strings that follow them."""


class Version(NamedTuple):
    end: int
    """The size of the manifest up to this version."""
    tables: set[int]
    """Table numbers. The same set object is reused for the next version."""
    log_number: int


def versions(manifest: BinaryIO) -> Iterator[Version]:
    """Yield the version after each complete edit. Raises ValueError, OSError."""
    tables: set[int] = set()
    log_number = 0
    for end, edit in _edits(manifest):
        for tag, numbers in _fields(edit):
            if tag == _LOG_NUMBER:
                log_number = numbers[0]
            elif tag == _DELETED_TABLE:
                tables.discard(numbers[1])
            elif tag == _NEW_TABLE:  # additions come last, so a table that only moves between levels is kept
                tables.add(numbers[1])
        yield Version(end, tables, log_number)


def _edits(manifest: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yield (end offset, edit) for each edit."""
    block_offset, edit = 0, b""
    while block := manifest.read(BLOCK_BYTES):
        end = 0
        while end + FRAGMENT_HEADER.size <= len(block):
            payload_bytes, fragment_type = FRAGMENT_HEADER.unpack_from(block, end)
            end += FRAGMENT_HEADER.size + payload_bytes
            if end > len(block):
                return
            edit += block[end - payload_bytes : end]
            if fragment_type in FINAL_TYPES:
                yield block_offset + end, edit
                edit = b""
        block_offset += len(block)


def _fields(edit: bytes) -> Iterator[tuple[int, list[int]]]:
    offset = 0

    def varint() -> int:
        nonlocal offset
        number = shift = 0
        while (byte := edit[offset]) > 0x7F:
            number |= (byte & 0x7F) << shift
            offset, shift = offset + 1, shift + 7
        offset += 1
        return number | byte << shift

    try:
        while offset < len(edit):
            tag = varint()
            number_count, string_count = _FIELDS[tag]
            yield tag, [varint() for _ in range(number_count)]
            for _ in range(string_count):
                length = varint()
                offset += length
    except LookupError:
        raise ValueError("the manifest has a malformed version edit") from None
