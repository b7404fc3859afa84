"""Name lookups for deliveries, so that a host whose name server hangs does not delay other hosts."""

from __future__ import annotations

import asyncio
import socket
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from ssl import SSLContext
from typing import Any

from ..io import DaemonThread, LoopIo


class ResolvingIo(LoopIo):
    """`LoopIo` with a thread for each name that is being looked up, instead of the loop's few threads."""

    def __init__(self, requests_max: int) -> None:
        super().__init__(requests_max)
        self._lookups: dict[str, Future[list[Any]]] = {}

    async def open(
        self, host: str, port: int, tls: SSLContext | None
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        *others, last = [found[4][0] for found in await self._look_up(host)]
        connect = partial(asyncio.open_connection, port=port, ssl=tls, server_hostname=host if tls else None)
        for address in others:
            with suppress(OSError):
                return await connect(address)
        return await connect(last)

    async def _look_up(self, host: str) -> list[Any]:
        self._lookups = {name: lookup for name, lookup in self._lookups.items() if not lookup.done()}
        if host not in self._lookups:
            thread = DaemonThread("outbox lookup")
            self._lookups[host] = thread.submit(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
            thread.shutdown()
        shared = asyncio.wrap_future(self._lookups[host])
        shared.add_done_callback(lambda _: shared.cancelled() or shared.exception())  # nobody may be waiting
        return await asyncio.shield(shared)
