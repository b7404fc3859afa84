"""A connection keeps its owner's settings and uncommitted work, and gets none of the library's settings."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from functools import partial
from typing import Any

import anyio
import psycopg
import pytest
import sqlalchemy
from psycopg_pool import ConnectionPool
from sqlalchemy.orm import Session, sessionmaker

from quorumlog import Refused, answer_call, answer_check_back, create_table, outbox, outcomes, reservations
from quorumlog.databases.drivers import completed
from quorumlog.reservations import Column
from quorumlog.responses import answer_reservation
from tests.library.databases.drivers import DATABASE, TAKE, Way, execute, ways
from tests.library.databases.shop import query_of, refuse
from tests.library.fake_coordinator import FakeCoordinator
from tests.support.outbox_producer import until
from tests.support.ports import free_port

SESSION = ("SET search_path TO acme", "SET ROLE clerk", "SELECT set_config('app.owner', 'ann', false)")
LOCAL = ("SET LOCAL search_path TO acme", "SET LOCAL ROLE clerk", "SET LOCAL app.owner = 'ann'")
SETTINGS = pytest.mark.parametrize("settings", [SESSION, LOCAL], ids=["SET", "SET LOCAL"])
KEPT = "psycopg psycopg-async psycopg2 pg8000"
"""The drivers of PostgreSQL that begin a transaction by themselves."""


@pytest.fixture
def tenant(way: Way) -> Iterator[None]:
    """The schema `acme`, whose role `clerk` sees only the wallet that `app.owner` names."""
    way.sql(
        "CREATE ROLE clerk",
        "CREATE ROLE service LOGIN NOINHERIT IN ROLE clerk",
        "CREATE SCHEMA acme AUTHORIZATION clerk",
        "CREATE TABLE acme.wallet (owner TEXT PRIMARY KEY, euros INTEGER)",
        "INSERT INTO acme.wallet VALUES ('ann', 100), ('bob', 1000)",
        "GRANT ALL ON acme.wallet TO clerk",
        "ALTER TABLE acme.wallet ENABLE ROW LEVEL SECURITY",
        "CREATE POLICY own ON acme.wallet USING (owner = current_setting('app.owner', true))",
    )
    yield
    for (name,) in way.sql(f"SELECT gid FROM pg_prepared_xacts WHERE database = '{DATABASE}'"):  # noqa: S608
        with psycopg.connect(way.server.url, dbname=DATABASE, autocommit=True) as connection:
            connection.execute(f"ROLLBACK PREPARED '{name}'")
    way.sql("DROP SCHEMA acme CASCADE", "DROP ROLE service, clerk")


async def assert_works_as_the_tenant(way: Way, source: Any, coordinator: FakeCoordinator) -> None:
    """Run everything, with retries. A lost setting fails, or changes a wallet other than Ann's."""
    for create in (outbox.create_table, reservations.create_table):
        await completed(create(source))
    add = partial(outbox.add, url=f"http://127.0.0.1:{free_port()}/nobody")
    assert await way.call(source, TAKE, way.conflict_once(), add) == "done"
    async with outbox.Relay(source, poll_s=0.01):
        await until(lambda: way.count("acme.quorumlog_outbox WHERE failures > 0"))

    column = Column("wallet", key="owner", column="euros", reserved_s=600)
    payload = b'{"key": "ann", "amount": 10, "reservation": "cart"}'
    assert (await completed(answer_reservation(source, column, {"op": "reserve"}, payload))).status == 200
    way.sql("UPDATE acme.quorumlog_reservations SET expires_unix_s = 1")
    assert await completed(reservations.return_expired(source)) == 1

    for decision in ("commit", "rollback"):
        coordinator.transactions[decision] = {"status": "prepared"}
        for op in ("action", decision):
            call = (source, lambda handle, payload: way.work(TAKE)(handle), query_of(op, decision), b"")
            assert (await completed(await asyncio.to_thread(answer_call, *call))).status == 200
    assert (way.euros("acme.wallet"), way.euros(), way.count("dtm_barrier")) == (1040, 100, 0)


# --- settings -----------------------------------------------------------------------------------------------


@pytest.mark.slow
@ways("postgres")
@SETTINGS
@pytest.mark.usefixtures("tenant")
async def test_uncommitted_settings_of_a_source(way: Way, settings: Any, coordinator: Any) -> None:
    await assert_works_as_the_tenant(way, way.source(*settings, user="service"), coordinator)


