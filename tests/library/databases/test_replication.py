"""A commit that succeeds without its synchronous standby is not reported as done, with any driver."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial
from types import SimpleNamespace
from typing import Any

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from quorumlog import Barrier, answer_call, answer_check_back, outbox, reservations
from quorumlog.databases import use
from quorumlog.databases.errors import RowExists
from quorumlog.databases.semi_sync import Status
from quorumlog.outbox.relay.poller import Poller
from quorumlog.responses import answer_reservation
from tests.library.databases.shop import (
    GID,
    MYSQL_SOURCES,
    SOURCES,
    TAKE,
    Shop,
    close,
    query_of,
    refuse,
    sql,
)
from tests.library.fake_coordinator import FakeCoordinator
from tests.library.shelf import APPLES
from tests.support.servers import Mariadb, Postgres, Server
from tests.support.servers.replication import MysqlPair, Pair, PostgresPair, administer, wait_until

pytestmark = pytest.mark.slow

FOR_GOOD_MS = 4294967295


def psycopg2(server: Postgres) -> Callable[[], Any]:
    return partial(pytest.importorskip("psycopg2").connect, server.url)


def pg8000(server: Postgres) -> Callable[[], Any]:
    connect = pytest.importorskip("pg8000").connect
    return partial(connect, "test", database="postgres", unix_sock=server.socket, ssl_context=False)


def psycopg2_engine(server: Postgres) -> Any:
    return sqlalchemy.create_engine("postgresql+psycopg2://", creator=psycopg2(server))


POSTGRES_SOURCES = {name: open_source for name, (kind, open_source) in SOURCES.items() if kind is Postgres}
POSTGRES_SOURCES |= {"psycopg2": psycopg2, "psycopg2 engine": psycopg2_engine, "pg8000": pg8000}


def _start(kind: type[Pair]) -> Iterator[Pair]:
    if kind.program is None:
        pytest.skip("the database is not installed")
    with ExitStack() as stack:
        pair = kind(stack)
        reservations.create_table(pair.primary.connect)
        outbox.create_table(pair.primary.connect)
        pair.primary.execute("CREATE TABLE shelf (item VARCHAR(20) PRIMARY KEY, free INTEGER NOT NULL)")
        pair.primary.execute("INSERT INTO shelf VALUES ('apple', 10)")
        yield pair


@pytest.fixture(scope="module")
def mysql() -> Iterator[Pair]:
    yield from _start(MysqlPair)


@pytest.fixture(scope="module")
def postgres() -> Iterator[Pair]:
    yield from _start(PostgresPair)


@pytest.fixture(autouse=True)
def _transaction(coordinator: FakeCoordinator) -> None:
    coordinator.transactions[GID] = {"status": "prepared"}


@asynccontextmanager
async def shop_on(server: Server, name: str = "", source: Any = None) -> AsyncIterator[Shop]:
    shop = Shop(name, server, source or server.connect)
    try:
        yield shop
    finally:
        server.end_all()
        await close(shop.source)


async def interrupted(
    request: Awaitable[Any], is_waiting: Callable[[], object], end: Callable[[], Any]
) -> Any:
    """Return the result of a request whose wait for the standby is ended by `end`."""
    answer = asyncio.ensure_future(request)
    await asyncio.to_thread(wait_until, lambda: answer.done() or is_waiting())
    assert not answer.done(), "it has answered without the standby"
    end()
    return await answer


async def turned_off(pair: Pair, request: Awaitable[Any]) -> Any:
    """Turn semi-sync off while the request waits. Afterwards, replication is synchronous again."""
    pair.cut()
    try:
        is_waiting = partial(semi_sync_status, pair.primary, "source_wait_sessions")
        return await interrupted(request, is_waiting, partial(pair.set_synchronous, False))
    finally:
        pair.set_synchronous(True)
        pair.heal()


async def cancelled(pair: Pair, request: Awaitable[Any]) -> Any:
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    pair.cut()
    try:
        return await interrupted(request, pair.waiting, partial(pair.primary.execute, cancel))
    finally:
        pair.heal()


def semi_sync_status(server: Server, name: str) -> int:
    return int(server.execute(f"SHOW STATUS LIKE 'Rpl_semi_sync_{name}'")[0][1])


async def a_retry_decides(shop: Shop, interrupt: Callable[[Awaitable[int]], Awaitable[int]]) -> None:
    take = shop.work(sql(TAKE))
    for _ in ("the first attempt", "a retry that finds the row"):
        assert await interrupt(shop.call("action", take, gid="saga", kind="saga")) == 503
        assert "outcome is unknown" in shop.body
    assert (await shop.call("action", take, gid="saga", kind="saga"), shop.balance()) == (200, 70)
    assert await interrupt(shop.call("compensate", gid="early", kind="saga")) == 503, "it only inserts"

    assert await interrupt(shop.call("action", take)) == 503
    assert (await shop.call("rollback"), shop.server.prepared(), shop.balance()) == (200, [], 70)


@pytest.mark.parametrize("name", MYSQL_SOURCES)
async def test_semi_sync_is_turned_off_during_a_commit(mysql: Pair, name: str) -> None:
    async with shop_on(mysql.primary, name, MYSQL_SOURCES[name][1](mysql.primary)) as shop:
        await a_retry_decides(shop, partial(turned_off, mysql))


@pytest.mark.parametrize("name", POSTGRES_SOURCES)
async def test_a_commit_is_cancelled_in_postgres(postgres: Pair, name: str) -> None:
    async with shop_on(postgres.primary, name, POSTGRES_SOURCES[name](postgres.primary)) as shop:
        await a_retry_decides(shop, partial(cancelled, postgres))


@pytest.mark.parametrize("name", ["psycopg", "asyncpg", "psycopg2 engine", "pg8000", "postgres django"])
async def test_postgres_is_set_to_send_no_warnings(postgres: Pair, name: str) -> None:
    async def check_back() -> int:
        return int((await shop.run(answer_check_back, query_of("msg", "unsent", "msg"))).status)

    settings = ("client_min_messages = error", "lock_timeout = '1min'")
    administer(postgres.primary, *(f"ALTER ROLE test SET {each}" for each in settings))
    try:
        async with shop_on(postgres.primary, name, POSTGRES_SOURCES[name](postgres.primary)) as shop:
            await a_retry_decides(shop, partial(cancelled, postgres))
            assert [await cancelled(postgres, check_back()), await check_back()] == [503, 409]
    finally:
        administer(postgres.primary, "ALTER ROLE test RESET ALL")


@pytest.mark.parametrize("name", ["psycopg", "asyncpg", "psycopg2", "pg8000"])
async def test_another_warning_at_the_commit_is_no_failure(postgres: Pair, name: str) -> None:
    async with shop_on(postgres.primary, name, POSTGRES_SOURCES[name](postgres.primary)) as shop:
        shop.server.execute(
            "CREATE OR REPLACE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql"
            " AS $$ BEGIN RAISE WARNING 'low balance'; RETURN NULL; END $$;"
            " CREATE CONSTRAINT TRIGGER warn AFTER UPDATE ON account INITIALLY DEFERRED"
            " FOR EACH ROW EXECUTE FUNCTION warn()"
        )
        status = await shop.call("action", shop.work(sql(TAKE)), kind="saga")
        shop.server.execute("DROP TRIGGER warn ON account")
        assert status == 200


async def test_the_service_collects_the_notices_of_psycopg2_itself(postgres: Pair) -> None:
    logged: list[str] = []
    collector = SimpleNamespace(append=logged.append)
    with closing(psycopg2(postgres.primary)()) as connection:
        connection.notices = collector
        async with shop_on(postgres.primary, source=connection) as shop:
            assert await cancelled(postgres, shop.call("action", kind="saga")) == 503
            assert await shop.call("action", kind="saga") == 200
        assert (len(logged), connection.notices) == (1, collector)


async def test_a_session_returns_its_connection_to_a_pool_of_asyncpg(postgres: Pair) -> None:
    async with asyncpg.create_pool(postgres.primary.url, min_size=1, max_size=1) as pool:
        engine = create_async_engine(
            "postgresql+asyncpg://", async_creator=pool.acquire, poolclass=sqlalchemy.NullPool
        )
        async with shop_on(postgres.primary, "async", async_sessionmaker(engine)) as shop:
            assert await cancelled(postgres, shop.call("action", kind="saga")) == 503
            assert (await shop.call("action", kind="saga"), shop.balance()) == (200, 70)


@pytest.mark.parametrize(("decision", "balance"), [("commit", 70), ("rollback", 100)])
async def test_a_decision_is_interrupted(mysql: Pair, decision: str, balance: int) -> None:
    async with shop_on(mysql.primary) as shop:
        assert await shop.call("action") == 200
        assert await turned_off(mysql, shop.call(decision)) == 503
        assert (await shop.call(decision), shop.balance()) == (200, balance)


@pytest.mark.parametrize("name", ["mysql pymysql", "mysql engine", "mysql session"])
async def test_a_branch_that_is_detached_by_closing_its_connection(mysql: Pair, name: str) -> None:
    administer(mysql.primary, "SET GLOBAL xa_detach_on_prepare = OFF")
    try:
        async with shop_on(mysql.primary, name, MYSQL_SOURCES[name][1](mysql.primary)) as shop:
            assert [await shop.call(op) for op in ("action", "commit")] == [200, 200]
            assert shop.balance() == 70
    finally:
        administer(mysql.primary, "SET GLOBAL xa_detach_on_prepare = ON")


async def test_no_answer_is_final_without_the_standby(mysql: Pair) -> None:
    async def status(function: Callable[..., Any], *arguments: Any) -> int:
        return int((await shop.run(function, *arguments)).status)

    apples = json.dumps({"key": "apple", "amount": 4, "reservation": "ann"}).encode()
    async with shop_on(mysql.primary) as shop:
        assert await shop.call("action", gid="done", kind="saga") == 200
        for request, final in (
            (partial(shop.call, "action", refuse, gid="refused", kind="saga"), 409),
            (partial(shop.call, "compensate", gid="early", kind="saga"), 200),
            (partial(shop.call, "commit", gid="lost"), 409),
            (partial(status, answer_check_back, query_of("msg", "unsent", "msg")), 409),
            (partial(status, answer_check_back, query_of("action", "done", "saga")), 200),
            (partial(status, answer_reservation, APPLES, query_of("reserve"), apples), 200),
        ):
            assert [await turned_off(mysql, request()), await request()] == [503, final]
        assert shop.server.execute("SELECT free FROM shelf") == [(6,)]


async def test_an_earlier_use_of_an_id_counts_only_once_the_standby_has_it(mysql: Pair) -> None:
    async def status(op: str, digest: str, kind: str = "saga") -> int:
        query = query_of(op, kind=kind) | {"branch_id": "00", "quorumlog_digest": digest * 8}
        return int((await shop.run(answer_call, lambda cursor, payload: None, query, b"")).status)

    async def check_back(op: str, kind: str) -> int:
        query = query_of(op, kind=kind) | {"branch_id": "00", "quorumlog_digest": "2" * 8}
        return int((await shop.run(answer_check_back, query)).status)

    async with shop_on(mysql.primary) as shop:
        assert await status("action", "1") == 200
        rows = shop.server.execute("SELECT * FROM dtm_barrier")
        for request, final in (
            (partial(status, "action", "2"), 409),
            (partial(status, "compensate", "2"), 409),
            (partial(check_back, "msg", "msg"), 409),
        ):
            assert [await turned_off(mysql, request()), await request()] == [503, final]
        assert shop.server.execute("SELECT * FROM dtm_barrier") == rows


async def test_a_standby_still_has_an_earlier_use_that_the_primary_has_forgotten(postgres: Pair) -> None:
    def lagging(kind: type[Any]) -> type[Any]:
        class Lagging(kind):  # type: ignore[misc]
            def execute(self, query: str, *arguments: Any) -> Any:
                if query.startswith("SELECT op,"):
                    return super().execute("SELECT 'action', 'action', 'null', 'saga 11111111'")
                return super().execute(query, *arguments)

        return Lagging

    def second_use(op: str) -> Callable[..., Any]:
        return Barrier(GID, "saga", "01", op, digest="22222222").call

    async with shop_on(postgres.primary) as shop:
        await shop.run(second_use("action"), sql(TAKE))
        shop.source = shop.server.connecting_with(lagging)
        for op in ("action", "compensate"):  # neither "refused" nor "nothing to reverse" would be true
            with pytest.raises(RuntimeError, match="safe to retry"):
                await shop.run(second_use(op), print)


async def test_a_relay_delivers_no_message_that_the_standby_may_lack(mysql: Pair) -> None:
    async with shop_on(mysql.primary) as shop:
        add = partial(outbox.add, url="http://127.0.0.1/never-called")
        assert await shop.call("action", add, kind="saga") == 200
        poller = Poller(timeout_s=60, poll_s=1, keep_s=60)
        assert await turned_off(mysql, shop.run(use, partial(poller.poll, claims=True))) == []


async def test_a_server_that_may_fall_back_goes_on_without_its_replica(mysql: Pair) -> None:
    async with shop_on(mysql.primary) as shop:
        call = partial(shop.call, "action", kind="saga")
        mysql.cut()
        try:
            administer(mysql.primary, "SET GLOBAL rpl_semi_sync_source_timeout = 1")
            assert [await call(), await call()] == [503, 200]
            # So it is for a moment during a shutdown: off, although its settings do not allow that.
            administer(mysql.primary, f"SET GLOBAL rpl_semi_sync_source_timeout = {FOR_GOOD_MS}")
            assert [await call(), await call()] == [503, 503]
            mysql.set_synchronous(False)
            assert (await call(), shop.balance()) == (200, 70)
        finally:
            mysql.set_synchronous(True)
            mysql.heal()


async def test_the_server_is_gone_after_the_commit(mysql: Pair) -> None:
    commits: list[object] = []

    def connect() -> Any:
        if commits:
            raise ConnectionRefusedError
        return mysql.primary.connect()

    engine = sqlalchemy.create_engine("mysql+pymysql://", creator=connect, poolclass=sqlalchemy.NullPool)
    sqlalchemy.event.listen(engine, "commit", commits.append)
    async with shop_on(mysql.primary, source=sessionmaker(engine)) as shop:
        assert (await shop.call("action", kind="saga"), shop.balance()) == (503, 70)


async def test_a_proxy_sends_reads_to_a_replica_that_lags(mysql: Pair) -> None:
    """It has ProxySQL's usual rules: outside a transaction, a SELECT without FOR UPDATE is a read."""

    def splitting(kind: type[Any]) -> type[Any]:
        class Splitting(kind):  # type: ignore[misc]
            def execute(self, query: str, arguments: Any = None) -> Any:
                is_read = query.startswith("SELECT") and not query.endswith("FOR UPDATE")
                self.from_replica = None
                if is_read and not self.connection.server_status & 1:
                    self.from_replica = mysql.standby.execute(self.mogrify(query, arguments))
                    return None
                return super().execute(query, arguments)

            def fetchall(self) -> Any:
                return super().fetchall() if self.from_replica is None else self.from_replica

        return Splitting

    async with shop_on(mysql.primary, source=mysql.primary.connecting_with(splitting)) as shop:
        [(executed,)] = mysql.primary.execute("SELECT @@gtid_executed")
        mysql.standby.execute(f"SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}')")
        administer(mysql.standby, "STOP REPLICA SQL_THREAD")
        try:
            assert [await shop.call(op) for op in ("action", "commit", "commit")] == [200] * 3
            assert await turned_off(mysql, shop.call("action", gid="saga", kind="saga")) == 503
            look_up = Barrier("saga", "saga", "01", "action", action_done=True).call
            with pytest.raises(RowExists):  # and not Refused, which would say that the action is lost
                await shop.run(look_up, print)
        finally:
            administer(mysql.standby, "START REPLICA")
        assert shop.balance() == 40


