"""Opens the database argument that a service passes, and wraps it in the adapter for its driver."""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
)
from functools import partial
from importlib import import_module
from typing import Any, Final, Protocol

from ..io import run
from ..values import signature_of
from .base import Database, InvalidUsage, followed_by
from .drivers import completed

type Source = Any
"""A function that opens a connection, such as `lambda: sqlite3.connect("shop.db")` or a sessionmaker; an
engine; a pool; or Django's `connection`. An open connection also works if only one thread uses it."""


class _AsyncEngine(Protocol):
    @property
    def sync_engine(self) -> Any: ...


class _AsyncSession(Protocol):
    @property
    def sync_session(self) -> Any: ...


class _AsyncPool(Protocol):
    def acquire(self) -> Any: ...


class _AsyncpgConnection(Protocol):
    def fetchval(self, query: str) -> Awaitable[Any]: ...


type AsyncSource = (
    _AsyncEngine
    | _AsyncSession
    | _AsyncPool
    | _AsyncpgConnection
    | AbstractAsyncContextManager[Any]  # psycopg's asynchronous connections, cursors and pools
    | Callable[[], Awaitable[Any] | _AsyncSession | AbstractAsyncContextManager[Any] | AsyncIterator[Any]]
)
"""An asynchronous `Source`. Functions that receive one return a coroutine."""

SUPPORTED: Final = (
    "a function that opens a connection, such as `lambda: sqlite3.connect(path)` or"
    " `lambda: psycopg.connect(url)`; a SQLAlchemy engine or sessionmaker; a psycopg or asyncpg"
    " pool; or Django's `connection`"
)

_CURSOR_OWNERS: Final = ("db", "_c", "connection", "_connection")
"""The attribute that holds a cursor's connection in Django, pg8000, most drivers and MySQL Connector."""


def check_source(source: Source) -> None:
    """Raise InvalidUsage unless `source` can give each concurrent request its own connection."""
    database = _recognize(source)
    if database is not None:
        if not database.is_thread_local:
            raise InvalidUsage(
                f"each request needs its own connection, but this one would be shared. Pass {SUPPORTED}"
            )
        return
    parameters = signature_of(_opener(source)).parameters.values()
    if any(
        param.default is param.empty and param.kind not in (param.VAR_POSITIONAL, param.VAR_KEYWORD)
        for param in parameters
    ):
        raise InvalidUsage(f"the database source must be callable without arguments. Pass {SUPPORTED}")


def use[Result](source: Source, body: Callable[[Database], Coroutine[Any, Any, Result]]) -> Any:
    """Run `body` on a connection from `source`. Return its result, or a coroutine for an async source.

    The connection is closed afterwards, unless it was open already.
    """
    opening, is_asynchronous = open_database(source)

    async def do() -> Result:
        async with opening as database:
            return await body(database)

    return do() if is_asynchronous else run(do())


def open_database(source: Source) -> tuple[AbstractAsyncContextManager[Database], bool]:
    """Return an async context manager that yields a `Database`, and whether it is asynchronous.

    For a synchronous database, the context manager never suspends. It closes the connection on exit unless
    the connection was already open.
    """
    database = _recognize(source)
    if database is not None:
        return _release_on_exit(database), database.is_asynchronous
    opener = _opener(source)
    opened = opener()
    return _open_adapter(opened, opener), inspect.isawaitable(opened) or hasattr(opened, "__aenter__")


def join[Result](handle: Any, body: Callable[[Database], Coroutine[Any, Any, Result]]) -> Any:
    """Run `body` in the transaction that the caller has open on a connection, cursor or session.

    Returns its result, or a coroutine if the handle is asynchronous.
    """
    if _is_scoped_session(handle):
        handle = handle()
    database = _recognize(handle)
    if database is None:  # a Django or driver cursor
        owners = (getattr(handle, name, None) for name in _CURSOR_OWNERS)
        database = _recognize(next((owner for owner in owners if owner is not None), None))
    if database is None:
        raise InvalidUsage(
            f"{type(handle).__name__} has no open transaction. Pass the connection, cursor or session"
            " that you use to write your data"
        )

    async def joined(database: Database) -> Result:
        try:
            await database.join()
            return await body(database)
        finally:
            database.close()

    return joined(database) if database.is_asynchronous else run(joined(database))


