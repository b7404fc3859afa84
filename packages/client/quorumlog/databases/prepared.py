"""Prepared transactions, which survive a crash of the database and keep their locks until the decision.

Two quirks could make a participant vote yes wrongly. If a statement has failed, PostgreSQL answers `PREPARE
TRANSACTION` without an error but rolls back, so we check that the transaction is listed. MariaDB lets no
other connection resolve a transaction while the one that prepared it is open, and reports it as unknown, so
we close that connection before voting.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from typing import ClassVar, Final, NamedTuple

from ..backoff import backoff_s
from ..io import BlockingIo, LoopIo
from .base import LOCK_TIMEOUT_S, Database

END_ATTEMPTS_MAX: Final = 8
"""Attempts to resolve a transaction, since MariaDB takes a moment to notice that a connection has closed."""
_UNKNOWN: Final = 1397
"""MariaDB's XAER_NOTA: there is no such transaction, or the connection that prepared it is still open."""


class NotPrepared(Exception):
    """The database has not prepared the transaction, or no longer knows it."""


class Unsupported(ValueError):
    """The database cannot prepare transactions, or not with this setup. The message says what to do."""


class InDoubt(NamedTuple):
    """A transaction that is prepared and awaits its decision, whichever program prepared it."""

    name: str
    database: str
    age_s: int | None
    """None if its start time was not recorded."""
    locks: list[str] | None
    """The locked tables, each with its lock mode; None if the database does not report them."""


class Prepared(ABC):
    """One transaction that is, or will be, prepared under a name."""

    name_bytes_max: ClassVar[int]

    def __init__(self, database: Database, name: str) -> None:
        """`database` must be in a transaction that has changed nothing. Raises Unsupported."""
        size = len(name.encode())
        if size > self.name_bytes_max:
            raise Unsupported(
                f"the ids of the transaction and its branch have {size} bytes together, and this database"
                f" allows {self.name_bytes_max}. Give the transaction a shorter id"
            )
        self._database = database
        self._name = name

    @abstractmethod
    async def begin(self) -> None:
        """Begin the transaction to be prepared. Earlier reads are not part of it. Raises Unsupported."""

    @abstractmethod
    async def prepare(self) -> None:
        """Prepare the transaction. Raises NotPrepared, or the driver's error."""

    @abstractmethod
    async def abort(self) -> None:
        """Roll the transaction back before it is prepared."""

    @abstractmethod
    async def find(self) -> str:
        """Return the id of the prepared transaction as SQL; "" if there is none."""

    @abstractmethod
    async def end(self, op: str, found: str) -> None:
        """Apply the decision `op`, "commit" or "rollback", to the id that `find` returned."""


class OnPostgres(Prepared):
    """A prepared transaction in PostgreSQL."""

    name_bytes_max = 199

    async def begin(self) -> None:
        await self._database.restart()
        await self._database.limit_lock_waits()

    async def prepare(self) -> None:
        await self._database.execute(f"PREPARE TRANSACTION {self._id}")
        if not await self.find():
            raise NotPrepared("a statement has failed before, so PostgreSQL has rolled everything back")
        await self._database.commit()

    async def abort(self) -> None:
        await self._database.rollback()

    async def find(self) -> str:
        found = await self._database.select(
            "SELECT 1 FROM pg_prepared_xacts WHERE gid = ? AND database = current_database()", self._name
        )
        return self._id if found else ""

    async def end(self, op: str, found: str) -> None:
        await self._database.command(f"{op.upper()} PREPARED {found}")

    @staticmethod
    async def list(database: Database) -> list[InDoubt]:
        """List the prepared transactions. They have no process, so locks are found by transaction id."""
        rows = await database.select(
            "SELECT p.gid, p.database, CAST(extract(epoch FROM now() - p.prepared) AS integer),"
            " CAST(CAST(k.relation AS regclass) AS text), k.mode FROM pg_prepared_xacts p"
            " LEFT JOIN pg_locks x ON x.transactionid = p.transaction AND x.mode = 'ExclusiveLock'"
            " LEFT JOIN pg_locks k ON k.virtualtransaction = x.virtualtransaction AND k.pid IS NULL"
            " AND k.relation IS NOT NULL"
            " WHERE p.database = current_database() ORDER BY p.prepared, p.gid, 4, 5"
        )
        found: dict[str, InDoubt] = {}
        for name, schema, age_s, table, mode in rows:
            in_doubt = found.setdefault(name, InDoubt(name, schema, age_s, []))
            if table is not None and in_doubt.locks is not None:
                in_doubt.locks.append(f"{table} ({mode})")
        return [*found.values()]

    @property
    def _id(self) -> str:
        """The name as a SQL literal. Users choose it, so every byte is escaped."""
        return "E'" + "".join(f"\\x{byte:02x}" for byte in self._name.encode()) + "'"


