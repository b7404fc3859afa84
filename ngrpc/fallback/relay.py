"""Lets grpcio share a port with HTTP/1.1, although it insists on accepting its connections itself.

This process listens, does the TLS handshake, and detects the protocol. It relays each HTTP/2 connection to
grpcio, which listens on a UNIX socket. Our end of that connection has a random address, which maps each call
to its real client and that client's certificate. Other local processes may be able to connect to that socket,
so calls from all other addresses are refused.
"""

import asyncio
import inspect
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Any, Final, cast

import grpc
import grpc.aio

from ngrpc.fallback.grpcio_groups import CallGroups
from ngrpc.fallback.local_sockets import local_sockets
from ngrpc.http1 import ProtocolDetector
from ngrpc.options import Settings
from ngrpc.ports import Ports
from ngrpc.sockets.forks import close_socket_on_fork
from ngrpc.sockets.peer import Identities, address_of, get_auth_context

_FLUSH_S: Final = 1.0
"""The time that a stopping server waits for clients to read grpcio's final output."""
_BEHAVIOURS: Final = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")


class RelayServer:
    """A grpc.aio.Server whose ports also serve HTTP/1.1."""

    def __init__(
        self, make_server: Callable[..., Any], settings: Settings, http1: Callable[[], asyncio.Protocol]
    ) -> None:
        """Create the inner server with `make_server`, which takes grpc.aio.server's `interceptors`."""
        self.settings = settings
        self.undecided: set[ProtocolDetector] = set()
        self.connections: set[_Client] = set()
        self.clients: dict[str, _Client] = {}
        """The clients connected to grpcio, keyed by the peer address that grpcio sees."""
        self.sockets = local_sockets()
        self._http1 = http1
        self._ports = Ports(settings, self.make_protocol)
        self._is_stopping = False
        self._server = make_server(interceptors=[CallGroups(), _IdentityInterceptor(self.clients)])
        self._server.add_insecure_port(self.sockets.target)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._server, name)

    def make_protocol(self) -> asyncio.Protocol:
        return ProtocolDetector(self, lambda: _Client(self), self._http1)

    def add_insecure_port(self, address: str) -> int:
        return self._ports.bind(address, None)

    def add_secure_port(self, address: str, server_credentials: Any) -> int:
        context = getattr(server_credentials, "context", None)
        if not isinstance(context, ssl.SSLContext):
            raise TypeError("with http1=, the credentials must come from ngrpc.server_credentials")
        # grpcio refuses non-gRPC HTTP/2 requests. gRPC clients offer only HTTP/2.
        context.set_alpn_protocols(["http/1.1", "h2"])
        return self._ports.bind(address, context)

    async def start(self) -> None:
        await self._server.start()
        self._ports.listen()

    async def stop(self, grace: float | None) -> None:
        self._is_stopping = True
        self._ports.close()
        for detector in list(self.undecided):
            detector.abort()
        try:
            await self._server.stop(grace)
            await self._wait_closed(_FLUSH_S if grace else 0)
        finally:
            for client in list(self.connections):
                client.transport.abort()
            self.sockets.close()
        await self._wait_closed(_FLUSH_S)

    async def _wait_closed(self, timeout_s: float) -> None:
        if self.connections:
            await asyncio.wait([client.closed for client in self.connections], timeout=timeout_s)

    def admits(self, transport: asyncio.Transport) -> bool:
        """Return whether a new connection is accepted. If not, abort it."""
        if self._is_stopping or len(self.connections) + len(self.undecided) >= self.settings.connections_max:
            transport.abort()
            return False
        return True


class _RelayEnd(asyncio.Protocol):
    """One side of a relay. It reads only as fast as the opposite side can write."""

    transport: asyncio.Transport
    other: _RelayEnd

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if sock := transport.get_extra_info("socket"):
            close_socket_on_fork(sock, owner=self)

    def data_received(self, data: bytes) -> None:
        if not self.other.transport.is_closing():
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        if not self.other.transport.is_closing():
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if not self.other.transport.is_closing():
            self.other.transport.resume_reading()


class _Client(_RelayEnd):
    """The connection from a client."""

    def __init__(self, server: RelayServer) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._peer = ""
        """The peer address that grpcio sees."""
        self._early_data: list[bytes] | None = []
        """Data buffered until the connection to grpcio is established; None afterwards."""
        self._stalled: asyncio.TimerHandle | None = None
        self.closed: asyncio.Future[None] = self._loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._server.connections.add(self)
        self.address, self.auth_context = address_of(transport), get_auth_context(transport)
        self.transport.pause_reading()
        self._connecting = self._loop.create_task(self._connect())

    async def _connect(self) -> None:
        sock = None
        try:
            sock = socket.socket(socket.AF_UNIX)
            sock.setblocking(False)
            self._peer = self._server.sockets.connect(sock)
            await self._loop.connect_accepted_socket(lambda: _Backend(self), sock)
        except OSError:  # no descriptor is left, or grpcio's backlog is full
            if sock is not None:
                sock.close()
            self.transport.abort()

    def backend_connected(self, backend: _Backend) -> None:
        early, self._early_data, self.other = self._early_data or [], None, backend
        if self.closed.done():
            backend.transport.abort()
            return
        self._server.clients[self._peer] = self
        self.transport.resume_reading()
        self.data_received(b"".join(early))

    def backend_lost(self) -> None:
        """Close the client connection. The backend socket is still open, so its address cannot be reused
        yet."""
        self._server.clients.pop(self._peer, None)
        if not self.closed.done():
            self.transport.close()
            self._stalled = self._loop.call_later(self._server.settings.stalled_write_s, self.transport.abort)

    def data_received(self, data: bytes) -> None:
        if self._early_data is None:
            super().data_received(data)
        else:
            self._early_data.append(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._server.connections.discard(self)
        self.closed.set_result(None)
        if self._stalled is not None:
            self._stalled.cancel()
        if self._early_data is None:
            self.other.transport.abort()


class _Backend(_RelayEnd):
    """The connection to grpcio."""

    other: _Client

    def __init__(self, client: _Client) -> None:
        self.other = client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.other.backend_connected(self)

    def connection_lost(self, error: Exception | None) -> None:
        self.other.backend_lost()


class _Context(Identities):
    """A grpcio call context that reports the real client's address and identity."""

    def __init__(self, context: Any, client: _Client) -> None:
        self._context = context
        self._client = client

    def peer(self) -> str:
        return self._client.address

    def auth_context(self) -> dict[str, list[bytes]]:
        return self._client.auth_context

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)


class _IdentityInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # only its stub is generic
    """Gives each handler a `_Context`, and refuses calls that were not relayed."""

    def __init__(self, clients: dict[str, _Client]) -> None:
        self._clients = clients

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        name = next(name for name in _BEHAVIOURS if getattr(handler, name) is not None)
        return getattr(grpc, f"{name}_rpc_method_handler")(
            self._wrap_behaviour(getattr(handler, name)),
            handler.request_deserializer,
            handler.response_serializer,
        )

    def _wrap_behaviour(self, behaviour: Any) -> Any:
        async def call(request: Any, context: Any) -> Any:
            return await behaviour(request, await self._context_for(context))

        async def generate(request: Any, context: Any) -> AsyncIterator[Any]:
            async with aclosing(behaviour(request, await self._context_for(context))) as responses:
                async for response in responses:
                    yield response

        return generate if inspect.isasyncgenfunction(behaviour) else call

    async def _context_for(self, context: Any) -> _Context:
        client = self._clients.get(context.peer())
        if client is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "this connection bypassed the relay")
        assert client is not None
        return _Context(context, client)
