"""The SQLite database of a RowMachine.

    rows        the user's state
    proposals   by proposal id: a hash of the command, and whether it succeeded (proposals.py)
    results     by proposal id: what its caller was told. Also the indexes of repeated proposals
    refusals    the failed commands that the record of outcomes no longer lists (refusals.py)
    header      one row: the format, the fields of `Header`, and each table's count and hash

Commands write only to memory (table.py), since the Raft log is what makes them durable. A flush *seals* those
writes on the event loop. Another thread commits them through a second connection, syncs SQLite's write-ahead
log (WAL), and checkpoints it into the database file. That file is never opened without SQLite: closing it
would drop SQLite's locks.

Reads share one transaction, which saves two system calls each. It is renewed after a commit, to see that, and
after a checkpoint, since SQLite reuses the WAL only if no reader is in it.

While a state may not be saved, its writes *spill* into a transaction that stays open. Until the next commit,
reads use that connection too.
"""

import json
import sqlite3
from collections import deque
from contextlib import AbstractContextManager, closing, nullcontext
from operator import methodcaller
from threading import RLock
from typing import Any, Final, NamedTuple, NoReturn
from weakref import finalize

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.replicas.outcomes import Outcomes
from raft.row_machine.layers import Layer
from raft.row_machine.table import Table
from raft.storage.disk import OsDisk
from raft.storage.errors import FormatTooNew, os_reason

FORMAT: Final = 1
RECOVERED_FORMAT: Final = 2
"""The format of a recovered state. A release that ignores `recovered_index` must reject it."""
DATABASE_NAME: Final = "rows.db"

PAGE_CACHE_BYTES: Final = 8 * 1024 * 1024
"""SQLite's own cache, for each of the two connections."""
WAL_BYTES_KEPT: Final = 32 * 1024 * 1024
"""The size to which the WAL shrinks after a large flush or a long snapshot."""

_DAMAGE_ERRORS: Final = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
_DEVICE_ERRORS: Final = frozenset(
    {sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY}
)
_LOCK_ERRORS: Final = frozenset({sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED})


class Header(NamedTuple):
    """What is stored atomically with the rows."""

    outcomes: Outcomes = Outcomes()
    version: int = 0
    """The highest command version applied so far."""
    is_switched: bool = False
    """Whether the SWITCH entry has been applied (replicas/switch.py)."""
    recovered_index: LogIndex = 0
    """The index at which this cluster began with the state of another one; 0 if it began empty."""


class _Sealed(NamedTuple):
    """A layer of each table, and the index at which to commit them. None for a spill."""

    layers: dict[Table, Layer]
    applied_index: LogIndex | None