class AuroraReader(Mariadb):
    """Once it is a reader, it has `innodb_read_only` on, and `read_only` off."""

    is_reader = False

    def _command(self) -> list[str]:
        return [*super()._command(), *["--innodb-read-only"] * self.is_reader]


async def test_a_reader_reports_no_loss(servers: Any) -> None:
    server = servers(AuroraReader)
    async with shop_on(server) as shop:
        server.shut_down()
        server.is_reader = True
        server.start()
        for op in ("action", "commit", "rollback"):
            assert (await shop.call(op), "read-only" in shop.body) == (503, True)


async def test_a_commit_is_done_only_where_the_branch_is_committed(postgres: Pair) -> None:
    """A new primary may have the branch still prepared, as a failover after COMMIT PREPARED leaves it."""

    def forgetful(kind: type[Any]) -> type[Any]:
        class Forgetful(kind):  # type: ignore[misc]
            def execute(self, query: str, *arguments: Any) -> Any:
                is_lost = query.startswith("COMMIT PREPARED")
                return super().execute("SET lock_timeout = 1" if is_lost else query, *arguments)

        return Forgetful

    async with shop_on(postgres.primary) as shop:
        assert await shop.call("action") == 200
        shop.source = shop.server.connecting_with(forgetful)
        with pytest.raises(psycopg.errors.LockNotAvailable):
            await shop.call("commit")
        shop.source = shop.server.connect
        assert (await shop.call("commit"), shop.balance()) == (200, 70)


