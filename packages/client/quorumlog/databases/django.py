"""The adapter for Django's connections. Django's models share its transaction.

The transaction and its savepoint are `atomic` blocks, so Django tracks rollbacks: it discards the affected
`on_commit` callbacks, and accepts queries again after an error.
"""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

from asgiref.sync import sync_to_async
from django import db
from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.connection import ConnectionProxy

from .base import Database, InvalidUsage, RowExists, Values, bind, run_after_commit
from .drivers import overridden
from .prepared import Unsupported


class Django(Database):
    """A Django database. The work receives a cursor, whose parameter marker is %s on every backend."""

    is_thread_local = True

    def __init__(self, connection: Any) -> None:
        self.alias: str = connection.alias
        self._original = connection
        # `connections["billing"]` belongs to the thread that evaluated it. The proxy finds this thread's.
        self._connection: Any = ConnectionProxy(db.connections, self.alias)
        self._blocks: list[Any] = []
        """The `atomic` blocks that this adapter has entered: the transaction, and then its savepoint."""
        self.is_mysql = connection.vendor == "mysql"
        self.is_sqlite = connection.vendor == "sqlite"
        self.is_postgres = connection.vendor == "postgresql"

    @property
    def driver_connection(self) -> Any:
        return self._connection.connection

    async def begin(self) -> None:
        connection = self._connection
        if self._original.settings_dict != db.connections.settings.get(self.alias):
            raise InvalidUsage("this connection is not one of Django's DATABASES: pass `connections[alias]`")
        if not connection.in_atomic_block:
            if connection.errors_occurred and connection.autocommit:
                connection.close_if_unusable_or_obsolete()  # Django does that only between requests
            if not connection.get_autocommit():  # `atomic` would set a savepoint, and commit nothing
                raise InvalidUsage(
                    f"Django's database {self.alias!r} has autocommit turned off, so it may hold uncommitted"
                    " work. Use an alias that has AUTOCOMMIT on"
                )
        try:
            with overridden(connection, transaction_mode=None):  # SQLite's lock is chosen below
                self._enter_block(durable=True)
        except RuntimeError as error:
            if not connection.in_atomic_block:
                raise
            raise InvalidUsage(
                f"Django's database {self.alias!r} is already in a transaction, so the work could not be"
                " committed. Call this outside transaction.atomic(), and exempt the view from ATOMIC_REQUESTS"
                f" with @transaction.non_atomic_requests(using={self.alias!r})"
            ) from error
        try:
            if self.is_sqlite and not self._is_in_test_case:
                await self.execute("ROLLBACK")
                await self.execute("BEGIN" if self.is_read_only else "BEGIN IMMEDIATE")  # see dbapi.py
            self.close()
            self.handle = connection.cursor()
        except BaseException:
            with suppress(Exception):  # a lost connection must not hide the first error
                await self.rollback()
            raise

    async def restart(self) -> None:
        if not self.is_sqlite:  # SQLite has only one writer
            await super().restart()

    async def join(self) -> None:
        with suppress(db.DatabaseError):
            self._original.validate_thread_sharing()
            if self._original.connection is not None and not self._original.autocommit:
                self._connection = self._original  # it may not be registered in `connections`
        if self._connection.get_autocommit():
            raise InvalidUsage(
                f"Django is in autocommit mode: wrap the call in transaction.atomic(using={self.alias!r})"
            )

    async def commit(self) -> None:
        callbacks = []
        if not self._is_in_test_case:  # a TestCase never commits, and has `captureOnCommitCallbacks`
            callbacks, self._connection.run_on_commit = self._connection.run_on_commit, []
        self._exit_block()
        for _, callback, _ in callbacks:
            run_after_commit("an on_commit callback", callback)

    async def rollback(self) -> None:
        while self._blocks:  # empty if the commit failed and Django rolled back
            self._roll_back_block()

    async def set_savepoint(self) -> None:
        self._enter_block()

    async def release_savepoint(self) -> None:
        self._exit_block()

    async def roll_back_to_savepoint(self) -> None:
        self._roll_back_block()

    def check_preparable(self) -> None:
        if self._is_in_test_case:
            raise Unsupported("XA would prepare the transaction of a TestCase: use TransactionTestCase")
        if self._connection.run_on_commit:
            raise Unsupported(
                "transaction.on_commit() cannot be used in an XA branch, which is committed by a later"
                " request, perhaps in another process. Add a message to the outbox instead, or use TCC"
            )

    def clear_failure(self) -> None:
        self._connection.needs_rollback = False

    async def disconnect(self) -> None:
        self._connection.close()  # Django opens another when it needs one
        await self.rollback()

    def close(self) -> None:
        handle, self.handle = self.handle, None
        if handle is not None:
            with suppress(self._connection.Database.Error):  # its connection may be closed
                handle.close()

    async def _execute(self, sql: str, values: Values) -> int:
        with self._run_statement(sql, values) as cursor:
            return int(cursor.rowcount)

    async def _select(self, sql: str, values: Values) -> list[tuple[Any, ...]]:
        with self._run_statement(sql, values) as cursor:
            return list(cursor.fetchall())

    @asynccontextmanager
    async def outside_transaction(self) -> AsyncIterator[None]:
        yield  # outside of `atomic`, Django commits each statement

    def driver_error(self, error: BaseException) -> BaseException | None:
        return error.__cause__ if isinstance(error, db.Error) else None

    @contextmanager
    def _run_statement(self, sql: str, values: Values) -> Iterator[Any]:
        with self._connection.cursor() as cursor:
            try:
                cursor.execute(*bind("format", sql, values))
            except db.IntegrityError as error:
                raise RowExists(str(error)) from error
            yield cursor

    @property
    def _is_in_test_case(self) -> bool:
        """Whether there is an outer `atomic` block, which around a durable block must be a TestCase's."""
        return len(self._connection.atomic_blocks) > len(self._blocks)

    def _enter_block(self, *, durable: bool = False) -> None:
        block = transaction.atomic(self.alias, durable=durable)
        block.__enter__()
        self._blocks.append(block)

    def _exit_block(self) -> None:
        """Exit the innermost block and keep its changes. Raises where Django would roll back silently."""
        if self._connection.needs_rollback:
            raise transaction.TransactionManagementError(
                "Django has marked the transaction for rollback, so nothing was committed: the work"
                " caught a database error, or called set_rollback(True). Raise Refused to reject the call,"
                " or wrap the statement that may fail in transaction.atomic()"
            )
        self._blocks.pop().__exit__(None, None, None)

    def _roll_back_block(self) -> None:
        self._blocks.pop().__exit__(db.Error, db.Error(), None)


async def in_request_thread(function: Callable[[], Any]) -> Any:
    """Call a function as Django's asynchronous queries do: in the thread that owns the request's connections.

    Another thread's connection would never be closed, and would not see a TestCase's transaction.
    """
    return await sync_to_async(function)()


def recognize(connection: Any) -> Django | None:
    return Django(connection) if isinstance(connection, ConnectionProxy | BaseDatabaseWrapper) else None
