"""Servers that misbehave: an HTTP server that hangs or fails as the test says, and a TCP proxy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.ports import free_port


class Request(NamedTuple):
    path: str
    body: str
    headers: dict[str, str]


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
            request = Request(incoming.path, body, dict(incoming.headers))
            self.requests.append(request)
            if "hang" in incoming.path:
                await self.release.wait()
            status, text = self.answer(request)
            return web.Response(status=status, text=text)

        async with RawTestServer(handle, port=free_port()) as server:
            self.url = str(server.make_url("")).rstrip("/")
            yield self
            self.release.set()


class Proxy:
    """Forwards connections to a port on loopback."""

    def __init__(self, target_port: int) -> None:
        self.port = free_port()
        self.accepted = self.discarded_bytes = 0
        self.is_down = False
        self._target_port = target_port
        self._writers: list[asyncio.StreamWriter] = []
        self._silent: set[asyncio.StreamWriter] = set()

    def cut(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    def send_to_clients(self, data: bytes) -> None:
        for writer in self._writers[::2]:
            writer.write(data)

    def black_hole(self) -> None:
        """Discard all further data of the present connections, and leave them open."""
        self._silent.update(self._writers)

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[Proxy]:
        async with await asyncio.start_server(self._forward, "127.0.0.1", self.port):
            try:
                yield self
            finally:
                self.cut()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        with suppress(OSError):
            if not self.is_down:
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._target_port)
                self._writers += [writer, far_writer]
                await asyncio.gather(self._pump(reader, far_writer), self._pump(far_reader, writer))
        writer.close()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(65_536):
                if writer in self._silent:
                    self.discarded_bytes += len(data)
                else:
                    writer.write(data)
        if writer not in self._silent:
            writer.close()
