"""A client for tests that need control over each HTTP/2 stream."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ngrpc._http2 import Connection, Stream
from ngrpc.options import MIB

REQUEST = [
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":path", b"/test.Service/Method"),
    (b":authority", b"localhost"),
    (b"content-type", b"application/grpc"),
    (b"te", b"trailers"),
]


class Client:
    """An HTTP/2 client on a socket that sends whatever it is told."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, **limits: int) -> None:
        self.reader = reader
        self.writer = writer
        self.http2 = Connection(True, window_bytes=MIB, connection_window_bytes=16 * MIB, **limits)

    def open(self, path: bytes, *headers: tuple[bytes, bytes]) -> Stream:
        return self.http2.open(
            [(name, path if name == b":path" else value) for name, value in REQUEST] + [*headers]
        )

    def call(self, path: bytes, request: bytes) -> Stream:
        """Open a stream with its only request."""
        stream = self.open(path)
        stream.send(request)
        stream.finish()
        return stream

    async def send(self) -> None:
        """Send all output without reading answers."""
        while data := self.http2.output():
            self.writer.write(data)
        await self.writer.drain()

    async def hear(self, stream: Stream) -> dict[bytes, bytes]:
        """Read answers until a call has ended. Return its status and headers."""
        await self.send()
        while not (stream.is_ended or stream.is_closed):
            data = await self.reader.read(65536)
            if not data:
                self.http2.close()
                break
            self.http2.receive(data)
            await self.send()
        return dict([*stream.headers, *(stream.trailers or [])])


@asynccontextmanager
async def client_of(port: int, **limits: int) -> AsyncIterator[Client]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        yield Client(reader, writer, **limits)
    finally:
        writer.transport.abort()
