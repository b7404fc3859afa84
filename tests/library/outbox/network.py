"""Servers that misbehave: an HTTP server that hangs or fails as the test says, and a TCP proxy."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.ports import free_port
from tests.support.relay import Relay, Splice


class Request(NamedTuple):
    path: str
    body: str
    headers: dict[str, str]
    query: dict[str, str]


class Endpoints:
    """Paths that contain `hang` get no answer until `release`. `answer` decides for the others."""

    def __init__(self) -> None:
        self.url = ""
        self.requests: list[Request] = []
        self.answer: Callable[[Request], tuple[int, str]] = lambda request: (200, "")
        self.release = asyncio.Event()

    def bodies(self, path: str) -> list[str]:
        return [request.body for request in self.requests if request.path == path]

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[Endpoints]:
        async def handle(incoming: web.BaseRequest) -> web.Response:
            body = (await incoming.content.read()).decode()
            request = Request(incoming.path, body, dict(incoming.headers), dict(incoming.query))
            self.requests.append(request)
            if "hang" in incoming.path:
                await self.release.wait()
            status, text = self.answer(request)
            return web.Response(status=status, text=text)

        async with RawTestServer(handle, port=free_port()) as server:
            self.url = str(server.make_url("")).rstrip("/")
            yield self
            self.release.set()


class Proxy(Relay):
    """A relay that can drop new connections, silence open ones, or inject data."""

    def __init__(self, target_port: int) -> None:
        super().__init__(target_port)
        self.accepted = self.discarded_bytes = 0
        self.is_down = False
        self._silenced: set[Splice] = set()

    async def __aexit__(self, *_: object) -> None:
        await self.stop_listening()
        await super().__aexit__()

    def send_to_clients(self, data: bytes) -> None:
        for splice in self.splices:
            splice.downstream.write(data)

    def black_hole(self) -> None:
        """Forward no more data on the present connections, and leave them open."""
        self._silenced.update(self.splices)

    async def hold(self, splice: Splice, data: bytes, *, is_outward: bool) -> None:
        if splice in self._silenced:
            self.discarded_bytes += len(data)
            await asyncio.Event().wait()  # also holds back a close that follows the data

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        if self.is_down:
            writer.close()
        else:
            super()._accept(reader, writer)
