"""Stores the tombstones of removed transactions in shared records (ADR 0049).

    quorumlog/tx/removed/TIME/NUMBER    a *segment*: a packed batch of tombstones that expire at TIME
    quorumlog/tx/ids/BITS               a *bucket*: maps the id hashes that begin with BITS to their segments.
                                        An empty value means that it was split into BITS0 and BITS1

The buckets form a binary trie. A missing bucket has no ids, and a split is permanent. Adding a tombstone for
an id therefore always changes the bucket that any reader last saw for that id. A write that is conditional on
this bucket's revision is thus conditional on the id having no tombstone.

An id is forgotten when its segment is deleted. Its entry remains until its bucket next changes, and a bucket
is deleted with its last segment. A corrupt bucket is rebuilt from the segments on demand.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

from coordinator.errors import Unreadable
from coordinator.storage import keys, packing
from coordinator.storage.kv import KV, Item, Write, prefix_end
from quorumlog.cancellation import shield

SEGMENT_IDS_MAX: Final = 48
"""A write needs two conditions per id, and etcd accepts only about a hundred conditions."""
SEGMENT_BYTES_MAX: Final = 256 << 10
"""The size limit of a segment before compression. A larger tombstone has a segment to itself."""
BUCKET_IDS_MAX: Final = 128
"""Each removal rewrites a bucket, so larger buckets would bloat the history. Smaller ones would need more
keys."""
SEGMENTS_BATCH: Final = 16
SPLIT: Final = b""

_ENTRY: Final = Struct(">QQ")
"""The hash of an id, and its segment: TIME in the upper bits, and NUMBER in the lower `_NUMBER_BITS`."""
_NUMBER_BITS: Final = 20
_HASH_BITS: Final = 64

_Entry = tuple[int, int]


class Bucket(NamedTuple):
    """A leaf of the trie: the index entries of all ids whose hash begins with `bits`."""

    bits: str
    value: bytes = b""
    revision: int = 0
    """0 if the bucket is not stored."""

    @property
    def key(self) -> str:
        return keys.IDS + self.bits


def is_bucket(value: bytes) -> bool:
    return len(value) % _ENTRY.size == 0


def hash_of(gid: str) -> int:
    return int.from_bytes(blake2b(gid.encode(errors="surrogatepass"), digest_size=_HASH_BITS // 8).digest())


class Reader:
    """Looks up tombstones in this node's copy of the store. All methods may raise KVUnavailable, and
    `tombstone` may also raise Unreadable."""

    def __init__(self, kv: KV) -> None:
        self._kv = kv
        self._depth = 0
        """The depth of the last bucket found. Most are equally deep, so the next search starts there."""
        self._repairs: dict[str, asyncio.Task[None]] = {}

    async def bucket(self, gid: str) -> Bucket:
        """Return the bucket that an id belongs in."""
        bits, depth = f"{hash_of(gid):064b}", self._depth
        while (item := await self._get(bits[:depth])) is None and depth:
            depth -= 1
        while item is not None and item.value == SPLIT and depth < _HASH_BITS:
            depth += 1
            item = await self._get(bits[:depth])
        self._depth = depth
        return Bucket(bits[:depth], item.value, item.revision) if item else Bucket(bits[:depth])

    async def _get(self, bits: str) -> Item | None:
        while True:
            try:
                return await self._kv.get(keys.IDS + bits)
            except Unreadable as error:
                if bits not in self._repairs:
                    self._repairs[bits] = asyncio.create_task(self._repair(bits, error.revision))
            await shield(self._repairs[bits])  # the repair may outlast the request

    async def _repair(self, bits: str, revision: int) -> None:
        """Rebuild a corrupt bucket. No id can be added to it in the meantime."""
        key = keys.IDS + bits
        try:
            if await self._get(bits + "0") or await self._get(bits + "1"):
                puts = {key: SPLIT}
            else:
                puts = _buckets(bits, await self._entries_in_segments(bits))
            await self._kv.write(Write({key: revision}, puts, [] if puts else [key]))
        finally:
            del self._repairs[bits]

    async def _entries_in_segments(self, bits: str) -> list[_Entry]:
        entries, start = [], keys.REMOVED
        while items := await self._kv.range(start, prefix_end(keys.REMOVED), limit=SEGMENTS_BATCH):
            for item in items:
                time_ms, number = map(int, item.key.split("/")[-2:])
                hashes = (hash_of(keys.unescape(name)) for name in packing.unpack(item.value))
                segment = time_ms << _NUMBER_BITS | number
                entries += [(each, segment) for each in hashes if f"{each:064b}".startswith(bits)]
            start = items[-1].key + "\0"
            await asyncio.sleep(0)
        return entries

    async def tombstone(self, gid: str, bucket: Bucket) -> bytes | None:
        """Return the tombstone of an id, given its bucket; None if it has none."""
        if not bucket.value or (wanted := hash_of(gid)).to_bytes(_HASH_BITS // 8) not in bucket.value:
            return None
        for hashed, segment in _ENTRY.iter_unpack(bucket.value):
            item = await self._kv.get(_segment_key(segment)) if hashed == wanted else None
            if item is not None and (found := packing.unpack(item.value).get(keys.escape(gid))):
                return found
        return None

    async def bucket_deletions(self, segments: Iterable[Item], now_steady_ms: int) -> list[Write]:
        """Return writes that delete each bucket that indexes these segments and has only expired ids left."""
        deletions = {}
        for name in (name for segment in segments for name in packing.unpack(segment.value)):
            bucket = await self.bucket(keys.unescape(name))
            if bucket.revision and not any(_unexpired(bucket, now_steady_ms)):
                deletions[bucket.key] = Write({bucket.key: bucket.revision}, deletes=[bucket.key])
        return [*deletions.values()]


def segment_write(
    tombstones: Mapping[str, bytes], buckets: Mapping[str, Bucket], forget_steady_ms: int, now_steady_ms: int
) -> Write:
    """Return the write that stores tombstones in a new segment. Both mappings are keyed by id."""
    segment, value = _segment(tombstones, forget_steady_ms)
    added: dict[Bucket, list[_Entry]] = {}
    for gid in tombstones:
        added.setdefault(buckets[gid], []).append((hash_of(gid), segment))
    conditions, puts = {_segment_key(segment): 0}, {_segment_key(segment): value}
    for bucket, entries in added.items():
        conditions[bucket.key] = bucket.revision
        puts |= _buckets(bucket.bits, [*_unexpired(bucket, now_steady_ms), *entries])
    return Write(conditions, puts)


def filled(segments: Iterable[tuple[Mapping[str, bytes], int]]) -> Iterable[tuple[str, bytes]]:
    """Yield the keys and values of a store that has these segments and no others, for tests and benchmarks.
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