@ways("postgres", layers="engine session", drivers="psycopg asyncpg")
@pytest.mark.parametrize("event", ["checkout", "begin"])
@pytest.mark.usefixtures("tenant")
async def test_settings_that_a_listener_makes(way: Way, event: str, coordinator: Any) -> None:
    engine = way.engine({"user": "service"})

    def on_checkout(connection: Any, *_: Any) -> None:
        for statement in LOCAL:
            connection.cursor().execute(statement)

    def on_begin(connection: Any) -> None:
        on_checkout(connection.connection)

    listener = on_checkout if event == "checkout" else on_begin
    sqlalchemy.event.listen(getattr(engine, "sync_engine", engine), event, listener)
    await assert_works_as_the_tenant(way, lambda: way.borrow(engine), coordinator)


@ways("postgres", layers="alone", drivers="psycopg")
@pytest.mark.parametrize("name", ["after_begin", "begin block", "configure", "transaction block"])
@pytest.mark.usefixtures("tenant")
async def test_other_places_for_settings(way: Way, name: str, coordinator: Any) -> None:
    def apply(settings: tuple[str, ...], handle: Any) -> Any:
        for statement in settings:
            execute(handle, statement)
        return handle

    def begin_block() -> Iterator[Session]:
        with sessions.begin() as session:
            yield apply(LOCAL, session)

    def transaction_block() -> Iterator[Any]:
        with way.connect(user="service") as connection, connection.transaction():
            yield apply(LOCAL, connection)

    sessions = sessionmaker(way.engine({"user": "service"}))
    if name == "after_begin":
        sqlalchemy.event.listen(sessions, name, lambda session, _, connection: apply(LOCAL, connection))
    login = way.address() | {"user": "service"}
    with ConnectionPool(kwargs=login, min_size=1, configure=lambda new: apply(SESSION, new).commit()) as pool:
        sources = {"after_begin": sessions, "begin block": begin_block, "configure": pool}
        await assert_works_as_the_tenant(way, sources.get(name, transaction_block), coordinator)


@ways("postgres", layers="alone", drivers="asyncpg")
@pytest.mark.usefixtures("tenant")
async def test_a_transaction_block_of_asyncpg(way: Way, coordinator: Any) -> None:
    async def dependency() -> AsyncIterator[Any]:
        async with pool.acquire() as connection, connection.transaction():
            await connection.execute(";".join(LOCAL))
            yield connection

    async with way.module.create_pool(**way.address() | {"user": "service"}, min_size=1, max_size=1) as pool:
        await assert_works_as_the_tenant(way, dependency, coordinator)


@pytest.mark.sampled(cases=1)
@ways("postgres", layers="alone", drivers=KEPT)
@SETTINGS
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "SERIALIZABLE"])
@pytest.mark.usefixtures("tenant")
async def test_uncommitted_settings_of_an_open_connection(way: Way, settings: Any, isolation: str) -> None:
    check = f"SELECT 1 / (current_setting('transaction_isolation') = lower('{isolation}'))::int"
    async with way.opened() as connection:
        for use in (create_table, lambda _: way.call(connection, TAKE, check, way.conflict_once())):
            for statement in (f"SET TRANSACTION ISOLATION LEVEL {isolation}", *settings):
                await completed(execute(connection, statement))
            await completed(use(connection))
    assert (way.euros("acme.wallet"), way.euros(), way.count("dtm_barrier")) == (1070, 100, 0)


@ways("postgres", layers="engine", drivers="psycopg")
@pytest.mark.usefixtures("tenant")
async def test_a_retry_that_cannot_ask_a_source_for_the_settings(way: Way) -> None:
    create_table(way.source(*LOCAL))
    engine = way.engine()
    sqlalchemy.event.listen(engine, "checkout", lambda connection, *_: [*map(connection.execute, LOCAL)])
    with engine.connect() as connection:
        await way.call(connection, TAKE, way.conflict_once())
    with Session(way.engine()) as session:
        for statement in LOCAL:
            execute(session, statement)
        with pytest.raises(ValueError, match="settings cannot be reapplied"):
            await way.call(lambda: session, TAKE, way.conflict_once(), gid="other")
    assert (way.euros("acme.wallet"), way.euros()) == (1070, 100)


@ways("postgres", layers="alone", drivers=KEPT)
async def test_a_setting_outlives_work_that_fails(way: Way) -> None:
    check = "SELECT 1 / (current_setting('app.{0}') = '{0}')::int"
    async with way.opened() as connection:
        await completed(execute(connection, "SET app.kept = 'kept'"))
        with pytest.raises(ZeroDivisionError):
            await way.call(connection, TAKE, lambda handle: 1 / 0)
        await completed(execute(connection, "SET LOCAL app.own = 'own'"))
        await way.call(connection, TAKE, way.conflict_once(), check.format("kept"), check.format("own"))
    assert way.euros() == 70


