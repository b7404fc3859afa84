# Connections and sessions of SQLAlchemy, synchronous or not.

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

import sqlalchemy
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.orm import Session

from . import Database, Result, RowExists, Work, WrongUse, bind
from .dbapi import is_autocommit


class Alchemy(Database):
    # The work gets the connection or the session. All steps are for the synchronous one.

    disconnects = True

    def __init__(self, handle: Any, inner: Any) -> None:
        self.handle = handle
        self._inner: Any = inner
        """What is behind an asynchronous handle; otherwise the handle itself."""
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
                raise WrongUse("the engine commits each statement by itself: leave AUTOCOMMIT out")
        except BaseException:
            self._inner.rollback()
            raise

    def _connection(self) -> Any:
        return self._inner.connection() if isinstance(self._inner, Session) else self._inner

    async def join(self) -> None:
        await self._run(self._join)

    def _join(self) -> None:
        if isinstance(self._inner, Session):
            self._inner.flush()  # what the caller has changed takes its locks now
        if is_autocommit(self._connection().connection.driver_connection):
            raise WrongUse("the engine commits each statement by itself: leave AUTOCOMMIT out")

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
        if not isinstance(self._inner, Session):  # whose next transaction is an ordinary one again
            self._inner.execution_options(isolation_level=self._inner.default_isolation_level)

    async def limit_waiting(self) -> None:
        if not self.is_mysql:  # which would keep the limit when the connection is back in its pool
            await super().limit_waiting()

    async def disconnect(self) -> None:
        await self._run(self._inner.invalidate)

    def error_of_driver(self, error: BaseException) -> BaseException | None:
        return error.orig if isinstance(error, DBAPIError) else None

    # A session has to know of savepoints: it undoes its objects with them.

    async def set_savepoint(self) -> None:
        self._savepoint = await self._run(self._inner.begin_nested)

    async def release_savepoint(self) -> None:
        await self._run(self._savepoint.commit)

    async def return_to_savepoint(self) -> None:
        await self._run(self._savepoint.rollback)

    async def do(self, work: Work) -> Any:
        self._inner.commit = self._inner.rollback = _refuse
        try:
            return await super().do(work)
        finally:
            del self._inner.commit, self._inner.rollback


class AsyncAlchemy(Alchemy):
    is_asynchronous = True

    async def _run(self, step: Callable[[], Result]) -> Result:
        result: Result = await self.handle.run_sync(lambda inner: step())
        return result


def _refuse() -> NoReturn:
    raise WrongUse(
        "the work must neither commit nor roll back: return, and it is committed; raise Refused, and it is"
        " undone"
    )


def recognize(connection: Any) -> Alchemy | None:
    if isinstance(connection, sqlalchemy.Connection | Session):
        return Alchemy(connection, connection)
    # An AsyncSession or an AsyncConnection. Their module cannot be imported where greenlet is missing.
    for name in ("sync_session", "sync_connection"):
        if inner := getattr(connection, name, None):
            return AsyncAlchemy(connection, inner)
    return None
