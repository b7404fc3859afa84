"""Raw requests, and a connection to an HttpServer."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ngrpc.http_server import HttpServer

HOST = b"Host: x\r\n"
GET = b"GET /a HTTP/1.1\r\n" + HOST + b"\r\n"
LAST = b"GET /last HTTP/1.1\r\nConnection: close\r\n" + HOST + b"\r\n"
POST = b"POST /b?x=1 HTTP/1.1\r\nContent-Length: 4\r\n" + HOST


@asynccontextmanager
async def connected(
    server: HttpServer,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    listening = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*listening.sockets[0].getsockname())
    try:
        async with asyncio.timeout(30):
            yield reader, writer
    finally:
        writer.close()
        listening.close()
        await server.close(0)
