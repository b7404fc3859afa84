"""The databases that a barrier can protect, and transactions in them."""

# The work of a participant gets what people use there: a cursor with drivers of the DB-API and with Django, a
# connection or a session with SQLAlchemy, a connection with asyncpg. Each of them has a file.
#
# `use` finds out which of them it has. The barrier is written once, for all.

from __future__ import annotations

import inspect
import random
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    closing,
    contextmanager,
    nullcontext,
)
from functools import reduce
from importlib import import_module
from typing import Any, ClassVar, Final, Protocol, TypeAlias, TypeVar

from ..io import BlockingIo, LoopIo, run

Result = TypeVar("Result")

Source: TypeAlias = Any
"""A function that opens a connection, such as `lambda: sqlite3.connect("shop.db")` or a sessionmaker; an
engine; a pool; or Django's `connection`. A connection that is open already will do where only one thread uses
it."""


class _AsyncEngine(Protocol):
    @property
    def sync_engine(self) -> Any: ...


class _AsyncSession(Protocol):
    @property
    def sync_session(self) -> Any: ...


class _AsyncPool(Protocol):
    def acquire(self) -> Any: ...


class _AsyncpgConnection(Protocol):
    def fetchval(self, query: str) -> Awaitable[Any]: ...


AsyncSource: TypeAlias = (
    _AsyncEngine
    | _AsyncSession
    | _AsyncPool
    | _AsyncpgConnection
    | Callable[[], Awaitable[Any] | _AsyncSession]
)
"""The asynchronous sources. Functions that use them return a coroutine."""

Work: TypeAlias = Callable[[Any], Any]
"""Receives what the table above says, in an open transaction, and returns a JSON value. It must neither
commit nor roll back. If another transaction conflicts with it, everything is rolled back, and the work runs
again."""

SUPPORTED: Final = (
    "a function that opens a connection, such as `lambda: sqlite3.connect(path)` or"
    " `lambda: psycopg.connect(url)`; an engine or a sessionmaker of SQLAlchemy; a pool of asyncpg; or"
    " Django's `connection`"
)

TRIES_MAX: Final = 16
LOCK_TIMEOUT_S: Final = 5
"""How long a statement waits for others. Two transactions may wait for each other in different databases,
where nobody sees the deadlock. And a service whose threads all wait could not answer the decisions that free
them."""
PAUSE_S_MAX: Final = 0.25
"""So a transaction with which others conflict begins anew for about a second. Most callers wait for three."""

_CONFLICTS: Final = frozenset(
    {
        1020,  # MariaDB: a row was changed after this transaction had read (`innodb_snapshot_isolation`)
        1213,  # MySQL and MariaDB: a deadlock
        "40001",  # PostgreSQL and others: a serialization failure
        "40P01",  # PostgreSQL: a deadlock
    }
)
"""The errors after which everything is rolled back, and the same transaction may succeed at once."""

_WRONG_TYPES: Final = frozenset(
    {
        1292,  # MySQL and MariaDB: a text that is not a number
        "42883",  # PostgreSQL: a number for a column with texts. Class 22 has the opposite
    }
)

_MARKERS: Final = {"qmark": "?", "format": "%s", "numeric": ":{}", "named": ":p{}", "pyformat": "%(p{})s"}
"""The marker for a numbered parameter, by the `paramstyle` of the driver."""


class WrongUse(TypeError, ValueError):
    """A program uses its database in a way that cannot work, however often it is repeated."""


class RowExists(Exception):
    """Another transaction has just stored a row with the same key."""