class Database:
    """The database in `directory`, or a temporary one if `directory` is "". It caches `cache_bytes` of rows.

    `lock` guards the tables and reads: a slice of commands holds it, or one step of a reader. The methods
    that store rows take it themselves, after a lock of their own, so their callers must not hold it.

    All methods raise StorageError. The first one is kept in `fault`, and every later call raises it too:
    SQLite may have rolled back the transaction, and a user's `apply` may have caught the error.
    """

    def __init__(
        self, directory: str, lock: AbstractContextManager[object] | None = None, cache_bytes: int = 0
    ) -> None:
        self.directory = directory
        self.path = directory and f"{directory}/{DATABASE_NAME}"
        self.lock = lock or RLock()
        self.fault: StorageError | None = None
        self.is_damaged = False
        self.committed_index: LogIndex = 0
        self._sealed: deque[_Sealed] = deque()
        self._write_lock = RLock()
        self._reader = self._writer = self._connect()
        self._connection = self._reader
        """The one that reads use."""
        self.rows = Table(self, "rows", cache_bytes)
        self.proposals, self.results, self.refusals, self._header = (
            Table(self, name) for name in ("proposals", "results", "refusals", "header")
        )
        self.tables = [self.rows, self.proposals, self.results, self.refusals]

    def _connect(self) -> sqlite3.Connection:
        try:
            connection = sqlite3.connect(self.path, autocommit=True, check_same_thread=False)
            finalize(self, connection.close).atexit = False
            connection.text_factory = methodcaller("decode", "utf-8", "replace")  # the tables judge damage
            connection.executescript(
                "PRAGMA synchronous = NORMAL; PRAGMA fullfsync = ON; PRAGMA wal_autocheckpoint = 0;"
                f"PRAGMA cache_size = -{PAGE_CACHE_BYTES // 1024}"
            )
            if self.path:  # or a statement with many rows would need another file
                connection.execute("PRAGMA temp_store = MEMORY")
        except sqlite3.Error as error:
            self.fail(error)
        return connection

    def open_for_commands(self) -> Header | None:
        """Create what is missing. Return the header, if one was ever committed."""
        self.write("PRAGMA journal_mode = WAL")
        self.write(f"PRAGMA journal_size_limit = {WAL_BYTES_KEPT}")
        self.create_tables()
        self.write("COMMIT")
        if self.path:
            self._connection = self._reader = self._connect()
            self.query("BEGIN")
        self.checkpoint()  # with the next read, this opens all files now, while descriptors are available
        text = self._header.peek("")
        return None if text is None else self.use_header(text.decode())

    def create_tables(self) -> None:
        """Begin a transaction, and create the tables that are missing."""
        self.write("BEGIN")
        for table in (*self.tables, self._header):
            table.stored.create()

    def begin_snapshot(self) -> None:
        """Begin a transaction, to which later commits of other connections are invisible."""
        self.query("BEGIN")
        self._header.peek("")

    def header_text(self, header: Header) -> str:
        content = {
            "format": RECOVERED_FORMAT if header.recovered_index else FORMAT,
            "applied_index": header.outcomes.last_index,
            "outcomes": header.outcomes.encode(),
            "version": header.version,
            "is_switched": header.is_switched,
            "recovered_index": header.recovered_index,
            "tables": {table.name: [table.count, table.hash_sum] for table in self.tables},
        }
        return json.dumps(content)

    def use_header(self, text: str) -> Header:
        """Invert `header_text`, and take the tables' counts and hashes. Raises FormatTooNew, ValueError."""
        content = json.loads(text)
        if content["format"] > RECOVERED_FORMAT:
            raise FormatTooNew(self.path, content["format"], RECOVERED_FORMAT)
        for table in self.tables:
            table.count, table.hash_sum = content["tables"][table.name]
        self.committed_index = content["applied_index"]
        return Header(
            Outcomes.decode(content["outcomes"], self.committed_index),
            content["version"],
            content.get("is_switched", False),
            content.get("recovered_index", 0),
        )

    def close(self) -> None:
        """Close the database, and drop what is uncommitted. No other thread may be storing rows."""
        with self.lock:
            self._reader.close()
            self._writer.close()
            self.fault = self.fault or StorageError("the rows cannot be read: this member has stopped")

    # Storing rows

    @property
    def unsealed_bytes(self) -> int:
        return sum(table.unsealed.size_bytes for table in self.tables)

    @property
    def has_spilled(self) -> bool:
        """Whether reads go through the connection that writes."""
        return self._connection is self._writer

    def seal(self, header: Header | None) -> None:
        """Mark the current state as one for `store_sealed` to commit, in constant time. Without a header, its
        writes only spill."""
        with self.lock:
            self.raise_fault()
            if header is not None:
                self._header.put("", self.header_text(header).encode())
            layers = {table: table.seal() for table in (*self.tables, self._header)}
            self._sealed.append(_Sealed(layers, None if header is None else header.outcomes.last_index))

    def store_sealed(self) -> None:
        """Store what is sealed. A commit survives a kill, but not yet a power cut. Commands may run."""
        with self._write_lock:
            while self._sealed:
                with self.lock if self.has_spilled else nullcontext():
                    self._store(*self._sealed.popleft())

    def _store(self, layers: dict[Table, Layer], index: LogIndex | None) -> None:
        try:
            self.raise_fault()
            if not self._writer.in_transaction:
                self.write("BEGIN")
            for table, layer in layers.items():
                table.stored.store(layer.texts)
            if index is not None:
                self.write("COMMIT")
                self.committed_index = index
        except BaseException as error:  # a later commit would lack some of these rows
            self.fail(error)
        with self.lock:
            self._connection = self._writer if index is None else self._reader
            self._renew_reads()
            for table in layers:
                table.release_oldest()

    def _renew_reads(self) -> None:
        with self.lock:
            if not self.has_spilled:
                self.query("COMMIT")
                self.query("BEGIN")

    def checkpoint(self) -> LogIndex:
        """Make the sealed state durable, and return its index. It blocks, but commands may run."""
        with self._write_lock:
            self.store_sealed()
            self.raise_fault()
            if self.path:
                self._sync_wal()  # a snapshot may keep the checkpoint from doing anything, even a sync
                if not self.has_spilled:
                    self.write("PRAGMA wal_checkpoint(PASSIVE)")
                    self._renew_reads()
            return self.committed_index

    def _sync_wal(self) -> None:
        disk = OsDisk()
        try:
            with closing(disk.open(f"{self.path}-wal")) as wal:
                wal.sync_data()
            disk.sync_directory(self.directory)
        except OSError as error:
            self.fail(error)

    # For the tables

    def query(self, sql: str, *parameters: object) -> list[Any]:
        return self._execute(self._connection, sql, parameters)

    def write(self, sql: str, *parameters: object) -> None:
        self._execute(self._writer, sql, parameters)

    def _execute(self, connection: sqlite3.Connection, sql: str, parameters: tuple[object, ...]) -> list[Any]:
        if self.fault is not None:
            self.raise_fault()
        try:
            return connection.execute(sql, parameters).fetchall()
        except (sqlite3.Error, MemoryError) as error:
            self.fail(error)

    # Faults

    def raise_fault(self) -> None:
        if self.fault is not None:
            raise self.fault.with_traceback(None)

    def report_damage(self, reason: str = "a row does not match its checksum") -> NoReturn:
        self.is_damaged = True
        self.fault = self.fault or StorageError(
            f"{self.path} is damaged: {reason}. What to do: move {self.directory} away, and start the member "
            "again. It then replays its log, or fetches a voter's state"
        )
        raise self.fault from None

    def fail(self, error: BaseException) -> NoReturn:
        """Make the database unusable because of `error`, and raise its fault."""
        if error is self.fault or not isinstance(error, Exception):
            self.fault = self.fault or StorageError(f"a write to the rows in {self.path} was interrupted")
            raise error
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code in _DAMAGE_ERRORS:
            self.report_damage("SQLite cannot read it")  # its message may quote a value
        if isinstance(error, OSError):
            reason = f"{os_reason(error, self.path)}. What to do: check the disk and its free space"
        elif code in _DEVICE_ERRORS:
            reason = f"{error}. What to do: check the disk and its free space"
        elif code in _LOCK_ERRORS:
            reason = f"{error}. What to do: close the other program that has opened it"
        elif isinstance(error, MemoryError):
            reason = "out of memory"
        else:
            reason = getattr(error, "sqlite_errorname", type(error).__name__)
        self.fault = self.fault or StorageError(f"the rows in {self.path} cannot be used: {reason}")
        raise self.fault from error
