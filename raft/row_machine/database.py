"""The SQLite database of a RowMachine.

    rows        the user's state
    proposals   by proposal id: a hash of the command, and whether it succeeded (proposals.py)
    results     by proposal id: what its caller was told
    refusals    the failed commands that the record of outcomes no longer lists (refusals.py)
    header      one row: the format, the applied index, the outcomes, and each table's count and hash

One transaction spans many commands, since the Raft log is what makes them durable. A flush commits it on the
event loop, which writes to SQLite's write-ahead log (WAL). Another thread then syncs the WAL, and checkpoints
it into the database file. That file is never opened without SQLite: closing it would drop SQLite's locks.

SQLite reuses the WAL only for a transaction that has begun after a complete checkpoint. So the writes that
overlap a checkpoint are remembered, and repeated in a new transaction when it ends. The rows get the same
numbers again, since SQLite assigns the highest one plus one.
"""

import json
import sqlite3
from contextlib import closing
from typing import Any, Final, NamedTuple, NoReturn
from weakref import finalize

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.replicas.outcomes import Outcomes
from raft.row_machine.table import Table
from raft.storage.disk import OsDisk
from raft.storage.errors import FormatTooNew, os_reason

FORMAT: Final = 1
DATABASE_NAME: Final = "rows.db"

CACHE_BYTES: Final = 24 * 1024 * 1024
WAL_BYTES_KEPT: Final = 32 * 1024 * 1024
"""The size to which the WAL shrinks after a large command or a long snapshot."""
WRITE_OVERHEAD_BYTES: Final = 1024
"""The cost of a write apart from its text, expressed in bytes."""

_DEVICE_ERRORS: Final = frozenset(
    {sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY}
)
_LOCK_ERRORS: Final = frozenset({sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED})


class Header(NamedTuple):
    """What is stored atomically with the rows."""

    outcomes: Outcomes = Outcomes()
    version: int = 0
    """The highest command version applied so far."""


