"""The adapter for SQLAlchemy's connections and sessions, synchronous and asynchronous."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

import sqlalchemy
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.orm import Session

from .base import Database, Result, RowExists, Work, WrongUse, bind
from .dbapi import is_autocommit


class Alchemy(Database):
    """A SQLAlchemy connection or session, which is also what the work gets.

    All operations are written for the synchronous API, and go through `_run`.
    """

    disconnects = True

    def __init__(self, handle: Any, inner: Any) -> None:
        self.handle = handle
        self._inner: Any = inner
        """The synchronous object behind an asynchronous handle; otherwise the handle itself."""
        self._savepoint: Any = None

    async def _run(self, step: Callable[[], Result]) -> Result:
        return step()

    async def begin(self) -> None:
        await self._run(self._begin)

    def _begin(self) -> None:
        if self._inner.in_transaction():
            raise ValueError("the connection has a transaction open: commit it or roll it back first")
        self._inner.begin()
        try:
            connection = self._connection()
            self.is_mysql = connection.dialect.name in ("mysql", "mariadb")
            self.is_sqlite = connection.dialect.name == "sqlite"
            self.is_postgres = connection.dialect.name == "postgresql"
            driver: Any = connection.connection.driver_connection
            if self.is_sqlite:
                if driver.in_transaction:
                    connection.exec_driver_sql("ROLLBACK")
                connection.exec_driver_sql("BEGIN IMMEDIATE")  # see dbapi.py
            elif is_autocommit(driver):
                raise WrongUse("the engine is in autocommit mode: remove the isolation level AUTOCOMMIT")
        except BaseException:
            self._inner.rollback()
            raise

    def _connection(self) -> Any:
        return self._inner.connection() if isinstance(self._inner, Session) else self._inner

    async def join(self) -> None:
        await self._run(self._join)

    def _join(self) -> None:
        if isinstance(self._inner, Session):
            self._inner.flush()  # take the locks for the caller's pending changes now
        if is_autocommit(self._connection().connection.driver_connection):
            raise WrongUse("the engine is in autocommit mode: remove the isolation level AUTOCOMMIT")

    async def commit(self) -> None:
        await self._run(self._inner.commit)

    async def rollback(self) -> None:
        await self._run(self._inner.rollback)

    async def execute(self, sql: str, *values: str | int) -> int:
        return await self._run(lambda: int(self._execute(sql, values).rowcount))

    async def select(self, sql: str, *values: str | int) -> list[tuple[Any, ...]]:
        return await self._run(lambda: [tuple(row) for row in self._execute(sql, values)])

    def _execute(self, sql: str, values: tuple[str | int, ...]) -> Any:
        text, named = bind("named", sql, values)
        try:
            return self._inner.execute(sqlalchemy.text(text), named)
        except IntegrityError as error:
            raise RowExists(str(error.orig)) from error

    async def command(self, sql: str) -> None:
        await self._run(lambda: self._command(sql))

    def _command(self, sql: str) -> None:
        self._inner.rollback()
        options = {"isolation_level": "AUTOCOMMIT"}
        if isinstance(self._inner, Session):
            connection = self._inner.connection(execution_options=options)
        else:
            connection = self._inner.execution_options(**options)
        connection.exec_driver_sql(sql)
        self._inner.rollback()
        if not isinstance(self._inner, Session):  # a session resets its isolation level by itself
            self._inner.execution_options(isolation_level=self._inner.default_isolation_level)

    async def limit_lock_waits(self) -> None:
        if not self.is_mysql:  # MySQL would keep the limit after the connection returns to its pool
            await super().limit_lock_waits()

    async def disconnect(self) -> None:
        await self._run(self._inner.invalidate)

    def driver_error(self, error: BaseException) -> BaseException | None:
        return error.orig if isinstance(error, DBAPIError) else None

    # Savepoints go through SQLAlchemy, so that a session also rolls back the state of its objects.

    async def set_savepoint(self) -> None:
        self._savepoint = await self._run(self._inner.begin_nested)

    async def release_savepoint(self) -> None:
        await self._run(self._savepoint.commit)

    async def roll_back_to_savepoint(self) -> None:
        await self._run(self._savepoint.rollback)

    async def do(self, work: Work) -> Any:
        self._inner.commit = self._inner.rollback = _refuse
        try:
            return await super().do(work)
        finally:
            del self._inner.commit, self._inner.rollback


class AsyncAlchemy(Alchemy):
    """An AsyncConnection or AsyncSession. It runs the synchronous operations through `run_sync`."""

    is_asynchronous = True

    async def _run(self, step: Callable[[], Result]) -> Result:
        result: Result = await self.handle.run_sync(lambda inner: step())
        return result


def _refuse() -> NoReturn:
    raise WrongUse(
        "the work must neither commit nor roll back: return to commit, or raise Refused to roll back"
    )


def recognize(connection: Any) -> Alchemy | None:
    """Return an adapter if `connection` is a SQLAlchemy connection or session."""
    if isinstance(connection, sqlalchemy.Connection | Session):
        return Alchemy(connection, connection)
    # An AsyncSession or an AsyncConnection. Their module cannot be imported where greenlet is missing.
    for name in ("sync_session", "sync_connection"):
        if inner := getattr(connection, name, None):
            return AsyncAlchemy(connection, inner)
    return None
