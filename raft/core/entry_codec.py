"""Encodes log entries, for the log's records and for messages between members.

A block is a sequence of entries, each with a header (index u64, term u64, kind u8, length u32, little-endian)
and its data. There is no count: a block ends where its bytes end, so entries are encoded once and blocks can
be joined. The record or message around a block has its length and a checksum.

Encoding and decoding run the same checks, so that corruption spreads neither to nor from disk: indexes are
contiguous, terms never decrease, kinds are known, and lengths are within their limits. Every violation raises
ValueError, since only the caller knows where the bytes came from.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from raft.core.types import Entry, EntryKind, LogIndex, Term

ENTRY_DATA_BYTES_MAX = 64 * 1024 * 1024
"""The limit on one entry's data, far above any sensible command (etcd: 1.5 MiB per request). It only keeps a
corrupt length from exhausting memory."""

BLOCK_ENTRIES_MAX = 1 << 20
"""The limit on entries per block. A 1 MiB message holds at most 50,000, even if all are empty."""

_HEADER = struct.Struct("<QQBI")
ENTRY_HEADER_BYTES = _HEADER.size
_KIND_MAX = max(EntryKind)
_MEMBERSHIP = int(EntryKind.MEMBERSHIP)


class BlockScan(NamedTuple):
    """A summary of a block. It includes the data of MEMBERSHIP entries only."""

    first_index: LogIndex
    """0 if the block is empty."""
    entry_count: int
    term_runs: list[tuple[LogIndex, Term]]
    """(index, term) of the first entry, and of each entry whose term differs from the one before."""
    memberships: Sequence[tuple[LogIndex, bytes]]
    """(index, data) of each MEMBERSHIP entry. The caller checks whether the data is a membership."""


def encode_entries(
    entries: Sequence[Entry], memberships: list[tuple[LogIndex, bytes]] | None = None
) -> bytes:
    """Return `entries` as a block. Raises ValueError if they are not contiguous or too large.

    Appends (index, data) of each MEMBERSHIP entry to `memberships`, which saves the log writer a second pass.
    """
    if not entries:
        return b""
    if len(entries) > BLOCK_ENTRIES_MAX:
        raise ValueError(f"{len(entries)} entries exceed the limit of {BLOCK_ENTRIES_MAX} per block")
    pack = _HEADER.pack
    parts: list[bytes] = []
    add = parts.append
    expected = entries[0][0]
    last_term = 1
    if expected < 1:
        raise ValueError(f"invalid entry index {expected}")
    try:
        for index, term, kind, data in entries:
            length = len(data)
            if kind or index != expected or term < last_term or length > ENTRY_DATA_BYTES_MAX:
                # Nearly all entries are commands, whose kind is 0. Only the others are checked again.
                _check(index, term, kind, length, expected, last_term)
                if kind == _MEMBERSHIP and memberships is not None:
                    memberships.append((index, data))
            expected += 1
            last_term = term
            add(pack(index, term, kind, length))
            add(data)
    except struct.error as error:
        raise ValueError(f"entry {expected - 1} cannot be encoded: {error}") from None
    return b"".join(parts)


def decode_entries(block: bytes) -> list[Entry]:
    """Return the entries of `block`. Raises ValueError if the block is invalid."""
    entries: list[Entry] = []
    add = entries.append
    unpack = _HEADER.unpack_from
    size = len(block)
    offset = 0
    last_term = 1
    expected = 0
    while offset < size:
        if size - offset < ENTRY_HEADER_BYTES:
            raise ValueError(f"truncated entry header at byte {offset}")
        index, term, kind, length = unpack(block, offset)
        offset += ENTRY_HEADER_BYTES
        end = offset + length
        if not expected:
            expected = index
        if (
            index != expected
            or index < 1
            or term < last_term
            or kind > _KIND_MAX
            or length > ENTRY_DATA_BYTES_MAX
            or end > size
            or len(entries) >= BLOCK_ENTRIES_MAX
        ):
            raise ValueError(_describe_violation(index, term, kind, length, expected, last_term))
        add(Entry(index, term, kind, block[offset:end]))
        offset = end
        expected += 1
        last_term = term
    return entries


def scan_entries(block: bytes | memoryview) -> BlockScan:
    """Check a block as `decode_entries` does, but read only the headers and the data of MEMBERSHIP entries.

    Startup scans the whole log, and would otherwise spend most of its time creating Entry objects.
    """
    unpack = _HEADER.unpack_from
    size = len(block)
    offset = 0
    count = 0
    first_index = 0
    expected = 0
    last_term = 0
    runs: list[tuple[LogIndex, Term]] = []
    memberships: list[tuple[LogIndex, bytes]] = []
    while offset < size:
        if size - offset < ENTRY_HEADER_BYTES:
            raise ValueError(f"truncated entry header at byte {offset}")
        index, term, kind, length = unpack(block, offset)
        if not count:
            expected = first_index = index
        offset += ENTRY_HEADER_BYTES + length
        if kind or index != expected or term < last_term or length > ENTRY_DATA_BYTES_MAX:
            _check(index, term, kind, length, expected, last_term)
            if kind == _MEMBERSHIP:
                memberships.append((index, bytes(block[offset - length : offset])))
        if term != last_term:
            runs.append((index, term))
            last_term = term
        expected += 1
        count += 1
    if offset != size:
        raise ValueError("the last entry of the block is truncated")
    if count and first_index < 1:
        raise ValueError(f"invalid entry index {first_index}")
    if count and (not runs or runs[0][0] != first_index):
        raise ValueError(f"entry {first_index} has invalid term 0")
    if count > BLOCK_ENTRIES_MAX:
        raise ValueError(f"{count} entries exceed the limit of {BLOCK_ENTRIES_MAX} per block")
    return BlockScan(first_index, count, runs, memberships)


def _check(index: int, term: int, kind: int, length: int, expected: int, last_term: int) -> None:
    if index != expected or term < max(last_term, 1) or kind > _KIND_MAX or length > ENTRY_DATA_BYTES_MAX:
        raise ValueError(_describe_violation(index, term, kind, length, expected, last_term))


def _describe_violation(index: int, term: int, kind: int, length: int, expected: int, last_term: int) -> str:
    if index != expected:
        return f"expected entry {expected}, got entry {index}"
    if index < 1:
        return f"invalid entry index {index}"
    if term < max(last_term, 1):
        return f"entry {index} has invalid term {term} after term {last_term}"
    if kind > _KIND_MAX:
        return f"entry {index} has unknown kind {kind}"
    if length > ENTRY_DATA_BYTES_MAX:
        return f"entry {index} has {length} bytes; the limit is {ENTRY_DATA_BYTES_MAX}"
    return f"entry {index} of {length} bytes overruns its block, or the block has too many entries"