class Database:
    """A connection to the database in `directory`, or to a temporary one if `directory` is "".

    All methods raise StorageError. The first one is kept in `fault`, and every later call raises it too:
    SQLite may have rolled back the transaction, and a user's `apply` may have caught the error.
    """

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.path = directory and f"{directory}/{DATABASE_NAME}"
        self.fault: StorageError | None = None
        self.is_damaged = False
        self.uncommitted_bytes = 0
        """The size of the writes since the last commit, plus WRITE_OVERHEAD_BYTES for each."""
        self.committed_index: LogIndex = 0
        self._overlapping: list[tuple[str, tuple[object, ...]]] | None = None
        """The uncommitted writes, if a checkpoint has begun since the transaction did."""
        self._checkpointer: sqlite3.Connection | None = None
        self._connection = self._connect()
        self.rows, self.proposals, self.results, self.refusals = self.tables = [
            Table(self, name) for name in ("rows", "proposals", "results", "refusals")
        ]
        self._header = Table(self, "header")

    def _connect(self) -> sqlite3.Connection:
        try:
            connection = sqlite3.connect(self.path, autocommit=True, check_same_thread=False)
            finalize(self, connection.close).atexit = False
            connection.executescript(
                "PRAGMA synchronous = NORMAL; PRAGMA fullfsync = ON; PRAGMA wal_autocheckpoint = 0"
            )
        except sqlite3.Error as error:
            self._fail(error)
        return connection

    def open_for_commands(self) -> Header | None:
        """Create what is missing, and begin a transaction. Return the header, if one was ever committed."""
        self.query("PRAGMA journal_mode = WAL")
        self.query(f"PRAGMA cache_size = -{CACHE_BYTES // 1024}")
        self.query(f"PRAGMA journal_size_limit = {WAL_BYTES_KEPT}")
        self.create_tables()
        self.query("COMMIT")
        self._checkpointer = self._connect()
        self.checkpoint()  # this opens all files now, while descriptors are available
        return self.begin()

    def create_tables(self) -> None:
        """Begin a transaction, and create the tables that are missing."""
        self.query("BEGIN")
        for table in (*self.tables, self._header):
            table.create()

    def begin(self) -> Header | None:
        """Begin a transaction, and read the header. Later commits of other connections are invisible."""
        self.query("BEGIN")
        text = self.header_text()
        return None if text is None else self.use_header(text)

    def header_text(self) -> str | None:
        row = self._header.get("")
        return None if row is None else row.text

    def use_header(self, text: str) -> Header:
        """Take the tables' counts and hashes from a header. Raises FormatTooNew, ValueError."""
        content = json.loads(text)
        if content["format"] > FORMAT:
            raise FormatTooNew(self.path, content["format"], FORMAT)
        for table in self.tables:
            table.count, table.hash_sum = content["tables"][table.name]
        self.committed_index = content["applied_index"]
        return Header(Outcomes.decode(content["outcomes"], self.committed_index), content["version"])

    def commit(self, header: Header) -> None:
        """Commit the transaction, and begin the next one. It survives a kill, but not yet a power cut."""
        content = {
            "format": FORMAT,
            "applied_index": header.outcomes.last_index,
            "outcomes": header.outcomes.encode(),
            "version": header.version,
            "tables": {table.name: [table.count, table.hash_sum] for table in self.tables},
        }
        self._header.put("", json.dumps(content))
        self.query("COMMIT")
        self.query("BEGIN")
        self.committed_index, self.uncommitted_bytes = header.outcomes.last_index, 0
        if self._overlapping is not None:
            self._overlapping = []

    def expect_checkpoint(self) -> None:
        """Call this between a commit and a checkpoint, and `resume_after_checkpoint` some time after that."""
        self._overlapping = []

    def checkpoint(self) -> LogIndex:
        """Make the committed state durable, and return its index. It blocks, but commands may run."""
        index = self.committed_index
        self.raise_fault()
        if self.path and self._checkpointer is not None:
            disk = OsDisk()
            try:
                # A snapshot may keep the checkpoint from doing anything, and then SQLite syncs nothing.
                with closing(disk.open(f"{self.path}-wal")) as wal:
                    wal.sync_data()
                disk.sync_directory(self.directory)
                self._checkpointer.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
            except (OSError, sqlite3.Error) as error:
                self._fail(error)
        return index

    def resume_after_checkpoint(self) -> None:
        """Begin the transaction again, so that it overwrites the WAL instead of extending it."""
        writes, self._overlapping = self._overlapping, None
        if writes is not None:
            self.query("ROLLBACK")
            self.query("BEGIN")
            for sql, parameters in writes:
                self.query(sql, *parameters)

    def close(self) -> None:
        """Close the database, and drop what is uncommitted."""
        for connection in (self._checkpointer, self._connection):
            if connection is not None:
                connection.close()
        self.fault = self.fault or StorageError("the rows cannot be read: this member has stopped")

    # For the tables

    def query(self, sql: str, *parameters: object) -> list[Any]:
        if self.fault is not None:
            self.raise_fault()
        try:
            return self._connection.execute(sql, parameters).fetchall()
        except (sqlite3.Error, MemoryError) as error:
            self._fail(error)

    def write(self, sql: str, size: int, *parameters: object) -> None:
        self.query(sql, *parameters)
        self.uncommitted_bytes += size + WRITE_OVERHEAD_BYTES
        if self._overlapping is not None:
            self._overlapping.append((sql, parameters))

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

    def _fail(self, error: Exception) -> NoReturn:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if isinstance(error, OSError):
            reason = f"{os_reason(error, self.path)}. What to do: check the disk and its free space"
        elif code in _DEVICE_ERRORS:
            reason = f"{error}. What to do: check the disk and its free space"
        elif code in _LOCK_ERRORS:
            reason = f"{error}. What to do: close the other program that has opened it"
        elif isinstance(error, MemoryError):
            reason = "out of memory"
        else:
            self.report_damage("SQLite cannot read it")  # its message may quote a value
        self.fault = self.fault or StorageError(f"the rows in {self.path} cannot be used: {reason}")
        raise self.fault from error
