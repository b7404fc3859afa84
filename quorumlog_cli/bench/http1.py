"""HTTP/1.1 for load generators: prebuilt requests, and just enough parsing to find the end of a message.

A general-purpose client uses more CPU time per transaction than the coordinator does, and would dominate
the measurement. Every message with a body must have a Content-Length.
"""

import asyncio
from typing import cast


def message_bytes(received: bytes) -> int | None:
    """Return the length of the first message in `received`, or None if it is not complete."""
    end = received.find(b"\r\n\r\n")
    if end < 0:
        return None
    _, found, length = received[:end].lower().partition(b"\r\ncontent-length:")
    total = end + 4 + (int(length.split(b"\r\n", 1)[0]) if found else 0)
    return total if len(received) >= total else None


def post(path: str, body: bytes) -> bytes:
    """Build a complete POST request for a local server."""
    head = f"POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


class Connection(asyncio.Protocol):
    """A connection with one request in flight at a time."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._received = b""
        self._response: asyncio.Future[bytes] | None = None

    @classmethod
    async def open(cls, port: int) -> Connection:
        _, connection = await asyncio.get_running_loop().create_connection(cls, "127.0.0.1", port)
        return connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's class does not inherit from it

    def exchange(self, request: bytes) -> asyncio.Future[bytes]:
        """Send a request. The result is the whole response, or a ConnectionError."""
        self._response = self._loop.create_future()
        if self._transport.is_closing():
            self._response.set_exception(ConnectionError("the server has closed the connection"))
        else:
            self._transport.write(request)
        return self._response

    def data_received(self, data: bytes) -> None:
        self._received += data
        if message_bytes(self._received) is not None:
            response, self._received = self._received, b""
            if self._response is not None and not self._response.done():  # done: the caller was cancelled
                self._response.set_result(response)

    def connection_lost(self, error: Exception | None) -> None:
        if self._response is not None and not self._response.done():
            self._response.set_exception(ConnectionError("the connection broke before the response"))

    def close(self) -> None:
        self._transport.close()


def status(response: bytes) -> int:
    return int(response[9:12])
