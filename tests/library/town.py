"""A real coordinator, and a service that it calls."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

from coordinator.acks import Ack
from coordinator.transaction import CallKey
from kvstore.store import Store
from quorumlog import (
    Refused,
    Saga,
    SyncCoordinator,
    aiohttp_check_back,
    aiohttp_participant,
)
from tests.library.bank import START, Bank
from tests.support.coordinator.real import coordinator_on
from tests.support.coordinator.serving import SETTINGS, ApiServer


async def _succeed(request: web.Request) -> web.Response:
    return web.json_response({})


class Town:
    """A bank, and the coordinator. `is_closed` keeps the bank from giving money back."""

    def __init__(self, bank: Bank) -> None:
        self.bank = bank
        self.is_closed = False
        self.ack: Ack | None = None
        """What the ack policy says of every request."""
        self.moved = asyncio.Condition()
        self.client: SyncCoordinator
        self.url = ""

    @asynccontextmanager
    async def running(self, path: Path) -> AsyncIterator[None]:
        store = Store(str(path))
        async with (
            # It closes last, since asyncio leaks a connection that is accepted while its server closes.
            TestServer(self.app()) as service,
            coordinator_on(store, lambda: asyncio.sleep(0, self.ack)) as self.coordinator,
            ApiServer(self.coordinator, SETTINGS) as api,
        ):
            self.url = str(service.make_url("")).rstrip("/")
            with SyncCoordinator(str(api.make_url("")).rstrip("/")) as self.client:
                yield
        store.close()

    def app(self) -> web.Application:
        app = web.Application()
        app.add_routes(
            [
                web.post("/take", self.moves(-1)),
                web.post("/give", self.moves(1)),
                web.post("/keep", self.moves(0)),
                web.post("/unguarded", _succeed),
                web.get("/check", aiohttp_check_back(self.bank.connect)),
            ]
        )
        return app

    def moves(self, sign: int) -> Callable[[web.Request], Any]:
        @aiohttp_participant(self.bank.connect)
        def move(cursor: sqlite3.Cursor, amount: int) -> int:
            if amount > START:
                raise Refused("not enough money")
            cursor.execute("UPDATE account SET balance = balance + ?", [sign * amount])
            return amount

        async def handle(request: web.Request) -> web.StreamResponse:
            if sign > 0 and self.is_closed:
                return web.Response(status=425)
            async with self.moved:
                response = await move(request)
                self.moved.notify_all()
            return response

        return handle

    async def wait_for_balance(self, balance: int) -> None:
        async with asyncio.timeout(20), self.moved:
            await self.moved.wait_for(lambda: self.bank.balance() == balance)

    async def wait_for_failure(self, gid: str, key: CallKey) -> None:
        async with asyncio.timeout(60):
            while not (await self.coordinator.get(gid)).call(key).failures:  # noqa: ASYNC110 - no event tells
                await asyncio.sleep(0.01)

    def saga(self, *amounts: int) -> Saga:
        saga = Saga(request_timeout_s=1, retry_interval_s=1)
        for amount in amounts:
            saga.step(f"{self.url}/take", compensate=f"{self.url}/give", payload=amount)
        return saga