class OnMariadb(Prepared):
    """An XA transaction in MariaDB.

    `XA RECOVER` reports neither its start time nor its database, so the second part of its id holds both.
    """

    name_bytes_max = 64

    async def begin(self) -> None:
        if not self._database.disconnects:
            raise Unsupported(
                "MariaDB needs a connection for each XA transaction. Pass a function that opens one, such as"
                " `lambda: pymysql.connect(...)`, or an engine of SQLAlchemy"
            )
        [[schema]] = await self._database.select("SELECT DATABASE()")
        await self._database.execute(f"SET SESSION innodb_lock_wait_timeout = {LOCK_TIMEOUT_S}")
        await self._database.restart()
        about = f"{int(time.time())} {schema}".encode()[: self.name_bytes_max]
        self._id = _xid(self._name.encode(), about)
        await self._database.execute(f"XA START {self._id}")

    async def prepare(self) -> None:
        await self._database.execute(f"XA END {self._id}")  # raises if a deadlock has rolled it back
        await self._database.execute(f"XA PREPARE {self._id}")
        await self._database.disconnect()

    async def abort(self) -> None:
        await self._database.disconnect()

    async def find(self) -> str:
        for _, length, _, data in await self._database.select("XA RECOVER"):
            both = data if isinstance(data, bytes) else data.encode()
            if both[:length] == self._name.encode():
                return _xid(both[:length], both[length:])
        return ""

    @staticmethod
    async def list(database: Database) -> list[InDoubt]:
        found = []
        for _, length, _, data in await database.select("XA RECOVER"):
            both = data if isinstance(data, bytes) else data.encode()
            since, _, schema = both[length:].decode(errors="replace").partition(" ")
            age_s = max(int(time.time()) - int(since), 0) if since.isdecimal() else None
            found.append(InDoubt(both[:length].decode(errors="replace"), schema, age_s, None))
        return found

    async def end(self, op: str, found: str) -> None:
        io = LoopIo() if self._database.is_asynchronous else BlockingIo()
        for number in range(END_ATTEMPTS_MAX):
            try:
                return await self._database.command(f"XA {op.upper()} {found}")
            except Exception as error:
                known = self._database.driver_error(error)
                if known is None or known.args[0] != _UNKNOWN or number == END_ATTEMPTS_MAX - 1:
                    raise
            await io.sleep(backoff_s(number, first_s=0.005, max_s=0.32, jitter=0))


def _xid(name: bytes, about: bytes) -> str:
    return f"X'{name.hex()}', X'{about.hex()}'"


def prepared(database: Database, name: str) -> Prepared:
    """Return the transaction called `name`. `database` must be in a transaction. Raises Unsupported."""
    return _kind(database)(database, name)


async def list_prepared(database: Database) -> list[InDoubt]:
    """Return all prepared transactions of a database. Raises Unsupported."""
    await database.begin()
    try:
        return await _kind(database).list(database)
    finally:
        await database.rollback()
        database.close()


def _kind(database: Database) -> type[OnPostgres | OnMariadb]:
    if database.is_postgres:
        return OnPostgres
    if database.is_mysql:
        return OnMariadb
    raise Unsupported(
        "this database cannot prepare transactions, but PostgreSQL and MariaDB can. Use a saga or TCC here"
    )
