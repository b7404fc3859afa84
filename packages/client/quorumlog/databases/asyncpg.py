"""The adapter for asyncpg, an asynchronous driver for PostgreSQL."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import asyncpg

from .base import Database, RowExists, WrongUse, bind


class Asyncpg(Database):
    """An asyncpg connection. The work gets the connection itself."""

    is_asynchronous = True
    is_postgres = True

    def __init__(self, connection: Any) -> None:
        self.handle = connection

    async def begin(self) -> None:
        if self.handle.is_in_transaction():
            raise ValueError("the connection has a transaction open: commit it or roll it back first")
        self._transaction = self.handle.transaction()
        await self._transaction.start()

    async def join(self) -> None:
        if not self.handle.is_in_transaction():
            raise WrongUse("the connection is in autocommit mode: begin a transaction first")

    async def commit(self) -> None:
        await self._transaction.commit()

    async def rollback(self) -> None:
        await self._transaction.rollback()

    async def execute(self, sql: str, *values: str | int) -> int:
        status = await self._call(self.handle.execute, sql, values)
        count = status.rpartition(" ")[2]  # of "UPDATE 1"
        return int(count) if count.isdecimal() else 0

    async def select(self, sql: str, *values: str | int) -> list[tuple[Any, ...]]:
        return [tuple(row) for row in await self._call(self.handle.fetch, sql, values)]

    async def _call(
        self, method: Callable[..., Awaitable[Any]], sql: str, values: Sequence[str | int]
    ) -> Any:
        text, _ = bind("numeric", sql, values)
        try:
            return await method(text.replace(":", "$"), *values)
        except asyncpg.IntegrityConstraintViolationError as error:
            raise RowExists(str(error)) from error

    async def command(self, sql: str) -> None:
        await self.handle.execute(sql)

    def driver_error(self, error: BaseException) -> BaseException | None:
        return error if isinstance(error, asyncpg.PostgresError) else None


def recognize(connection: Any) -> Asyncpg | None:
    """Return an adapter if `connection` is an open asyncpg connection."""
    is_open = isinstance(connection, asyncpg.Connection | asyncpg.pool.PoolConnectionProxy)
    return Asyncpg(connection) if is_open else None
