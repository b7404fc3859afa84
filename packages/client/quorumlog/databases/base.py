"""The interface that every driver adapter implements."""

import inspect
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from typing import Any, ClassVar, Final

from ..cancellation import shielded
from ..errors import find_refusals
from . import drivers, semi_sync, text
from .errors import InvalidUsage as InvalidUsage
from .errors import RowExists as RowExists

type Values = Sequence[str | int]

type Work = Callable[[Any], Any]
"""A function that takes a cursor, connection or session in an open transaction and returns a JSON value. It
must neither commit nor roll back. After a conflict with another transaction, it is rolled back and
retried."""

LOCK_TIMEOUT_S: Final = 5
"""How long a statement waits for a lock. Distributed transactions can deadlock across databases undetected,
and a service whose threads are all blocked cannot receive the decisions that would unblock them."""

_MYSQL_LOCK_TIMEOUTS_S: Final = {"innodb_lock_wait_timeout": (50,), "lock_wait_timeout": (31_536_000, 86_400)}
"""The row lock and metadata lock timeout variables, with their defaults in MySQL and MariaDB."""

_STATEMENT_TIMEOUT_S: Final = (
    "NULLIF(EXTRACT(EPOCH FROM CAST(current_setting('statement_timeout') AS interval)), 0)"
)

SEND_WARNINGS: Final = (
    "CASE WHEN current_setting('client_min_messages') = 'error'"
    " THEN set_config('client_min_messages', 'warning', true) END"
)
"""An expression that makes PostgreSQL send warnings until the transaction ends, for replication.py."""

_MARKERS: Final = {
    "qmark": "?",
    "format": "%s",
    "numeric": ":{}",
    "named": ":p{}",
    "pyformat": "%(p{})s",
    "numeric_dollar": "${}",
}
"""The parameter marker for each DB-API `paramstyle`, and for asyncpg."""

logger = logging.getLogger("quorumlog.client")


