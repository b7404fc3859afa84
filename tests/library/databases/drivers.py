"""Every driver of docs/reference/database-support.md, on its databases, alone and under SQLAlchemy."""

import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from quorumlog import Barrier, outbox, reservations
from quorumlog.databases.drivers import completed, set_autocommit
from tests.support.servers import Mariadb, Mysql, Pgbouncer, Postgres
from tests.support.servers.mysql import MysqlWithFilteredLog, MysqlWithoutLog

TAKE = "UPDATE wallet SET euros = euros - 30"
DATABASE = "drivers"
"""These tests have their own database in each server."""
EVERY_LAYER = "alone engine session"

_created: set[tuple[Path, str]] = set()


class Driver(NamedTuple):
    module: str
    dialect: str
    is_async: bool = False
    works_alone: bool = True


POSTGRES = {
    "psycopg": Driver("psycopg", "postgresql+psycopg"),
    "psycopg-async": Driver("psycopg", "postgresql+psycopg", is_async=True),
    "asyncpg": Driver("asyncpg", "postgresql+asyncpg", is_async=True),
    "psycopg2": Driver("psycopg2", "postgresql+psycopg2"),
    "pg8000": Driver("pg8000", "postgresql+pg8000"),
}
MYSQL = {
    "pymysql": Driver("pymysql", "mysql+pymysql"),
    "mysqlclient": Driver("MySQLdb", "mysql+mysqldb"),
    "connector": Driver("mysql.connector", "mysql+mysqlconnector"),
    "aiomysql": Driver("aiomysql", "mysql+aiomysql", is_async=True, works_alone=False),
}
SQLITE = {
    "sqlite3": Driver("sqlite3", "sqlite"),
    "aiosqlite": Driver("aiosqlite", "sqlite+aiosqlite", is_async=True, works_alone=False),
}
DATABASES: dict[str, tuple[Any, dict[str, Driver]]] = {
    "sqlite": (None, SQLITE),
    "postgres": (Postgres, POSTGRES),
    "pgbouncer": (Pgbouncer, POSTGRES),
    "mariadb": (Mariadb, MYSQL),
    "mysql": (Mysql, MYSQL),
    "mysql-no-log": (MysqlWithoutLog, MYSQL),
    "mysql-filtered": (MysqlWithFilteredLog, MYSQL),
}
QUICK = {
    "sqlite sqlite3 alone",
    "postgres psycopg-async alone",
    "mariadb pymysql alone",
}


def ways(*databases: str, layers: str = "alone session", drivers: str = "") -> Any:
    """Return a decorator that gives a test the fixture `way` for each of these combinations."""
    names = [
        f"{database} {name} {layer}"
        for database in databases or ("sqlite", "postgres", "mariadb", "mysql")
        for name, driver in DATABASES[database][1].items()
        for layer in layers.split()
        if (driver.works_alone or layer != "alone") and (not drivers or name in drivers.split())
    ]
    parameters = [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in names]
    return pytest.mark.parametrize("way", parameters, indirect=True)


def execute(handle: Any, sql: str) -> Any:
    """Run a statement on any connection, cursor or session. If that is asynchronous, await the result."""
    if type(handle).__module__.startswith("sqlalchemy"):
        return handle.execute(sqlalchemy.text(sql))
    if hasattr(handle, "fetchall") or hasattr(handle, "fetch"):
        return handle.execute(sql)
    cursor = handle.cursor()
    result = cursor.execute(sql)
    if cursor.description:
        cursor.fetchall()
    return result


