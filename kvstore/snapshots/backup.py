"""The backup file format, with its writer and reader. Both versions of the format share this layout:

    part      field                                                                            bytes
    --------  -------------------------------------------------------------------------------  ------------
    header    magic 89 51 4C 53 4E 41 50 0A                                                    8
              version of this format                                                           4
              format of the records: 5 in version 2. Else 1 or 2; 3 with leases; 4 with users  4
              cluster id, member id                                                            8, 8
              index and term of the last command in the state                                  8, 8
              revision, compact revision (-1: never compacted), both signed                    8, 8
              when it was started, in milliseconds since 1970                                  8
              CRC-32 of all of the header before it                                            4
    chunk     length of the payload, not 0, at most CHUNK_BYTES_MAX                            4
              CRC-32 of length and payload                                                     4
              payload: whole records, in strictly ascending order of their keys                length
    record    length of the key, not 0; length of the value; key; value                        4, 4, lengths
    trailer   zeros, where a chunk has its length and CRC                                      8
              number of records                                                                8
              SHA-256 of everything before it                                                  32
    footer    zeros, up to a multiple of 512 bytes from the start of the file                  0 to 511
              SHA-256 of everything before it                                                  32

Numbers are big endian, and CRC-32 is zlib's. There is one trailer. Only a backup from etcd's Snapshot RPC has
the footer, which etcd's clients check. Keys and values are those of kvstore/mvcc/keys.py, without the records
that belong to one cluster or member (`is_cluster_specific`). Version 2 stores each large value once
(shared_values.py).

Writing is a generator: each chunk is produced on demand, so a slow reader costs no memory, and each step is
as short as a slice of any long read. Reading validates everything. Truncation, a flipped bit and an extra
byte each raise SnapshotDamaged with the offset of the piece in which they were detected. A length field is
checked against the remaining file size before it is used.
"""

import hashlib
import json
import os
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from itertools import accumulate
from operator import itemgetter, lt
from struct import Struct
from typing import BinaryIO, Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from kvstore.mvcc.keys import (
    FORMAT,
    FORMAT_WITH_AUTH,
    FORMAT_WITH_LEASES,
    FORMAT_WITH_VALUE_FILES,
    META,
    META_ACK_LABELS,
    META_ACK_POLICY,
    META_END,
    is_cluster_specific,
)
from kvstore.mvcc.scans import Record, Scan, between
from kvstore.mvcc.stubs import STUB_MIN, full_bytes
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES
from kvstore.snapshots.records import pack_records, unpack_records
from kvstore.snapshots.shared_values import unshare_values

MAGIC: Final = b"\x89QLSNAP\n"
"""The first byte is not ASCII and the last is a line feed, so a text-mode transfer is detected."""
OLD_VERSION: Final = 1
VERSION: Final = 2

_HEADER: Final = Struct(">8sIIQQQQqqQ")
_CRC: Final = Struct(">I")
_CHUNK: Final = Struct(">II")
_COUNT: Final = Struct(">Q")
DIGEST_BYTES: Final = 32
SECTOR_BYTES: Final = 512

CHUNK_BYTES_MAX: Final = 128 * 1024 * 1024
"""The largest chunk that a reader accepts. One record may be twice as large as the largest configurable
request (60 MiB), because the index escapes each zero byte of a key. A chunk of several records is about
`CHUNK_BYTES`."""
CHUNK_BYTES = 4 * SLICE_BYTES
"""The size at which a chunk ends, with `RECORD_COST_BYTES` for each record. Smaller chunks cost more CPU
time, and larger ones block the event loop for longer."""


class SnapshotHeader(NamedTuple):
    """Backup metadata. The origin fields are informational only."""

    state_format: int
    """The records' format: `FORMAT` or a `FORMAT_WITH_*` constant of kvstore.mvcc.keys."""
    cluster_id: int
    member_id: int
    """The member that wrote the backup."""
    raft_index: int
    raft_term: int
    """Index and term of the last command in the state, in the log of that cluster."""
    revision: int
    compact_revision: int
    time_ms: int
    """When the backup was started, in milliseconds since 1970 by that member's clock."""

    @property
    def version(self) -> int:
        return VERSION if self.state_format >= FORMAT_WITH_VALUE_FILES else OLD_VERSION

    @property
    def restored_format(self) -> int:
        """The storage format of a state that is restored from the file."""
        return FORMAT if self.version == OLD_VERSION else FORMAT_WITH_VALUE_FILES

    def check_state_format(self) -> None:
        """Raise SnapshotVersionUnknown unless this release can interpret the records."""
        known = (FORMAT, FORMAT_WITH_LEASES, FORMAT_WITH_AUTH, FORMAT_WITH_VALUE_FILES)
        if self.state_format not in known:
            raise SnapshotVersionUnknown(
                f"its records have format {self.state_format}, but the newest supported is {max(known)}"
            )


