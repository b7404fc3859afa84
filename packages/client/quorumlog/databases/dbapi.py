"""The adapter for DB-API 2.0 drivers (PEP 249), such as sqlite3, psycopg2 and PyMySQL.

Drivers have five parameter styles, and SQLite locks differently from the others. The statements themselves
are the same for SQLite, PostgreSQL and MySQL.
"""

import inspect
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from types import ModuleType
from typing import Any

from . import open_work
from .base import Values, bind, followed_by
from .borrowed import Borrowed, Settings, is_continuable
from .drivers import (
    check_encodable,
    completed,
    is_always_in_transaction,
    is_autocommit,
    is_in_transaction,
    overridden,
    plain_statements,
    set_autocommit,
)
from .errors import InvalidUsage, RowExists
from .open_work import TRANSACTION_OPEN, UNCOMMITTED_WRITES, check_no_writes, is_open


class DbApi(Borrowed):
    """A DB-API connection. The work receives a cursor."""

    def __init__(self, connection: Any, driver: ModuleType) -> None:
        self._attach(connection)
        self._driver = driver
        self.is_sqlite = hasattr(driver, "sqlite_version")
        name = driver.__name__.lower()
        self.is_mysql = "mysql" in name or "mariadb" in name
        self.is_postgres = name.startswith(("psycopg", "pg8000"))
        self._has_savepoint = False
        """Whether the caller's PostgreSQL transaction is still open, with a savepoint after its settings."""
        self._has_ended_caller_transaction = False
        """Whether the caller's MySQL transaction, if any, has been ended."""
        self._is_disconnected = False

    def _attach(self, connection: Any) -> None:
        self._driver_connection = connection

    async def _begin(self) -> None:
        connection = self._driver_connection
        if is_autocommit(connection):
            raise InvalidUsage("the connection is in autocommit mode: turn autocommit off")
        self._open_cursor()
        if self.is_sqlite:
            await self._lock_sqlite()
        elif self.is_postgres:
            await self._begin_in_postgres()
        elif self.is_mysql:
            await self._begin_in_mysql()
        else:
            connection.rollback()  # a stale snapshot would hide later commits

    async def _begin_in_mysql(self) -> None:
        """End the caller's transaction, whose stale snapshot would hide later commits."""
        connection = self._driver_connection
        has_just_written = not self.disconnects and await open_work.has_just_written(self)
        if await is_open(self, connection):
            if has_just_written:
                raise InvalidUsage(UNCOMMITTED_WRITES)
            await check_no_writes(self, connection)
            connection.commit()  # a rollback would lose a write that went undetected
        else:
            connection.rollback()  # discard the access mode that the probe in `is_open` set
        self._has_ended_caller_transaction = True

    async def _lock_sqlite(self) -> None:
        """Take the write lock up front. A transaction that has already read cannot wait for it."""
        connection = self._driver_connection
        if is_always_in_transaction(connection):
            await check_no_writes(self, connection)
            await self.execute("ROLLBACK")
        elif connection.in_transaction:
            raise InvalidUsage(TRANSACTION_OPEN)
        try:
            await self.execute("BEGIN" if self.is_read_only else "BEGIN IMMEDIATE")
        except self._driver.Error:
            if is_always_in_transaction(connection):
                await self.execute("BEGIN")
            raise

    async def _begin_in_postgres(self) -> None:
        """Continue the caller's transaction if there is one. After it ends, reapply its settings."""
        if not self._has_setup and is_in_transaction(self._driver_connection):
            await check_no_writes(self, self._driver_connection)
            if self.reopen is None:
                self._settings = await Settings.read(self)
            await self.execute("SAVEPOINT after_settings")
            self._has_setup = self._has_savepoint = True
        if self._settings is not None and not (self._has_savepoint and await is_continuable(self)):
            await self._commit()
            await self._settings.apply(self)

    async def restart(self) -> None:
        if self.is_postgres or self.is_sqlite:
            await super().restart()
        else:
            self._driver_connection.rollback()

    async def join(self) -> None:
        connection = self._driver_connection
        self._open_cursor()
        is_manual = self.is_sqlite and connection.isolation_level is None
        if (is_manual or is_autocommit(connection)) and not await is_open(self, connection):
            raise InvalidUsage("the connection is in autocommit mode: begin a transaction first")

    async def _commit(self) -> None:
        self._has_savepoint = False
        await completed(self._driver_connection.commit())

    async def rollback(self) -> None:
        if self._has_savepoint:
            with suppress(self._driver.Error):  # the work ended the transaction or lost the connection
                await self.execute("ROLLBACK TO SAVEPOINT after_settings")
                return
            self._has_savepoint = False
        await completed(self._driver_connection.rollback())

    async def release(self) -> None:
        if self._has_savepoint:
            with suppress(self._driver.Error):  # the outcome is known, and a lost connection has no settings
                await self._commit()  # it holds only the caller's settings
        await super().release()
        if self._has_ended_caller_transaction and not self.disconnects:
            await open_work.record_idle_counters(self, self._driver_connection)
        self.close()

    async def disconnect(self) -> None:
        self._is_disconnected = True  # its source closes it, after use or in `reopen`

    async def select_after_commit(self, sql: str) -> list[tuple[Any, ...]]:
        if self._is_disconnected and self.reopen is not None:
            await self.release()
            self._attach(await self.reopen())
            self._is_disconnected = False
        return await super().select_after_commit(sql)

    @asynccontextmanager
    async def _autocommit(self) -> AsyncIterator[None]:
        await self._commit()
        await completed(set_autocommit(self._driver_connection, True))
        async with followed_by(lambda: completed(set_autocommit(self._driver_connection, False))):
            yield

    def _open_cursor(self) -> Any:
        if self.handle is None:
            self.handle = self._driver_connection.cursor()
        return self.handle

    def close(self) -> None:
        cursor, self.handle = self.handle, None
        if cursor is not None and not self.is_asynchronous:  # psycopg's async cursor holds only memory
            cursor.close()

    def _internal_cursor(self) -> Any:
        """Return a cursor for the library's statements.

        Reusing the work's cursor, where possible, discards any results that the work left unread.
        """
        if self._driver.__name__ == "psycopg2":  # its dict cursors drop columns with duplicate names
            return self._driver_connection.cursor(cursor_factory=self._driver.extensions.cursor)
        return self._open_cursor()

    async def _send(self, cursor: Any, sql: str, values: Values) -> None:
        check_encodable(self._driver_connection, values)
        try:
            await completed(cursor.execute(*bind(self._driver.paramstyle, sql, values)))
        except self._driver.IntegrityError as error:
            raise RowExists(str(error)) from error

    async def _execute(self, sql: str, values: Values) -> int:
        cursor = self._internal_cursor()
        with plain_statements(self._driver_connection):
            await self._send(cursor, sql, values)
        return int(cursor.rowcount)

    async def _select(self, sql: str, values: Values) -> list[tuple[Any, ...]]:
        cursor = self._internal_cursor()
        options = {"row_factory": None} if self.is_sqlite else {}
        with plain_statements(self._driver_connection), overridden(cursor, **options):
            await self._send(cursor, sql, values)
            rows = await completed(cursor.fetchall())
        return [tuple(row.values() if isinstance(row, Mapping) else row) for row in rows]

    def driver_error(self, error: BaseException) -> BaseException | None:
        return error if isinstance(error, self._driver.Error) else None


def recognize(connection: Any) -> DbApi | None:
    """Return an adapter if `connection` comes from a DB-API driver: a module with PEP 249's globals."""
    for kind in connection.__class__.__mro__:  # unlike `type`, this sees through a weak reference
        name = kind.__module__
        while name:
            module = sys.modules.get(name)
            if module is not None and hasattr(module, "paramstyle") and hasattr(module, "IntegrityError"):
                if inspect.iscoroutinefunction(getattr(kind, "commit", None)):
                    raise InvalidUsage(
                        f"{kind.__module__}.{kind.__name__} is asynchronous. Pass an engine from"
                        " SQLAlchemy's create_async_engine, which can use this driver"
                    )
                return DbApi(connection, module) if hasattr(connection, "cursor") else None
            name = name.rpartition(".")[0]
    return None