class Way:
    """One way to reach a database, which has the library's tables and a wallet with 100 euros."""

    def __init__(self, name: str, servers: Any, directory: Path) -> None:
        self.database, self.name, self.layer = name.split()
        kind, drivers = DATABASES[self.database]
        self.driver = drivers[self.name]
        self.is_postgres, self.is_mysql = drivers is POSTGRES, drivers is MYSQL
        self.module = pytest.importorskip(self.driver.module)
        self.server = kind and servers(kind)
        self._file = directory / "shop.db"
        self._engines: list[Any] = []
        self.use_database(DATABASE)

    def use_database(self, name: str, options: str = "") -> None:
        """Create this database unless it exists, empty its tables, and use it from now on."""
        self._name = name
        if self.server is None or (self.server.directory, name) not in _created:
            self._create(options)
        self.sql(
            *(f"DELETE FROM {table}" for table in ("wallet", "dtm_barrier", "quorumlog_outbox")),  # noqa: S608
            "DELETE FROM quorumlog_reservations",
            "INSERT INTO wallet VALUES ('ann', 100)",
        )

    def _create(self, options: str) -> None:
        if self.server is not None:
            _created.add((self.server.directory, self._name))
            with closing(self.server.connect()) as connection:
                set_autocommit(connection, True)
                connection.cursor().execute(f"CREATE DATABASE {self._name} {options}")
        outbox.create_table(self._connect_directly)
        reservations.create_table(self._connect_directly)
        self.sql("CREATE TABLE wallet (owner VARCHAR(20) PRIMARY KEY, euros INTEGER)")

    def _connect_directly(self) -> Any:
        if self.is_postgres:
            host = str(getattr(self.server, "behind", self.server).directory)
            return pytest.importorskip("psycopg").connect(host=host, user="test", dbname=self._name)
        if self.is_mysql:
            connection = self.server.connect()
            connection.select_db(self._name)
            return connection
        connection = sqlite3.connect(self._file)
        connection.execute("PRAGMA synchronous = OFF")
        return connection

    def sql(self, *statements: str) -> list[tuple[Any, ...]]:
        """Commit statements on another connection, and return the rows of the last."""
        with closing(self._connect_directly()) as connection:
            cursor = connection.cursor()
            for statement in statements:
                cursor.execute(statement)
            rows = list(cursor.fetchall()) if cursor.description else []
            connection.commit()
            return rows

    def euros(self, table: str = "wallet") -> int:
        return int(self.sql(f"SELECT sum(euros) FROM {table}")[0][0])  # noqa: S608

    def count(self, table: str) -> int:
        return int(self.sql(f"SELECT count(*) FROM {table}")[0][0])  # noqa: S608

    def address(self) -> dict[str, Any]:
        """Return the arguments of the driver's `connect`."""
        if self.is_mysql:
            database = "db" if self.name == "aiomysql" else "database"
            options = {"ssl_disabled": True} if self.name in ("pymysql", "connector") else {}
            return {"unix_socket": self.server.socket, "user": "root", database: self._name, **options}
        if self.name == "pg8000":
            options = {"ssl_context": False}  # loading certificates takes longer than a test
            return {"unix_sock": self.server.socket, "user": "test", "database": self._name, **options}
        if self.is_postgres:
            database = "database" if self.name == "asyncpg" else "dbname"
            return {"host": str(self.server.directory), "user": "test", database: self._name}
        return {"database": str(self._file)}

    def connect(self, **options: Any) -> Any:
        """Open a connection of the driver. If that is asynchronous, await the result."""
        opener = self.module.AsyncConnection if self.name == "psycopg-async" else self.module
        return opener.connect(**self.address() | options)

    def engine(self, connect_args: dict[str, Any] | None = None, **options: Any) -> Any:
        create = create_async_engine if self.driver.is_async else sqlalchemy.create_engine
        if self.server is None:
            url, address = f"{self.driver.dialect}:///{self._file}", {}
        else:
            url, address = f"{self.driver.dialect}://", self.address()
        self._engines.append(create(url, connect_args=address | (connect_args or {}), **options))
        return self._engines[-1]

    def borrow(self, engine: Any) -> Any:
        """Return a new session or connection of the engine, as a context manager."""
        if self.layer == "engine":
            return engine.connect()
        return AsyncSession(engine) if self.driver.is_async else Session(engine)

    def source(self, *statements: str, **options: Any) -> Any:
        """Return a source that runs the statements on each connection, and does not commit them."""
        engine = None if self.layer == "alone" else self.engine(options)

        def connect() -> Any:
            connection = self.connect(**options)
            for statement in statements:
                execute(connection, statement)
            return connection

        async def connect_later() -> Any:
            connection = await self.connect(**options)
            for statement in ("BEGIN",) * (self.name == "asyncpg" and bool(statements)) + statements:
                await execute(connection, statement)
            return connection

        def dependency() -> Iterator[Any]:
            with self.borrow(engine) as handle:
                for statement in statements:
                    execute(handle, statement)
                yield handle

        async def async_dependency() -> AsyncIterator[Any]:
            async with self.borrow(engine) as handle:
                for statement in statements:
                    await execute(handle, statement)
                yield handle

        if engine is None:
            return connect_later if self.driver.is_async else connect
        return async_dependency if self.driver.is_async else dependency

    @asynccontextmanager
    async def opened(self, engine: Any = None, **options: Any) -> AsyncIterator[Any]:
        """Yield an open connection or session."""
        if self.layer == "alone":
            handle = await completed(self.connect(**options))
        else:
            handle = await completed(self.borrow(engine or self.engine(options)))
        try:
            yield handle
        finally:
            await completed(handle.close())

    def work(self, *steps: str | Callable[[Any], Any], answer: Any = "done") -> Callable[[Any], Any]:
        """Return work that runs each statement or function, and is asynchronous if the driver is."""

        def take(step: Any, handle: Any) -> Any:
            return execute(handle, step) if isinstance(step, str) else step(handle)

        def work(handle: Any) -> Any:
            for step in steps:
                take(step, handle)
            return answer

        async def async_work(handle: Any) -> Any:
            for step in steps:
                await completed(take(step, handle))
            return answer

        return async_work if self.driver.is_async else work

    async def call(self, source: Any, *steps: Any, gid: str = "g", op: str = "action", **answer: Any) -> Any:
        """Run the steps behind a barrier. By default, they take 30 euros."""
        work = self.work(*steps or [TAKE], **answer)
        return await completed(Barrier(gid, "saga", "01", op).call(source, work))

    def conflict_once(self) -> Callable[[Any], Any]:
        """Return a step that the database ends with a conflict the first time."""
        failing = "DO $$ BEGIN RAISE serialization_failure; END $$"
        if self.is_mysql:
            failing = "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213"
        statements = iter([failing])
        return lambda handle: execute(handle, next(statements, TAKE.replace("30", "0")))

    async def close(self) -> None:
        for engine in self._engines:
            await completed(engine.dispose())