class Database(ABC):
    # A connection, and the one transaction on it. Its coroutines suspend only if it `is_asynchronous`.

    is_asynchronous: ClassVar[bool] = False
    is_for_all_threads: ClassVar[bool] = False
    """Whether each thread has a connection of its own behind this one."""
    is_mysql: bool = False
    is_sqlite: bool = False
    is_postgres: bool = False
    """This and `is_mysql` are certain only after `begin`."""
    disconnects: bool = False
    """Whether the connection ends with its use, or by `disconnect`. Otherwise it may live on in a pool."""
    handle: Any = None
    """What the work gets."""

    @abstractmethod
    async def begin(self) -> None:
        """Begin a transaction. Raises ValueError if the connection cannot have one of its own."""

    async def begin_again(self) -> None:
        # End the transaction, which has only read, and begin another one.
        #
        # MySQL shows a transaction all data as they were at its first read. MariaDB then refuses to change
        # what others have changed since, which on a busy row is nearly always so.
        await self.rollback()
        await self.begin()

    async def limit_waiting(self) -> None:
        # Let no statement of the transaction wait for a lock longer than LOCK_TIMEOUT_S, unless the service
        # has set another limit. By default, PostgreSQL waits for ever, and MySQL for 50 seconds.
        if self.is_postgres:
            await self.select(
                f"SELECT set_config('lock_timeout', '{LOCK_TIMEOUT_S}s', true)"
                " WHERE current_setting('lock_timeout') = '0'"
            )
        elif self.is_mysql and self.disconnects:
            limit = "@@SESSION.innodb_lock_wait_timeout"
            await self.execute(f"SET {limit} = IF({limit} = 50, {LOCK_TIMEOUT_S}, {limit})")

    @abstractmethod
    async def join(self) -> None:
        """Continue in the transaction that the caller has begun, and will commit. Raises ValueError if each
        statement is committed by itself."""

    @abstractmethod
    async def commit(self) -> None: ...

    @abstractmethod
    async def rollback(self) -> None: ...

    @abstractmethod
    async def execute(self, sql: str, *values: str | int) -> int:
        """Run a statement with a `?` for each value, and return how many rows an UPDATE or a DELETE has
        changed. Raises RowExists."""

    @abstractmethod
    async def select(self, sql: str, *values: str | int) -> list[tuple[Any, ...]]:
        """Run a query, and return its rows."""

    @abstractmethod
    async def command(self, sql: str) -> None:
        """Run a statement outside of any transaction."""

    async def disconnect(self) -> None:  # noqa: B027 - most end with their use
        """Take the connection out of its pool, and close it."""

    @abstractmethod
    def error_of_driver(self, error: BaseException) -> BaseException | None:
        """Return the driver's own error if `error` is one, or wraps one."""

    async def set_savepoint(self) -> None:
        # If the work ends the transaction, the error message of the driver has this name.
        await self.execute("SAVEPOINT work_must_not_commit")

    async def release_savepoint(self) -> None:
        await self.execute("RELEASE SAVEPOINT work_must_not_commit")

    async def return_to_savepoint(self) -> None:
        await self.execute("ROLLBACK TO SAVEPOINT work_must_not_commit")

    def close(self) -> None:  # noqa: B027 - most have nothing to do
        """Release what this object has opened on the connection for a transaction."""

    async def do(self, work: Work) -> Any:
        # Return the answer of the work. Raises TypeError if it is not made for this kind of connection.
        answer = work(self.handle)
        if inspect.isawaitable(answer) == self.is_asynchronous:
            answer = await answer if self.is_asynchronous else answer
            return None if hasattr(answer, "fetchall") else answer  # `lambda cursor: cursor.execute(...)`
        if inspect.iscoroutine(answer):
            answer.close()
        kind = type(self.handle)
        name = f"{kind.__module__.partition('.')[0]}.{kind.__name__}"
        if self.is_asynchronous:
            raise WrongUse(
                f"{name} is asynchronous: define the work with `async def`, and await its statements"
            )
        raise WrongUse(
            f"{name} is not asynchronous: define the work with `def`, or use create_async_engine of"
            " SQLAlchemy"
        )


async def transact(database: Database, body: Callable[[Database], Awaitable[Result]]) -> Result:
    # Run `body` in a transaction of its own, commit, and return the result. Any error rolls everything
    # back.
    #
    # If another transaction conflicts with it, it starts over. That is also so if `body` inserts a row that
    # the other one has just stored; then it finds that row. So no statement has to ignore duplicates, for
    # which every database has its own syntax.
    io = LoopIo() if database.is_asynchronous else BlockingIo()
    tries = 0
    while True:
        tries += 1
        try:
            await database.begin()
            try:
                result = await body(database)
                await database.commit()
                return result
            except BaseException as error:
                await database.rollback()
                if tries == TRIES_MAX or not _is_conflict(database, error):
                    raise
        finally:
            database.close()
        await io.sleep(
            random.uniform(0, min(0.001 * 2**tries, PAUSE_S_MAX))
        )  # so that not all return together


def _is_conflict(database: Database, error: BaseException) -> bool:
    return isinstance(error, RowExists) or not _CONFLICTS.isdisjoint(_codes(database, error))


def is_wrong_type(database: Database, error: BaseException) -> bool:
    # Return whether a value has a type that its column cannot have.
    return any(
        code in _WRONG_TYPES or (isinstance(code, str) and re.fullmatch("22...", code))
        for code in _codes(database, error)
    )


def _codes(database: Database, error: BaseException) -> set[int | str]:
    # Return the codes of a driver's error, which each driver has in another place.
    found = database.error_of_driver(error)
    if found is None:
        return set()
    first = found.args[0] if found.args else None
    codes = [first.get("C") if isinstance(first, dict) else first]
    codes += (getattr(found, name, None) for name in ("errno", "sqlstate", "pgcode"))
    return {code for code in codes if isinstance(code, int | str)}


def bind(paramstyle: str, sql: str, values: Sequence[Any]) -> tuple[str, Sequence[Any] | Mapping[str, Any]]:
    # Convert `sql`, with a `?` for each value, to a parameter style.
    marker = _MARKERS[paramstyle]
    first, *others = sql.split("?")
    text = first + "".join(marker.format(number) + part for number, part in enumerate(others, 1))
    if paramstyle in ("named", "pyformat"):
        return text, {f"p{number}": value for number, value in enumerate(values, 1)}
    return text, values


