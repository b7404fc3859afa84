"""A service with a `Consumer`, on any database. It also serves the producer's compensation."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Refused, aiohttp_check_back, aiohttp_participant, create_table, outbox
from tests.support.outbox_producer import Producer
from tests.support.ports import free_port


class Account(Producer):
    """A payload is `[number, what happens, ...]`: "pay", "refuse" or "fail". Effects are rows."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        super().__init__(connect)
        create_table(connect)
        self.execute("CREATE TABLE paid (place INTEGER, number INTEGER)")
        self.url = ""
        self.defaults = {"name": "account", "poll_s": 0.02, "timeout_s": 20.0, "failures_max": 3}
        self.payloads: list[Any] = []
        self.reversals: dict[int, outbox.Reversal] = {}

    def paid(self) -> list[int]:
        return [number for (number,) in self.select("SELECT number FROM paid ORDER BY place")]

    def pay(self, cursor: Any, order: list[Any]) -> None:
        self.payloads.append(order)
        cursor.execute(f"INSERT INTO paid VALUES ({len(self.payloads)}, {order[0]:d})")  # noqa: S608
        if order[1] == "refuse":
            raise Refused("余额不足")
        if order[1] == "fail":
            raise web.HTTPInternalServerError(text="outage")

    def consumer(
        self, source: str, *, function: Any = None, reverses: bool = True, **options: Any
    ) -> outbox.Consumer:
        """Return a consumer with this function, or else with the URL of `pay`."""
        urls = {"reverse": f"{self.url}/cancel"} if reverses else {}
        if reverses and not function:
            urls["check_back"] = f"{self.url}/was_paid"
        options = {"connect": self.connect} | self.defaults | urls | options
        options |= {"function": function} if function else {"url": f"{self.url}/pay"}
        return outbox.Consumer(source=source, **options)

    @asynccontextmanager
    async def serve(self, port: int = 0) -> AsyncIterator[Account]:
        async def cancel(request: web.Request) -> web.Response:
            self.reversals[(await request.json())[0]] = outbox.Reversal.from_request(
                request.query, request.headers
            )
            return web.Response()

        app = web.Application(client_max_size=4 << 20)
        app.add_routes(
            [
                web.post(
                    "/pay", aiohttp_participant(self.connect)(lambda cursor, order: self.pay(cursor, order))
                ),
                web.get("/was_paid", aiohttp_check_back(self.connect)),
                web.post("/cancel", cancel),
            ]
        )
        async with TestServer(app, port=port or free_port()) as server:
            self.url = str(server.make_url("")).rstrip("/")
            yield self
