"""An HTTP/1.1 client with a connection pool, made for calls to participants.

If a connection breaks, the request may or may not have been handled, and the caller decides whether to retry.
There is one exception: servers and load balancers close idle connections, which a client may notice only when
it reuses one. If a reused connection breaks at once, before any byte of a response, it was probably stale,
and an idempotent request is retried on a new one (RFC 9110, section 9.2.2). Some servers first
send 408, which means that they received no request (section 15.5.9).

httptools parses the responses. (aiohttp's client can do all this, but takes several times the CPU time.)
"""

import asyncio
import os
import resource
import socket
import ssl
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple, cast

import aiohappyeyeballs
import httptools

from coordinator.participants.target import Address, Origin
from quorumlog.keepalive import enable_keepalive
from quorumlog.tls import client_context

CONNECTIONS_MAX: Final = 512
"""The most connections to all participants together, including idle ones: half of the usual limit on open
files."""

IDLE_CONNECTION_S: Final = 4.0
"""Many servers close idle connections after five seconds, and a request that races with the close fails."""

STALE_FAILS_WITHIN_S: Final = 1.0
"""A request on a stale connection fails within one round trip, which is less than this. If a connection
breaks later, the server has probably started to handle the request."""

HEAD_BYTES_MAX: Final = 64 << 10

_TLS_REQUEST_BYTES_MAX: Final = 32 << 10
"""The largest TLS request after which a connection is reused. If the response to a larger request arrives
early, part of the request may still be unsent, and a TLS transport does not reveal how much it has buffered.
The kernel accepts a request of this size at once."""

_CHUNK_OVERHEAD_BYTES: Final = 8
"""The framing overhead allowed per body byte in a chunked response, assuming one-byte chunks."""

_HAPPY_EYEBALLS_DELAY_S: Final = 0.25
"""How long to wait for one address of a name before trying the next in parallel (RFC 8305)."""


class NoConnection(OSError):
    """No connection was made, so nothing was sent."""


class Broken(OSError):
    """The connection broke before the response was complete. The request may have been handled."""


class Stale(Broken):
    """The server had probably closed the connection before it got the request."""


class NotHttp(ValueError):
    """The response is not valid HTTP."""


class _TooLong(ValueError):
    """The response body exceeds the size limit."""


class Reply(NamedTuple):
    status: int
    headers: dict[bytes, bytes]
    """The headers, with lowercase names."""
    body: bytes | None
    """None if the body exceeds the size limit."""


def _no_op() -> None:
    pass


