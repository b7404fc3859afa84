"""Branches of XA transactions in real databases, with each driver. A fake coordinator registers them.

Where PostgreSQL or MariaDB is not installed, its tests are skipped.
"""

from __future__ import annotations

import asyncio
import inspect
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pymysql
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from quorumlog import (
    Barrier,
    Refused,
    answer_call,
    create_table,
    reservations,
    xa_branch,
)
from quorumlog.databases import use
from quorumlog.databases.dbapi import recognize
from quorumlog.databases.prepared import NotPrepared, prepared
from quorumlog.reservations import Column
from tests.coordinator.databases.servers import Mariadb, Postgres, Server
from tests.library.fake_coordinator import FakeCoordinator

TAKE = "UPDATE account SET balance = balance - 30"
GID = "g'%s:?"
"""Its characters have a meaning in SQL, or in one of the drivers."""


def sql(text: str) -> Callable[[Any], Any]:
    """Return a function that runs a statement with whatever handle a database gives."""

    def run(handle: Any) -> Any:
        return handle.execute(text if hasattr(handle, "fetch") or hasattr(handle, "fetchall") else words)

    words = sqlalchemy.text(text)
    return run


def query_of(op: str, gid: str = GID) -> dict[str, str]:
    return {"gid": gid, "trans_type": "xa", "branch_id": "01", "op": op, "phase2_url": "http://a/"}


def engine(server: Server) -> Any:
    driver = "postgresql+psycopg" if isinstance(server, Postgres) else "mysql+pymysql"
    return sqlalchemy.create_engine(f"{driver}://", creator=server.connect)


def async_engine(server: Postgres) -> Any:
    connect = partial(asyncpg.connect, server.url)
    return create_async_engine("postgresql+asyncpg://", async_creator=connect)


SOURCES = {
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


async def close(source: Any) -> None:
    """Close the pool of an engine or of sessions."""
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
        create_table(server.connect)
        server.execute("CREATE TABLE IF NOT EXISTS account (balance INTEGER NOT NULL)")
        for table in ("account", "dtm_barrier"):
            server.execute(f"DELETE FROM {table}")  # noqa: S608
        server.execute("INSERT INTO account VALUES (100)")

    async def call(self, op: str, work: Callable[[Any], Any] = sql(TAKE), gid: str = GID) -> int:  # noqa: B008
        """Make a call as the initiator or the coordinator does, and return the status of the answer."""
        query = query_of(op, gid)
        answering = await asyncio.to_thread(
            answer_call, self.source, lambda handle, payload: work(handle), query, b""
        )
        return int((await answering if inspect.isawaitable(answering) else answering).status)

    async def is_waiting(self) -> None:
        """Return once a statement waits for a lock."""
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        if isinstance(self.server, Mariadb):
            waiting = "SELECT 1 FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'"
        while not self.server.execute(waiting):  # noqa: ASYNC110 - the server tells nobody
            await asyncio.sleep(0.2)  # MariaDB's table changes only if nobody looks for 0.1 s

    def balance(self) -> int:
        [[balance]] = self.server.execute("SELECT balance FROM account")
        return int(balance)


@pytest.fixture
async def coordinator(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeCoordinator]:
    fake = FakeCoordinator()
    async with fake.serve(1):
        monkeypatch.setenv("QUORUMLOG_COORDINATOR", fake.urls)
        yield fake


@pytest.fixture(params=SOURCES)
async def shop(
    request: pytest.FixtureRequest, servers: Any, coordinator: FakeCoordinator
) -> AsyncIterator[Shop]:
    kind, open_source = SOURCES[request.param]
    server = servers(kind)
    coordinator.transactions[GID] = {"status": "prepared"}
    source = open_source(server)
    yield Shop(request.param, server, source)
    await close(source)


async def test_what_was_prepared_is_committed_once(shop: Shop, coordinator: FakeCoordinator) -> None:
    assert await shop.call("action") == 200
    assert (shop.server.prepared(), shop.balance()) == ([f"{GID}-01"], 100)
    assert coordinator.transactions[GID]["branches"]["01"]["url"] == "http://a/"
    for _ in range(2):
        assert await shop.call("commit") == 200
        assert (shop.server.prepared(), shop.balance()) == ([], 70)
    with pytest.raises(RuntimeError, match="was committed, and cannot be rolled back"):
        await shop.call("rollback")
    assert await shop.call("action") == 409


async def test_what_was_prepared_is_rolled_back(shop: Shop) -> None:
    assert await shop.call("action") == 200
    for _ in range(2):
        assert await shop.call("rollback") == 200
        assert (shop.server.prepared(), shop.balance()) == ([], 100)
    with pytest.raises(NotPrepared, match="is to be committed, but this database has not prepared it"):
        await shop.call("commit")
    assert await shop.call("action") == 409, "the same call has come twice, and nobody would end its work"


async def test_any_exception_undoes_the_work(shop: Shop) -> None:
    def refuse(handle: Any) -> None:
        raise Refused("sold out")

    def fail(handle: Any) -> None:
        raise ZeroDivisionError

    async def after_taking(handle: Any, work: Callable[[Any], Any]) -> None:
        await sql(TAKE)(handle)
        work(handle)

    def take_and(work: Callable[[Any], Any]) -> Callable[[Any], Any]:
        if "async" in shop.name:
            return lambda handle: after_taking(handle, work)
        return lambda handle: (sql(TAKE)(handle), work(handle))

    assert await shop.call("action", take_and(refuse)) == 409
    with pytest.raises(ZeroDivisionError):
        await shop.call("action", take_and(fail))
    assert (shop.server.prepared(), shop.balance(), await shop.call("rollback")) == ([], 100, 200)
    assert await shop.call("action") == 409, "it comes too late"
    assert shop.balance() == 100


@pytest.mark.parametrize("name", ["psycopg", "pymysql"])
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
        take_and_fail(database.handle)
        with pytest.raises(NotPrepared, match="a statement has failed before"):
            await prepared(database, "name").prepare()
    assert (server.prepared(), shop.balance()) == ([], 100)


@pytest.mark.parametrize("name", ["psycopg", "pymysql"])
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
    [("psycopg", 0.05, psycopg.errors.LockNotAvailable), ("pymysql", 0, pymysql.err.OperationalError)],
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
    shop = Shop("pymysql", servers(Mariadb), None)
    with closing(shop.server.connect()) as shop.source:
        assert await shop.call("action") == 400, "MariaDB needs a connection for each"
    shop.source = shop.server.connect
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


@pytest.mark.parametrize("kind", [Postgres, Mariadb])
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
