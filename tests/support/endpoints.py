"""Addresses that fail in typical ways: they refuse connections, are silent, or use another protocol."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any

import grpc
import grpc.aio

ADDRESS = "127.0.0.1"


@contextlib.contextmanager
def refusing_endpoint() -> Iterator[str]:
    """An address that refuses connections. The port is reserved, so no other program gets it."""
    with socket.socket() as held:
        held.bind((ADDRESS, 0))
        yield f"{ADDRESS}:{held.getsockname()[1]}"


@contextlib.contextmanager
def silent_endpoint() -> Iterator[str]:
    """An address that accepts connections and never answers, like a paused process."""
    with socket.socket() as listener:
        listener.bind((ADDRESS, 0))
        listener.listen(16)
        yield f"{ADDRESS}:{listener.getsockname()[1]}"


@contextlib.asynccontextmanager
async def speaking_endpoint(first_words: bytes) -> AsyncIterator[str]:
    """An address that answers each connection with `first_words` and closes it."""

    async def speak(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            await reader.read(24)
            writer.write(first_words)
            await writer.drain()
        writer.close()

    server = await asyncio.start_server(speak, ADDRESS, 0)
    try:
        yield f"{ADDRESS}:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        await server.wait_closed()


Script = Callable[[str, grpc.aio.ServicerContext[Any, Any]], Awaitable[bytes]]


class ScriptedServer:
    """A real gRPC server without sessions, whose answers come from the test. It records the calls."""

    def __init__(self, script: Script) -> None:
        self.calls: list[str] = []
        self.metadata: list[dict[str, str]] = []
        self.endpoint = ""
        self._script = script
        self._server = grpc.aio.server()

    async def __aenter__(self) -> ScriptedServer:
        server = self

        class AnyMethod(grpc.GenericRpcHandler):
            def service(self, details: Any) -> Any:
                if details.method.startswith("/quorumlogpb.Sessions/"):
                    return None

                async def answer(request: bytes, context: Any) -> bytes:
                    server.calls.append(details.method.rpartition("/")[2])
                    server.metadata.append(dict(context.invocation_metadata()))
                    return await server._script(server.calls[-1], context)

                return grpc.unary_unary_rpc_method_handler(answer)

        self._server.add_generic_rpc_handlers((AnyMethod(),))
        self.endpoint = f"{ADDRESS}:{self._server.add_insecure_port(f'{ADDRESS}:0')}"
        await self._server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._server.stop(None)


def failing(code: str, text: str, applied: str | None = None) -> Script:
    """Return a script that ends each call with this status."""

    async def script(method: str, context: Any) -> bytes:
        trailers: Sequence[tuple[str, str]] = (("quorumlog-applied", applied),) if applied else ()
        await context.abort(grpc.StatusCode[code], text, trailers)
        raise AssertionError("abort raises")

    return script


async def never(method: str, context: Any) -> bytes:
    """Accept the request and never answer, like a leader without a majority."""
    await asyncio.Event().wait()
    raise AssertionError("nobody sets that event")


async def empty(method: str, context: Any) -> bytes:
    """Answer each request with a message whose fields are all zero."""
    return b""
