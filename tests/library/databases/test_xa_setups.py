"""XA on servers that are set up in other ways. A branch that could not be finished is never prepared."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import psycopg
import pytest
import sqlalchemy
from django.utils.connection import ConnectionProxy

from quorumlog import Refused, answer_call, create_table, xa_branch
from quorumlog.databases.prepared import Unsupported
from tests.library.databases.shop import (
    GID,
    MYSQL_SOURCES,
    SOURCES,
    TAKE,
    Shop,
    close,
    mysql_driver,
    query_of,
    refuse,
    sources,
    sql,
)
from tests.library.fake_coordinator import FakeCoordinator
from tests.support.servers import Mysql, Postgres, Server


def shops(*names: str) -> Any:
    return pytest.mark.parametrize("shop", sources(*names), indirect=True)


@contextmanager
def temporarily(server: Server, change: list[str], undo: list[str]) -> Iterator[None]:
    def run(statements: list[str]) -> None:
        with closing(server.connect()) as connection, closing(connection.cursor()) as cursor:
            if isinstance(server, Postgres):
                connection.autocommit = True  # for CREATE DATABASE
            for statement in statements:
                cursor.execute(statement)
            connection.commit()

    run(change)
    try:
        yield
    finally:
        server.end_all()
        run(undo)


def prepare_by_hand(server: Server, xid: str, *statements: str) -> None:
    with closing(server.connect()) as connection, closing(connection.cursor()) as cursor:
        for statement in (f"XA START {xid}", *statements, f"XA END {xid}", f"XA PREPARE {xid}"):
            cursor.execute(statement)


@shops(*MYSQL_SOURCES)
async def test_a_mysql_user_who_may_not_recover(shop: Shop, coordinator: FakeCoordinator) -> None:
    """The branch is not even registered, since its rollback would fail for the same reason."""
    with temporarily(shop.server, ["CREATE USER plain", "GRANT ALL ON shop.* TO plain"], ["DROP USER plain"]):
        shop.source = SOURCES[shop.name][1](shop.server, user="plain")
        status = await shop.call("action")
        await close(shop.source)
        assert (status, "GRANT XA_RECOVER_ADMIN" in shop.body) == (400, True)
        assert (shop.server.prepared(), coordinator.transactions[GID].get("branches")) == ([], None)


class PostgresByDefault(Postgres):
    def _command(self) -> list[str]:
        return [*super()._command(), "-c", "max_prepared_transactions=0"]


@pytest.mark.slow
async def test_postgres_without_prepared_transactions(servers: Any, coordinator: FakeCoordinator) -> None:
    shop = Shop("psycopg", servers(PostgresByDefault), servers(PostgresByDefault).connect)
    coordinator.transactions[GID] = {"status": "prepared"}
    assert (await shop.call("action", refuse), "max_prepared_transactions" in shop.body) == (400, True)


@shops("psycopg", "pgbouncer psycopg")
async def test_a_branch_in_another_role(shop: Shop, coordinator: FakeCoordinator) -> None:
    """PostgreSQL lets only the role that prepared a transaction finish it, and that must happen outside any
    transaction. A deferred trigger checks that it still runs in the role of the work."""
    change = [
        "CREATE ROLE tenant",
        "CREATE ROLE shopper LOGIN IN ROLE tenant",
        "GRANT ALL ON account, dtm_barrier TO tenant",
        "CREATE FUNCTION is_tenant() RETURNS trigger LANGUAGE plpgsql"
        " AS 'BEGIN ASSERT current_user = ''tenant''; RETURN NULL; END'",
        "CREATE CONSTRAINT TRIGGER late AFTER UPDATE ON account INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION is_tenant()",
    ]
    undo = ["DROP FUNCTION is_tenant CASCADE", "DROP OWNED BY tenant", "DROP ROLE shopper, tenant"]
    log_in, take_role = (
        partial(psycopg.connect, shop.server.url, user="shopper"),
        sql("SET LOCAL ROLE tenant"),
    )

    def connect_in_role() -> Any:
        return log_in().execute("SET LOCAL ROLE tenant").connection

    ways = [(log_in, shop.work(take_role, sql(TAKE))), (connect_in_role, sql(TAKE))]
    with temporarily(shop.server, change, undo):
        with connect_in_role(), connect_in_role():  # pgbouncer will alternate between two connections
            pass
        for number, (shop.source, work) in enumerate(ways, 1):
            for decision in ("commit", "rollback"):
                gid = f"{decision}{number}"
                coordinator.transactions[gid] = {"status": "prepared"}
                assert [await shop.call(op, work, gid=gid) for op in ("action", decision)] == [200, 200]
                assert (shop.server.prepared(), shop.balance()) == ([], 100 - 30 * number)
        with log_in() as first, log_in() as second:
            assert {each.execute("SELECT current_user").fetchone() for each in (first, second)} == {
                ("shopper",)
            }


@shops("psycopg", "pymysql", "mysql pymysql", "mysql django", "mariadb django")
@pytest.mark.parametrize("decision", ["commit", "rollback"])
async def test_a_branch_that_only_reads(shop: Shop, decision: str) -> None:
    """MariaDB and MySQL would forget it, if it had not written the barrier's row."""
    assert await shop.call("action", shop.work(sql("SELECT balance FROM account"))) == 200
    assert shop.server.prepared() == [f"{GID}-01"]
    assert (await shop.call(decision), await shop.call(decision), shop.server.prepared()) == (200, 200, [])