class SnapshotUnusable(Exception):
    """The file cannot be restored or converted. The message says why."""


class SnapshotDamaged(SnapshotUnusable):
    """The backup is corrupt or truncated. Nothing that was read from it may be used."""

    def __init__(self, offset: int, reason: str) -> None:
        super().__init__(f"damaged at byte {offset}: {reason}")
        self.offset = offset


class SnapshotVersionUnknown(SnapshotUnusable):
    """The backup was written by a newer release. It is not necessarily corrupt."""


class SnapshotSummary(NamedTuple):
    """A summary of a fully verified backup."""

    header: SnapshotHeader
    records: int
    size_bytes: int
    digest: bytes
    """The trailer's SHA-256, which identifies the backup."""
    is_from_etcd: bool = False
    """Whether the file is an etcd snapshot. Those record no cluster, member or time, so these are 0."""
    warnings: tuple[str, ...] = ()
    """Conversion warnings for the operator."""
    ack_policy: str | None = None
    """The cluster's ack policy, as flags of `quorumlog ack set`. Empty: it had none. None: not recorded."""
    labels: Mapping[str, Mapping[str, str]] = {}
    """The labels of the cluster's members, by name."""


def labels_text(labels: Mapping[str, Iterable[tuple[str, str]]]) -> str:
    """Return the labels of members, given by name, as a backup stores them; empty if there are none."""
    labelled = {name: dict(pairs) for name, pairs in labels.items() if pairs}
    return json.dumps(labelled, sort_keys=True) if labelled else ""


def _parse_labels(text: str, offset: int) -> dict[str, dict[str, str]]:
    try:
        members = json.loads(text).items()
        return {name: {key: str(value) for key, value in labels.items()} for name, labels in members}
    except ValueError, AttributeError:
        raise SnapshotDamaged(offset, "the labels of the members are invalid") from None


def snapshot_pieces(
    header: SnapshotHeader,
    scan: Scan,
    pack: Callable[[list[Record]], Iterable[bytes]] = lambda batch: [pack_records(batch)],
) -> Generator[bytes]:
    """Yield a backup in pieces, up to the SHA-256 of its trailer.

    An empty list in `scan` gives an empty piece. Chunk boundaries do not depend on list boundaries.

    `pack` yields the payload for a batch of records, and may yield empty payloads first to pause. The default
    does not read the values of stubs.
    """
    piece = _HEADER.pack(MAGIC, header.version, *header)
    yield piece + _CRC.pack(crc32(piece))
    count = 0
    for batch in _batches(scan):
        count += len(batch)
        for payload in pack(batch):
            yield _chunk(payload) if payload else b""
    yield _CHUNK.pack(0, 0) + _COUNT.pack(count)


def snapshot_end(digest: "hashlib._Hash", size_bytes: int, *, has_footer: bool = False) -> bytes:  # noqa: UP037
    """Return the bytes that follow `snapshot_pieces`, given their SHA-256 and their size.

    `has_footer` adds the footer for `etcdctl snapshot save`, which discards a file whose size is not 32 more
    than a multiple of 512.
    """
    end = digest.digest()
    if has_footer:
        end += _padding(size_bytes + len(end))
        digest.update(end)
        end += digest.digest()
    return end


def _batches(scan: Scan) -> Iterator[list[Record]]:
    """Yield the records of each chunk, and an empty list at yield points."""
    batch: list[Record] = []
    cost = 0
    for records in scan:
        if not records:
            yield []
        costs = [
            len(key) + (len(value) if value < STUB_MIN else full_bytes(key, value)) + RECORD_COST_BYTES
            for key, value in records
        ]
        while cost + sum(costs) >= CHUNK_BYTES:
            end = bisect_left([*accumulate(costs)], CHUNK_BYTES - cost) + 1
            yield batch + records[:end]
            batch, cost, records, costs = [], 0, records[end:], costs[end:]
        batch += records
        cost += sum(costs)
    if batch:
        yield batch


