"""The adapter for asyncpg, an asynchronous driver for PostgreSQL."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import asyncpg

from .base import Values, bind
from .borrowed import Borrowed
from .errors import InvalidUsage, RowExists
from .open_work import TRANSACTION_OPEN, check_no_writes


class Asyncpg(Borrowed):
    """An asyncpg connection. The work receives the connection itself."""

    is_asynchronous = True
    is_postgres = True

    def __init__(self, connection: Any) -> None:
        self._attach(connection)
        self._transaction: Any = None
        """The transaction, if this adapter began it. It turns the work's own transactions into savepoints."""

    def _attach(self, connection: Any) -> None:
        self.handle = self._driver_connection = connection

    async def _begin(self) -> None:
        if not self.handle.is_in_transaction():
            self._transaction = self.handle.transaction()
            await self._transaction.start()
            return
        if self.reopen is None:
            raise InvalidUsage(TRANSACTION_OPEN)
        await check_no_writes(self, self.handle)
        self._has_setup = True

    async def join(self) -> None:
        if not self.handle.is_in_transaction():
            raise InvalidUsage("the connection is in autocommit mode: begin a transaction first")

    async def _commit(self) -> None:
        transaction, self._transaction = self._transaction, None
        await (transaction.commit() if transaction else self.handle.execute("COMMIT"))

    async def rollback(self) -> None:
        transaction, self._transaction = self._transaction, None
        if transaction:
            await transaction.rollback()
        elif self._has_setup and self.handle.is_in_transaction():
            await self.handle.execute("ROLLBACK")

    @asynccontextmanager
    async def _autocommit(self) -> AsyncIterator[None]:
        await self._commit()
        yield

    async def _execute(self, sql: str, values: Values) -> int:
        status = await self._call(self.handle.execute, sql, values)
        count = status.rpartition(" ")[2]  # e.g. "UPDATE 1"
        return int(count) if count.isdecimal() else 0

    async def _select(self, sql: str, values: Values) -> list[tuple[Any, ...]]:
        return [tuple(row) for row in await self._call(self.handle.fetch, sql, values)]

    async def _call(self, method: Callable[..., Awaitable[Any]], sql: str, values: Values) -> Any:
        text, _ = bind("numeric_dollar", sql, values)
        try:
            return await method(text, *values)
        except asyncpg.IntegrityConstraintViolationError as error:
            raise RowExists(str(error)) from error

    def driver_error(self, error: BaseException) -> BaseException | None:
        return error if isinstance(error, asyncpg.PostgresError) else None


def recognize(connection: Any) -> Asyncpg | None:
    is_connection = isinstance(connection, asyncpg.Connection | asyncpg.pool.PoolConnectionProxy)
    return Asyncpg(connection) if is_connection else None
