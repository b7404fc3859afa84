"""The adapter for DB-API 2.0 drivers (PEP 249), such as sqlite3, psycopg and PyMySQL.

Drivers have five parameter styles, and SQLite locks differently from the others. The statements themselves
are the same for SQLite, PostgreSQL and MySQL.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from contextlib import closing
from types import ModuleType
from typing import Any

from .base import Database, RowExists, WrongUse, bind


class DbApi(Database):
    """A DB-API connection. The work gets a cursor."""

    def __init__(self, connection: Any, driver: ModuleType) -> None:
        self._connection = connection
        self._driver = driver
        self.is_sqlite = hasattr(driver, "sqlite_version")
        name = driver.__name__.lower()
        self.is_mysql = "mysql" in name or "mariadb" in name
        self.is_postgres = name.startswith(("psycopg", "pg8000"))

    async def begin(self) -> None:
        self.handle = self._connection.cursor()
        if is_autocommit(self._connection):
            raise WrongUse("the connection is in autocommit mode: turn that off")
        if self.is_sqlite:
            self._lock_sqlite()
        else:
            self._connection.rollback()  # an old snapshot would hide what others have committed since

    def _lock_sqlite(self) -> None:
        """Take the write lock up front. A transaction that has already read cannot wait for it."""
        is_always_open = getattr(self._connection, "autocommit", None) is False  # Python 3.12, on request
        if is_always_open:
            self.handle.execute("ROLLBACK")
        elif self._connection.in_transaction:
            raise ValueError("the connection has a transaction open: commit it or roll it back first")
        try:
            self.handle.execute("BEGIN IMMEDIATE")
        except self._driver.Error:
            if is_always_open:
                self.handle.execute("BEGIN")
            raise

    async def restart(self) -> None:
        if not self.is_sqlite:  # which has only one writer
            self._connection.rollback()

    async def join(self) -> None:
        if _commits_each_statement(self._connection):
            raise WrongUse("the connection is in autocommit mode: begin a transaction first")
        self.handle = self._connection.cursor()

    async def commit(self) -> None:
        self._connection.commit()

    async def rollback(self) -> None:
        self._connection.rollback()

    def close(self) -> None:
        if self.handle is not None:
            self.handle.close()

    async def execute(self, sql: str, *values: str | int) -> int:
        try:
            self.handle.execute(*bind(self._driver.paramstyle, sql, values))
        except self._driver.IntegrityError as error:
            raise RowExists(str(error)) from error
        return int(self.handle.rowcount)

    async def select(self, sql: str, *values: str | int) -> list[tuple[Any, ...]]:
        """Run a query and return tuples, whatever row factory the connection has."""
        await self.execute(sql, *values)
        return [tuple(row.values() if isinstance(row, Mapping) else row) for row in self.handle.fetchall()]

    async def command(self, sql: str) -> None:
        self._connection.rollback()
        _set_autocommit(self._connection, True)
        try:
            with closing(self._connection.cursor()) as cursor:
                cursor.execute(sql)
        finally:
            _set_autocommit(self._connection, False)

    def driver_error(self, error: BaseException) -> BaseException | None:
        return error if isinstance(error, self._driver.Error) else None


def is_autocommit(connection: Any) -> bool:
    """Return whether a driver's connection is in autocommit mode."""
    get = getattr(connection, "get_autocommit", lambda: getattr(connection, "autocommit", None))
    return get() is True


def _commits_each_statement(connection: Any) -> bool:
    """Return whether the connection is in autocommit mode, and outside an explicit transaction."""
    is_sqlite_without = getattr(connection, "isolation_level", "") is None and hasattr(
        connection, "total_changes"
    )
    if not is_autocommit(connection) and not is_sqlite_without:
        return False
    return not (
        getattr(connection, "in_transaction", False)
        or getattr(getattr(connection, "info", None), "transaction_status", 0)  # psycopg
        or getattr(connection, "server_status", 0) & 1  # PyMySQL
    )


def _set_autocommit(connection: Any, value: bool) -> None:
    if callable(connection.autocommit):  # PyMySQL, mysqlclient
        connection.autocommit(value)
    else:
        connection.autocommit = value


def recognize(connection: Any) -> DbApi | None:
    """Return an adapter if `connection` comes from a DB-API driver: a module with PEP 249's globals."""
    for kind in type(connection).__mro__:
        name = kind.__module__
        while name:
            module = sys.modules.get(name)
            if module is not None and hasattr(module, "paramstyle") and hasattr(module, "IntegrityError"):
                if inspect.iscoroutinefunction(getattr(kind, "commit", None)):
                    raise WrongUse(
                        f"{kind.__module__}.{kind.__name__} is asynchronous. Pass an engine from"
                        " create_async_engine of SQLAlchemy, a pool of asyncpg, or a synchronous connection"
                    )
                return DbApi(connection, module) if hasattr(connection, "cursor") else None
            name = name.rpartition(".")[0]
    return None
