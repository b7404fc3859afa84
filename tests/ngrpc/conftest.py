"""Stubs and servicers like those that protoc generates for grpcio, and servers to call."""

import asyncio
import importlib
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import uvloop
from grpc_tools import protoc

import ngrpc
from tests.support.grpc_handlers import Paths


def pytest_asyncio_loop_factories(config: object, item: object) -> dict[str, Any]:
    """Each test runs on both event loops: their transports differ where connections end."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


@pytest.fixture(scope="session")
def echo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The generated modules, in one namespace."""
    here, made = Path(__file__).parent, tmp_path_factory.mktemp("stubs")
    arguments = ["protoc", f"-I{here}", f"--python_out={made}", f"--grpc_python_out={made}", "echo.proto"]
    assert protoc.main(arguments) == 0
    sys.path.insert(0, str(made))
    try:
        messages, services = importlib.import_module("echo_pb2"), importlib.import_module("echo_pb2_grpc")
    finally:
        sys.path.remove(str(made))

    class Echo:
        Text = messages.Text
        Stub = services.EchoStub
        Servicer = services.EchoServicer
        add = staticmethod(services.add_EchoServicer_to_server)

    yield Echo


Serve = Callable[..., Awaitable[int]]


@pytest.fixture
async def serve() -> AsyncIterator[Serve]:
    """Start ngrpc's server with functions for some paths, and return its port."""
    async with AsyncExitStack() as stack:

        async def start(handlers: dict[str, Any], **arguments: Any) -> int:
            server = ngrpc.server(handlers=[Paths(handlers)], **arguments)
            port = server.add_insecure_port("127.0.0.1:0")
            await server.start()
            stack.push_async_callback(server.stop, None)
            start.server = server  # type: ignore[attr-defined]
            return port

        yield start


async def until(condition: Callable[[], object]) -> None:
    """Let the event loop run until a condition holds."""
    while not condition():  # noqa: ASYNC110  # what is waited for has no event of its own
        await asyncio.sleep(0)
