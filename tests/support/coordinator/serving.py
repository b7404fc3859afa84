"""Serves the coordinator's API on a free port, for aiohttp's TestClient and others."""

from __future__ import annotations

import asyncio
from typing import Any

from aiohttp.test_utils import BaseTestServer
from aiohttp.web import BaseRunner
from yarl import URL

from coordinator.api import Settings, build_server


class ApiServer(BaseTestServer):
    def __init__(self, coordinator: Any, settings: Settings, *, port: int | None = None) -> None:
        super().__init__(port=port)
        self.api = build_server(coordinator, settings)
        self._listening: asyncio.Server | None = None

    async def start_server(self, loop: asyncio.AbstractEventLoop | None = None, **_: Any) -> None:
        if self._listening is None:
            loop = asyncio.get_running_loop()
            self._listening = await loop.create_server(self.api, self.host, self.port or 0)
            self.port = self._listening.sockets[0].getsockname()[1]
            self._root = URL(f"http://{self.host}:{self.port}")

    async def close(self) -> None:
        if self._listening is not None:
            self._listening.close()
            self._listening = None
            await self.api.close(0)

    async def _make_runner(self, **_: Any) -> BaseRunner:
        raise NotImplementedError("aiohttp does not run this server")


def check_url(url: str) -> None:
    if "forbidden" in url:
        raise ValueError("forbidden.example:80 is not allowed")


SETTINGS = Settings(check_url=check_url, version="1.2.3")
