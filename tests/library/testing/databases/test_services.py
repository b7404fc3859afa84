"""A whole shop on FastAPI and SQLAlchemy, from tests with and without an event loop."""

import asyncio
import inspect
from contextlib import asynccontextmanager

import pytest
from fastapi import FastAPI
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from quorumlog import Run, WorkflowClient, Workflows, create_table, fastapi_participant, outbox
from quorumlog.testing import everywhere, run_once
from tests.support.servers import Postgres

pytestmark = pytest.mark.slow


async def done(result):
    return await result if inspect.isawaitable(result) else result


class Shop:
    def __init__(self, url: str) -> None:
        is_async = not url.startswith(("sqlite:", "postgresql+psycopg2"))
        self.engine = (create_async_engine if is_async else create_engine)(url)
        self.sessions = (async_sessionmaker if is_async else sessionmaker)(self.engine)
        self.app, client = FastAPI(lifespan=self._lifespan), WorkflowClient("shop")

        def note(session, what: str):
            return session.execute(text("INSERT INTO notes VALUES (:what)"), {"what": what})

        def pay(session, what: str) -> None:
            note(session, what)

        async def pay_async(session, what: str) -> None:
            await note(session, what)

        def announce(session) -> None:
            outbox.add(session, "kafka://orders", "consumed")

        async def announce_async(session) -> None:
            await outbox.add(session, "kafka://orders", "consumed")

        async def order(run: Run) -> None:
            await run.event("approved", timeout_s=7 * 86_400)
            await run.point_of_no_return()
            await run.post("http://shop/pay", "paid")
            await run.transaction(self.sessions, announce_async if is_async else announce)

        async def start() -> None:
            session = self.sessions()
            await done(client.start_in_transaction(session, self.order, "order-1"))
            await done(session.commit())
            await done(session.close())
            await asyncio.sleep(2 * 86_400)
            await client.send("order-1", "approved")
            await client.result("order-1")

        work = pay_async if is_async else pay
        self.app.post("/pay")(fastapi_participant(self.sessions)(work))
        self.order = Workflows("shop").workflow(order)
        services = {"http://shop": self.app, "kafka://orders": work}
        self.setup = {"start": start, "fresh": self.fresh, "outbox": self.sessions, "services": services}

    @asynccontextmanager
    async def _lifespan(self, app):
        await done(create_table(self.engine))
        await done(outbox.create_table(self.engine))
        await self.sql("CREATE TABLE IF NOT EXISTS notes (what text)")
        yield
        await self.sql("SELECT 1")
        if self.disposes:
            await done(self.engine.dispose())

    async def sql(self, statement: str) -> list:
        session = self.sessions()
        result = await done(session.execute(text(statement)))
        rows = [row[0] for row in result] if result.returns_rows else []
        await done(session.commit())
        await done(session.close())
        return rows

    async def fresh(self) -> None:
        for table in "notes", "dtm_barrier", "quorumlog_outbox":
            await self.sql(f"DELETE FROM {table}")  # noqa: S608

    async def check(self, outcome=None) -> None:
        assert sorted(await self.sql("SELECT what FROM notes")) == ["consumed", "paid"]


@pytest.fixture(
    params=["sqlite", "sqlite+aiosqlite", "postgresql+psycopg2", "postgresql+psycopg", "postgresql+asyncpg"]
)
def shop(request, servers, tmp_path) -> Shop:
    if "sqlite" in request.param:
        return Shop(f"{request.param}:///{tmp_path}/shop.db")
    return Shop(f"{request.param}://test@/postgres?host={servers(Postgres).directory}")


def test_without_an_event_loop(shop) -> None:
    shop.disposes = True
    run_once(shop.order, **shop.setup)
    everywhere(shop.order, check=shop.check, **shop.setup)


async def test_with_the_connections_of_the_tests_event_loop(shop) -> None:
    shop.disposes = False
    await shop.sql("SELECT 1")
    run_once(shop.order, **shop.setup)
    await shop.check()
    everywhere(shop.order, check=shop.check, **shop.setup)
    await done(shop.engine.dispose())
