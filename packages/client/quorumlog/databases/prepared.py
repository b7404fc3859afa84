# Transactions that a database has prepared: they survive its crash, keep their locks, and wait for a
# decision.
#
# Databases say yes too easily. PostgreSQL answers `PREPARE TRANSACTION` without an error, but rolls back, if
# a statement has failed before. So the transaction must be in its list. MariaDB lets nobody else end what a
# living connection has prepared, and says that it does not exist. So that connection ends before anybody says
# yes.

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from typing import ClassVar, Final, NamedTuple

from ..io import BlockingIo, LoopIo
from . import LOCK_TIMEOUT_S, Database

END_TRIES: Final = 8
"""With pauses from 5 ms to 0.3 s: MariaDB takes a moment to notice the end of a connection."""
_UNKNOWN: Final = 1397
"""MariaDB knows no such transaction, or its connection still lives."""


class NotPrepared(Exception):
    """The database has not prepared the transaction, or no longer knows it."""


class Unsupported(ValueError):
    """This database cannot prepare transactions, or not in this way. The text says what to write instead."""


class Waiting(NamedTuple):
    # A transaction that a database has prepared, whoever asked for it.

    name: str
    database: str
    age_s: int | None
    """None if nobody noted when it began."""
    locks: list[str] | None
    """The locked tables, each with the kind of its lock; None if the database does not tell."""


class Prepared(ABC):
    # One transaction that is, or will be, prepared under a name.

    name_bytes_max: ClassVar[int]

    def __init__(self, database: Database, name: str) -> None:
        # The database has a transaction open, in which nothing has been changed. Raises Unsupported.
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
        """Begin it anew. What was read before does not belong to it. Raises Unsupported."""

    @abstractmethod
    async def prepare(self) -> None:
        """Prepare it. Raises NotPrepared, and what the driver raises."""

    @abstractmethod
    async def undo(self) -> None:
        """Roll it back before it is prepared."""

    @abstractmethod
    async def find(self) -> str:
        """Return the id of the prepared transaction as SQL; "" if there is none."""

    @abstractmethod
    async def end(self, op: str, found: str) -> None:
        """Carry out the decision, `commit` or `rollback`, on what `find` has found."""


class OnPostgres(Prepared):
    name_bytes_max = 199

    async def begin(self) -> None:
        await self._database.begin_again()
        await self._database.limit_waiting()

    async def prepare(self) -> None:
        await self._database.execute(f"PREPARE TRANSACTION {self._id}")
        if not await self.find():
            raise NotPrepared("a statement has failed before, so PostgreSQL has rolled everything back")
        await self._database.commit()

    async def undo(self) -> None:
        await self._database.rollback()

    async def find(self) -> str:
        found = await self._database.select(
            "SELECT 1 FROM pg_prepared_xacts WHERE gid = ? AND database = current_database()", self._name
        )
        return self._id if found else ""

    async def end(self, op: str, found: str) -> None:
        await self._database.command(f"{op.upper()} PREPARED {found}")

    @staticmethod
    async def list(database: Database) -> list[Waiting]:
        # A prepared transaction has no process. So its locks are found by that on its own id.
        rows = await database.select(
            "SELECT p.gid, p.database, CAST(extract(epoch FROM now() - p.prepared) AS integer),"
            " CAST(CAST(k.relation AS regclass) AS text), k.mode FROM pg_prepared_xacts p"
            " LEFT JOIN pg_locks x ON x.transactionid = p.transaction AND x.mode = 'ExclusiveLock'"
            " LEFT JOIN pg_locks k ON k.virtualtransaction = x.virtualtransaction AND k.pid IS NULL"
            " AND k.relation IS NOT NULL"
            " WHERE p.database = current_database() ORDER BY p.prepared, p.gid, 4, 5"
        )
        found: dict[str, Waiting] = {}
        for name, schema, age_s, table, mode in rows:
            waiting = found.setdefault(name, Waiting(name, schema, age_s, []))
            if table is not None and waiting.locks is not None:
                waiting.locks.append(f"{table} ({mode})")
        return [*found.values()]

    @property
    def _id(self) -> str:
        # The name as SQL. Users choose it, so none of its characters may mean anything there.
        return "E'" + "".join(f"\\x{byte:02x}" for byte in self._name.encode()) + "'"


class OnMariadb(Prepared):
    # `XA RECOVER` says neither when a transaction began nor in which database. So the second part of its id
    # does.

    name_bytes_max = 64

    async def begin(self) -> None:
        if not self._database.disconnects:
            raise Unsupported(
                "MariaDB needs a connection for each XA transaction. Pass a function that opens one, such as"
                " `lambda: pymysql.connect(...)`, or an engine of SQLAlchemy"
            )
        [[schema]] = await self._database.select("SELECT DATABASE()")
        await self._database.execute(f"SET SESSION innodb_lock_wait_timeout = {LOCK_TIMEOUT_S}")
        await self._database.begin_again()
        about = f"{int(time.time())} {schema}".encode()[: self.name_bytes_max]
        self._id = _xid(self._name.encode(), about)
        await self._database.execute(f"XA START {self._id}")

    async def prepare(self) -> None:
        await self._database.execute(f"XA END {self._id}")  # raises if a deadlock has rolled it back
        await self._database.execute(f"XA PREPARE {self._id}")
        await self._database.disconnect()

    async def undo(self) -> None:
        await self._database.disconnect()

    async def find(self) -> str:
        for _, length, _, data in await self._database.select("XA RECOVER"):
            both = data if isinstance(data, bytes) else data.encode()
            if both[:length] == self._name.encode():
                return _xid(both[:length], both[length:])
        return ""

    @staticmethod
    async def list(database: Database) -> list[Waiting]:
        found = []
        for _, length, _, data in await database.select("XA RECOVER"):
            both = data if isinstance(data, bytes) else data.encode()
            since, _, schema = both[length:].decode(errors="replace").partition(" ")
            age_s = max(int(time.time()) - int(since), 0) if since.isdecimal() else None
            found.append(Waiting(both[:length].decode(errors="replace"), schema, age_s, None))
        return found

    async def end(self, op: str, found: str) -> None:
        io = LoopIo() if self._database.is_asynchronous else BlockingIo()
        for number in range(END_TRIES):
            try:
                return await self._database.command(f"XA {op.upper()} {found}")
            except Exception as error:
                known = self._database.error_of_driver(error)
                if known is None or known.args[0] != _UNKNOWN or number == END_TRIES - 1:
                    raise
            await io.sleep(0.005 * 2**number)


def _xid(name: bytes, about: bytes) -> str:
    return f"X'{name.hex()}', X'{about.hex()}'"


def prepared(database: Database, name: str) -> Prepared:
    # Return the transaction with this name in a database that has begun one. Raises Unsupported.
    return _kind(database)(database, name)


async def list_prepared(database: Database) -> list[Waiting]:
    # Return all prepared transactions. Raises Unsupported.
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