def _segment(tombstones: Mapping[str, bytes], forget_steady_ms: int) -> tuple[int, bytes]:
    value = packing.pack({keys.escape(gid): tombstone for gid, tombstone in tombstones.items()})
    return min(forget_steady_ms, keys.NEWEST_MS) << _NUMBER_BITS | crc32(value) % (1 << _NUMBER_BITS), value


def _segment_key(segment: int) -> str:
    time_ms, number = divmod(segment, 1 << _NUMBER_BITS)
    return keys.timed_key(keys.REMOVED, time_ms, str(number))


def _unexpired(bucket: Bucket, now_steady_ms: int) -> Iterable[_Entry]:
    first = now_steady_ms << _NUMBER_BITS
    return (entry for entry in _ENTRY.iter_unpack(bucket.value) if entry[1] >= first)


def _buckets(bits: str, entries: Sequence[_Entry]) -> dict[str, bytes]:
    """Return the keys and values of a bucket with these entries, split as often as necessary."""
    if len(entries) <= BUCKET_IDS_MAX or len(bits) == _HASH_BITS:
        return {keys.IDS + bits: b"".join([_ENTRY.pack(*entry) for entry in entries])} if entries else {}
    next_bit = 1 << _HASH_BITS - 1 - len(bits)
    return (
        {keys.IDS + bits: SPLIT}
        | _buckets(bits + "0", [entry for entry in entries if not entry[0] & next_bit])
        | _buckets(bits + "1", [entry for entry in entries if entry[0] & next_bit])
    )
