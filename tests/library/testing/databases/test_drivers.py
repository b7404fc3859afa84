"""Crash tests of workflows that use asynchronous database drivers."""

import asyncio
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import aiosqlite
import asyncpg
import psycopg
import pytest
import sqlalchemy
from psycopg_pool import AsyncConnectionPool
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from quorumlog import Run, Workflows, create_table, testing
from quorumlog.testing.io_loop import shared_loop
from tests.library.databases.drivers import execute
from tests.support.servers import Postgres

TABLES = (
    "CREATE TABLE IF NOT EXISTS crates (apples INTEGER)",
    "DELETE FROM crates",
    "DELETE FROM dtm_barrier",
)


class Shop:
    """A database, and one way to reach it. Tests inspect it with a blocking driver."""

    def __init__(self, way: str, servers: Any, directory: Path) -> None:
        self.way, self.pool, self.engine = way, None, None
        if "sqlite" in way:
            self._file = directory / "shop.db"
            self.engine = create_async_engine(f"sqlite+aiosqlite:///{self._file}")
            sqlalchemy.event.listen(self.engine.sync_engine, "connect", self._without_sync)
        else:
            self._server = servers(Postgres)
            self.address = {"host": str(self._server.directory), "user": "test", "database": "postgres"}
            self.engine = create_async_engine("postgresql+asyncpg://", connect_args=self.address)
        create_table(self._connect)

    def _without_sync(self, connection: Any, _: object = None) -> Any:
        connection.cursor().execute("PRAGMA synchronous = OFF")
        return connection

    def _connect(self) -> Any:
        if "sqlite" in self.way:
            return self._without_sync(sqlite3.connect(self._file))
        return psycopg.connect(self._server.url, options="-c lock_timeout=20s")

    def sql(self, *statements: str) -> Any:
        with closing(self._connect()) as connection:
            cursors = [connection.execute(statement) for statement in statements]
            row = cursors[-1].fetchone() if cursors[-1].description else None
            connection.commit()
            return row

    async def fresh(self) -> None:
        self.sql(*TABLES, "INSERT INTO crates VALUES (10)")
        if self.way == "asyncpg pool in fresh":
            await self.close()
            await self.open_pool()

    async def open_pool(self) -> None:
        if self.pool is None and self.way.startswith("asyncpg"):
            self.pool = await asyncpg.create_pool(**self.address, min_size=1, max_size=2)
        elif self.pool is None:
            self.pool = AsyncConnectionPool(self._server.url, min_size=1, max_size=2, open=False)
            await self.pool.open()

    async def _lazily(self) -> Any:
        await self.open_pool()
        async with self.pool.acquire() if self.way.startswith("asyncpg") else self.pool.connection() as lent:
            yield lent

    @property
    def source(self) -> Any:
        return {
            "asyncpg connect": lambda: asyncpg.connect(**self.address),
            "asyncpg pool in fresh": self.pool,
            "asyncpg lazy pool": self._lazily,
            "asyncpg engine": self.engine,
            "psycopg connect": lambda: psycopg.AsyncConnection.connect(self._server.url),
            "psycopg lazy pool": self._lazily,
            "aiosqlite engine": self.engine,
            "aiosqlite session": async_sessionmaker(self.engine),
        }[self.way]

    def check(self, outcome: testing.Outcome) -> None:
        self.sql("UPDATE crates SET apples = apples")  # no lock is left
        assert self.sql("SELECT apples FROM crates") == (10 if outcome.rolled_back else 7,)

    async def close(self) -> None:
        pool, self.pool = self.pool, None
        if pool is not None:
            await pool.close()
        await self.engine.dispose()


