"""HTTP/2 requests that are not gRPC, on their way to the HTTP/1 server."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from ngrpc._http2 import CANCEL, Stream
from ngrpc.http_server import HttpServer, HttpSettings
from ngrpc.http_server.messages import Request, Response
from ngrpc.options import Settings
from tests.ngrpc.conftest import Serve, until
from tests.support.http2_client import Client, client_of

BODY_BYTES_MAX = 3 * Settings().window_bytes
PREFIX_BYTES = 5
"""Our client sends gRPC's prefix with any body."""


async def measure(request: Request) -> Response:
    return Response(b"", headers={"size": str(len(request.body))})


@asynccontextmanager
async def connected(serve: Serve, handler=measure) -> AsyncIterator[tuple[Client, HttpServer]]:
    server = HttpServer(
        lambda _: handler,
        HttpSettings(body_bytes_max=BODY_BYTES_MAX, cancels_on_disconnect=True),
        request_type=Request,
        answer_error=lambda error, _: Response(b"refused", error.status),
    )
    async with asyncio.timeout(30), client_of(await serve({}, http1=server)) as client:
        yield client, server
        await until(lambda: not server.connections)
    assert server.bodies_bytes == 0


def post(client: Client, size: int, *, has_length: bool) -> Stream:
    length = [(b"content-length", b"%d" % size)] * has_length
    stream = client.http2.open([(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/"), *length])
    stream.send(bytes(size - PREFIX_BYTES))
    return stream


@pytest.mark.parametrize("has_length", [True, False])
@pytest.mark.parametrize("size", [10, BODY_BYTES_MAX])
async def test_a_body_may_be_larger_than_the_window(serve: Serve, size: int, has_length: bool) -> None:
    async with connected(serve) as (client, _):
        stream = post(client, size, has_length=has_length)
        stream.finish()
        assert (await client.hear(stream))[b"size"] == b"%d" % size


@pytest.mark.parametrize("has_length", [True, False])
async def test_the_rest_of_a_refused_upload_is_discarded(serve: Serve, has_length: bool) -> None:
    async with connected(serve) as (client, _):
        stream = post(client, 4 * BODY_BYTES_MAX, has_length=has_length)
        assert (await client.hear(stream))[b":status"] == b"413"
        other = post(client, 10, has_length=has_length)
        other.finish()
        assert (await client.hear(other))[b":status"] == b"200"
        assert not stream.is_closed
        stream.finish()
        await client.send()
        while not stream.is_closed:
            client.http2.receive(await client.reader.read(65536))
            await client.send()
        assert stream.error_code == 0


async def test_a_reset_ends_a_streamed_response(serve: Serve) -> None:
    begun, ended = asyncio.Event(), asyncio.Event()

    async def pieces():
        try:
            yield b"first"
            begun.set()
            await asyncio.Event().wait()
        finally:
            ended.set()

    async def handler(_: Request) -> Response:
        return Response(pieces())

    async with connected(serve, handler) as (client, _):
        stream = post(client, 10, has_length=True)
        stream.finish()
        await client.send()
        await begun.wait()
        stream.reset(CANCEL)
        await client.send()
        await ended.wait()