class Database(ABC):
    """A connection and its current transaction. Its coroutines suspend only if `is_asynchronous` is true."""

    is_asynchronous: ClassVar[bool] = False
    is_thread_local: ClassVar[bool] = False
    """Whether this is a proxy for a per-thread connection."""
    is_mysql: bool = False
    is_sqlite: bool = False
    is_postgres: bool = False
    """`is_postgres` and `is_mysql` are reliable only after `begin`."""
    disconnects: bool = False
    """Whether the connection is closed after use, or by `disconnect`. Otherwise it may return to a pool."""
    handle: Any = None
    """The cursor, connection or session passed to the work. It may change between transactions."""
    reopen: Callable[[], Awaitable[Any]] | None = None
    """Releases the connection and opens a new one. None if the caller passed an open connection."""
    is_read_only: bool = False
    """Whether the next transactions are read-only, so `begin` does not wait for SQLite's write lock."""
    has_changed_rows: bool = False
    """Whether `execute` has changed a row since `transact` began its transaction."""
    has_started_work: bool = False
    """Whether `do` has been called."""
    semi_sync_role: str | None = None
    """On MySQL, `semi_sync.ROLE` as of the first `query_primary`; None before that."""
    deadline_s: float | None = None
    """The caller's time limit for a transaction, if lock waits must end well before it."""
    _replaced_timeouts_s: Mapping[str, int] = {}
    """The MySQL variables that `limit_lock_waits` changed, with their previous values."""

    @property
    @abstractmethod
    def driver_connection(self) -> Any:
        """The underlying driver connection that runs the current transaction."""

    @abstractmethod
    async def begin(self) -> None:
        """Begin a transaction. Raises InvalidUsage under autocommit or if the caller has uncommitted work."""

    async def restart(self) -> None:
        """End the transaction, which must not have written, and begin a new one.

        MySQL takes a transaction's snapshot at its first read. MariaDB then rejects an update of any row that
        has changed since, as a hot row nearly always has.
        """
        await self.rollback()
        await self.begin()

    async def limit_lock_waits(self) -> None:
        """Limit lock waits to LOCK_TIMEOUT_S, unless the service has set its own limit.

        By default, PostgreSQL waits forever, and MySQL waits 50 seconds for a row and a year for a table.
        Transactions call this before writing, so the same statement also evaluates SEND_WARNINGS.
        """
        wait_s = LOCK_TIMEOUT_S if self.deadline_s is None else min(LOCK_TIMEOUT_S, self.deadline_s / 3)
        if self.is_postgres:  # a statement may wait twice: in the row's queue, then for the row's holder
            limit = f"'{wait_s}s'"
            if self.deadline_s is not None:
                limit = f"CAST(CEIL(1000 * LEAST({wait_s:f}, {_STATEMENT_TIMEOUT_S} / 3)) AS text)"
            await self.select(
                "SELECT CASE WHEN current_setting('lock_timeout') = '0'"
                f" THEN set_config('lock_timeout', {limit}, true) END, {SEND_WARNINGS} AS level"
            )
        elif self.is_mysql and not self._replaced_timeouts_s:  # MySQL has no SET LOCAL
            variables = ", ".join(f"@@SESSION.{name}" for name in _MYSQL_LOCK_TIMEOUTS_S)
            values = map(int, (await self.query_primary(f"CONCAT_WS(' ', {variables})")).split())
            self._replaced_timeouts_s = {
                name: value
                for (name, defaults), value in zip(_MYSQL_LOCK_TIMEOUTS_S.items(), values, strict=True)
                if value in defaults
            }
            await self._set_session(dict.fromkeys(self._replaced_timeouts_s, max(int(wait_s), 1)))

    async def limit_table_waits(self) -> None:
        """Call `limit_lock_waits` before a read on MySQL, where a read would queue behind an ALTER TABLE."""
        if self.is_mysql:
            await self.limit_lock_waits()

    async def _set_session(self, variables: Mapping[str, int]) -> None:
        if settings := ", ".join(f"{name} = {value}" for name, value in variables.items()):
            await self.execute(f"SET SESSION {settings}")

    async def is_serializable(self) -> bool:
        """Return whether the isolation level is SERIALIZABLE, on PostgreSQL or MySQL."""
        if self.is_postgres:
            return await self.select("SHOW transaction_isolation") == [("serializable",)]
        # MariaDB before 11.1 has only the second name, and MySQL 8 only the first.
        query = "SHOW VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')"
        return any(level == "SERIALIZABLE" for _, level in await self.select(query))

    async def release(self) -> None:
        """Restore the connection's settings before it returns to its owner."""
        if replaced := self._replaced_timeouts_s:
            self._replaced_timeouts_s = {}
            with cleaning_up():
                await self._set_session(replaced)

    @abstractmethod
    async def join(self) -> None:
        """Join the transaction that the caller will commit. Raises ValueError under autocommit."""

    @abstractmethod
    async def commit(self) -> None: ...

    @abstractmethod
    async def rollback(self) -> None: ...

    async def execute(self, sql: str, *values: str | int) -> int:
        """Run a statement with a `?` for each value. Return the number of rows that it updated or deleted.

        Raises RowExists or UnstorableText.
        """
        async with text.checked(self, values):
            count = await self._execute(sql, values)
        self.has_changed_rows |= count > 0
        return count

    async def select(self, sql: str, *values: str | int) -> list[tuple[Any, ...]]:
        """Run a query and return tuples, with text as `str`, however the connection is set up."""
        async with text.checked(self, values):
            return [tuple(map(text.decoded, row)) for row in await self._select(sql, values)]

    async def query_primary(self, expression: str) -> Any:
        """Evaluate an SQL expression on the primary.

        FOR UPDATE locks nothing here, but keeps a pooler from sending the query to a standby. On MySQL, the
        first query also fetches `semi_sync_role`, which saves a round trip.
        """
        if self.is_mysql and self.semi_sync_role is None:
            query = f"SELECT {expression}, {semi_sync.ROLE} AS role FOR UPDATE"
            [(value, self.semi_sync_role)] = await self.select(query)
        else:
            [(value,)] = await self.select(f"SELECT {expression} FOR UPDATE")
        return value

    async def select_after_commit(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a query after `commit` or `disconnect`, and leave no transaction open."""
        rows = await self.select(sql)
        await self.rollback()
        return rows

    @abstractmethod
    async def _execute(self, sql: str, values: Values) -> int: ...

    @abstractmethod
    async def _select(self, sql: str, values: Values) -> list[tuple[Any, ...]]: ...

    @abstractmethod
    def outside_transaction(self) -> AbstractAsyncContextManager[None]:
        """Run the statements of a block on one connection, outside any transaction."""

    async def session_role(self) -> str:
        """Return the PostgreSQL role used outside transactions. The transaction must not have written."""
        [(role,)] = await self.select("SELECT current_user")
        return str(role)

    def check_preparable(self) -> None:  # noqa: B027 - optional hook
        """Raise Unsupported if this transaction must not be prepared for XA."""

    def clear_failure(self) -> None:  # noqa: B027 - optional hook
        """Accept statements again in a failed transaction, so that it can be rolled back."""

    async def disconnect(self) -> None:  # noqa: B027 - optional hook
        """Take the connection out of its pool, and close it."""

    @abstractmethod
    def driver_error(self, error: BaseException) -> BaseException | None:
        """Return the driver's exception if `error` is or wraps one, otherwise None."""

    def error_codes(self, error: BaseException) -> set[int | str]:
        """Return the error codes of a driver's exception. Each driver keeps them in a different attribute."""
        if isinstance(error, RowExists):  # MySQL Connector also raises IntegrityError for XA errors
            error = error.__cause__ or error
        cause = self.driver_error(error)
        if cause is None:
            return set()
        first = cause.args[0] if cause.args else None
        codes = [first.get("C") if isinstance(first, dict) else first]
        codes += (getattr(cause, name, None) for name in ("errno", "sqlstate", "pgcode"))
        return {code for code in codes if isinstance(code, int | str)}

    async def set_savepoint(self) -> None:
        """Set a savepoint whose name explains the driver's error if the work commits."""
        await self.execute("SAVEPOINT work_must_not_commit")

    async def release_savepoint(self) -> None:
        await self.execute("RELEASE SAVEPOINT work_must_not_commit")

    async def renew_savepoint(self) -> None:
        await self.release_savepoint()
        await self.set_savepoint()

    async def roll_back_to_savepoint(self) -> None:
        await self.execute("ROLLBACK TO SAVEPOINT work_must_not_commit")

    def is_closed(self) -> bool:
        """Return whether the driver reports the connection as lost. Its error may then have no code."""
        return drivers.is_closed(self.driver_connection)

    def expire_objects(self) -> None:  # noqa: B027 - optional hook
        """Make an ORM reload its objects, as it would in a new transaction."""

    def why_not_shareable(self) -> str | None:
        """Return why unrelated work cannot share a transaction, or None if it can. Call after `begin`."""
        if self.is_postgres or self.is_sqlite:
            return None
        return "only PostgreSQL and SQLite can do that safely"

    def close(self) -> None:  # noqa: B027 - optional hook
        """Release per-transaction resources, such as a cursor. The connection stays open."""

    async def do(self, work: Work) -> Any:
        """Run the work. Raises InvalidUsage on a sync/async mismatch with the driver.

        A refusal is raised by itself, also if a task group has wrapped it.
        """
        self.has_started_work = True
        try:
            return await self._run_work(work)
        except ExceptionGroup as group:
            if not (refusals := find_refusals(group)):
                raise
        raise refusals[0]  # outside the handler, so that it keeps its own context

    async def _run_work(self, work: Work) -> Any:
        result = work(self.handle)
        if inspect.isawaitable(result) == self.is_asynchronous:
            result = await result if self.is_asynchronous else result
            return None if hasattr(result, "fetchall") else result  # `lambda cursor: cursor.execute(...)`
        if inspect.iscoroutine(result):
            result.close()
        kind = type(self.handle)
        name = f"{kind.__module__.partition('.')[0]}.{kind.__name__}"
        if self.is_asynchronous:
            raise InvalidUsage(
                f"{name} is asynchronous: define the work with `async def`, and await its statements"
            )
        raise InvalidUsage(
            f"{name} is not asynchronous: define the work with `def`, or use an asynchronous driver"
        )


@contextmanager
def cleaning_up() -> Iterator[None]:
    """Guard a rollback or reset of a connection, even in a task that anyio has cancelled.

    A failure means that the connection is lost. The error is suppressed so that it does not hide the outcome.
    """
    with suppress(Exception), shielded():
        yield


@asynccontextmanager
async def followed_by(cleanup: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Run `cleanup` after a block. If both fail, as on a lost connection, raise the block's error."""
    try:
        yield
    except BaseException:
        with cleaning_up():
            await cleanup()
        raise
    await cleanup()


def run_after_commit(what: str, callback: Callable[[], object]) -> None:
    """Run a framework callback. Errors are only logged, so that committed work does not appear to fail."""
    try:
        callback()
    except Exception:
        logger.exception("%s failed. The work is committed and is reported as successful", what)


def bind(paramstyle: str, sql: str, values: Sequence[Any]) -> tuple[str, Sequence[Any] | Mapping[str, Any]]:
    """Convert `sql`, which has a `?` for each value, and the values to a driver's parameter style."""
    marker = _MARKERS[paramstyle]
    first, *others = sql.split("?")
    bound = first + "".join(marker.format(number) + part for number, part in enumerate(others, 1))
    if paramstyle in ("named", "pyformat"):
        return bound, {f"p{number}": value for number, value in enumerate(values, 1)}
    return bound, values
