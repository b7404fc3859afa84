"""A service with one account in a database server, and the drivers through which it can reach that."""

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from typing import Any

import asyncpg
import psycopg
import pytest
import sqlalchemy
from django.conf import settings as django_settings
from django.db import connections
from django.utils.connection import ConnectionProxy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from quorumlog import Refused, answer_call, create_table
from tests.library.web import set_up_django
from tests.support.servers import Mariadb, Mysql, Pgbouncer, Postgres, Server

TAKE = "UPDATE account SET balance = balance - 30"
GID = "g'%s:?"
"""Its characters have a meaning in SQL, or in one of the drivers."""

_aliases = count()


def sql(text: str) -> Callable[[Any], Any]:
    """Return a function that runs a statement with whatever handle a database gives."""

    def run(handle: Any) -> Any:
        return handle.execute(text if hasattr(handle, "fetch") or hasattr(handle, "fetchall") else words)

    words = sqlalchemy.text(text)
    return run


def query_of(op: str, gid: str = GID, kind: str = "xa") -> dict[str, str]:
    return {"gid": gid, "trans_type": kind, "branch_id": "01", "op": op, "phase2_url": "http://a/"}


# These functions make sources. On MySQL and MariaDB, `login` may have `user`, `password` and `database`.


def mysql_driver(module: str, server: Server, **login: str) -> Callable[[], Any]:
    options = {"unix_socket": server.socket, "user": "root", "database": "shop"} | login
    unencrypted = {"ssl_disabled": True} if module in ("pymysql", "mysql.connector") else {}
    return partial(pytest.importorskip(module).connect, **options, **unencrypted)


def mysql_url(driver: str, server: Server, **login: str) -> sqlalchemy.URL:
    pytest.importorskip({"mysqldb": "MySQLdb"}.get(driver, driver))
    user, password, database = login.get("user", "root"), login.get("password"), login.get("database", "shop")
    query = {"unix_socket": server.socket} | ({"ssl_disabled": "true"} if driver == "pymysql" else {})
    return sqlalchemy.URL.create(f"mysql+{driver}", user, password, database=database, query=query)


def engine(server: Server, driver: str = "pymysql", **login: str) -> Any:
    if isinstance(server, Postgres):
        return sqlalchemy.create_engine("postgresql+psycopg://", creator=server.connect)
    return sqlalchemy.create_engine(mysql_url(driver, server, **login))


def async_engine(server: Server, **login: str) -> Any:
    if isinstance(server, Postgres):
        return create_async_engine(
            "postgresql+asyncpg://", async_creator=partial(asyncpg.connect, server.url)
        )
    return create_async_engine(mysql_url("aiomysql", server, **login))


def django(server: Server, **login: str) -> Any:
    """Add a database to Django's settings, and return what `django.db.connection` is for the default one."""
    if isinstance(server, Postgres):
        backend, place = "postgresql", {"HOST": str(server.directory), "USER": "test", "NAME": "postgres"}
    else:
        pytest.importorskip("MySQLdb")
        backend, place = "mysql", {"HOST": server.socket, "USER": "root", "NAME": "shop", "OPTIONS": login}
    if not django_settings.configured:
        with ThreadPoolExecutor(1) as thread:  # it refuses to run on an event loop
            thread.submit(set_up_django).result()
    alias, settings = f"shop{next(_aliases)}", {"ENGINE": f"django.db.backends.{backend}", **place}
    connections.settings[alias] = connections.configure_settings({"default": settings})["default"]
    return ConnectionProxy(connections, alias)


