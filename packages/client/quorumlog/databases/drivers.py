"""Access to connection state, which PEP 249 omits and each driver exposes differently."""

import inspect
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, Final

_LIBPQ_IN_ERROR: Final = 3
_MYSQL_IN_TRANSACTION: Final = 1


async def completed(result: Any) -> Any:
    """Return the result of a driver's method, awaiting it if the driver is asynchronous."""
    return await result if inspect.isawaitable(result) else result


def is_autocommit(connection: Any) -> bool:
    """Return whether the connection is in autocommit mode. SQLite's `isolation_level=None` does not count."""
    if hasattr(connection, "get_autocommit"):  # PyMySQL, mysqlclient, aiomysql
        return bool(connection.get_autocommit())
    return bool(_autocommit(connection) == 1)  # sqlite3 has -1 for its default mode


def is_always_in_transaction(connection: Any) -> bool:
    """Return whether this is sqlite3 with `autocommit=False`, which always has a transaction open."""
    return _autocommit(connection) is False


def _autocommit(connection: Any) -> Any:
    if type(connection).__module__.startswith("aiosqlite"):  # aiosqlite does not proxy the attribute
        with suppress(sys.modules["sqlite3"].ProgrammingError):  # it is restricted to its own thread
            return getattr(connection._conn, "autocommit", None)
    return getattr(connection, "autocommit", None)


def set_autocommit(connection: Any, value: bool) -> Any:
    """Turn autocommit on or off. If the driver is asynchronous, await the result."""
    if hasattr(connection, "set_autocommit"):  # psycopg
        return connection.set_autocommit(value)
    if callable(connection.autocommit):  # PyMySQL, mysqlclient
        return connection.autocommit(value)
    connection.autocommit = value
    return None


def is_in_transaction(connection: Any) -> bool:
    """Return whether the driver reports an open transaction. MySQL drivers may miss one."""
    if hasattr(connection, "is_in_transaction"):  # asyncpg
        return bool(connection.is_in_transaction())
    return bool(
        getattr(connection, "in_transaction", False)  # sqlite3, MySQL Connector
        or getattr(connection, "_in_transaction", False)  # pg8000
        or _libpq_status(connection)
        or getattr(connection, "server_status", 0) & _MYSQL_IN_TRANSACTION  # PyMySQL, aiomysql
    )


def is_closed(connection: Any) -> bool:
    """Return whether the driver has closed the connection. Django replaces a closed one with None."""
    if hasattr(type(connection), "is_in_transaction"):  # asyncpg, whose pool may have taken it back
        return getattr(connection, "_con", connection) is None or connection.is_closed()
    return (
        connection is None
        or getattr(connection, "closed", 0) in (1, 2)
        or not getattr(connection, "open", True)
    )


def has_failed(connection: Any) -> bool:
    """Return whether PostgreSQL has aborted the transaction, so that COMMIT would roll back.

    asyncpg does not expose this.
    """
    is_failed_in_pg8000 = getattr(connection, "_transaction_status", None) == b"E"
    return is_failed_in_pg8000 or _libpq_status(connection) == _LIBPQ_IN_ERROR


def _libpq_status(connection: Any) -> int:
    return int(getattr(getattr(connection, "info", None), "transaction_status", 0))  # psycopg, psycopg2


def check_encodable(connection: Any, values: Sequence[object]) -> None:
    """Raise UnicodeEncodeError early. If pg8000 raised it, later responses would be out of sync."""
    if encoding := getattr(connection, "_client_encoding", None):
        for value in values:
            str(value).encode(encoding)


@contextmanager
def overridden(target: Any, **options: Any) -> Iterator[None]:
    """Temporarily set attributes on a connection or cursor, skipping any that it does not have."""
    previous = {name: getattr(target, name) for name in options if hasattr(target, name)}
    for name in previous:
        setattr(target, name, options[name])
    try:
        yield
    finally:
        for name, value in previous.items():
            setattr(target, name, value)


def plain_statements(connection: Any) -> AbstractContextManager[None]:
    """Suspend the options that are meant for the service's own statements.

    psycopg prepares a statement that it has seen five times, which fails behind pgbouncer. sqlite3 passes
    all text through its `text_factory`.
    """
    return overridden(connection, prepare_threshold=None, text_factory=str)