@shops("pymysql", *MYSQL_SOURCES, "mariadb django")
async def test_work_that_a_rollback_would_not_undo(shop: Shop) -> None:
    with temporarily(shop.server, ["CREATE TABLE loose (n INTEGER) ENGINE=MyISAM"], ["DROP TABLE loose"]):
        status = await shop.call("action", shop.work(sql("INSERT INTO loose VALUES (1)"), sql(TAKE)))
        assert (status, "That change remains" in shop.body) == (400, True)
        assert (shop.server.prepared(), shop.balance()) == ([], 100)
        assert await shop.call("action", shop.work(sql("DO (SELECT COUNT(*) FROM loose)"), sql(TAKE))) == 200


@pytest.mark.sampled(cases=1)
@shops("pymysql", "mysql pymysql")
@pytest.mark.parametrize("prefix", ["tenant_", "t" * 60], ids=["short", "long"])
async def test_two_databases_have_branches_of_one_name(shop: Shop, prefix: str) -> None:
    """XA RECOVER lists both, and a decision must not finish that of the other database."""
    names = [f"{prefix}{number}" for number in (1, 2)]
    change = [f"CREATE DATABASE {name}" for name in names]
    change += [f"CREATE TABLE {name}.account AS SELECT 100 AS balance" for name in names]
    with temporarily(shop.server, change, [f"DROP DATABASE {name}" for name in names]):
        first, second = (mysql_driver("pymysql", shop.server, database=name) for name in names)
        for source in (first, second):
            create_table(source)
        shop.source = first
        assert await shop.call("action") == 200
        shop.source = second
        assert await shop.call("commit") == 409
        shop.server.execute(f"DELETE FROM {names[1]}.dtm_barrier")  # noqa: S608 - the record of that loss
        assert await shop.call("action") == 200
        assert await shop.call("rollback") == 200
        shop.source = first
        assert await shop.call("commit") == 200
        balances = [shop.server.execute(f"SELECT * FROM {name}.account") for name in names]  # noqa: S608
        assert (balances, shop.server.prepared()) == ([[(70,)], [(100,)]], [])


@pytest.mark.slow
@shops("psycopg")
async def test_postgres_allows_each_name_once(shop: Shop) -> None:
    with temporarily(shop.server, ["CREATE DATABASE other_shop"], ["DROP DATABASE other_shop"]):
        assert await shop.call("action") == 200
        shop.source = partial(psycopg.connect, shop.server.url, dbname="other_shop")
        create_table(shop.source)
        assert (await shop.call("action", refuse), "in the database postgres" in shop.body) == (400, True)
        assert (await shop.call("rollback"), shop.server.prepared()) == (200, [f"{GID}-01"])


@shops("pymysql", *MYSQL_SOURCES)
async def test_another_program_has_prepared_a_binary_id(shop: Shop, coordinator: FakeCoordinator) -> None:
    coordinator.transactions["café"] = {"status": "prepared"}
    with temporarily(shop.server, ["CREATE TABLE theirs (n INTEGER)"], ["DROP TABLE theirs"]):
        prepare_by_hand(shop.server, "X'ff', X'fe', 7", "INSERT INTO theirs VALUES (1)")
        assert [await shop.call(op, gid="café") for op in ("action", "commit")] == [200, 200]
        assert (len(shop.server.prepared()), shop.balance()) == (1, 70)


@shops("pymysql")
@pytest.mark.parametrize("qualifier", ["1798299000 shop", ""], ids=["ours", "DTM"])
async def test_a_branch_of_another_client_is_finished(shop: Shop, qualifier: str) -> None:
    prepare_by_hand(shop.server, f"'old-01', '{qualifier}'", TAKE)
    assert (await shop.call("commit", gid="old"), shop.balance()) == (200, 70)


def _not_detaching(server: Server) -> Any:
    setting = "SET GLOBAL xa_detach_on_prepare = "
    return temporarily(server, [f"{setting} OFF"], [f"{setting} DEFAULT"])


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in MYSQL_SOURCES if "django" not in name])
async def test_mysql_that_does_not_detach(name: str, servers: Any, coordinator: FakeCoordinator) -> None:
    server = servers(Mysql)
    coordinator.transactions[GID] = {"status": "prepared"}
    with _not_detaching(server):
        shop = Shop(name, server, SOURCES[name][1](server))
        statuses = [await shop.call(op) for op in ("action", "commit")]
        await close(shop.source)
        assert (statuses, shop.balance()) == ([200, 200], 70)


