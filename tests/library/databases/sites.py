"""An empty database of each kind, and every driver's way into it, for the tests of the library's tables."""

import asyncio
import inspect
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from quorumlog import tables
from tests.library.web import set_up_django
from tests.support.servers import Mariadb, Mysql, Pgbouncer, Postgres, Server

SERVERS = {
    "postgresql": Postgres,
    "pgbouncer": Pgbouncer,
    "mariadb": Mariadb,
    "mysql": Mysql,
}
QUICK = ("sqlite", "postgresql", "mariadb")


def kinds(*names: str) -> list[Any]:
    """Return parameters for the fixture `site`, of which some are marked as slow."""
    return [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in names]


class Site:
    """A database without the library's tables."""

    def __init__(self, kind: str, servers: Callable[[type[Server]], Server], directory: Path) -> None:
        self.kind = kind
        self.dialect = "postgresql" if kind == "pgbouncer" else kind
        self.is_mysql = self.dialect in ("mysql", "mariadb")
        self.address: str = str(directory / "shop.db")
        self.user = "root" if self.is_mysql else "test"
        self.database = "shop" if self.is_mysql else "postgres"
        if kind != "sqlite":
            server = servers(SERVERS[kind])
            self.address = server.socket if self.is_mysql else str(server.directory)
        self.clear()

    def clear(self) -> None:
        self.execute(*(f"DROP TABLE IF EXISTS {name}" for name in (*tables.NAMES, "shelf")))

    def move_to_new_database(self, name: str) -> None:
        """Leave the database that other tests share."""
        if self.dialect != "sqlite":
            with closing(self.connect(autocommit=True)) as connection:
                connection.cursor().execute(f"CREATE DATABASE {name}")
            self.database = name

    def add_inexact_types(self) -> None:
        """Give PostgreSQL the type `citext`, and the collation `any_case`, which ignores accents too."""
        if self.dialect == "postgresql":
            options = "provider = icu, locale = 'und-u-ks-level1', deterministic = false"
            self.execute(
                "CREATE EXTENSION IF NOT EXISTS citext",
                f"CREATE COLLATION IF NOT EXISTS any_case ({options})",
            )

    def migrate(self, edit: Callable[[str], str] = str) -> None:
        self.execute(*map(edit, tables.ddl(self.dialect)))

    def connect(self, **options: Any) -> Any:
        """Open a connection with the usual driver."""
        if self.dialect == "sqlite":
            connection = sqlite3.connect(self.address, **{"timeout": 60} | options)
            connection.execute("PRAGMA synchronous = OFF")
            return connection
        if self.is_mysql:
            usual = {
                "unix_socket": self.address,
                "user": self.user,
                "database": self.database,
                "ssl_disabled": True,
            }
            return import_module("pymysql").connect(**usual | options)
        usual = {"host": self.address, "user": self.user, "dbname": self.database}
        return import_module("psycopg").connect(**usual | options)

    def execute(self, *statements: str) -> list[tuple[Any, ...]]:
        """Run statements, commit, and return the rows of the last."""
        with closing(self.connect()) as connection, closing(connection.cursor()) as cursor:
            for statement in statements:
                cursor.execute(statement)
            rows = list(cursor.fetchall()) if cursor.description else []
            connection.commit()
            return rows

    def url(self, driver: str = "") -> str:
        """Return the URL for SQLAlchemy."""
        if self.dialect == "sqlite":
            return f"sqlite+{driver or 'pysqlite'}:///{self.address}?timeout=60"
        if self.is_mysql:
            options = f"unix_socket={self.address}{'' if driver else '&ssl_disabled=true'}"
            return f"{self.dialect}+{driver or 'pymysql'}://{self.user}@/{self.database}?{options}"
        return f"postgresql+{driver or 'psycopg'}://{self.user}@/{self.database}?host={self.address}"

    def django_settings(self) -> dict[str, Any]:
        if self.dialect == "sqlite":
            return {
                "ENGINE": "django.db.backends.sqlite3",
                "NAME": self.address,
                "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"},
            }
        if self.is_mysql:
            pytest.importorskip("MySQLdb")
        backend = "mysql" if self.is_mysql else "postgresql"
        return {
            "ENGINE": f"django.db.backends.{backend}",
            "NAME": self.database,
            "USER": self.user,
            "HOST": self.address,
        }

    def indexes(self, table: str, schema: str | None = None) -> set[str]:
        """Return the names of a table's indexes, without its primary key."""
        engine = sqlalchemy.create_engine(self.url(), poolclass=sqlalchemy.NullPool)
        return {str(index["name"]) for index in sqlalchemy.inspect(engine).get_indexes(table, schema)}

    @contextmanager
    def through(self, driver: str) -> Iterator[Callable[[Callable[[Any], Any]], Any]]:
        """Yield a function that calls a function of the library with this driver's source, in any thread."""
        if driver != "django":
            yield lambda function: _call(self._source(driver), function)
            return
        set_up_django()
        from django.db import connections

        settings = connections.configure_settings({"default": self.django_settings()})["default"]
        connections.settings["site"] = settings

        def call(function: Callable[[Any], Any]) -> Any:
            try:
                return function(connections["site"])
            finally:
                connections["site"].close()
                del connections["site"]

        try:
            yield call
        finally:
            del connections.settings["site"]

    def _source(self, driver: str) -> Any:
        postgres = {"host": self.address, "user": self.user, "database": self.database}
        mysql = {"unix_socket": self.address, "user": self.user, "database": self.database}
        match driver:
            case "usual":
                return lambda: self.connect()
            case "sqlalchemy":
                return sqlalchemy.create_engine(self.url(), poolclass=sqlalchemy.NullPool)
            case "async sqlalchemy":
                name = "aiomysql" if self.is_mysql else "aiosqlite" if self.dialect == "sqlite" else "psycopg"
                pytest.importorskip(name)
                return create_async_engine(self.url(name), poolclass=sqlalchemy.NullPool)
            case "async psycopg":
                return partial(
                    import_module("psycopg").AsyncConnection.connect, self.url().replace("+psycopg", "")
                )
            case "asyncpg":
                cache = {"statement_cache_size": 0} if self.kind == "pgbouncer" else {}
                return partial(import_module(driver).connect, **postgres, **cache)
            case "pg8000.dbapi":
                socket = f"{self.address}/.s.PGSQL.5432"
                return partial(
                    pytest.importorskip(driver).connect, self.user, database=self.database, unix_sock=socket
                )
        return partial(pytest.importorskip(driver).connect, **mysql if self.is_mysql else postgres)


def _call(source: Any, function: Callable[[Any], Any]) -> Any:
    result = function(source)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


_EVERYWHERE = ("usual", "sqlalchemy", "async sqlalchemy", "django")
_POSTGRES = (*_EVERYWHERE, "async psycopg", "asyncpg", "psycopg2", "pg8000.dbapi")
_MYSQL = (*_EVERYWHERE, "MySQLdb", "mysql.connector")
_DRIVERS = {"sqlite": _EVERYWHERE, "postgresql": _POSTGRES, "pgbouncer": _POSTGRES}


def drivers(*names: str) -> list[Any]:
    """Return pairs of parameters for `site` and a driver. Most are marked as slow."""
    return [
        pytest.param(name, driver, marks=() if name in QUICK and driver == "usual" else pytest.mark.slow)
        for name in names
        for driver in _DRIVERS.get(name, _MYSQL)
    ]


@pytest.fixture
def site(request: pytest.FixtureRequest, servers: Callable[[type[Server]], Server], tmp_path: Path):
    site = Site(request.param, servers, tmp_path)
    yield site
    site.clear()
