"""Branches of XA transactions in real databases, with each driver. A fake coordinator registers them.

Where a server or driver is not installed, its tests are skipped.
"""

import asyncio
import sqlite3
import threading
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pymysql
import pytest
from sqlalchemy import event

from quorumlog import (
    Barrier,
    answer_call,
    create_table,
    reservations,
    xa_branch,
)
from quorumlog.databases import use
from quorumlog.databases.dbapi import recognize
from quorumlog.databases.prepared import NotPrepared, prepared
from quorumlog.reservations import Column
from tests.library.databases.shop import (
    GID,
    SLOW_MYSQL,
    SOURCES,
    TAKE,
    Shop,
    query_of,
    refuse,
    sources,
    sql,
)
from tests.library.fake_coordinator import FakeCoordinator
from tests.support.servers import Mariadb, Postgres, Server

with_each_source = pytest.mark.parametrize("shop", sources(*SOURCES), indirect=True)


@pytest.mark.sampled(cases=1)
@with_each_source
async def test_what_was_prepared_is_committed_once(shop: Shop, coordinator: FakeCoordinator) -> None:
    assert await shop.call("action") == 200
    assert (shop.server.prepared(), shop.balance()) == ([f"{GID}-01"], 100)
    assert coordinator.transactions[GID]["branches"]["01"]["url"] == "http://a/"
    for _ in range(2):
        assert await shop.call("commit") == 200
        assert (shop.server.prepared(), shop.balance()) == ([], 70)
    assert (await shop.call("rollback"), shop.balance()) == (409, 70)
    coordinator.transactions[GID]["branches"].clear()  # as after a restore
    assert (await shop.call("action"), "earlier work under this id stands" in shop.body) == (409, True)
    assert "01" in coordinator.transactions[GID]["branches"], "so its rollback finds the conflict"


@pytest.mark.parametrize("shop", ["postgres session", "postgres async session"], indirect=True)
async def test_a_branch_with_a_listener_for_after_commit_is_refused(shop: Shop) -> None:
    def work(session: Any) -> Any:
        event.listen(getattr(session, "sync_session", session), "after_commit", receipts.append)
        return sql(TAKE)(session)

    receipts: list[object] = []
    assert (await shop.call("action", work), "after_commit" in shop.body) == (400, True)
    assert (shop.server.prepared(), shop.balance(), receipts) == ([], 100, [])


@pytest.mark.sampled(cases=1)
@with_each_source
async def test_what_was_prepared_is_rolled_back(shop: Shop) -> None:
    assert await shop.call("action") == 200
    for _ in range(2):
        assert await shop.call("rollback") == 200
        assert (shop.server.prepared(), shop.balance()) == ([], 100)
    assert await shop.call("commit") == 409
    assert await shop.call("action") == 409, "the same call has come twice, and nobody would end its work"


@pytest.mark.sampled(cases=2)
@with_each_source
async def test_a_branch_that_was_reported_as_lost_stays_lost(shop: Shop) -> None:
    """An operator applies its work by hand, so a late action and a retry must not do that too."""
    for _ in range(2):
        assert (await shop.call("commit"), "lost branch" in shop.body) == (409, True)
        assert await shop.call("action") == 409
    assert (await shop.call("rollback"), shop.server.prepared(), shop.balance()) == (200, [], 100)


@pytest.mark.sampled(cases=1)
@with_each_source
async def test_any_exception_undoes_the_work(shop: Shop) -> None:
    def fail(handle: Any) -> None:
        raise ZeroDivisionError

    assert await shop.call("action", shop.work(sql(TAKE), refuse)) == 409
    with pytest.raises(ZeroDivisionError):
        await shop.call("action", shop.work(sql(TAKE), fail))
    assert (shop.server.prepared(), shop.balance(), await shop.call("rollback")) == ([], 100, 200)
    assert await shop.call("action") == 409, "it comes too late"
    assert shop.balance() == 100