def check_source(source: Source) -> None:
    # Raise TypeError if requests that come at the same time cannot each get a connection from `source`.
    database = _recognize(source)
    if database is not None:
        if not database.is_for_all_threads:
            raise WrongUse(
                f"each request needs a connection of its own, and this is one for all. Pass {SUPPORTED}"
            )
        return
    opener = _opener(source)
    try:
        parameters = inspect.signature(opener).parameters.values()
    except ValueError:  # some functions in C do not tell theirs
        return
    if any(
        each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        for each in parameters
    ):
        raise WrongUse(f"the database must be one that opens without arguments. Pass {SUPPORTED}")


def load_source(name: str) -> Source:
    # Import what opens a database, as a server for applications imports these: `name` is MODULE:NAME.
    #
    # Raises ImportError, AttributeError, TypeError and ValueError.
    module, _, path = name.partition(":")
    if not module or not path:
        raise ValueError("not like MODULE:NAME")
    sys.path.insert(0, "")  # the current directory, where the service is
    source = reduce(getattr, path.split("."), import_module(module))
    check_source(source)
    return source


def use(source: Source, body: Callable[[Database], Coroutine[Any, Any, Result]]) -> Any:
    # Return the result of `body` in this database. If that is asynchronous, return a coroutine instead.
    #
    # Closes the connection afterwards, unless it was open already.
    opening, is_asynchronous = open_database(source)

    async def do() -> Result:
        async with opening as database:
            return await body(database)

    return do() if is_asynchronous else run(do())


def open_database(source: Source) -> tuple[AbstractAsyncContextManager[Database], bool]:
    # Return a database for an `async with` block, and whether it is asynchronous: if not, the block never
    # suspends.
    #
    # The block closes the connection at its end, unless it was open already.
    database = _recognize(source)
    if database is not None:
        return nullcontext(database), database.is_asynchronous
    opened = _opener(source)()
    return _opened(opened), inspect.isawaitable(opened) or hasattr(opened, "__aenter__")


def join(handle: Any, body: Callable[[Database], Coroutine[Any, Any, Result]]) -> Any:
    # Return the result of `body` in the transaction that the caller has open on a connection, a cursor or a
    # session. If that is asynchronous, return a coroutine instead.
    if hasattr(handle, "registry") and callable(handle):  # a scoped_session of SQLAlchemy
        handle = handle()
    database = _recognize(handle)
    if database is None:  # a cursor of Django or of another driver
        database = _recognize(getattr(handle, "db", None) or getattr(handle, "connection", None))
    if database is None:
        raise WrongUse(
            f"{type(handle).__name__} has no open transaction. Pass the connection, the cursor or the session"
            " with which you change your data"
        )

    async def joined(database: Database) -> Result:
        try:
            await database.join()
            return await body(database)
        finally:
            database.close()

    return joined(database) if database.is_asynchronous else run(joined(database))


@asynccontextmanager
async def _opened(opened: Any) -> AsyncIterator[Database]:
    if hasattr(opened, "__aenter__"):
        async with opened as connection:
            yield _known(connection)
    elif inspect.isawaitable(opened):  # asyncpg.connect()
        connection = await opened
        try:
            yield _known(connection)
        finally:
            await connection.close()
    else:
        # Such as `pool.connection` of psycopg.
        is_lent = _recognize(opened) is None and hasattr(opened, "__enter__")
        with opened if is_lent else closing(opened) as connection:
            database = _known(connection)
            database.disconnects |= not is_lent
            yield database


def _opener(source: Source) -> Callable[[], Any]:
    # Return the function that opens a connection, or that returns what becomes one with `async with` or
    # `await`.
    if inspect.isgeneratorfunction(source):  # `get_session`, as FastAPI's dependencies are written
        return contextmanager(source)
    if inspect.isasyncgenfunction(source):
        return asynccontextmanager(source)
    openers = (source, getattr(source, "connect", None), getattr(source, "acquire", None))
    opener: Callable[[], Any] | None = next(filter(callable, openers), None)
    if opener is not None:
        return opener
    raise WrongUse(f"{type(source).__name__} is not a database. Pass {SUPPORTED}")


def _known(connection: Any) -> Database:
    database = _recognize(connection)
    if database is None:
        raise WrongUse(
            f"{type(connection).__name__} is not a connection that a barrier can use. Pass {SUPPORTED}"
        )
    return database


def _recognize(connection: Any) -> Database | None:
    # Return the database behind an open connection; None if `connection` is something else.
    for kind in type(connection).__mro__:
        library = kind.__module__.partition(".")[0]
        if library in ("asyncpg", "django", "sqlalchemy"):  # only who has imported it pays for it
            found: Database | None = import_module(f".{library}", __name__).recognize(connection)
            return found
    recognized: Database | None = import_module(".dbapi", __name__).recognize(connection)
    return recognized
