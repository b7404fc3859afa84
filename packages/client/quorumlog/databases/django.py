"""The adapter for `django.db.connection`. Django's models share its transaction."""

from __future__ import annotations

from typing import Any

from django import db
from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.connection import ConnectionProxy

from .base import Database, RowExists, WrongUse, bind


class Django(Database):
    """Django's connection. The work gets a cursor, whose parameter marker is %s for every database."""

    is_thread_local = True

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._atomic: Any = None
        self.is_mysql = connection.vendor == "mysql"
        self.is_sqlite = connection.vendor == "sqlite"
        self.is_postgres = connection.vendor == "postgresql"

    async def begin(self) -> None:
        if self._connection.errors_occurred and not self._connection.in_atomic_block:
            self._connection.close_if_unusable_or_obsolete()  # Django does that only between requests
        self._atomic = transaction.atomic(self._connection.alias, durable=True)
        self._atomic.__enter__()
        self.handle = self._connection.cursor()
        if self.is_sqlite:
            try:
                self.handle.execute("ROLLBACK")
                self.handle.execute("BEGIN IMMEDIATE")  # see dbapi.py
            except BaseException:
                await self.rollback()
                raise

    async def restart(self) -> None:
        if not self.is_sqlite:  # which has only one writer
            await super().restart()

    async def join(self) -> None:
        if self._connection.get_autocommit():
            raise WrongUse("Django is in autocommit mode: use transaction.atomic() around it")
        self.handle = self._connection.cursor()

    async def commit(self) -> None:
        atomic, self._atomic = self._atomic, None
        atomic.__exit__(None, None, None)

    async def rollback(self) -> None:
        if self._atomic is not None:  # otherwise the commit has failed, and Django has rolled back
            atomic, self._atomic = self._atomic, None
            atomic.__exit__(db.Error, db.Error(), None)

    def close(self) -> None:
        if self.handle is not None:
            self.handle.close()

    async def execute(self, sql: str, *values: str | int) -> int:
        try:
            self.handle.execute(*bind("format", sql, values))
        except db.IntegrityError as error:
            raise RowExists(str(error)) from error
        return int(self.handle.rowcount)

    async def select(self, sql: str, *values: str | int) -> list[tuple[Any, ...]]:
        await self.execute(sql, *values)
        return list(self.handle.fetchall())

    async def roll_back_to_savepoint(self) -> None:
        await super().roll_back_to_savepoint()
        transaction.set_rollback(False, self._connection.alias)  # any error since then is rolled back

    async def command(self, sql: str) -> None:
        with self._connection.cursor() as cursor:  # outside of `atomic`, Django commits each statement
            cursor.execute(sql)

    def driver_error(self, error: BaseException) -> BaseException | None:
        return error.__cause__ if isinstance(error, db.Error) else None


def recognize(connection: Any) -> Django | None:
    """Return an adapter if `connection` is one of Django's."""
    return Django(connection) if isinstance(connection, ConnectionProxy | BaseDatabaseWrapper) else None
