"""The adapter for SQLAlchemy's connections and sessions, synchronous and asynchronous.

The work runs in a savepoint, and a session reports releasing it as a commit. The service did not ask for that
savepoint, so its listeners receive each event once, as they would without it:

    before_commit  when the work returns, before its changes are flushed
    after_commit   after the real commit, unless the work was rolled back
"""

from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final, NoReturn

import sqlalchemy
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.orm import Session

from .base import Values, Work, bind, cleaning_up, run_after_commit
from .borrowed import Borrowed, Settings
from .drivers import (
    check_encodable,
    is_autocommit,
    is_in_transaction,
    overridden,
    plain_statements,
    set_autocommit,
)
from .errors import InvalidUsage, RowExists
from .open_work import TRANSACTION_OPEN, UNCOMMITTED_WRITES, check_no_writes, has_written, is_open
from .prepared import Unsupported
from .text import decoded

_AUTOCOMMIT: Final = (
    "the engine is in autocommit mode: remove the AUTOCOMMIT isolation level, or the driver's own option"
)
_END_EVENTS: Final = ("before_commit", "after_commit", "after_rollback", "after_soft_rollback")


class Alchemy(Borrowed):
    """A SQLAlchemy connection or session, which is also passed to the work.

    All operations are written for the synchronous API, and go through `_run`.
    """

    disconnects = True

    def __init__(self, handle: Any) -> None:
        self._attach(handle)
        self._connection: Any = None
        """The Connection of the current transaction. A session's next one may differ."""
        self._savepoint: Any = None
        self._has_work_succeeded: bool | None = None
        """Whether this transaction's work succeeded, or None if no work has run."""
        self._continued_handle: Any = None
        """The session or connection whose transaction was continued for its settings."""

    def _attach(self, connection: Any) -> None:
        self.handle = connection
        self._inner: Any = _unwrap_async(connection) or connection

    async def _run[Result](self, operation: Callable[[], Result]) -> Result:
        return operation()

    async def _begin(self) -> None:
        self._has_work_succeeded = None
        if self._inner.in_transaction():
            if self.reopen is None:
                raise InvalidUsage(TRANSACTION_OPEN)
            await self._continue_transaction()
            return
        if self._inner is self._continued_handle:
            raise InvalidUsage(
                "the session had a transaction open, whose settings cannot be reapplied to a new one."
                " Commit it first, or pass a function that returns a new session each time"
            )
        self._check_not_bound_to_transaction()
        try:
            await self._run(self._inner.begin)
            await self._connect()
            self._check_transactional()
            # Listeners for `begin` and `checkout` may have run statements, which are part of the transaction.
            if is_in_transaction(self._driver_connection):
                self._has_setup = self.is_postgres
                if self.is_postgres and self.reopen is None:  # no new connection will rerun the checkout
                    self._settings = self._settings or await Settings.read(self)
                if self.is_sqlite and await has_written(self, self._driver_connection):
                    return
            elif self._settings is not None:
                await self._settings.apply(self)
            await self._lock_sqlite()
        except BaseException:
            with cleaning_up():
                await self.rollback()
            raise

    async def _continue_transaction(self) -> None:
        """Take over a transaction that the source began in order to apply its settings."""
        if isinstance(self._inner, Session) and (self._inner.new or self._inner.dirty or self._inner.deleted):
            raise InvalidUsage(UNCOMMITTED_WRITES)
        await self._connect()
        self._check_not_bound_to_transaction()
        self._check_transactional()
        if await is_open(self, self._driver_connection):
            await check_no_writes(self, self._driver_connection)
        self._has_setup, self._continued_handle = True, self._inner
        if self.is_mysql:
            await self.execute("COMMIT")  # a rollback would lose a write that went undetected
        await self._lock_sqlite()

    def _check_not_bound_to_transaction(self) -> None:
        """Raise InvalidUsage for a session whose `commit` would commit nothing, unless that is intended."""
        bound = self._inner.bind if isinstance(self._inner, Session) else None
        if not isinstance(bound, sqlalchemy.Connection) or not bound.in_transaction():
            return
        transaction = self._inner.get_transaction()
        _, _, may_commit, _ = getattr(transaction, "_connections", {}).get(bound, (None, None, False, None))
        mode = self._inner.join_transaction_mode  # tests use savepoints in a transaction that they roll back
        if not (may_commit or mode == "create_savepoint" or bound.in_nested_transaction()):
            raise InvalidUsage(
                "the session is bound to a connection that has a transaction open, so it cannot commit."
                " Commit on that connection before you create the session"
            )

    async def _connect(self) -> None:
        is_session = isinstance(self._inner, Session)
        self._connection = await self._run(self._inner.connection) if is_session else self._inner
        self._driver_connection = await self._run(lambda: self._connection.connection.driver_connection)
        self.is_mysql = self._connection.dialect.name in ("mysql", "mariadb")
        self.is_sqlite = self._connection.dialect.name == "sqlite"
        self.is_postgres = self._connection.dialect.name == "postgresql"

    def _is_autocommit(self) -> bool:
        """Return whether autocommit is on. asyncpg has no such mode, so check SQLAlchemy's wrapper too."""
        return is_autocommit(self._driver_connection) or (
            self.is_postgres and is_autocommit(self._connection.connection.dbapi_connection)
        )

    def _is_manual_sqlite(self) -> bool:
        """Return whether this is SQLite in a mode where only an explicit BEGIN starts a transaction."""
        return self.is_sqlite and self._driver_connection.isolation_level is None

    def _check_transactional(self) -> None:
        skips_rollback = getattr(self._connection.dialect, "skip_autocommit_rollback", False)
        if self._is_autocommit() or (skips_rollback and self._is_manual_sqlite()):
            raise InvalidUsage(_AUTOCOMMIT)

    async def _lock_sqlite(self) -> None:
        """Take the write lock up front, as in dbapi.py."""
        if self.is_sqlite:
            if is_in_transaction(self._driver_connection):
                await self.execute("ROLLBACK")
            await self.execute("BEGIN" if self.is_read_only else "BEGIN IMMEDIATE")

    async def join(self) -> None:
        await self._connect()
        if isinstance(self._inner, Session):
            await self._run(self._inner.flush)  # take the locks for the caller's pending changes now
        if self._is_autocommit() or self._is_manual_sqlite():
            if not self._connection.in_transaction():
                await self._run(self._connection.begin)  # a listener may send BEGIN
            if not await is_open(self, self._driver_connection):
                raise InvalidUsage(_AUTOCOMMIT)

    # A session returns its connection to the pool when the transaction ends, so restore the settings first.

    async def _commit(self) -> None:
        await self.release()
        has_events = isinstance(self._inner, Session) and self._has_work_succeeded is not None
        await self._run(self._commit_work if has_events else self._inner.commit)

    def _commit_work(self) -> None:
        events = self._inner.dispatch
        listeners = partial(events.after_commit, self._inner)

        def after_commit(_: Session) -> None:
            if self._has_work_succeeded:
                run_after_commit("an after_commit listener", listeners)

        with overridden(events, before_commit=_ignore, after_commit=after_commit):
            self._inner.commit()

    async def rollback(self) -> None:
        await self.release()
        await self._run(self._inner.rollback)

    @asynccontextmanager
    async def _autocommit(self) -> AsyncIterator[None]:
        # Avoid `execution_options`, which cannot be undone and would replace the caller's options.
        connection = self._connection.connection.dbapi_connection
        await self._run(lambda: self._connection.dialect.do_commit(self._connection.connection))
        await self._run(lambda: set_autocommit(connection, True))
        try:
            yield
        finally:
            if not self._connection.invalidated:
                await self._run(lambda: set_autocommit(connection, False))

    async def _execute(self, sql: str, values: Values) -> int:
        with plain_statements(self._driver_connection):
            return await self._run(lambda: int(self._send(sql, values).rowcount))

    async def _select(self, sql: str, values: Values) -> list[tuple[Any, ...]]:
        with plain_statements(self._driver_connection):
            return await self._run(lambda: [tuple(row) for row in self._send(sql, values)])

    async def select_after_commit(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a query outside the session, whose listeners and objects must not see another transaction."""

        def select() -> list[tuple[Any, ...]]:
            connection = self._connection
            with ExitStack() as stack:
                if connection.closed or connection.invalidated:  # the session released it
                    connection = stack.enter_context(connection.engine.connect())
                elif not connection.in_transaction():
                    stack.callback(connection.rollback)
                return [tuple(map(decoded, row)) for row in connection.execute(sqlalchemy.text(sql))]

        return await self._run(select)

    def _send(self, sql: str, values: Values) -> Any:
        check_encodable(self._driver_connection, values)
        text, bound = bind(self._connection.dialect.paramstyle, sql, tuple(values))
        try:
            return self._connection.exec_driver_sql(text, bound)  # compiling would take longer than executing
        except IntegrityError as error:
            raise RowExists(str(error.orig)) from error

    async def disconnect(self) -> None:
        await self._run(self._inner.invalidate)

    def driver_error(self, error: BaseException) -> BaseException | None:
        return error.orig if isinstance(error, DBAPIError) else None

    # Savepoints go through SQLAlchemy, so that a session also rolls back the state of its objects.

    async def set_savepoint(self) -> None:
        self._has_work_succeeded = False
        with plain_statements(self._driver_connection):
            self._savepoint = await self._run(self._inner.begin_nested)
            if isinstance(self._inner, Session):
                await self._run(self._inner.connection)  # SAVEPOINT is otherwise deferred until first use

    async def release_savepoint(self) -> None:
        with plain_statements(self._driver_connection):
            is_session = isinstance(self._inner, Session)
            await self._run(self._release_in_session if is_session else self._savepoint.commit)
        self._has_work_succeeded = True

    def _release_in_session(self) -> None:
        session = self._inner
        with overridden(session, _nested_transaction=None):  # listeners may ignore savepoint events
            session.dispatch.before_commit(session)
        session.flush()  # flush listeners may register commit listeners
        with overridden(session.dispatch, before_commit=_ignore, after_commit=_ignore):
            self._savepoint.commit()

    async def roll_back_to_savepoint(self) -> None:
        with plain_statements(self._driver_connection):
            await self._run(self._savepoint.rollback)

    def check_preparable(self) -> None:
        if isinstance(self._inner, Session) and self._inner.dispatch.after_commit:
            raise Unsupported(
                "a session with an after_commit listener cannot be used in an XA branch, which is"
                " committed or rolled back by a later request. Pass the engine, or a sessionmaker without"
                " that listener. Send follow-up work through the outbox, or use TCC"
            )

    def is_closed(self) -> bool:
        return False  # the pool may close any connection; a lost one is flagged on the exception

    def expire_objects(self) -> None:
        if isinstance(self._inner, Session):
            self._inner.expire_all()

    def why_not_shareable(self) -> str | None:
        for event in _END_EVENTS if isinstance(self._inner, Session) else ():
            if getattr(self._inner.dispatch, event):
                return f"the session has a listener for {event}, which could not tell them apart"
        return super().why_not_shareable()

    async def do(self, work: Work) -> Any:
        self._inner.commit = self._inner.rollback = _forbid
        try:
            return await super().do(work)
        finally:
            del self._inner.commit, self._inner.rollback


class AsyncAlchemy(Alchemy):
    """An AsyncConnection or AsyncSession. It runs the synchronous operations through `run_sync`."""

    is_asynchronous = True

    async def _run[Result](self, operation: Callable[[], Result]) -> Result:
        result: Result = await self.handle.run_sync(lambda inner: operation())
        return result


def _ignore(session: Session) -> None:
    """Do nothing, in place of an event's listeners."""


def _forbid() -> NoReturn:
    raise InvalidUsage(
        "the work must neither commit nor roll back: return to commit, or raise Refused to roll back"
    )


def _unwrap_async(handle: Any) -> Any:
    """Unwrap an AsyncSession or AsyncConnection, or return None. Importing them would need greenlet."""
    return getattr(handle, "sync_session", None) or getattr(handle, "sync_connection", None)


def recognize(connection: Any) -> Alchemy | None:
    if isinstance(connection, sqlalchemy.Connection | Session):
        return Alchemy(connection)
    return AsyncAlchemy(connection) if _unwrap_async(connection) else None