@pytest.mark.parametrize("name", sources("psycopg", "pymysql", "mysql pymysql", "pgbouncer psycopg"))
async def test_a_block(name: str, servers: Any, coordinator: FakeCoordinator) -> None:
    kind, open_source = SOURCES[name]
    shop = Shop(name, servers(kind), open_source(servers(kind)))
    coordinator.transactions["a"] = coordinator.transactions["b"] = {"status": "prepared"}

    def work() -> None:
        with xa_branch(shop.source, query_of("action", "a")) as cursor:
            cursor.execute(TAKE)
        with pytest.raises(ZeroDivisionError), xa_branch(shop.source, query_of("action", "b")) as cursor:
            raise ZeroDivisionError

    await asyncio.to_thread(work)
    assert shop.server.prepared() == ["a-01"]
    assert (await shop.call("commit", gid="a"), shop.balance()) == (200, 70)


async def test_a_block_on_an_event_loop(servers: Any, coordinator: FakeCoordinator) -> None:
    server = servers(Postgres)
    shop = Shop("asyncpg", server, partial(asyncpg.connect, server.url))
    coordinator.transactions[GID] = {"status": "prepared"}
    async with xa_branch(shop.source, query_of("action")) as connection:
        await connection.execute(TAKE)
    assert server.prepared() == [f"{GID}-01"]
    assert (await shop.call("commit"), shop.balance()) == (200, 70)


async def test_postgres_says_yes_to_a_failed_transaction(servers: Any, coordinator: FakeCoordinator) -> None:
    """The block hides the error of its statement. The savepoint finds it; without that, the list does."""
    server = servers(Postgres)
    shop = Shop("psycopg", server, server.connect)

    def take_and_fail(cursor: Any) -> None:
        cursor.execute(TAKE)
        with pytest.raises(psycopg.Error):
            cursor.execute("SELECT 1/0")

    coordinator.transactions[GID] = {"status": "prepared"}
    with pytest.raises(psycopg.errors.InFailedSqlTransaction):
        await shop.call("action", take_and_fail)
    with closing(server.connect()) as connection:
        database = recognize(connection)
        await database.begin()
        branch = prepared(database, "name")
        await branch.check_setup()
        take_and_fail(database.handle)
        with pytest.raises(NotPrepared, match="an earlier statement failed"):
            await branch.prepare()
    assert (server.prepared(), shop.balance()) == ([], 100)


@pytest.mark.parametrize("name", sources("psycopg", "pymysql", "mysql pymysql", "pgbouncer psycopg"))
async def test_a_rollback_that_comes_during_the_work(
    name: str, servers: Any, coordinator: FakeCoordinator
) -> None:
    """It waits for the row of the barrier, and its repetition finds the prepared branch."""
    kind, open_source = SOURCES[name]
    shop = Shop(name, servers(kind), open_source(servers(kind)))
    coordinator.transactions[GID] = {"status": "prepared"}
    has_begun, may_end = threading.Event(), threading.Event()

    def work(cursor: Any) -> None:
        cursor.execute(TAKE)
        has_begun.set()
        may_end.wait()

    action = asyncio.create_task(shop.call("action", work))
    await asyncio.to_thread(has_begun.wait)
    early = asyncio.create_task(shop.call("rollback"))
    await shop.is_waiting()
    may_end.set()
    assert (await action, early.done(), shop.server.prepared()) == (200, False, [f"{GID}-01"])
    assert (await shop.call("rollback"), await early) == (200, 200)
    assert (shop.server.prepared(), shop.balance()) == ([], 100)


