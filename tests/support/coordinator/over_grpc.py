"""The coordinator's port with both protocols, and a participant on plain grpcio that records its calls."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import grpc

from coordinator.api.app import Settings, build_server
from coordinator.api.dtm_grpc import GrpcServer
from coordinator.coordinator import Coordinator
from ngrpc.sockets.listener import Listener


@asynccontextmanager
async def serving(coordinator: Coordinator, settings: Settings, grace_s: float = 0) -> AsyncIterator[str]:
    """Yield the address of the API. At the end, requests in flight get `grace_s` to finish."""
    server = GrpcServer(build_server(coordinator, settings))
    await server.start()
    bound = socket.create_server(("127.0.0.1", 0))
    listener = Listener(bound, server, spare_descriptors=0)
    try:
        yield f"127.0.0.1:{bound.getsockname()[1]}"
    finally:
        listener.close()
        await server.close(grace_s)


class Received(NamedTuple):
    method: str
    message: bytes
    metadata: dict[str, str | bytes]
    peer: str


class Recorder(grpc.GenericRpcHandler):
    """Has every method of the service t.Test. Most succeed, and these do not:

    Hang       never answers
    Held       answers once `released` is set
    Large      answers with as many bytes as its request says
    ABORTED    and the names of the other codes: ends with that code, and its request as the message
    """

    def __init__(self) -> None:
        self.calls: asyncio.Queue[Received] = asyncio.Queue()
        self.trailers: tuple[tuple[str, str], ...] = ()
        self.port = 0
        self.host = "127.0.0.1"
        self.released = asyncio.Event()

    @asynccontextmanager
    async def running(self, credentials: grpc.ServerCredentials | None = None) -> AsyncIterator[Recorder]:
        self.server = server = grpc.aio.server(handlers=[self])
        address = f"{self.host}:{self.port}"
        self.port = (
            server.add_secure_port(address, credentials) if credentials else server.add_insecure_port(address)
        )
        await server.start()
        try:
            yield self
        finally:
            await server.stop(0)

    def url(self, method: str = "Do") -> str:
        return f"127.0.0.1:{self.port}/t.Test/{method}"

    async def next(self) -> Received:
        return await asyncio.wait_for(self.calls.get(), 20)

    def service(self, details):
        service, _, method = details.method.rpartition("/")

        async def handle(message, context):
            self.calls.put_nowait(
                Received(method, message, dict(context.invocation_metadata()), context.peer())
            )
            if method == "Hang":
                await asyncio.Future()
            if method == "Held":
                await self.released.wait()
            if method in grpc.StatusCode.__members__:
                await context.abort(grpc.StatusCode[method], message.decode(), self.trailers)
            return bytes(int(message)) if method == "Large" else b""

        return grpc.unary_unary_rpc_method_handler(handle) if service == "/t.Test" else None
