"""The adapter for psycopg 3, whose sync and async connections have the same methods."""

from typing import Any, Final

import psycopg
from psycopg.rows import tuple_row

from .dbapi import DbApi
from .drivers import completed
from .errors import InvalidUsage
from .open_work import TRANSACTION_OPEN

_RAW_CURSORS: Final = tuple(
    vars(psycopg)[name] for name in {"RawCursor", "AsyncRawCursor"} & {*vars(psycopg)}
)
"""Cursors with PostgreSQL's own parameter markers, since psycopg 3.2."""


class Psycopg(DbApi):
    """A psycopg connection. The work receives a cursor with the service's cursor class and row factory."""

    async def _begin(self) -> None:
        if self._is_in_block and self.reopen is None:
            raise InvalidUsage(TRANSACTION_OPEN)
        await super()._begin()

    async def _commit(self) -> None:
        if self._is_in_block:  # opened by the source for SET LOCAL; psycopg forbids `commit` in it
            self._has_savepoint = False
            await self.execute("COMMIT")
        else:
            await super()._commit()

    async def rollback(self) -> None:
        if self._is_in_block and not self._has_savepoint:
            await self.execute("ROLLBACK")
        else:
            await super().rollback()

    async def renew_savepoint(self) -> None:
        """Renew the savepoint in one round trip, without the checks of `execute`. Batches call this often."""
        statements = "RELEASE SAVEPOINT work_must_not_commit; SAVEPOINT work_must_not_commit"
        await completed(self._open_cursor().execute(statements, prepare=False))

    @property
    def _is_in_block(self) -> bool:
        """Whether this is inside `with connection.transaction()`."""
        return bool(getattr(self._driver_connection, "_num_transactions", 0))

    def _internal_cursor(self) -> Any:
        cursor = self._driver_connection.cursor(row_factory=tuple_row)
        if not isinstance(cursor, _RAW_CURSORS):
            return cursor
        plain: Any = psycopg.AsyncCursor if self.is_asynchronous else psycopg.Cursor
        return plain(self._driver_connection, row_factory=tuple_row)


class AsyncPsycopg(Psycopg):
    """An AsyncConnection. The work receives an AsyncCursor."""

    is_asynchronous = True


def recognize(connection: Any) -> Psycopg | None:
    if isinstance(connection, psycopg.AsyncConnection):
        return AsyncPsycopg(connection, psycopg)
    return Psycopg(connection, psycopg) if isinstance(connection, psycopg.Connection) else None
