"""Each driver runs everything, notices autocommit, and never reports a failed transaction as committed."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg.rows import dict_row
from psycopg_pool import AsyncConnectionPool, ConnectionPool

from quorumlog import Barrier, Run, Workflows, outbox
from quorumlog._protocol.answers import CONFLICT
from quorumlog.databases import Database, transact, use
from quorumlog.databases.drivers import completed
from tests.library.databases.drivers import EVERY_LAYER, TAKE, Way, execute, ways
from tests.library.databases.everything import use_everything


@pytest.mark.sampled(cases=1)
@ways(layers=EVERY_LAYER)
async def test_every_driver(way: Way) -> None:
    await use_everything(way, way.source())


@pytest.mark.parametrize(("first", "second"), [("confirm", "cancel"), ("cancel", "confirm")])
@ways(layers="alone", drivers="sqlite3 psycopg pymysql")
def test_of_a_confirm_and_a_cancel_that_race_only_one_runs(way: Way, first: str, second: str) -> None:
    has_read, worked = threading.Event(), []

    class Late(Barrier):
        async def _select_rows(self, database: Database) -> Any:
            rows = await super()._select_rows(database)
            has_read.set()
            return rows

    def work(cursor: Any) -> None:
        worked.append(threads.submit(Late("g", "tcc", "01", second).call, way.connect, worked.append))
        assert way.database == "sqlite" or has_read.wait(60)  # SQLite's write lock keeps it from reading

    Barrier("g", "tcc", "01", "try").call(way.connect, lambda cursor: None)
    with ThreadPoolExecutor(1) as threads:
        Barrier("g", "tcc", "01", first).call(way.connect, work)
    [late] = worked
    assert str(late.exception()) == f"{CONFLICT}: {second} after {first}"


@ways("postgres", layers="alone", drivers="psycopg psycopg-async")
async def test_pools_of_psycopg(way: Way) -> None:
    kind = AsyncConnectionPool if way.driver.is_async else ConnectionPool
    pool = kind(kwargs=way.address(), min_size=1, open=False)
    await completed(pool.open())
    try:
        await use_everything(way, pool)
        assert await way.call(pool.connection, gid="lent") == "done"
    finally:
        await completed(pool.close())
    assert way.euros() == 40


@pytest.mark.sampled(cases=1)
@ways("postgres", "mariadb", "sqlite", layers="alone")
async def test_rows_of_any_shape(way: Way) -> None:
    def connect_sqlite() -> Any:
        connection = way.connect()
        connection.row_factory, connection.text_factory = lambda cursor, row: row[0], bytes.upper
        return connection

    shapes = {
        "psycopg": lambda: {"row_factory": dict_row, "cursor_factory": psycopg.RawCursor},
        "psycopg-async": lambda: {"row_factory": psycopg.rows.scalar_row},
        "psycopg2": lambda: {"cursor_factory": pytest.importorskip("psycopg2.extras").RealDictCursor},
        "pymysql": lambda: {"cursorclass": way.module.cursors.DictCursor, "use_unicode": False},
        "mysqlclient": lambda: {"cursorclass": pytest.importorskip("MySQLdb.cursors").DictCursor},
        "connector": lambda: {"use_unicode": False},
    }
    source = connect_sqlite if way.name == "sqlite3" else way.source(**shapes.get(way.name, dict)())
    await use_everything(way, source)


@ways("mariadb", "mysql", layers="alone")
async def test_sql_modes(way: Way) -> None:
    await use_everything(way, way.source(init_command="SET sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES'"))


@ways("mariadb", layers="alone", drivers="connector")
async def test_a_message_through_a_cursor_that_hides_its_connection(way: Way) -> None:
    async with way.opened() as connection:
        outbox.add(connection.cursor(dictionary=True), "http://a/")
        connection.commit()
    assert way.count("quorumlog_outbox") == 1


# --- pgbouncer ----------------------------------------------------------------------------------------------


def options_for_pgbouncer(way: Way) -> dict[str, Any]:
    """Return what docs/reference/database-support.md asks for."""
    if way.name != "asyncpg":
        return {}
    if way.layer == "alone":
        return {"statement_cache_size": 0}
    return {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: f"s{uuid4().hex}",
    }


@ways("pgbouncer", drivers="psycopg psycopg-async asyncpg psycopg2")
async def test_through_pgbouncer(way: Way, url: str) -> None:
    source = way.source(**options_for_pgbouncer(way))
    await use_everything(way, source)
    flows = Workflows(f"shop-{uuid4().hex}", url)

    @flows.workflow
    async def pay(run: Run) -> None:
        await run.transaction(source, way.work(TAKE))

    async with flows:
        await pay.run(uuid4().hex)
    assert way.euros() == 40


@ways("postgres", drivers="psycopg psycopg-async")
async def test_psycopg_prepares_only_the_statements_of_the_service(way: Way) -> None:
    async with way.opened(prepare_threshold=0) as handle:
        await way.call(handle, TAKE, partial(outbox.add, url="http://a/"))
        listing = "INSERT INTO wallet SELECT left(statement, 20), 0 FROM pg_prepared_statements"
        await completed(execute(handle, listing + " WHERE statement !~ '^(INSERT INTO wallet|BEGIN|COMMIT)'"))
        await completed(handle.commit())
    assert way.sql("SELECT owner FROM wallet WHERE euros = 0") == [(TAKE[:20],)]


# --- autocommit ---------------------------------------------------------------------------------------------


async def assert_refused(way: Way, handle: Any) -> None:
    with pytest.raises(ValueError, match="autocommit mode"):
        await completed(outbox.add(handle, "http://a/"))
    if way.layer != "alone":
        await completed(handle.rollback())
    if way.database == "sqlite" or (way.name, way.layer) == ("asyncpg", "alone"):  # the barrier sends BEGIN
        with pytest.raises(ZeroDivisionError):
            await way.call(handle, TAKE, lambda handle: 1 / 0)
    else:
        with pytest.raises(ValueError, match="autocommit mode"):
            await way.call(handle)
    assert (way.count("quorumlog_outbox"), way.count("dtm_barrier"), way.euros()) == (0, 0, 100)

    await completed(execute(handle, "BEGIN"))
    await completed(outbox.add(handle, "http://a/"))
    assert way.count("quorumlog_outbox") == 0
    await completed(execute(handle, "COMMIT"))
    assert way.count("quorumlog_outbox") == 1


@ways(layers="alone")
async def test_autocommit_of_a_driver(way: Way) -> None:
    async with way.opened() as connection:
        if way.name == "sqlite3":
            connection.isolation_level = None
        elif way.name in ("pymysql", "mysqlclient"):
            connection.autocommit(True)
        elif way.name == "psycopg-async":
            await connection.set_autocommit(True)
        elif way.name != "asyncpg":
            connection.autocommit = True
        await assert_refused(way, connection)


@ways("sqlite", "postgres", "mariadb", layers="engine session")
async def test_autocommit_under_sqlalchemy(way: Way) -> None:
    engines = [
        way.engine(isolation_level="AUTOCOMMIT"),
        way.engine().execution_options(isolation_level="AUTOCOMMIT"),
    ]
    if way.name not in ("asyncpg", "psycopg2", "pg8000"):  # whose `connect` has no such argument
        engines.append(way.engine({"autocommit": True} if way.server else {"isolation_level": None}))
    for engine in engines:
        way.sql("DELETE FROM quorumlog_outbox")
        async with way.opened(engine) as handle:
            await assert_refused(way, handle)


# --- failed transactions ------------------------------------------------------------------------------------


@ways("postgres")
async def test_work_that_ignores_an_error_is_not_reported_as_done(way: Way) -> None:
    def ignore(handle: Any) -> None:
        with suppress(Exception):
            execute(handle, "SELECT 1 / 0")

    async def ignore_later(handle: Any) -> None:
        await asyncio.gather(execute(handle, "SELECT 1 / 0"), return_exceptions=True)

    async def body(database: Database) -> None:
        await database.execute(TAKE)
        with suppress(Exception):
            await database.select("SELECT 1 / 0")

    source = way.source()
    with pytest.raises(Exception, match="transaction is aborted"):
        await way.call(source, TAKE, ignore_later if way.driver.is_async else ignore)
    if way.name != "asyncpg":
        with pytest.raises(ValueError, match="nothing can be committed"):
            await completed(use(source, lambda database: transact(database, body)))
    assert (way.euros(), way.count("dtm_barrier")) == (100, 0)


@ways("postgres", layers="alone", drivers="psycopg psycopg-async psycopg2 pg8000")
async def test_a_connection_in_a_failed_transaction(way: Way) -> None:
    async with way.opened() as connection:
        with pytest.raises(Exception, match="division by zero"):
            await completed(execute(connection, "SELECT 1 / 0"))
        with pytest.raises(ValueError, match="a statement failed: roll it back first"):
            await way.call(connection)
        with pytest.raises(Exception, match="transaction is aborted"):
            await completed(outbox.add(connection, "http://a/"))
    assert way.euros() == 100
