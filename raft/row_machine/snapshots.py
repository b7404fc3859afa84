"""The snapshots of a RowMachine, which are streamed: a chunk has the header, or some rows of one table."""

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import islice
from typing import Final

import orjson

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.row_machine.database import Database, Header
from raft.row_machine.files import RowFiles
from raft.row_machine.table import Table
from raft.runtime.state_machine import SNAPSHOT_CHUNK_BYTES, SnapshotChunk
from raft.storage.disk import OsDisk

_HEADER: Final = "header"
_ROW_OVERHEAD_BYTES: Final = 64

type _Row = tuple[int, str, bytes | None]
"""A number, a key and a text. A row without a text is skipped."""


class RowSource:
    """An outgoing snapshot: a read transaction on what `live` has committed, and a copy of its later writes.

    A position is the number of a table, and that of its last row that was sent. The stored rows come first,
    and the later writes have negative numbers.
    """

    def __init__(self, live: Database, header: Header) -> None:
        self._live = live
        self.index = header.outcomes.last_index
        # A flush may commit some of these writes before the transaction begins. They replace those rows.
        with live.lock:
            self._header_text = live.header_text(header)
            self._unstored = [table.unstored() for table in live.tables]
        self._database = Database(live.directory)
        try:
            self._database.begin_snapshot()
        except StorageError:
            self.close()
            raise

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        try:
            yield from self._chunks(after)
        except StorageError as error:
            if self._database.is_damaged:
                self._live.fault = self._live.fault or error  # the member stops, and another one sends
            raise

    def _chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        if after is None:
            after = b"0 0"
            yield SnapshotChunk(orjson.dumps([_HEADER, self._header_text]), after)
        first, number = map(int, after.split())
        for position, table in enumerate(self._database.tables[first:], first):
            rows = _rows_after(number, table, self._unstored[position])
            for number, pairs in _in_chunks(rows):
                yield SnapshotChunk(orjson.dumps([table.name, pairs]), b"%d %d" % (position, number))
            number = 0

    def close(self) -> None:
        self._database.close()


def _rows_after(after: int, table: Table, unstored: dict[str, bytes | None]) -> Iterator[_Row]:
    if after >= 0:
        for number, key, stored in table.stored.rows_after(after):
            yield number, key, None if key in unstored else stored
    for count, (key, text) in islice(enumerate(unstored.items(), 1), max(0, -after), None):
        yield -count, key, text


def _in_chunks(rows: Iterator[_Row]) -> Iterator[tuple[int, list[tuple[str, str]]]]:
    """Yield the keys and texts of each chunk, with the number of its last row."""
    pairs, size_bytes = [], 0
    for number, key, text in rows:
        size_bytes += len(key) + len(text or b"") + _ROW_OVERHEAD_BYTES
        if text is not None:
            pairs.append((key, text.decode()))
        if size_bytes >= SNAPSHOT_CHUNK_BYTES:
            yield number, pairs
            pairs, size_bytes = [], 0
    if pairs:
        yield number, pairs


class RowSink:
    """An incoming snapshot, which is written to a database of its own. `check` raises if this member cannot
    use its version. `install` puts the complete database in the place of the current one."""

    def __init__(self, files: RowFiles, check: Callable[[int], None], install: Callable[[], None]) -> None:
        self._files = files
        self._check = check
        self.commit = install
        self._header: Header | None = None
        files.prepare_incoming()
        self._database = Database(files.incoming_path)
        self._database.write("PRAGMA journal_mode = OFF")  # an incomplete snapshot is never opened
        self._database.create_tables()
        self._tables = {table.name: table for table in self._database.tables}

    def write(self, data: bytes) -> None:
        match orjson.loads(data):
            case [str(name), list(pairs)] if name in self._tables and self._header is not None:
                table = self._tables[name]
                for key, text in pairs:
                    table.replace(key, None, text.encode())
                self._store(None)
            case [name, str(text)] if name == _HEADER and self._header is None:
                self._header = self._database.use_header(text)
                self._check(self._header.version)
                self._expected = self._totals()
                for table in self._tables.values():
                    table.count = table.hash_sum = 0
            case _:
                raise ValueError("it is not the snapshot of a RowMachine")

    def _store(self, header: Header | None) -> None:
        self._database.seal(header)
        self._database.store_sealed()

    def _totals(self) -> list[tuple[int, int]]:
        return [(table.count, table.hash_sum) for table in self._tables.values()]

    def finish(self) -> None:
        if self._header is None or self._totals() != self._expected:
            raise ValueError("its rows do not match their digest, so the sender's state is damaged")
        self._store(self._header)
        self._database.write("PRAGMA journal_mode = WAL")
        self._database.close()
        with closing(OsDisk().open(self._database.path)) as file:
            file.sync_data()

    @property
    def index(self) -> LogIndex:
        return self._database.committed_index

    def discard(self) -> None:
        self._database.close()
        with suppress(OSError):
            self._files.remove_incoming()
