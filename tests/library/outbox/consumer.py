"""A service that consumes messages, and the producer's reverse operation beside it. Their effects are rows in
an SQLite file."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Refused, aiohttp_check_back, aiohttp_participant, create_table
from tests.support.outbox_producer import connect_fast
from tests.support.ports import free_port


class Consumer:
    """Its work is what the test says: `poisoned` payloads fail, and `refused` ones are refused."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.url = ""
        self.poisoned: set[Any] = set()
        self.refused: set[Any] = set()
        self.answers_are_lost = False
        self.requests: list[str] = []
        self.may_work = asyncio.Event()
        """While it is clear, requests for /do wait."""
        self.may_work.set()
        with closing(self.connect()) as connection:
            create_table(connection)
            connection.execute("CREATE TABLE effects (what TEXT, payload INTEGER)")

    def connect(self) -> sqlite3.Connection:
        return connect_fast(self.path)

    def effects(self, what: str = "done") -> list[Any]:
        with closing(self.connect()) as connection:
            rows = connection.execute("SELECT payload FROM effects WHERE what = ? ORDER BY rowid", [what])
            return [payload for (payload,) in rows]

    def take_effects(self) -> list[str]:
        """Return all effects in their order, and forget them."""
        with closing(self.connect()) as connection, connection:
            rows = connection.execute("SELECT what, payload FROM effects ORDER BY rowid").fetchall()
            connection.execute("DELETE FROM effects")
            return [f"{what}:{payload}" for what, payload in rows]

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[str]:
        """Yield the URL of the server, which has the paths /do, /was_done and /reverse."""

        def do(cursor: sqlite3.Cursor, payload: Any) -> None:
            if payload in self.refused:
                raise Refused("no")
            cursor.execute("INSERT INTO effects VALUES ('done', ?)", [payload])
            if payload in self.poisoned:
                raise ZeroDivisionError

        def reverse(cursor: sqlite3.Cursor, payload: Any) -> None:
            cursor.execute("INSERT INTO effects VALUES ('reversed', ?)", [payload])

        @web.middleware
        async def note(request: web.Request, handler: Any) -> web.StreamResponse:
            self.requests.append(request.path)
            if request.path == "/do":
                await self.may_work.wait()
            try:
                response: web.StreamResponse = await handler(request)
            except ZeroDivisionError:
                return web.Response(status=500, text="poison")
            if self.answers_are_lost and request.path == "/do":
                return web.Response(status=500)
            return response

        app = web.Application(middlewares=[note])
        connect = self.connect
        app.add_routes(
            [
                web.post("/do", aiohttp_participant(connect)(do)),
                web.post("/reverse", aiohttp_participant(connect)(reverse)),
                web.get("/was_done", aiohttp_check_back(connect)),
            ]
        )
        async with TestServer(app, port=free_port()) as server:
            self.url = str(server.make_url("")).rstrip("/")
            yield self.url