@pytest.mark.slow
@ways("mariadb", layers="alone engine session")
async def test_variables_of_a_mysql_session(way: Way) -> None:
    source = way.source("SET @price = 30", "SELECT * FROM wallet")
    await way.call(source, "UPDATE wallet SET euros = euros - @price", way.conflict_once())
    assert way.euros() == 70


@pytest.mark.slow
@ways("mariadb", "mysql", drivers="pymysql", layers="alone engine")
@pytest.mark.parametrize("table", ["wallet", "dtm_barrier"])
async def test_a_wait_for_a_metadata_lock_ends(way: Way, table: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.databases.base.LOCK_TIMEOUT_S", 1)
    with closing(way.connect()) as migration:
        execute(migration, f"LOCK TABLES {table} WRITE")
        with pytest.raises(Exception, match="Lock wait timeout"):
            await way.call(way.source(read_timeout=30), TAKE)


@pytest.mark.slow
@ways("mariadb", "mysql", drivers="pymysql", layers="alone")
@pytest.mark.parametrize("op", ["msg", "action", None])
async def test_a_look_at_the_barrier_waits_no_longer(way: Way, op: str | None, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.databases.base.LOCK_TIMEOUT_S", 1)
    source = way.source(read_timeout=10)
    with closing(way.connect()) as migration:
        execute(migration, "LOCK TABLES dtm_barrier WRITE")
        with pytest.raises(Exception, match="Lock wait timeout"):
            answer_check_back(source, query_of(op, kind="msg")) if op else outcomes(source)


@ways("postgres", "mariadb", drivers="psycopg-async asyncpg aiomysql")
@pytest.mark.parametrize("kind", ["saga", "xa"])
async def test_work_that_anyio_cancels_is_rolled_back(way: Way, kind: str, coordinator) -> None:
    async def work(handle: Any, payload: None) -> None:
        await execute(handle, TAKE)
        scope.cancel()
        await asyncio.Event().wait()

    coordinator.transactions["cancelled"] = {"status": "prepared"}
    async with way.opened() as connection:
        with anyio.CancelScope() as scope:
            await answer_call(connection, work, query_of("action", "cancelled", kind), b"")
        assert scope.cancelled_caught
        assert await way.call(connection) == "done"
    assert way.euros() == 70


@ways("postgres", "mariadb", drivers="psycopg psycopg-async psycopg2 asyncpg pymysql mysqlclient aiomysql")
async def test_the_error_that_ends_a_connection_is_raised_and_not_that_of_the_rollback(way: Way) -> None:
    kill = "SELECT pg_terminate_backend(pg_backend_pid())" if way.is_postgres else "KILL CONNECTION_ID()"
    first = []

    def work(handle: Any) -> None:
        try:
            execute(handle, kill)
        except Exception as error:
            first.append(error)
            raise

    async def work_async(handle: Any) -> None:
        try:
            await execute(handle, kill)
        except Exception as error:
            first.append(error)
            raise

    with pytest.raises(Exception) as raised:
        await way.call(way.source(), work_async if way.driver.is_async else work)
    assert [raised.value] == first


@ways("postgres", "mariadb", "mysql", drivers="psycopg asyncpg pymysql mysqlclient aiomysql")
async def test_no_setting_of_the_library_stays(way: Way, coordinator: Any) -> None:
    timeout = "@@innodb_lock_wait_timeout"
    if way.is_postgres:
        timeout = "extract(epoch FROM CAST(current_setting('lock_timeout') AS interval))"
    note = "INSERT INTO wallet VALUES ('{}', " + timeout + ")"  # noqa: S608
    coordinator.transactions["xa"] = {"status": "prepared"}
    engine = None if way.layer == "alone" else way.engine(pool_size=1)
    async with way.opened(engine) as handle:
        await way.call(handle, note.format("during"))
        for step, error in ((refuse, Refused), (lambda handle: 1 / 0, ZeroDivisionError)):
            with pytest.raises(error):
                await way.call(handle, step, gid=error.__name__)
        for op in ("action", "commit"):
            call = (handle, lambda handle, payload: way.work(TAKE)(handle), query_of(op, "xa"), b"")
            assert (await completed(await asyncio.to_thread(answer_call, *call))).status == 200
        await completed(execute(handle, note.format("after")))
        if (way.name, way.layer) != ("asyncpg", "alone"):
            assert way.count("wallet WHERE owner = 'after'") == 0, "autocommit is off again"
            await completed(handle.commit())
    timeouts = dict(way.sql("SELECT owner, euros FROM wallet"))
    assert (timeouts["during"], timeouts["after"]) == (5 - 30, 0 if way.is_postgres else 50)


@ways("postgres", layers="engine", drivers="psycopg asyncpg psycopg2")
async def test_an_xa_decision_keeps_the_isolation_level(way: Way, coordinator: Any) -> None:
    coordinator.transactions["xa"] = {"status": "prepared"}
    async with way.opened() as connection:
        await completed(connection.execution_options(isolation_level="SERIALIZABLE"))
        for op in ("action", "commit"):
            call = (connection, lambda handle, payload: way.work(TAKE)(handle), query_of(op, "xa"), b"")
            await completed(await asyncio.to_thread(answer_call, *call))
        assert (await completed(execute(connection, "SHOW transaction_isolation"))).scalar() == "serializable"


# --- open work ----------------------------------------------------------------------------------------------


@ways("sqlite", "postgres", "mariadb")
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
async def test_uncommitted_writes_are_left_to_their_owner(way: Way, end: str) -> None:
    async with way.opened() as handle:
        if (way.name, way.layer) == ("asyncpg", "alone"):
            await handle.execute("BEGIN")
        await completed(execute(handle, "UPDATE wallet SET euros = 1"))
        with pytest.raises(ValueError, match="has a transaction open"):
            await way.call(handle)
        await completed(execute(handle, end))
    assert (way.euros(), way.count("dtm_barrier")) == (1 if end == "COMMIT" else 100, 0)


@ways()
async def test_a_source_that_leaves_writes_open_is_refused(way: Way) -> None:
    with pytest.raises(ValueError, match="has a transaction open"):
        await way.call(way.source("UPDATE wallet SET euros = 1"))
    assert await way.call(way.source("SELECT * FROM wallet")) == "done"
    assert way.euros() == 70


@ways(layers="alone", drivers=f"{KEPT} sqlite3 pymysql mysqlclient connector")
async def test_a_connection_that_has_only_read(way: Way) -> None:
    """It has also committed a write before, and its snapshot is out of date."""
    async with way.opened() as connection:
        await completed(execute(connection, "UPDATE wallet SET euros = 130"))
        await completed(connection.commit())
        if way.is_postgres:
            await completed(execute(connection, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY"))
        await completed(execute(connection, "SELECT * FROM wallet"))
        await way.call(way.source(), gid="other")
        assert [outcome.gid for outcome in await completed(outcomes(connection))] == ["other"]
        await completed(execute(connection, "SELECT * FROM wallet"))
        assert await way.call(connection) == "done"
    assert way.euros() == 70


@ways("postgres", layers="alone", drivers="psycopg")
async def test_transactions_that_belong_to_the_caller(way: Way) -> None:
    with way.connect() as connection, connection.transaction():
        with pytest.raises(ValueError, match="has a transaction open"):
            await way.call(connection)
        assert connection.info.transaction_status == psycopg.pq.TransactionStatus.INTRANS
    with way.engine().begin() as connection:
        execute(connection, TAKE)
        with pytest.raises(ValueError, match="bound to a connection that has a transaction open"):
            await way.call(sessionmaker(connection))
    assert way.euros() == 70


@ways("sqlite", "postgres", "mariadb", layers="session", drivers="sqlite3 aiosqlite psycopg pymysql")
async def test_what_a_listener_writes_is_part_of_the_transaction(way: Way) -> None:
    engine = way.engine()
    bonus = "UPDATE wallet SET euros = euros + 1"
    target = getattr(engine, "sync_engine", engine)
    sqlalchemy.event.listen(target, "begin", lambda connection: connection.connection.cursor().execute(bonus))
    await way.call(lambda: way.borrow(engine))
    assert way.euros() == 71


@ways("sqlite")
async def test_the_attribute_autocommit_of_sqlite3(way: Way) -> None:
    async with way.opened(autocommit=False) as handle:
        await completed(execute(handle, TAKE))
        with pytest.raises(ValueError, match="has a transaction open"):
            await way.call(handle)
        await completed(handle.commit())
    assert await way.call(way.source("SELECT * FROM wallet", autocommit=False)) == "done"
    with pytest.raises(ValueError, match="autocommit mode"):
        await way.call(way.source(autocommit=True), gid="other")
    assert way.euros() == 40
