"""The client: a channel with its connection, and callable objects for methods, as in grpc.aio.

A channel dials when a call needs a connection. If the connection ends, or the server accepts no more calls on
it, the channel dials again for the next call. There is no backoff between attempts, because callers know best
when to retry. If the connection ends before a call is answered, the call fails with UNAVAILABLE. Only a call
that the server refused before processing it is retried, as in gRPC's transparent retry.
"""

import asyncio
import math
import ssl
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from ngrpc.options import NO_LIMIT, Settings
from ngrpc.rpc.client_call import ClientCall, UnaryCall
from ngrpc.rpc.compression import ACCEPTED, ENCODINGS, Compression
from ngrpc.rpc.link import Link
from ngrpc.rpc.metadata import timeout_header, to_headers
from ngrpc.sockets.addresses import NEXT_ADDRESS_DELAY_S, HostPort, connect, parse_target, resolve_endpoint
from ngrpc.sockets.racing import first_success
from ngrpc.status import Metadata, UsageError

USER_AGENT: Final = "ngrpc"

_DEFAULTS: Final = (("grpc.keepalive_time_ms", math.inf), ("ngrpc.max_connection_bytes", NO_LIMIT))
"""Overrides of the server defaults: a client sends pings only if configured to, and needs no memory limit for
responses that it requested."""


def insecure_channel(
    target: str, options: Iterable[tuple[str, Any]] | None = None, compression: int | None = None
) -> Channel:
    """Return a channel to `target` ("127.0.0.1:2379", "dns:///host:port", "unix:PATH")."""
    return Channel(target, options, compression)


def secure_channel(
    target: str,
    credentials: ssl.SSLContext,
    options: Iterable[tuple[str, Any]] | None = None,
    compression: int | None = None,
) -> Channel:
    """Like `insecure_channel`, with TLS. Sets the ALPN protocols of `credentials`."""
    credentials.set_alpn_protocols(["h2"])
    return Channel(target, options, compression, credentials)


_DIALS_MAX: Final = 3
"""The limit on consecutive connection attempts that the server closes before the HTTP/2 handshake."""


class Method:
    """A callable for one remote method."""

    def __init__(self, channel: Channel, path: str, serializer: Any, deserializer: Any, kind: Any) -> None:
        self._channel = channel
        self._headers = channel.method_headers(path)
        self._serializer = serializer
        self._deserializer = deserializer
        self._kind = kind

    def _begin(
        self,
        request: bytes | None,
        timeout_s: float | None,
        metadata: Metadata | None,
        compression: int | None,
    ) -> Any:
        channel, headers = self._channel, self._headers
        if channel.is_closed:
            raise UsageError("the channel is closed")
        encoding = ENCODINGS.get(Compression(compression or channel.compression))
        if timeout_s is not None or metadata or encoding:
            headers = headers.copy()
            if timeout_s is not None:
                headers.append((b"grpc-timeout", timeout_header(timeout_s)))
            if encoding:
                headers.append((b"grpc-encoding", encoding))
            headers.extend(to_headers(metadata or ()))
        serializer, deserializer = self._serializer, self._deserializer
        return self._kind(channel, headers, timeout_s, encoding, serializer, deserializer, request)


class UnaryRequestMethod(Method):
    """A method that takes one message."""

    def __call__(
        self,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Metadata | None = None,
        credentials: None = None,
        wait_for_ready: bool | None = None,
        compression: int | None = None,
    ) -> Any:
        """Start a call. `wait_for_ready` has no effect."""
        message = request if self._serializer is None else self._serializer(request)
        if not isinstance(message, bytes):
            raise TypeError(f"a request must be bytes, not {type(message).__name__}")
        return self._begin(message, timeout, metadata, compression)


class StreamRequestMethod(Method):
    """A method that takes an iterable of messages, or None if the caller will `write` them."""

    def __call__(
        self,
        request_iterator: Any = None,
        timeout: float | None = None,
        metadata: Metadata | None = None,
        credentials: None = None,
        wait_for_ready: bool | None = None,
        compression: int | None = None,
    ) -> Any:
        call = self._begin(None, timeout, metadata, compression)
        if request_iterator is not None:
            call.feed(request_iterator)
        return call