_MYSQL_DRIVERS: dict[str, Callable[..., Any]] = {
    "pymysql": partial(mysql_driver, "pymysql"),
    "mysqlclient": partial(mysql_driver, "MySQLdb"),
    "connector": partial(mysql_driver, "mysql.connector"),
    "engine": engine,
    "session": lambda server, **login: sessionmaker(engine(server, **login)),
    "mysqlclient engine": partial(engine, driver="mysqldb"),
    "async session": lambda server, **login: async_sessionmaker(async_engine(server, **login)),
    "django": django,
}
QUICK_SOURCES: dict[str, tuple[type[Server], Callable[..., Any]]] = {
    "psycopg": (Postgres, lambda server: server.connect),
    "asyncpg": (Postgres, lambda server: partial(asyncpg.connect, server.url)),
    "postgres engine": (Postgres, engine),
    "postgres session": (Postgres, lambda server: sessionmaker(engine(server))),
    "postgres async engine": (Postgres, async_engine),
    "postgres async session": (Postgres, lambda server: async_sessionmaker(async_engine(server))),
    "pymysql": (Mariadb, lambda server: server.connect),
    "mariadb engine": (Mariadb, engine),
    "mariadb session": (Mariadb, lambda server: sessionmaker(engine(server))),
}
MYSQL_SOURCES = {f"mysql {name}": (Mysql, open_source) for name, open_source in _MYSQL_DRIVERS.items()}
SOURCES = {
    **QUICK_SOURCES,
    **MYSQL_SOURCES,
    "postgres async psycopg": (Postgres, lambda server: partial(psycopg.AsyncConnection.connect, server.url)),
    "postgres django": (Postgres, django),
    "mariadb mysqlclient": (Mariadb, _MYSQL_DRIVERS["mysqlclient"]),
    "mariadb async session": (Mariadb, _MYSQL_DRIVERS["async session"]),
    "mariadb django": (Mariadb, django),
    "pgbouncer psycopg": (Pgbouncer, lambda server: server.connect),
    "pgbouncer asyncpg": (
        Pgbouncer,
        lambda server: partial(asyncpg.connect, server.url, statement_cache_size=0),
    ),
    "pgbouncer session": (Pgbouncer, lambda server: sessionmaker(engine(server))),
    "pgbouncer django": (Pgbouncer, django),
}
"""For each name, the kind of server and the function that makes the source. The name says if it is async."""

SLOW_MYSQL = pytest.param(Mysql, marks=pytest.mark.slow)


def sources(*names: str) -> list[Any]:
    """Return names of SOURCES as parameters, marked as slow where they are."""
    return [pytest.param(name, marks=() if name in QUICK_SOURCES else pytest.mark.slow) for name in names]


async def close(source: Any) -> None:
    """Close the pool of an engine or of sessions, or remove a database from Django's settings."""
    if isinstance(source, ConnectionProxy):
        del connections.settings[source.alias]
        return
    pool = getattr(source, "kw", {"bind": source})["bind"]
    closing = getattr(pool, "dispose", lambda: None)()
    if closing is not None:
        await closing


class Shop:
    """A service with an account of 100 euros."""

    def __init__(self, name: str, server: Server, source: Any) -> None:
        self.name = name
        self.server = server
        self.source = source
        self.body = ""
        """That of the last answer."""
        create_table(server.connect)
        server.execute("CREATE TABLE IF NOT EXISTS account (balance INTEGER NOT NULL)")
        for table in ("account", "dtm_barrier"):
            server.execute(f"DELETE FROM {table}")  # noqa: S608
        server.execute("INSERT INTO account VALUES (100)")

    async def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function with the source, as a request does, and await the result if necessary."""

        def request() -> Any:
            try:
                return function(self.source, *arguments)
            finally:
                if isinstance(self.source, ConnectionProxy):
                    self.source.close()

        result = await asyncio.to_thread(request)
        return await result if inspect.isawaitable(result) else result

    async def call(
        self,
        op: str,
        work: Callable[[Any], Any] = sql(TAKE),  # noqa: B008
        gid: str = GID,
        kind: str = "xa",
    ) -> int:
        """Make a call as the initiator or the coordinator does, and return the status of the answer."""
        response = await self.run(
            answer_call, lambda handle, payload: work(handle), query_of(op, gid, kind), b""
        )
        self.body = response.body
        return int(response.status)

    def work(self, *steps: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return work that calls each step with the handle. It is asynchronous if the source is."""

        def work(handle: Any) -> None:
            for step in steps:
                step(handle)

        async def async_work(handle: Any) -> None:
            for step in steps:
                await step(handle)

        return async_work if "async" in self.name else work

    async def is_waiting(self) -> None:
        """Return once a statement waits for a lock."""
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        if not isinstance(self.server, Postgres):
            waiting = "SELECT 1 FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'"
        while not self.server.execute(waiting):  # noqa: ASYNC110 - the server tells nobody
            await asyncio.sleep(0.2)  # InnoDB's table changes only if nobody looks for 0.1 s

    def balance(self) -> int:
        [[balance]] = self.server.execute("SELECT balance FROM account")
        return int(balance)


def refuse(handle: Any) -> None:
    raise Refused("sold out")