@pytest.fixture
def shop(request: pytest.FixtureRequest, servers: Any, tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(request.param, servers, tmp_path)
    yield shop

    async def close() -> None:
        with shared_loop().calling("close"):
            await shop.close()

    shared_loop().run(close())


def ways(*names: str) -> Any:
    return pytest.mark.parametrize(
        "shop", [pytest.param(name, marks=pytest.mark.slow) for name in names], indirect=True
    )


WAYS = (
    *("asyncpg connect", "asyncpg pool in fresh", "asyncpg lazy pool", "asyncpg engine"),
    *("psycopg connect", "psycopg lazy pool", "aiosqlite engine", "aiosqlite session"),
)


async def take(handle: Any) -> None:
    await execute(handle, "UPDATE crates SET apples = apples - 3")


async def put_back(handle: Any) -> None:
    await execute(handle, "UPDATE crates SET apples = apples + 3")


def nothing() -> None:
    pass


@ways(*WAYS)
def test_a_transaction_takes_effect_once(shop: Shop) -> None:
    async def order(run: Run) -> None:
        await run.transaction(shop.source, take, undo=put_back)
        await run.sleep(365 * 86_400)
        await run.step(nothing)

    assert testing.everywhere(Workflows("shop").workflow(order), fresh=shop.fresh, check=shop.check) > 20


@ways(*WAYS)
def test_a_crash_in_an_open_transaction_releases_its_locks(shop: Shop) -> None:
    interrupted = []

    async def take_slowly(handle: Any) -> None:
        await take(handle)
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            interrupted.append(1)
            raise

    async def meanwhile(run: Run) -> None:
        await run.sleep(60)
        await run.now()  # the worker crashes here, among other places

    async def order(run: Run) -> None:
        await run.gather(lambda run: run.transaction(shop.source, take_slowly, undo=put_back), meanwhile)

    testing.everywhere(Workflows("shop").workflow(order), fresh=shop.fresh, check=shop.check)
    assert interrupted


@ways("asyncpg engine", "aiosqlite engine")
def test_an_engine_serves_several_tests(shop: Shop) -> None:
    async def order(run: Run) -> None:
        await run.transaction(shop.engine, take, undo=put_back)

    async def check(outcome: testing.Outcome) -> None:
        async with shop.engine.connect() as connection:
            apples = (await execute(connection, "SELECT apples FROM crates")).scalar()
        assert apples == (10 if outcome.rolled_back else 7)

    for _ in range(2):
        testing.everywhere(Workflows("shop").workflow(order), fresh=shop.fresh, check=check)


@ways("asyncpg connect")
def test_a_timeout_of_the_driver_expires_in_real_time(shop: Shop) -> None:
    async def query(seconds: float, timeout_s: float) -> bool:
        connection = await asyncpg.connect(**shop.address)
        try:
            await connection.execute("SELECT pg_sleep($1)", seconds, timeout=timeout_s)
        except TimeoutError:
            return False
        finally:
            await connection.close()
        return True

    async def order(run: Run) -> list[bool]:
        return [await run.step(query, 0.01, 600), await run.step(query, 600, 0.01)]

    testing.everywhere(
        Workflows("shop").workflow(order),
        check=lambda outcome: outcome.rolled_back or outcome.result == [True, False],
    )


def test_a_step_that_uses_aiosqlite_and_is_not_idempotent(tmp_path: Path) -> None:
    async def sql(statement: str) -> Any:
        async with aiosqlite.connect(tmp_path / "shop.db", isolation_level=None) as database:
            await database.execute("PRAGMA synchronous = OFF")
            await database.execute("CREATE TABLE IF NOT EXISTS payments (euros INTEGER)")
            return await database.execute_fetchall(statement)

    async def order(run: Run) -> None:
        await run.step(sql, "INSERT INTO payments VALUES (6)")

    async def check(outcome: testing.Outcome) -> None:
        payments = await sql("SELECT euros FROM payments")
        assert len(payments) <= 1, f"{len(payments)} payments"

    with pytest.raises(AssertionError, match="2 payments"):
        testing.everywhere(
            Workflows("shop").workflow(order), fresh=lambda: sql("DELETE FROM payments"), check=check
        )