@contextmanager
def _callers_connection(source: Any) -> Iterator[tuple[Any, Any]]:
    """Yield an open connection, and a function that runs a statement on it and returns the rows."""

    def run(statement: str) -> list[Any]:
        if isinstance(connection, sqlalchemy.Connection):
            with connection.begin():
                result = connection.exec_driver_sql(statement)
                return [*result] if result.returns_rows else []
        with closing(connection.cursor()) as cursor:
            cursor.execute(statement)
            rows = [*cursor.fetchall()] if cursor.description else []
        connection.commit()
        return rows

    is_django = isinstance(source, ConnectionProxy)
    with closing(source if is_django else getattr(source, "connect", source)()) as connection:
        yield connection, run


CALLERS = ("mysql pymysql", "mysql mysqlclient", "mysql connector", "mysql engine", "mysql django")


@pytest.mark.sampled(cases=2)
@shops("pymysql", "mariadb engine", "mariadb django", *CALLERS)
@pytest.mark.parametrize("variable", ["wait_timeout", "innodb_lock_wait_timeout", "lock_wait_timeout"])
async def test_the_callers_session_stays_as_it_was(shop: Shop, variable: str) -> None:
    def serve(source: Any) -> None:
        with _callers_connection(source) as (connection, run):
            run(f"SET @tenant = 7, {variable} = 700")
            timeouts = "@@innodb_lock_wait_timeout, @@lock_wait_timeout"
            state = f"SELECT CONNECTION_ID(), @tenant, {timeouts}, @@autocommit"
            before = run(state)
            with pytest.raises(Refused), xa_branch(connection, query_of("action")) as handle:
                shop.work(sql(TAKE), refuse)(handle)
            assert run(state) == before
            with xa_branch(connection, query_of("action")) as handle:
                sql(TAKE)(handle)
            assert run(state) == before
            assert answer_call(connection, print, query_of("commit"), b"").status == 200
            assert run(state) == before

    await shop.run(serve)
    assert (shop.server.prepared(), shop.balance()) == ([], 70)


@shops(*CALLERS)
async def test_the_callers_connection_is_not_closed_to_detach(shop: Shop) -> None:
    def serve(source: Any) -> None:
        with _callers_connection(source) as (connection, run):
            before = run("SELECT CONNECTION_ID()")
            with (
                pytest.raises(Unsupported, match="xa_detach_on_prepare"),
                xa_branch(connection, query_of("action")),
            ):
                pass
            assert run("SELECT CONNECTION_ID()") == before

    with _not_detaching(shop.server):
        await shop.run(serve)


async def _win_a_deadlock(shop: Shop, branch: Callable[[Any], Coroutine[Any, Any, Any]]) -> None:
    """Run `branch` with work that loses a deadlock. The server then rolls back that work and its savepoint,
    but the XA transaction must still be ended."""
    change = ["CREATE TABLE ballast (n INTEGER PRIMARY KEY)"]
    with (
        temporarily(shop.server, change, ["DROP TABLE ballast"]),
        closing(shop.server.connect()) as other,
        closing(other.cursor()) as cursor,
    ):
        cursor.executemany("INSERT INTO ballast VALUES (%s)", [[n] for n in range(50)])  # the smaller loses
        action = asyncio.create_task(branch(shop.work(sql(TAKE), sql("DELETE FROM ballast"))))
        # Not `is_waiting`: InnoDB's list of transactions is a cache, and may still show the last test's.
        running = "SELECT 1 FROM information_schema.processlist WHERE info = 'DELETE FROM ballast'"
        while not shop.server.execute(running) and not action.done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await asyncio.to_thread(cursor.execute, TAKE)
        await action
    assert [await shop.call(op) for op in ("action", "commit")] == [200, 200]
    assert shop.balance() == 70


@shops("mariadb session", "mysql session", "mysql async session")
async def test_a_session_loses_a_deadlock(shop: Shop) -> None:
    async def branch(work: Any) -> None:
        with pytest.raises(Exception, match="Deadlock found"):
            await shop.call("action", work)

    await _win_a_deadlock(shop, branch)


@shops("pymysql", "mariadb django", *CALLERS)
async def test_the_callers_connection_survives_a_deadlock(shop: Shop) -> None:
    def serve(source: Any, work: Any) -> None:
        with _callers_connection(source) as (connection, run):
            before = run("SELECT CONNECTION_ID()")
            with (
                pytest.raises(Exception, match="Deadlock found"),
                xa_branch(connection, query_of("action")) as handle,
            ):
                work(handle)
            assert run("SELECT CONNECTION_ID()") == before

    await _win_a_deadlock(shop, partial(shop.run, serve))
