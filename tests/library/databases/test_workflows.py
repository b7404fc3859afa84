"""`run.transaction` on real databases, with the process killed right before and after it commits.

Where a server or driver is not installed, its tests are skipped.
"""

import asyncio
import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Literal

import psycopg
import pymysql
import pytest

from quorumlog import NeedsAttention, Run, Workflows
from quorumlog.databases.asyncpg import Asyncpg
from quorumlog.databases.dbapi import DbApi
from quorumlog.databases.django import Django
from quorumlog.databases.sqlalchemy import Alchemy
from tests.library.databases.shop import MYSQL_SOURCES, QUICK_SOURCES, SLOW_MYSQL, close, sql
from tests.support import ROOT
from tests.support.servers import Mariadb, Postgres, Server

Death = Literal["before the commit", "after the commit"]
PATIENCE_S = 2.0


def order_on(source: Any, url: str, name: str, meet: Callable[[], object] = lambda: None) -> Any:
    """Return the workflows of a process, and one that counts itself in a database. `meet` is called in the
    open transaction."""
    flows = Workflows(name, url, patience_s=PATIENCE_S)
    insert = sql(f"INSERT INTO sold VALUES ('{name}')")  # noqa: S608

    def sell(handle: Any) -> Any:
        sold = insert(handle)
        meet()
        return sold

    async def sell_later(handle: Any) -> None:
        await insert(handle)
        meet()

    @flows.workflow
    async def order(run: Run) -> str:
        await run.transaction(source, sell_later if "async" in name else sell)
        return "sold"

    return flows, order


def die(source: Any, url: str, name: str, death: Death) -> None:
    """Run the workflow in this process, which is killed when its work commits."""
    works: list[bool] = []

    def killing(commit: Callable[[Any], Awaitable[None]]) -> Callable[[Any], Awaitable[None]]:
        async def commit_and_die(self: Any) -> None:
            if works and death == "before the commit":
                os.kill(os.getpid(), signal.SIGKILL)
            await commit(self)
            if works:
                os.kill(os.getpid(), signal.SIGKILL)

        return commit_and_die

    for kind in (DbApi, Asyncpg, Alchemy, Django):
        kind.commit = killing(kind.commit)  # type: ignore[method-assign]

    async def run() -> None:
        flows, order = order_on(source, url, name, lambda: works.append(True))
        async with flows:
            await order.run(name)

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Postgres, Mariadb, SLOW_MYSQL])
def test_a_process_is_killed_when_it_commits(kind: type[Server], servers: Any, url: str) -> None:
    """With each driver. All begin at once, and the table of the barrier is missing."""
    server = servers(kind)
    for statement in (
        "DROP TABLE IF EXISTS dtm_barrier",
        "DROP TABLE IF EXISTS sold",
        "CREATE TABLE sold (name VARCHAR(50))",
    ):
        server.execute(statement)
    deaths: tuple[Death, ...] = ("before the commit", "after the commit")
    cases = {
        f"{name.replace(' ', '-')}-{death.split()[0]}": (open_source(server), death)
        for name, (its_kind, open_source) in (QUICK_SOURCES | MYSQL_SOURCES).items()
        for death in deaths
        if its_kind is kind
    }
    # A child has everything that this process has opened. It ends without closing that.
    fork = multiprocessing.get_context("fork").Process
    children = [fork(target=die, args=[source, url, gid, death]) for gid, (source, death) in cases.items()]
    for child in children:
        child.start()
    for child in children:
        child.join(60)
        assert child.exitcode == -signal.SIGKILL
    sold = {name for (name,) in server.execute("SELECT name FROM sold")}
    assert sold == {gid for gid, (_, death) in cases.items() if death == "after the commit"}

    async def go_on(source: Any, gid: str) -> None:
        flows, order = order_on(source, url, gid)
        async with flows:
            assert await order.run(gid) == "sold"
        await close(source)

    async def go_on_with_all() -> None:
        await asyncio.gather(*(go_on(source, gid) for gid, (source, _) in cases.items()))

    asyncio.run(go_on_with_all())
    assert sorted(name for (name,) in server.execute("SELECT name FROM sold")) == sorted(cases)


@pytest.mark.slow
def test_the_example(servers: Any, url: str) -> None:
    server = servers(Postgres)
    example = [sys.executable, ROOT / "examples/workflow/postgres.py", server.url, "buy-1"]
    for kilos in ("3", "3"):
        bought = subprocess.run(
            [*example, kilos],
            env={**os.environ, "QUORUMLOG_COORDINATOR": url, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert (bought.stdout, bought.returncode) == ("7 kg are left\n", 0), bought.stderr


async def ask(url: str, gid: str, source: Any, work: Callable[[Any], Any]) -> None:
    flows = Workflows("wrong", url)

    @flows.workflow
    async def order(run: Run) -> None:
        await run.transaction(source, work)

    async with flows:
        await order.run(gid)


async def work_later(handle: Any) -> None: ...


SELECT = sql("SELECT 1")
WRONG: dict[str, tuple[type[Server], Callable[[Server], Any], Callable[[Any], Any], str]] = {
    "url": (Postgres, lambda server: server.url, SELECT, "str is not a database. Pass a function"),
    "open": (
        Postgres,
        lambda server: server.connect(),
        SELECT,
        "this one would be shared. Pass a function",
    ),
    "async-work": (Postgres, lambda server: server.connect, work_later, "define the work with `def`"),
    "autocommit": (
        Postgres,
        lambda server: lambda: psycopg.connect(server.url, autocommit=True),
        SELECT,
        "is in autocommit mode: turn autocommit off",
    ),
    "autocommit-mariadb": (
        Mariadb,
        lambda server: lambda: pymysql.connect(unix_socket=server.socket, database="shop", autocommit=True),
        SELECT,
        "is in autocommit mode: turn autocommit off",
    ),
    "create": (
        Mariadb,
        lambda server: server.connect,
        sql("CREATE TABLE IF NOT EXISTS other (id INTEGER)"),
        "MySQL commits implicitly on CREATE, ALTER, DROP and TRUNCATE, so run those elsewhere",
    ),
}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("name", WRONG)
async def test_what_cannot_work_fails_at_the_first_call(name: str, servers: Any, url: str) -> None:
    kind, open_source, work, text = WRONG[name]
    source = open_source(servers(kind))
    with pytest.raises((TypeError, NeedsAttention), match=text):
        await ask(url, name, source, work)
    if name == "open":
        source.close()