class Channel:
    """Makes calls to one server."""

    def __init__(
        self,
        target: str,
        options: Iterable[tuple[str, Any]] | None = None,
        compression: int | None = None,
        context: ssl.SSLContext | None = None,
    ) -> None:
        self._links: set[ClientLink] = set()
        """The current connection, and earlier connections with calls in flight."""
        self.settings = Settings.of([*_DEFAULTS, *(options or ())])
        self.target = target
        self.compression = Compression(compression or 0)
        self.is_closed = False
        self.is_resolving = False
        """Whether the channel is waiting for a name server."""
        self._endpoint = parse_target(target)
        self._context = context
        self._rotation = self.settings.address_rotation
        self._races_addresses = self.settings.first_dial_races
        self._link: ClientLink | None = None
        self._dialling: asyncio.Task[ClientLink] | None = None
        self.early_calls: dict[Callable[[Link], None], None] = {}
        """One-shot callbacks for the next connection that starts its HTTP/2 handshake."""
        agent = f"{self.settings.user_agent} {USER_AGENT}".strip().encode()
        host = "localhost" if isinstance(self._endpoint, str) else str(self._endpoint)
        self._headers_before_path = [
            (b":method", b"POST"),
            (b":scheme", b"http" if context is None else b"https"),
            (b":authority", (self.settings.authority or host).encode()),
        ]
        self._headers_after_path = [
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            (b"user-agent", agent),
            (b"grpc-accept-encoding", ACCEPTED),
        ]

    def __del__(self) -> None:
        """Close the connections of a channel that is garbage-collected. It has no calls, because they refer
        to it."""
        for link in list(self._links):
            if not link.loop.is_closed():
                # The garbage collector may run in another thread.
                link.loop.call_soon_threadsafe(link.end, "the channel was garbage-collected")

    async def __aenter__(self) -> Channel:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def unary_unary(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> UnaryRequestMethod:
        """Return a callable for a method that takes one message and returns one."""
        return UnaryRequestMethod(self, method, request_serializer, response_deserializer, UnaryCall)

    def unary_stream(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> UnaryRequestMethod:
        """Return a callable for a method that takes one message and returns many."""
        return UnaryRequestMethod(self, method, request_serializer, response_deserializer, ClientCall)

    def stream_unary(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> StreamRequestMethod:
        """Return a callable for a method that takes many messages and returns one."""
        return StreamRequestMethod(self, method, request_serializer, response_deserializer, UnaryCall)

    def stream_stream(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool | None = False,
    ) -> StreamRequestMethod:
        """Return a callable for a method that takes many messages and returns many."""
        return StreamRequestMethod(self, method, request_serializer, response_deserializer, ClientCall)

    @property
    def is_ready(self) -> bool:
        """Whether the channel is connected."""
        return self.live_link is not None

    @property
    def received_bytes(self) -> int:
        """The number of bytes received on the latest connection."""
        return 0 if self._link is None else self._link.received_bytes

    async def channel_ready(self) -> None:
        """Wait until the channel is connected. Raises OSError if the attempt fails."""
        await self.link()

    async def close(self, grace: float | None = None) -> None:
        """Accept no new calls, and close the connection. Calls in flight have `grace` seconds to finish."""
        self.is_closed = True
        try:
            if self._dialling is not None:
                self._dialling.cancel()
                await asyncio.wait([self._dialling])
            if self._links and grace:
                for link in self._links:
                    link.http2.leave()
                await asyncio.wait([link.closed for link in self._links], timeout=grace)
        finally:  # even if this call is cancelled
            links = list(self._links)
            for link in links:
                link.end("the channel was closed")
        if links:
            await asyncio.wait([link.closed for link in links])

    # For calls -----------------------------------------------------------------------------------------

    @property
    def live_link(self) -> ClientLink | None:
        """The connection, if it accepts new calls, else None."""
        link = self._link
        return link if link is not None and not link.http2.is_leaving and link.transport is not None else None

    async def link(self) -> ClientLink:
        """Return a connection that accepts new calls. Raises OSError, ValueError."""
        if self.is_closed:
            raise ConnectionError("the channel is closed")
        if (link := self.live_link) is not None:
            return link
        if self._dialling is None or self._dialling.done():
            self._dialling = asyncio.create_task(self._dial())
            self._dialling.add_done_callback(_retrieve_exception)
        dialling = self._dialling
        await asyncio.wait([dialling])  # cancelling one caller must not stop the others
        if dialling.cancelled():
            raise ConnectionError("the channel is closed")
        return dialling.result()

    async def _dial(self) -> ClientLink:
        """Connect to the first address that completes the HTTP/2 handshake. The TCP handshake is not enough:
        the kernel completes it even for a hung process."""
        delay_s = NEXT_ADDRESS_DELAY_S if self._races_addresses else self.settings.handshake_timeout_s
        self._races_addresses = True
        async with asyncio.timeout(self.settings.handshake_timeout_s):
            attempts = [partial(self._connect, address) for address in await self._addresses()]
            earlier = set(self._links)
            self._link = await first_success(attempts, delay_s)
        for link in self._links - earlier - {self._link}:
            link.end("another address was faster")
        return self._link

    async def _addresses(self) -> list[HostPort | str]:
        self.is_resolving = True
        try:
            addresses = await resolve_endpoint(self._endpoint)
        finally:
            self.is_resolving = False
        if self._rotation:
            addresses.sort(key=str)  # the resolver's order may change between lookups
        first = self._rotation % len(addresses)
        self._rotation += 1  # the next dial starts with the next address
        return addresses[first:] + addresses[:first]

    async def _connect(self, address: HostPort | str) -> ClientLink:
        """Connect to one address. Retry if a stopping server closes the connection before any call starts,
        because its successor may already be listening."""
        for _ in range(_DIALS_MAX - 1):
            try:
                return await self._connect_once(address)
            except ConnectionRefusedError:
                raise
            except ConnectionError:
                pass
        return await self._connect_once(address)

    async def _connect_once(self, address: HostPort | str) -> ClientLink:
        tls: dict[str, Any] = {}
        if self._context is not None:
            host = "localhost" if isinstance(self._endpoint, str) else self._endpoint.host
            tls = {"ssl": self._context, "server_hostname": self.settings.tls_name or host}
        link = await connect(address, lambda: ClientLink(self.settings), **tls)
        links = self._links
        links.add(link)
        link.closed.add_done_callback(lambda _: links.discard(link))  # must not keep the channel alive
        while self.early_calls and not (link.ready.done() or link.is_ending):
            self.early_calls.popitem()[0](link)
        try:
            await link.ready
        except asyncio.CancelledError:
            link.end("the connection attempt was cancelled")
            raise
        if link.http2.is_leaving:
            link.end("the server is shutting down")
        if link.transport is None or link.is_ending:
            raise ConnectionError(link.cause)
        return link

    def method_headers(self, path: str) -> list[tuple[bytes, bytes]]:
        """Return the headers that are the same for all calls of a method."""
        return [*self._headers_before_path, (b":path", path.encode()), *self._headers_after_path]


def _retrieve_exception(dialling: asyncio.Task[ClientLink]) -> None:
    """Retrieve the exception, so that asyncio does not log it. Callers that are waiting still get it."""
    if not dialling.cancelled():
        dialling.exception()


class ClientLink(Link):
    """A client's connection."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings, is_client=True)
        self.ready: asyncio.Future[None] = self.loop.create_future()
        """Resolved when the server replies in HTTP/2, or the connection closes."""
        self.closed: asyncio.Future[None] = self.loop.create_future()

    def data_received(self, data: bytes) -> None:
        if self.ready.done():
            super().data_received(data)
        elif data.startswith(b"HTTP/1"):
            self.end("it speaks http1.x, not HTTP/2")
        else:
            super().data_received(data)
            if self.http2.is_ready and not self.ready.done():
                self.ready.set_result(None)

    def ended(self) -> None:
        if not self.ready.done():
            self.ready.set_result(None)
        self.closed.set_result(None)