@pytest.mark.parametrize(
    ("name", "limit_s", "error"),
    [
        ("psycopg", 0.05, psycopg.errors.LockNotAvailable),
        ("pymysql", 0, pymysql.err.OperationalError),
        pytest.param("mysql pymysql", 1, pymysql.err.OperationalError, marks=pytest.mark.slow),
    ],
)
async def test_others_do_not_wait_for_long(
    name: str,
    limit_s: float,
    error: type[Exception],
    servers: Any,
    coordinator: FakeCoordinator,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """They could take all threads of the service, and leave none for the decision that ends their waiting."""
    monkeypatch.setattr("quorumlog.databases.base.LOCK_TIMEOUT_S", limit_s)
    server = servers(SOURCES[name][0])
    shop = Shop(name, server, server.connect)
    coordinator.transactions[GID] = {"status": "prepared"}
    assert await shop.call("action") == 200
    reserve = Column("account", key="balance", column="balance", reserved_s=1).reserve
    reservations.create_table(server.connect)
    payload = {"key": 100, "amount": 1, "reservation": "a"}
    with pytest.raises(error):
        await asyncio.to_thread(use, server.connect, lambda database: reserve(database, payload))
    with pytest.raises(error):
        await asyncio.to_thread(Barrier("a", "saga", "01", "action").call, server.connect, sql(TAKE))
    assert (await shop.call("commit"), shop.balance()) == (200, 70)


async def test_what_cannot_work_says_what_to_write_instead(
    servers: Any, coordinator: FakeCoordinator, tmp_path: Path
) -> None:
    connect = partial(sqlite3.connect, tmp_path / "shop.db")
    create_table(connect)
    status, body, _ = await asyncio.to_thread(answer_call, connect, print, query_of("action"), b"")
    assert (status, "Use a saga or TCC here" in body) == (400, True)
    for changes, said in (
        ({"phase2_url": ""}, "phase2_url is missing"),
        ({"branch_id": "a-b"}, "letters and digits"),
        ({"op": "try"}, "op must be action, commit or rollback"),
    ):
        with pytest.raises(ValueError, match=said):
            xa_branch(connect, query_of("action") | changes)
    coordinator.transactions[GID] = {"status": "prepared"}
    shop = Shop("pymysql", servers(Mariadb), servers(Mariadb).connect)
    assert await shop.call("action", gid="g" * 62) == 400, "the id is too long"


class Death(Exception):
    """The service has died."""


class Fate:
    """Ends a connection when one of its statements has taken effect, but nobody knows this yet."""

    def __init__(self, step: int) -> None:
        self._left = step
        self.has_struck = False

    def cursor_class(self, kind: type[Any]) -> type[Any]:
        fate = self

        class Mortal(kind):  # type: ignore[misc]
            def execute(self, *arguments: Any, **options: Any) -> Any:
                result = super().execute(*arguments, **options)
                fate.pass_by(self.connection)
                return result

        return Mortal

    def pass_by(self, connection: Any) -> None:
        self._left -= 1
        if self._left == 0:
            self.has_struck = True
            connection.close()
            raise Death


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Postgres, Mariadb, SLOW_MYSQL])
async def test_a_service_dies_at_each_statement(
    kind: type[Server], servers: Any, coordinator: FakeCoordinator
) -> None:
    """It prepares, or carries out the decision. The coordinator repeats the decision until it is done."""
    server = servers(kind)
    shop = Shop(kind.__name__, server, None)
    deaths = 0
    for op in ("action", "commit", "rollback"):
        for step in count(1):
            gid = f"{op}{step}"
            coordinator.transactions[gid] = {"status": "prepared"}
            before, fate = shop.balance(), Fate(step)
            mortal = server.connecting_with(fate.cursor_class)
            shop.source = mortal if op == "action" else server.connect
            try:
                decision = "commit" if await shop.call("action", gid=gid) == 200 else "rollback"
            except Exception:  # of the driver, after the death
                decision = "rollback"
            if op != "action":
                decision, shop.source = op, mortal
                with suppress(Exception):
                    await shop.call(decision, gid=gid)
            shop.source = server.connect
            assert await shop.call(decision, gid=gid) == 200
            assert (server.prepared(), shop.balance()) == ([], before - 30 * (decision == "commit"))
            if not fate.has_struck:
                break
            deaths += 1
    assert deaths > 12