def _chunk(payload: bytes) -> bytes:
    if len(payload) > CHUNK_BYTES_MAX:
        raise ValueError("a record is larger than a snapshot may hold")
    return _CHUNK.pack(len(payload), _chunk_crc(payload)) + payload


def _chunk_crc(payload: bytes) -> int:
    # The CRC also covers the length field, so that a bit flip there is detected.
    return crc32(payload, crc32(_CRC.pack(len(payload))))


def _padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % SECTOR_BYTES)


class SnapshotReader:
    """Reads a backup once, from beginning to end: `for records in reader.chunks(): ...`.

    The records may only be used once that loop has ended, since the SHA-256 comes last.
    """

    def __init__(self, file: BinaryIO, size_bytes: int) -> None:
        """Read the header. `file` must be positioned at its start, and `size_bytes` long.

        Raises SnapshotDamaged, SnapshotVersionUnknown, OSError.
        """
        self._file = file
        self._size_bytes = size_bytes
        self._offset = 0
        self._piece_offset = 0
        """The offset of the piece that is being read, for error messages."""
        self._digest = hashlib.sha256()
        self._summary: SnapshotSummary | None = None
        if size_bytes < len(MAGIC) or self._read(len(MAGIC), "the magic number") != MAGIC:
            raise SnapshotDamaged(0, "it does not start with the magic number of a quorumlog snapshot")
        rest = self._read(_HEADER.size - len(MAGIC), "the header")
        fields = MAGIC + rest
        (crc,) = _CRC.unpack(self._read(_CRC.size, "the header"))
        _, version, *values = _HEADER.unpack(fields)
        if crc != crc32(fields):
            raise SnapshotDamaged(0, "the header's checksum is wrong")
        if version not in (OLD_VERSION, VERSION):
            raise SnapshotVersionUnknown(f"it has version {version}, but the newest supported is {VERSION}")
        self.header = SnapshotHeader(*values)
        if version != self.header.version:
            self.header.check_state_format()
            raise SnapshotDamaged(0, "its record format does not match its version")

    @property
    def fraction_read(self) -> float:
        return self._offset / self._size_bytes

    @property
    def summary(self) -> SnapshotSummary:
        """Summary of the verified backup. Available once `chunks` is exhausted."""
        assert self._summary is not None, "the snapshot was not read to its end"
        return self._summary

    def grow(self, size_bytes: int) -> bool:
        """Update the size of a file that is still being written. Return whether its next chunk is complete,
        or too long to be accepted. Raises OSError."""
        self._size_bytes = size_bytes
        if (left_bytes := size_bytes - self._offset - _CHUNK.size) < 0:
            return False
        length = int.from_bytes(os.pread(self._file.fileno(), _CRC.size, self._offset))
        return 0 < length <= left_bytes or length > CHUNK_BYTES_MAX

    def check_end(self) -> None:
        """Look ahead for the trailer or the footer, so that long work on a truncated file fails before it
        begins. Raises SnapshotDamaged, OSError."""
        trailer = self._size_bytes - _CHUNK.size - _COUNT.size - DIGEST_BYTES
        self._file.seek(trailer)
        has_trailer = self._file.read(_CHUNK.size) == bytes(_CHUNK.size)
        self._file.seek(self._offset)
        if not has_trailer and self._size_bytes % SECTOR_BYTES != DIGEST_BYTES:
            raise SnapshotDamaged(self._size_bytes, "it is truncated, or there is extra data after its end")

    def chunks(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield all records of the state, a chunk at a time. Raises SnapshotDamaged, OSError."""
        return (shared + records for shared, records in self.split_chunks())

    def split_chunks(self) -> Iterator[tuple[list[Record], list[Record]]]:
        """Like `chunks`, but yield each in two parts: the latest versions that came with their events, and
        the other records, which are in order."""
        last = b""
        count = state_count = 0
        notes: dict[bytes, str] = {}
        while True:
            chunk_offset = self._piece_offset = self._offset
            length, crc = _CHUNK.unpack(self._read(_CHUNK.size, "a chunk header"))
            if not length:
                break
            if length > CHUNK_BYTES_MAX:
                raise SnapshotDamaged(chunk_offset, f"a chunk of {length} bytes, which exceeds the limit")
            payload = self._read(length, "a chunk")
            if _chunk_crc(payload) != crc:
                raise SnapshotDamaged(chunk_offset, "the checksum of a chunk is wrong")
            try:
                records = unpack_records(payload)
                shared = unshare_values(records) if self.header.version > OLD_VERSION else []
            except ValueError as error:
                raise SnapshotDamaged(chunk_offset, str(error)) from None
            count += len(records)
            keys = [*map(itemgetter(0), records)]
            if not all(map(lt, [last, *keys], keys, strict=False)):
                raise SnapshotDamaged(chunk_offset, "the records are not in order")
            last = keys[-1]
            for key, value in between(records, META, META_END):
                if is_cluster_specific(key):
                    raise SnapshotDamaged(chunk_offset, "it contains a cluster-specific record")
                if key in (META_ACK_LABELS, META_ACK_POLICY):
                    records.remove((key, value))
                    cluster, _, text = value.decode(errors="replace").partition(" ")
                    if cluster == f"{self.header.cluster_id:x}":
                        notes[key] = text
            state_count += len(records) + len(shared)
            yield shared, records
        if crc:
            raise SnapshotDamaged(chunk_offset, "the trailer is invalid")
        digest = self._read_trailer(chunk_offset, count)
        policy, labels = (
            notes.get(META_ACK_POLICY),
            _parse_labels(notes.get(META_ACK_LABELS, "{}"), chunk_offset),
        )
        self._summary = SnapshotSummary(
            self.header, state_count, self._size_bytes, digest, ack_policy=policy, labels=labels
        )

    def _read_trailer(self, chunk_offset: int, count: int) -> bytes:
        """Verify the rest of the file, and return the SHA-256 in its trailer."""
        (declared,) = _COUNT.unpack(self._read(_COUNT.size, "the trailer"))
        computed = self._digest.digest()
        digest = self._read(DIGEST_BYTES, "the trailer")
        if digest != computed:
            raise SnapshotDamaged(chunk_offset, "the SHA-256 of the file is wrong")
        if declared != count:
            raise SnapshotDamaged(chunk_offset, f"it has {count} records, but its trailer says {declared}")
        if self._offset != self._size_bytes:
            self._read_footer()
        if self._offset != self._size_bytes or self._file.read(1):
            raise SnapshotDamaged(self._offset, "there is extra data after its end")
        return digest

    def _read_footer(self) -> None:
        self._piece_offset = self._offset
        padding = _padding(self._offset)
        is_padded = self._read(len(padding), "the footer") == padding
        computed = self._digest.digest()
        if self._read(DIGEST_BYTES, "the footer") != computed or not is_padded:
            raise SnapshotDamaged(self._piece_offset, "what follows the trailer is not a valid footer")

    def _read(self, count: int, what: str) -> bytes:
        left = self._size_bytes - self._offset
        data = self._file.read(count) if count <= left else b""
        if len(data) != count:
            raise SnapshotDamaged(self._piece_offset, f"it ends in the middle of {what}")
        self._offset += count
        self._digest.update(data)
        return data


class SnapshotVerifier:
    """Reads a backup back while it is being written, with all checks of `SnapshotReader`. Its methods raise
    SnapshotUnusable and OSError."""

    def __init__(self, file: BinaryIO) -> None:
        """Verify the backup `file`, which must be opened separately from its writer."""
        self._file = file
        self._reader: SnapshotReader | None = None
        self._chunks: Iterator[object] = iter(())

    def advance(self, size_bytes: int) -> None:
        """Verify all complete chunks within the first `size_bytes`."""
        if size_bytes >= _HEADER.size + _CRC.size:
            reader = self._ensure_reader(size_bytes)
            while reader.grow(size_bytes):
                next(self._chunks)

    def finish(self, size_bytes: int) -> SnapshotSummary:
        """Verify the rest of the file, given its final size."""
        reader = self._ensure_reader(size_bytes)
        reader.grow(size_bytes)
        for _ in self._chunks:
            pass
        return reader.summary

    def _ensure_reader(self, size_bytes: int) -> SnapshotReader:
        if self._reader is None:
            self._reader = SnapshotReader(self._file, size_bytes)
            self._chunks = self._reader.split_chunks()
        return self._reader