def test_a_status_differs_after_a_restart_and_on_another_server() -> None:
    def status(server_id: int, now: int, uptime: int) -> Status:
        return Status.parse([(1, 1, 1, server_id, now, f"1,0,0,ON,{uptime}")])

    assert status(1, 1000, 50) == status(1, 1007, 57)
    assert status(1, 1000, 50) not in (status(1, 1007, 2), status(2, 1007, 57))


class LonelyMariadb(Mariadb):
    """Once semi-sync is enabled, its commits wait for a replica that it does not have."""

    def _command(self) -> list[str]:
        options = ("timeout=4294967295", "wait-point=AFTER_SYNC")
        return [*super()._command(), "--log-bin=log", *(f"--rpl-semi-sync-master-{each}" for each in options)]


@pytest.mark.parametrize("kind", ["saga", "xa"])
async def test_a_waiting_query_is_killed_in_mariadb(servers: Any, kind: str) -> None:
    server = servers(LonelyMariadb)

    def kill() -> None:
        waiting = "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%'"
        administer(server, *(f"KILL QUERY {session}" for (session,) in server.execute(waiting)))

    async with shop_on(server) as shop:
        administer(server, "SET GLOBAL rpl_semi_sync_master_enabled = ON")
        try:
            is_waiting = partial(semi_sync_status, server, "master_wait_sessions")
            assert await interrupted(shop.call("action", kind=kind), is_waiting, kill) == 503
        finally:
            administer(server, "SET GLOBAL rpl_semi_sync_master_enabled = OFF")


async def test_mariadb_is_set_not_to_wait_while_it_has_no_replica(servers: Any) -> None:
    """Its status stays on, and it counts each commit as unacknowledged."""
    server = servers(LonelyMariadb)
    setting = "SET GLOBAL rpl_semi_sync_master_"
    async with shop_on(server) as shop:
        administer(server, f"{setting}wait_no_slave = OFF", f"{setting}enabled = ON")
        try:
            assert await shop.call("action", gid="saga", kind="saga") == 200
            assert [await shop.call(op) for op in ("action", "commit")] == [200, 200]
        finally:
            administer(server, f"{setting}enabled = OFF", f"{setting}wait_no_slave = ON")
