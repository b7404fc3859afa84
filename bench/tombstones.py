"""Builds the records of many tombstones at once, without a store."""

from collections.abc import Iterable, Mapping, Sequence

from coordinator.storage import keys
from coordinator.storage.tombstones import (
    _ENTRY,
    _HASH_BITS,
    BUCKET_IDS_MAX,
    SPLIT,
    _buckets,
    _segment,
    _segment_key,
    hash_of,
)


def tombstone_records(segments: Iterable[tuple[Mapping[str, bytes], int]]) -> Iterable[tuple[str, bytes]]:
    """Yield the keys and values of a store that has these segments and no others.
    Each is given as its tombstones by id, and the time at which they expire."""
    by_first_byte = [bytearray() for _ in range(256)]  # millions of tuples would take a gigabyte
    for tombstones, forget_steady_ms in segments:
        segment, value = _segment(tombstones, forget_steady_ms)
        yield _segment_key(segment), value
        for hashed in map(hash_of, tombstones):
            by_first_byte[hashed >> _HASH_BITS - 8] += _ENTRY.pack(hashed, segment)

    def subtree(bits: str, parts: Sequence[bytearray]) -> Iterable[tuple[str, bytes]]:
        if len(parts) == 1 or sum(map(len, parts)) <= BUCKET_IDS_MAX * _ENTRY.size:
            yield from _buckets(bits, [*_ENTRY.iter_unpack(b"".join(parts))]).items()
        else:
            yield keys.IDS + bits, SPLIT
            yield from subtree(bits + "0", parts[: len(parts) // 2])
            yield from subtree(bits + "1", parts[len(parts) // 2 :])

    yield from subtree("", by_first_byte)
