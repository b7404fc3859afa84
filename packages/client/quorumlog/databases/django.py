# Django's `connection`, with which its models work, too.

from __future__ import annotations

from typing import Any

from django import db
from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.connection import ConnectionProxy

from . import Database, RowExists, WrongUse, bind


class Django(Database):
    # The work gets a cursor. Django marks parameters with %s for every database.

    is_for_all_threads = True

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

    async def begin_again(self) -> None:
        if not self.is_sqlite:  # which lets nobody else write
            await super().begin_again()

    async def join(self) -> None:
        if self._connection.get_autocommit():
            raise WrongUse("Django commits each statement by itself: use transaction.atomic() around it")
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

    async def return_to_savepoint(self) -> None:
        await super().return_to_savepoint()
        transaction.set_rollback(False, self._connection.alias)  # an error inside of the savepoint is undone

    async def command(self, sql: str) -> None:
        with self._connection.cursor() as cursor:  # outside of `atomic`, Django commits each statement
            cursor.execute(sql)

    def error_of_driver(self, error: BaseException) -> BaseException | None:
        return error.__cause__ if isinstance(error, db.Error) else None


def recognize(connection: Any) -> Django | None:
    return Django(connection) if isinstance(connection, ConnectionProxy | BaseDatabaseWrapper) else None
