"""Serves two protocols on one port: HTTP/2 connections go to gRPC, and all others to another protocol.

The protocol is detected from the first bytes: HTTP/2 clients start with a fixed preface.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol, cast

from ngrpc.options import Settings

Http1Factory = Callable[[], asyncio.Protocol]
"""A protocol factory for HTTP/1.1 connections, such as an aiohttp.web.Server."""

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class _Server(Protocol):
    settings: Settings
    undecided: set[ProtocolDetector]

    def admits(self, transport: asyncio.Transport) -> bool: ...


class ProtocolDetector(asyncio.Protocol):
    """Reads from a new connection until its protocol is known, then hands the connection off."""

    def __init__(self, server: _Server, http2: Callable[[], asyncio.Protocol], http1: Http1Factory) -> None:
        self._server = server
        self._http2 = http2
        self._http1 = http1
        self._received = b""
        self._timer: asyncio.TimerHandle | None = None
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if not self._server.admits(self.transport):
            return
        self._server.undecided.add(self)
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._server.settings.handshake_timeout_s, self.transport.abort)

    def data_received(self, data: bytes) -> None:
        transport = self.transport
        assert transport is not None
        self._received += data
        if self._received.startswith(_PREFACE):
            protocol = self._http2()
        elif _PREFACE.startswith(self._received):
            return
        else:
            protocol = self._http1()
        self._unregister()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        protocol.data_received(self._received)

    def connection_lost(self, error: Exception | None) -> None:
        self._unregister()

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    def _unregister(self) -> None:
        self._server.undecided.discard(self)
        if self._timer is not None:
            self._timer.cancel()