def calls_max() -> int:
    """Return this process's limit on calls in flight. Each call needs a connection, and the member also needs
    file descriptors for its files and clients."""
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return CONNECTIONS_MAX if allowed == resource.RLIM_INFINITY else min(CONNECTIONS_MAX, allowed // 8)


class Connections:
    """The connection pool. It holds at most `calls_max()` connections, and evicts idle ones to make room."""

    def __init__(self, tls: ssl.SSLContext | None, body_bytes_max: int) -> None:
        """`tls` replaces the system's certificates for https."""
        self.loop = asyncio.get_running_loop()
        self._tls = tls
        self.body_bytes_max = body_bytes_max
        self._connections_max = calls_max()
        self._idle: dict[Origin, list[_Connection]] = {}
        """The idle connections to each origin, in the order of their last use."""
        self._open: set[_Connection] = set()
        self._in_use = 0
        self._sweep: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def exchange(
        self,
        origin: Origin,
        addresses: Sequence[Address],
        request: bytes,
        before_sending: Callable[[], None] = _no_op,
        is_idempotent: bool = True,
        needs_new_connection: bool = False,
    ) -> Reply:
        """Send a request to one of the addresses of `origin`, and return the response. `before_sending` is
        called once a connection is established. Only an idempotent request may be sent twice.

        Raises NoConnection, Broken or NotHttp. Only a non-idempotent request can raise Stale.
        """
        if self._in_use >= self._connections_max:
            text = f"this node has {self._in_use} calls in flight, and its limit of open files allows no more"
            raise NoConnection(text)
        self._in_use += 1
        connection = None
        try:
            idle = None if needs_new_connection else self._take_idle(origin, addresses)
            connection = idle or await self._dial(origin, addresses)
            before_sending()
            try:
                reply = await connection.send(request)
            except Stale:  # the request probably did not arrive
                if not is_idempotent:
                    raise
                connection = await self._dial(origin, addresses)
                reply = await connection.send(request)
        except BaseException:
            if connection is not None:
                connection.close()
            raise
        finally:
            self._in_use -= 1
        was_sent = not origin.is_tls or len(request) <= _TLS_REQUEST_BYTES_MAX
        if was_sent and connection.is_reusable():
            self._return_to_pool(origin, connection)
        else:
            connection.close()
        return reply

    def close(self) -> None:
        """Close every connection. Requests in flight fail with Broken."""
        self._is_closed = True
        if self._sweep is not None:
            self._sweep.cancel()
        for connection in list(self._open):
            connection.close()

    def on_connection_lost(self, connection: _Connection) -> None:
        self._open.discard(connection)

    def _take_idle(self, origin: Origin, addresses: Sequence[Address]) -> _Connection | None:
        pooled = self._idle.get(origin, [])
        # If the process was suspended, some may have been idle for longer than `_close_idle` allows.
        oldest_s = self.loop.time() - IDLE_CONNECTION_S
        for connection in reversed(pooled):
            if connection.address not in addresses:
                continue  # the host name no longer resolves to it
            pooled.remove(connection)
            if connection.is_reusable() and connection.idle_since_s > oldest_s:
                return connection
            connection.close()
        return None

    def _return_to_pool(self, origin: Origin, connection: _Connection) -> None:
        connection.idle_since_s = self.loop.time()
        self._idle.setdefault(origin, []).append(connection)
        if self._sweep is None:
            self._sweep = self.loop.call_later(IDLE_CONNECTION_S / 2, self._close_idle)

    def _close_idle(self) -> None:
        newest_s = self.loop.time() - IDLE_CONNECTION_S / 2
        for origin, pooled in list(self._idle.items()):
            reusable = [each for each in pooled if each.is_reusable() and each.idle_since_s > newest_s]
            for connection in set(pooled).difference(reusable):
                connection.close()
            if reusable:
                self._idle[origin] = reusable
            else:
                del self._idle[origin]
        self._sweep = self.loop.call_later(IDLE_CONNECTION_S / 2, self._close_idle) if self._idle else None

    def _evict_idle(self) -> None:
        """Close idle connections while the pool, including connections in use, exceeds its limit."""
        excess = self._in_use + sum(map(len, self._idle.values())) - self._connections_max
        for pooled in self._idle.values():
            while pooled and excess > 0:
                pooled.pop(0).close()
                excess -= 1

    async def _dial(self, origin: Origin, addresses: Sequence[Address]) -> _Connection:
        self._check_open()
        self._evict_idle()
        if origin.is_tls and self._tls is None:
            self._tls = client_context(trusts_system=True)
        try:
            address = await first_reachable(addresses, origin.port)
            # Let the event loop create the socket. If we passed one in and the peer closed the connection at
            # once, both uvloop and Python would close its descriptor, which may be another file's by then.
            _, connection = await self.loop.create_connection(
                lambda: _Connection(self, address),
                str(address),
                origin.port,
                ssl=self._tls if origin.is_tls else None,
                server_hostname=origin.host if origin.is_tls else None,
            )
        except (OSError, RuntimeError) as error:  # uvloop raises RuntimeErrors, too
            raise NoConnection(f"no connection: {describe_connect_error(error)}") from error
        self._open.add(connection)
        try:
            self._check_open()
        except NoConnection:
            connection.close()
            raise
        return connection

    def _check_open(self) -> None:
        if self._is_closed:
            raise NoConnection("this node is shutting down")


async def first_reachable(addresses: Sequence[Address], port: int) -> Address:
    """Return the first address that accepts a connection. Raises OSError."""
    if len(addresses) == 1:
        return addresses[0]
    targets = [
        (
            socket.AF_INET if address.version == 4 else socket.AF_INET6,
            socket.SOCK_STREAM,
            socket.IPPROTO_TCP,
            "",
            (str(address), port),
        )
        for address in addresses
    ]
    delay_s = _HAPPY_EYEBALLS_DELAY_S
    with await aiohappyeyeballs.start_connection(targets, happy_eyeballs_delay=delay_s) as first:
        return ip_address(first.getpeername()[0])


def describe_connect_error(error: Exception) -> str:
    """Describe a failed connection attempt, using the operating system's error text if there is one."""
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return os.strerror(error.errno).lower()
    return str(error)


class _Connection(asyncio.Protocol):
    """One HTTP/1.1 connection, with at most one request in flight."""

    def __init__(self, owner: Connections, address: Address) -> None:
        self._owner = owner
        self.address = address
        self._transport: asyncio.Transport | None = None
        self._reply: asyncio.Future[Reply] | None = None
        self._parser = httptools.HttpResponseParser(self)
        self.idle_since_s = 0.0
        """When it was last returned to the pool; 0 if it is new."""
        self._sent_s = 0.0
        self._awaits_first_byte = True
        """Whether nothing has arrived since the request."""
        self._reset_response()

    def _reset_response(self) -> None:
        self._headers: dict[bytes, bytes] = {}
        self._received_bytes = 0
        self._is_in_body = False
        self._body = bytearray()

    def is_reusable(self) -> bool:
        """Whether the connection can take another request. False if the response arrived before the request
        was fully sent, since the server may never read the rest."""
        transport = self._transport
        if transport is None or transport.is_closing() or self._reply is not None:
            return False
        return not transport.get_write_buffer_size()

    @property
    def _may_be_stale(self) -> bool:
        """Whether the server may have closed this connection before it received the request."""
        age_s = self._owner.loop.time() - self._sent_s
        return self.idle_since_s > 0 and age_s < STALE_FAILS_WITHIN_S

    def send(self, request: bytes) -> asyncio.Future[Reply]:
        """Send a request. The future resolves to the response, or raises like `Connections.exchange`."""
        if self._transport is None:
            raise Broken("the connection broke: it was closed before the request")
        loop = self._owner.loop
        self._reply = loop.create_future()
        self._sent_s = loop.time()
        self._awaits_first_byte = True
        self._transport.write(request)
        return self._reply

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    # Event loop callbacks -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if not transport.is_closing() and (connected := transport.get_extra_info("socket")):
            enable_keepalive(connected)  # a call may outlast a NAT's idle timeout

    def data_received(self, data: bytes) -> None:
        reply_future = self._reply
        if reply_future is None:
            # No request is in flight. This data must not be mistaken for the next response.
            self.close()
            return
        self._awaits_first_byte = False
        self._received_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            if isinstance(error.__context__, _TooLong):
                self._finish(Reply(self._parser.get_status_code(), self._headers, None))
                self.close()
            else:
                self._fail(NotHttp(f"this is not HTTP: {error}"))
            return
        if reply_future.done() or self._transport is None:
            return
        other_bytes = self._received_bytes - len(self._body)
        if other_bytes > HEAD_BYTES_MAX + _CHUNK_OVERHEAD_BYTES * len(self._body):
            self._fail(NotHttp("this is not HTTP: its headers do not end"))
            return
        # Simple servers send the headers first, and the body only once the headers are acknowledged (Nagle's
        # algorithm). A delayed ACK would add 40 ms. Only Linux lets us avoid that.
        if hasattr(socket, "TCP_QUICKACK"):
            self._transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)

    def eof_received(self) -> None:
        """Handle EOF, which is the only end marker for a body without a length."""
        has_length = b"content-length" in self._headers or b"transfer-encoding" in self._headers
        if self._reply is not None and self._is_in_body and not has_length:
            self.on_message_complete()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._owner.on_connection_lost(self)
        if self._is_in_body:
            self._fail(Broken("the connection broke: the answer was not completed"))
        else:
            kind = Stale if self._awaits_first_byte and self._may_be_stale else Broken
            self._fail(kind(f"the connection broke: {error or 'it was closed before an answer'}"))

    # Parser callbacks -----------------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        if self._reply is None:
            # The response has been delivered already, so this only closes the connection.
            raise NotHttp("unexpected data after the response")

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._is_in_body:  # ignore trailers
            self._headers[name.lower()] = value

    def on_headers_complete(self) -> None:
        self._is_in_body = True

    def on_body(self, data: bytes) -> None:
        self._body += data
        if len(self._body) > self._owner.body_bytes_max:
            raise _TooLong

    def on_message_complete(self) -> None:
        status = self._parser.get_status_code()
        if status < 200:
            self._reset_response()  # "100 Continue" and the like: the final response is yet to come
            return
        if status == 408 and self._may_be_stale:
            self._fail(Stale("the connection broke: no request came in time"))
            return
        reply = Reply(status, self._headers, bytes(self._body))
        if not self._parser.should_keep_alive():
            self.close()
        self._reset_response()
        self._finish(reply)

    def _finish(self, reply: Reply) -> None:
        reply_future, self._reply = self._reply, None
        if reply_future is not None and not reply_future.done():
            reply_future.set_result(reply)

    def _fail(self, error: Exception) -> None:
        reply_future, self._reply = self._reply, None
        if reply_future is not None and not reply_future.done():
            reply_future.set_exception(error)
        self.close()
