"""Each feature with each driver on MySQL 8, with exactly the privileges that the manual lists."""

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Refused, RolledBack, Run, Workflows, create_table, outbox, reservations, tables
from quorumlog.databases import use
from quorumlog.databases.prepared import list_prepared
from quorumlog.responses import answer_reservation
from tests.library.databases.shop import GID, MYSQL_SOURCES, TAKE, Shop, close, query_of, refuse, sql
from tests.library.fake_coordinator import FakeCoordinator
from tests.library.shelf import APPLES
from tests.library.workflows.serving import coordinator_in_thread
from tests.support import ROOT
from tests.support.servers import Mysql

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/reference/database-support.md").read_text()
_, TABLE_GRANTS, XA_GRANTS, RECOVER, DECISIONS = (
    [line.removesuffix(";") for line in block.splitlines()]
    for block in re.findall(r"```sql\n(.*?)```", PAGE, re.DOTALL)
)
GIVE = "UPDATE account SET balance = balance + 30"


@pytest.fixture(scope="module")
def server(servers: Any) -> Iterator[Mysql]:
    server = servers(Mysql)
    for statement in (
        f"DROP TABLE IF EXISTS {', '.join(tables.NAMES)}, account, shelf",
        *tables.ddl("mysql"),
        "CREATE TABLE account (balance INTEGER NOT NULL)",
        "CREATE TABLE shelf (item VARCHAR(20) PRIMARY KEY, free INTEGER NOT NULL)",
        "CREATE USER shop IDENTIFIED BY 'change-me'",
        *TABLE_GRANTS,
        *XA_GRANTS,
        "GRANT SELECT, UPDATE ON account TO shop",
        "GRANT SELECT, UPDATE ON shelf TO shop",
    ):
        server.execute(statement)
    yield server
    server.execute("DROP USER shop")


async def barrier(shop: Shop) -> None:
    await shop.run(create_table)
    assert await shop.call("action", shop.work(sql(TAKE), refuse), gid="refused", kind="saga") == 409
    for op, statement, balance in [("action", TAKE, 70)] * 2 + [("compensate", GIVE, 100)] * 2:
        assert (await shop.call(op, shop.work(sql(statement)), kind="saga"), shop.balance()) == (200, balance)
    assert (await shop.call("action", kind="saga"), shop.balance()) == (409, 100)


async def xa(shop: Shop) -> None:
    assert (await shop.call("action", shop.work(sql(TAKE))), shop.balance()) == (200, 100)
    [branch] = await shop.run(use, list_prepared)
    assert (branch.name, branch.database) == (f"{GID}-01", "shop")
    assert (await shop.call("commit"), shop.balance()) == (200, 70)


async def messages(shop: Shop) -> None:
    arrived: asyncio.Queue[int] = asyncio.Queue()

    async def consume(request: web.Request) -> web.Response:
        arrived.put_nowait(await request.json())
        return web.Response()

    app = web.Application()
    app.router.add_post("/", consume)
    shop.server.execute("DELETE FROM quorumlog_outbox")
    await shop.run(outbox.create_table)
    async with TestServer(app) as consumer:

        def add(number: int) -> Callable[[Any], Any]:
            return lambda handle: outbox.add(handle, str(consumer.make_url("/")), number, key="k")

        assert await shop.call("action", shop.work(add(0), refuse), gid="refused", kind="saga") == 409
        assert await shop.call("action", shop.work(add(1), add(2)), kind="saga") == 200
        async with outbox.Relay(shop.source, poll_s=0.05), asyncio.timeout(60):
            assert [await arrived.get(), await arrived.get()] == [1, 2]


async def reservation(shop: Shop) -> None:
    async def call(op: str, name: str, amount: int) -> tuple[int, int]:
        body = json.dumps({"key": "apple", "amount": amount, "reservation": name}).encode()
        response = await shop.run(answer_reservation, APPLES, query_of(op, name, "tcc"), body)
        return response.status, shop.server.execute("SELECT free FROM shelf")[0][0]

    shop.server.execute("REPLACE INTO shelf VALUES ('apple', 10)")
    await shop.run(reservations.create_table)
    assert [await call(op, "ann", 4) for op in ("reserve", "try", "confirm")] == [(200, 6)] * 3
    assert await call("try", "bob", 7) == (409, 6)
    assert [await call(op, "cy", 5) for op in ("try", "cancel")] == [(200, 1), (200, 6)]
    assert await call("reserve", "dan", 2) == (200, 4)
    shop.server.execute("UPDATE quorumlog_reservations SET expires_unix_s = 1")
    assert await shop.run(reservations.return_expired) == 1


async def workflow(shop: Shop) -> None:
    with coordinator_in_thread() as url:
        flows = Workflows("shop", url)

        @flows.workflow
        async def order(run: Run, is_refused: bool) -> None:
            await run.transaction(shop.source, shop.work(sql(TAKE)), undo=shop.work(sql(GIVE)))
            if is_refused:
                raise Refused("sold out")

        async with flows:
            await order.run("sold", False)
            with pytest.raises(RolledBack):
                await order.run("refused", True)
    assert shop.balance() == 70


@pytest.mark.parametrize("name", MYSQL_SOURCES)
@pytest.mark.parametrize("feature", [barrier, xa, messages, reservation, workflow])
async def test_a_feature_works(
    feature: Callable[[Shop], Awaitable[None]], name: str, server: Mysql, coordinator: FakeCoordinator
) -> None:
    coordinator.transactions[GID] = {"status": "prepared"}
    shop = Shop(name, server, MYSQL_SOURCES[name][1](server, user="shop", password="change-me"))
    try:
        await feature(shop)
    finally:
        server.end_all()
        await close(shop.source)


@pytest.mark.parametrize(("decision", "balance"), [*zip(DECISIONS, (70, 100), strict=True)])
async def test_a_branch_is_finished_by_hand(
    decision: str, balance: int, server: Mysql, coordinator: FakeCoordinator
) -> None:
    shop = Shop("pymysql", server, server.connect)
    coordinator.transactions["order-7"] = {"status": "prepared"}
    assert await shop.call("action", gid="order-7") == 200
    [(_, length, _, data)] = server.execute(*RECOVER)
    assert length == 10
    with closing(server.connect()) as connection, closing(connection.cursor()) as cursor:
        connection.autocommit(True)  # as in the `mysql` client
        cursor.execute(decision.replace("1798299000", data[length:].split()[0]))
    assert shop.balance() == balance
