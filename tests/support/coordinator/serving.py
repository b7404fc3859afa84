"""Serves the coordinator's API on a free port, for aiohttp's TestClient and others."""

import asyncio
import socket
from typing import Any

from aiohttp.test_utils import BaseTestServer
from aiohttp.web import BaseRunner
from yarl import URL

from coordinator.api.app import Settings, build_server
from ngrpc.sockets.listener import Listener


class ApiServer(BaseTestServer):
    def __init__(self, coordinator: Any, settings: Settings, *, port: int | None = None) -> None:
        super().__init__(port=port)
        self.api = build_server(coordinator, settings)
        self._listening: Listener | None = None

    async def start_server(self, loop: asyncio.AbstractEventLoop | None = None, **_: Any) -> None:
        if self._listening is None:
            bound = socket.create_server((self.host, self.port or 0))
            self._listening = Listener(bound, self.api, spare_descriptors=0)
            self.port = bound.getsockname()[1]
            self._root = URL(f"http://{self.host}:{self.port}")

    async def close(self) -> None:
        if self._listening is not None:
            beginning = self._listening.accept_backlog()
            self._listening.close()
            self._listening = None
            await asyncio.gather(*beginning)  # the API closes only the connections that it has been given
            await self.api.close(0)

    async def _make_runner(self, **_: Any) -> BaseRunner:
        raise NotImplementedError("aiohttp does not run this server")


def check_url(url: str) -> None:
    if "forbidden" in url:
        raise ValueError("forbidden.example:80 is not allowed")


SETTINGS = Settings(check_url=check_url, version="1.2.3")
