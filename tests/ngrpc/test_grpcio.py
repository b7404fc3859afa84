"""The server and channel of grpcio, which replace those of ngrpc where it is not compiled."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

import ngrpc
from ngrpc.fallback import grpcio
from ngrpc.sockets.listener import descriptors_max
from tests.ngrpc.conftest import Serve
from tests.support.ports import free_ports


async def echoed(request: bytes, context: Any) -> bytes:
    return request


@asynccontextmanager
async def grpcio_server(*options: tuple[str, int]) -> AsyncIterator[int]:
    """Run a server of grpcio's that echoes; yield its port."""
    server = grpcio.server(options=options)
    method = grpc.unary_unary_rpc_method_handler(echoed)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("a", {"b": method}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield port
    await server.stop(None)


@pytest.mark.slow
async def test_grpcio_answers_every_call_of_a_burst() -> None:
    async with grpcio_server() as port, ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        calls = [channel.unary_unary("/a/b")(b"x") for _ in range(1500)]
        answers = await asyncio.gather(*calls, return_exceptions=True)
    assert Counter(map(repr, answers)) == {"b'x'": 1500}


async def test_grpcio_leaves_the_last_descriptors() -> None:
    async with grpcio_server(("ngrpc.spare_descriptors", descriptors_max() - 20)) as port:
        crowd = [await asyncio.open_connection("127.0.0.1", port) for _ in range(8)]
        for reader, _ in crowd[5:]:
            assert await reader.read() == b""
        for _, writer in crowd:
            writer.close()


async def test_grpcio_reports_a_missing_server() -> None:
    (port,) = free_ports(1)
    async with grpcio.insecure_channel(f"127.0.0.1:{port}") as channel:
        for _ in range(2):  # the second time it is between two attempts of its own
            with pytest.raises(ConnectionError, match="Connection refused"):
                await channel.channel_ready()


async def test_grpcio_is_ready_and_calls(serve: Serve) -> None:
    port = await serve({"/a": ngrpc.unary_unary_rpc_method_handler(echoed)})
    async with grpcio.insecure_channel(f"127.0.0.1:{port}", compression=grpc.Compression.Gzip) as channel:
        await channel.channel_ready()
        assert await channel.unary_unary("/a")(b"x" * 1000) == b"x" * 1000
