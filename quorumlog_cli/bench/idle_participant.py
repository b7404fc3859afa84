"""A transaction participant that does no work: it responds to every request with 200 immediately."""

import asyncio
from typing import cast

from quorumlog_cli.bench.http1 import message_bytes

RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"


class IdleParticipant(asyncio.Protocol):
    """Serves one connection."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's class does not inherit from it
        self._received = b""

    def data_received(self, data: bytes) -> None:
        self._received += data
        while (length := message_bytes(self._received)) is not None:
            self._received = self._received[length:]
            self._transport.write(RESPONSE)
