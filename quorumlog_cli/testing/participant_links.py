"""The reverse proxies behind `LocalCluster.participant_url`. They run on the cluster's event loop.

Unlike a client link, such a proxy forwards only whole requests, since a service may act on the headers alone.
It leaves the path, query and body unchanged, so signatures stay valid. It also keeps the `Host` header, so
that a service's redirects lead back to the proxy.
"""

import asyncio
import socket
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

import aiohttp
from aiohttp import web

from ngrpc.sockets.forks import close_socket_on_fork
from quorumlog_cli.testing.exchanges import Interceptor
from quorumlog_cli.testing.requests import Call, Reply

SHUTDOWN_S: Final = 0.1
"""The longest that calls in flight may delay the cluster's shutdown."""
HEADER_BYTES_MAX: Final = 1 << 20
"""The limit of Go's HTTP server. aiohttp's default would reject a long token that the service accepts."""

_HOP_BY_HOP: Final = frozenset({"connection", "keep-alive", "transfer-encoding", "expect", "upgrade"})


class ParticipantLinks:
    """Starts one proxy per service on demand, and registers its cleanup with `resources`."""

    def __init__(self, resources: AsyncExitStack, interceptor: Callable[[], Interceptor]) -> None:
        self._resources = resources
        self._interceptor = interceptor
        self._starting = asyncio.Lock()
        self.proxies: dict[str, str] = {}
        """The proxy addresses, keyed by service address."""

    async def url_for(self, url: str) -> str:
        """Return `url` with the address of its service's proxy. Raises ValueError."""
        parts = urlsplit(str(url))
        if parts.scheme != "http" or not parts.hostname or "@" in parts.netloc:
            raise ValueError("participant_url needs a URL like http://127.0.0.1:8081, without TLS or a user")
        async with self._starting:
            if parts.netloc in self.proxies.values():
                return url
            if parts.netloc not in self.proxies:
                self.proxies[parts.netloc] = await self._listen(parts.netloc, parts.port or 80)
        return parts._replace(netloc=self.proxies[parts.netloc]).geturl()

    async def _listen(self, address: str, port: int) -> str:
        service = aiohttp.ClientSession(
            f"http://{address}",
            connector=aiohttp.TCPConnector(force_close=True, limit=0),
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            auto_decompress=False,
            max_field_size=HEADER_BYTES_MAX,
        )
        self._resources.push_async_exit(service)
        handle = partial(self._handle, service, port)
        server = web.Server(handle, access_log=None, auto_decompress=False, max_field_size=HEADER_BYTES_MAX)
        runner = web.ServerRunner(server, shutdown_timeout=SHUTDOWN_S)
        await runner.setup()
        self._resources.push_async_callback(runner.cleanup)
        listening = socket.create_server(("127.0.0.1", 0))
        close_socket_on_fork(listening, owner=server)
        await web.SockSite(runner, listening).start()
        return f"127.0.0.1:{listening.getsockname()[1]}"

    async def _handle(
        self, service: aiohttp.ClientSession, port: int, request: web.BaseRequest
    ) -> web.Response:
        body = await request.content.read()
        call = Call.parse(request.method, request.path, request.query, body, port)
        reply = await self._interceptor().call(call, partial(_forward, service, request, body))
        return web.Response(status=reply.status, body=reply.body, headers=reply.headers)


async def _forward(service: aiohttp.ClientSession, request: web.BaseRequest, body: bytes) -> Reply:
    headers = _end_to_end(request.headers)
    try:
        async with service.request(
            request.method, request.rel_url, headers=headers, data=body or None, allow_redirects=False
        ) as response:
            return Reply(response.status, await response.read(), _end_to_end(response.headers))
    except (aiohttp.ClientError, TimeoutError) as error:
        text = f"the test cluster's proxy got no response from the service: {type(error).__name__}"
        return Reply(HTTPStatus.BAD_GATEWAY, text.encode())


def _end_to_end(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(name, value) for name, value in headers.items() if name.lower() not in _HOP_BY_HOP]