@asynccontextmanager
async def _release_on_exit(database: Database) -> AsyncIterator[Database]:
    try:
        yield database
    finally:
        await database.release()


@asynccontextmanager
async def _open_adapter(opened: Any, opener: Callable[[], Any]) -> AsyncIterator[Database]:
    """Yield the adapter for the result of `opener`, set up so that it can replace its connection."""
    async with AsyncExitStack() as current:

        async def reopen() -> Any:
            await current.aclose()  # first, since a pool may have no other connection
            return await current.enter_async_context(_manage_connection(opener()))

        connection = await current.enter_async_context(_manage_connection(opened))
        database = _require_adapter(connection)
        database.reopen = reopen
        database.disconnects |= connection is opened and not database.is_asynchronous
        async with _release_on_exit(database):
            yield database


@asynccontextmanager
async def _manage_connection(opened: Any) -> AsyncIterator[Any]:
    """Yield the connection from a source's return value, then close or release it."""
    if hasattr(opened, "__aenter__"):
        async with opened as connection:
            yield connection
    elif inspect.isawaitable(opened):  # asyncpg.connect()
        connection = await opened
        async with followed_by(lambda: completed(connection.close())):
            yield connection
    elif getattr(_recognize(opened), "is_thread_local", False):
        yield opened  # `lambda: connections["billing"]` opens nothing, and Django's models keep using it
    elif _recognize(opened) is None and hasattr(opened, "__enter__"):  # psycopg's `pool.connection`
        with opened as connection:
            yield connection
    else:
        async with followed_by(lambda: completed(opened.close())):
            yield opened


def _opener(source: Source) -> Callable[[], Any]:
    """Return a function that returns a connection, or a context manager or awaitable that yields one."""
    if inspect.isgeneratorfunction(source):  # a FastAPI-style dependency such as `get_session`
        return contextmanager(source)
    if inspect.isasyncgenfunction(source):
        return asynccontextmanager(source)
    if _is_scoped_session(source):
        return partial(_borrow_async if inspect.iscoroutinefunction(source.close) else _borrow, source)
    if hasattr(source, "getconn") and hasattr(source, "connection"):  # a psycopg pool
        source = source.connection
    openers = (source, getattr(source, "connect", None), getattr(source, "acquire", None))
    opener: Callable[[], Any] | None = next(filter(callable, openers), None)
    if opener is not None:
        return opener
    raise InvalidUsage(f"{type(source).__name__} is not a database. Pass {SUPPORTED}")


def _is_scoped_session(source: Source) -> bool:
    """Return whether this is SQLAlchemy's session registry, such as `db.session` in Flask-SQLAlchemy."""
    return hasattr(source, "registry") and hasattr(source, "session_factory")


@contextmanager
def _borrow(registry: Any) -> Iterator[Any]:
    """Yield the session shared with the caller. If its open transaction was rejected, it stays open."""
    session = registry()
    try:
        yield session
    finally:
        if not session.in_transaction():
            session.close()


@asynccontextmanager
async def _borrow_async(registry: Any) -> AsyncIterator[Any]:
    session = registry()
    try:
        yield session
    finally:
        if not session.in_transaction():
            await session.close()


def _require_adapter(connection: Any) -> Database:
    database = _recognize(connection)
    if database is None:
        raise InvalidUsage(
            f"{type(connection).__name__} is not a connection that a barrier can use. Pass {SUPPORTED}"
        )
    return database


def _recognize(connection: Any) -> Database | None:
    """Return the adapter for an open connection, or None if `connection` is something else."""
    for kind in type(connection).__mro__:
        library = kind.__module__.partition(".")[0]
        if library in ("asyncpg", "django", "psycopg", "sqlalchemy"):  # import only the adapters in use
            adapter: Database | None = import_module(f".{library}", __package__).recognize(connection)
            return adapter
    recognized: Database | None = import_module(".dbapi", __package__).recognize(connection)
    return recognized
