"""A transaction participant that does no work: it responds to every request with 200 immediately.

    python -m quorumlog_cli.bench.idle_participant

As a program, it prints its port and serves until its standard input is closed.
"""

import asyncio
import sys
from typing import cast

import uvloop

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


async def main() -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(IdleParticipant, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await loop.run_in_executor(None, sys.stdin.read)


if __name__ == "__main__":
    uvloop.run(main())
