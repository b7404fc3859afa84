"""Sends a point-in-time snapshot of a store as records, while the store keeps serving.

Members first try to send the state's files (checkpoint.py), and fall back to records if the receiver has too
little space or a file is damaged. Reading the records also reveals that damage to the sender, which then
repairs it.

The records come from a view (`kvstore.mvcc.view`), which may capture unfinished background work:

* If compacted history is partly removed, the receiver continues from the sweep cursor (`META_SWEPT`), which
  is written atomically with each removal.
* If a large delete has not taken effect yet, its tombstones are above the revision and are omitted. The
  receiver applies the whole command from the log (kvstore.mvcc.deletes).
* If a large delete is still being cleaned up, its range tombstone holds the progress, and is sent as well.

Where a chunk ends depends only on the records since the previous chunk, never on in-memory state. So an
interrupted transfer can resume after any chunk, and produces exactly the same remaining chunks.
"""

from collections.abc import Callable, Generator, Iterator, Sequence

from zlib_ng.zlib_ng import crc32

from kvstore import accelerated
from kvstore.mvcc.keys import FORMAT_WITH_VALUE_FILES, META_POSITION, POSITION
from kvstore.mvcc.scans import Record, flatten_scan
from kvstore.mvcc.stubs import STUB_MIN, full_bytes
from kvstore.mvcc.view import SnapshotView
from kvstore.slices import RECORD_COST_BYTES
from kvstore.snapshots import chunks
from kvstore.snapshots.chunks import (
    decode_position,
    matches_digest,
    pack_chunk,
    pack_parts,
    position_after,
    split_position,
)
from kvstore.snapshots.records import pack_records
from kvstore.snapshots.shared_values import share_values
from kvstore.storage import plyvel
from kvstore.storage.value_files import ValueFiles
from raft import SNAPSHOT_CHUNK_BYTES, SnapshotChunk


class _Chunks:
    """An iterator that raises once its source is closed, instead of ending as if the state were complete."""

    def __init__(self, source: StateSource, chunks: Iterator[SnapshotChunk]) -> None:
        self._source = source
        self._chunks = chunks

    def __iter__(self) -> Iterator[SnapshotChunk]:
        return self

    def __next__(self) -> SnapshotChunk:
        self._source.check_open()
        return next(self._chunks)


class StateSource:
    """Sends the records of a state in chunks. Implements raft's SnapshotSource. Use it on the loop's
    thread."""

    def __init__(
        self,
        view: SnapshotView,
        files: ValueFiles,
        state_format: int,
        read_error: Callable[[Exception], Exception],
    ) -> None:
        """Take ownership of `view`. `read_error` maps a LevelDB error to the exception to raise."""
        self._view = view
        self._files = files
        self._format = state_format
        self._read_error = read_error
        self._running: list[Generator[SnapshotChunk]] = []
        self._is_closed = False
        try:
            position = view.get(META_POSITION)
        except plyvel.Error as error:
            view.close()
            raise read_error(error) from error
        self._index = 0
        if position is not None:
            self._index, _, revision, _ = POSITION.unpack(position)
            assert revision == view.revision, "the revisions in memory and on disk differ"

    @property
    def index(self) -> int:
        return self._index

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        """Yield the chunks that follow `after`. Raises StateError, ApiError."""
        self.check_open()
        chunks = self._chunks(after or b"")
        self._running.append(chunks)
        return _Chunks(self, chunks)

    def check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("this snapshot is closed")

    def _chunks(self, position: bytes) -> Generator[SnapshotChunk]:
        records: list[tuple[bytes, bytes]] = []
        cost = 0
        chunk_position, offset = split_position(position)
        start, digest = decode_position(chunk_position)
        scan = self._view.keeping_stubs().scan_all(start)
        if self._format == FORMAT_WITH_VALUE_FILES:
            scan = share_values(self._view, scan, is_complete=not start)
        try:
            for item in flatten_scan(scan):
                if item is None:
                    yield SnapshotChunk(b"", position)
                    continue
                key, value = item
                if digest:
                    if matches_digest(key, digest):
                        digest = b""
                    continue
                item_bytes = len(key) + (len(value) if value < STUB_MIN else full_bytes(key, value))
                item_cost = item_bytes + RECORD_COST_BYTES
                must_split = offset > 0 or item_bytes > chunks.WHOLE_BYTES_MAX
                if records and (must_split or cost + item_cost > SNAPSHOT_CHUNK_BYTES):
                    data = self._pack(chunk_position, records)
                    position = chunk_position = position_after(records[-1][0])
                    records, cost = [], 0
                    yield SnapshotChunk(data, position)
                if must_split:
                    value = self._view.expand(key, value)
                    for data, position in pack_parts(chunk_position, key, value, offset, self._format):
                        yield SnapshotChunk(data, position)
                    chunk_position, offset = position, 0
                else:
                    records.append(item)
                    cost += item_cost
            if records:
                data = self._pack(chunk_position, records)
                yield SnapshotChunk(data, position_after(records[-1][0]))
        except (plyvel.Error, RuntimeError) as error:
            raise self._read_error(error) from error

    def _pack(self, position: bytes, records: list[tuple[bytes, bytes]]) -> bytes:
        packed = gather_records(records, self._files)
        if packed is None:
            packed = pack_records((key, self._view.expand(key, value)) for key, value in records)
        return pack_chunk(position, packed, self._format)

    def close(self) -> None:
        self._is_closed = True
        running, self._running = self._running, []
        for generator in running:
            generator.close()  # releases its LevelDB iterator
        self._view.close()


def gather_records(records: Sequence[Record], files: ValueFiles) -> bytes | None:
    """Like `pack_records`, but replace each stub with its value, whose checksum is verified.

    Compiled code reads all values of a chunk from their files straight into it. Events are scanned in about
    the order in which their values were written, so few reads are needed.

    Return None if a value cannot be read, or the compiled module is missing. The caller must then read the
    values one by one, which identifies the corrupt value.
    """
    if accelerated.bulk_reader is None:
        return None
    try:
        with files.descriptors() as descriptor_of:
            packed: bytes = accelerated.bulk_reader.gather(tuple(records), descriptor_of, crc32)
    except OSError:
        return None
    return packed
