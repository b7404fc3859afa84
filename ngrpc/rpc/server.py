"""The server: finds the handler of each call, runs it in a task, and sends the status.

It accepts the same handlers and servicers as grpc.aio's server, and gives them a context with the same
methods.
"""

import asyncio
import contextlib
import itertools
import logging
import ssl
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, cast

from ngrpc import _http2
from ngrpc.http1 import Http1Factory, ProtocolDetector
from ngrpc.options import Settings
from ngrpc.ports import Ports
from ngrpc.rpc.backlog import BACKLOG_RESPONSES_MIN, Backlog
from ngrpc.rpc.compression import Compression
from ngrpc.rpc.direct_call import USUAL_HEADERS, answer_directly
from ngrpc.rpc.handlers import HandlerCallDetails
from ngrpc.rpc.link import Link
from ngrpc.rpc.metadata import parse_timeout
from ngrpc.rpc.plain_request import PlainRequest
from ngrpc.rpc.send_budget import UNREAD, Kind, SendBudget
from ngrpc.rpc.server_call import ServerContext, status_headers
from ngrpc.sockets.peer import address_of, get_auth_context
from ngrpc.status import CODES, Metadata, StatusCode

logger = logging.getLogger(__name__)

_PATHS_MAX: Final = 1024
"""The size of the handler cache, which must be bounded because clients may send any path."""

_PATH_BYTES_MAX: Final = 256

_IDLE_CHECKS_MAX: Final = 16
"""The number of connections checked for idleness each time descriptors run low."""

_IDLE_S: Final = 5.0
"""The time without data after which a connection is idle. It allows for data that is still in flight."""

BDP_ACK_DELAY_S: Final = 0.1
"""The delay before acknowledging grpc-go's BDP ping. Other pings are acknowledged immediately.

grpc-go sizes its flow-control window by what it receives during such a ping, and enlarges it only at a new
peak of bandwidth. Quick acks from an idle server would settle the window at a few hundred KiB. But a busy
server sends only one window in each iteration of its event loop, so its throughput would fall as its load
rises. The delay also saves a ping and its ack for almost every response."""


class Traffic(NamedTuple):
    """Transferred bytes, without TLS overhead."""

    received: int
    sent: int


def server(
    *,
    handlers: Sequence[Any] | None = None,
    options: Iterable[tuple[str, Any]] | None = None,
    maximum_concurrent_rpcs: int | None = None,
    compression: int | None = None,
    http1: Http1Factory | None = None,
    refusal_metadata: Metadata = (),
    ignored_metadata: Iterable[str] | Callable[[str], bool] = (),
) -> Server:
    """Return a server, as grpc.aio.server does.

    `refusal_metadata` are the trailers of each call that is refused before a handler has seen the request.
    `ignored_metadata` lists the metadata keys that still allow a call to be answered directly
    (direct_call.py). It may also be a predicate on the key.

    `http1` is a protocol factory for connections that do not start with HTTP/2. The protocol gets the
    transport and all received data. The server does not close these connections when it stops. Each non-gRPC
    HTTP/2 request also gets its own protocol.
    """
    instance = Server(
        Settings.of(options),
        maximum_concurrent_rpcs,
        Compression(compression or 0),
        http1,
        refusal_metadata,
        ignored_metadata,
    )
    instance.add_generic_rpc_handlers(tuple(handlers or ()))
    return instance


class Server:
    """Listens and serves calls. Call `start` once and `stop` once."""

    def __init__(
        self,
        settings: Settings,
        calls_max: int | None = None,
        compression: Compression = Compression.NoCompression,
        http1: Http1Factory | None = None,
        refusal_metadata: Metadata = (),
        ignored_metadata: Iterable[str] | Callable[[str], bool] = (),
    ) -> None:
        self.settings = settings
        self.refusal_metadata = refusal_metadata
        self.is_ignored: Callable[[str], bool] = (
            ignored_metadata if callable(ignored_metadata) else frozenset(ignored_metadata).__contains__
        )
        """Whether a call with metadata of this name may be answered directly."""
        self.calls_max = calls_max
        self.compression = compression
        self.memory = _http2.Memory(settings.shared_bytes_max)
        self.reserved_bytes: Counter[Kind] = Counter()
        """The sum of the send budgets' reservations."""
        self.links: dict[ServerLink, None] = {}
        """The connections, in the order in which `_make_room` checks them."""
        self._past_traffic = Traffic(0, 0)
        """The traffic of closed connections."""
        self.undecided: set[ProtocolDetector] = set()
        self.call_count = 0
        self.http1 = http1
        self._generic_handlers: list[Any] = []
        self.known_handlers: dict[bytes | None, Any] = {}
        """A cache, by path, of the handlers that are the same for every call."""
        self._ports = Ports(settings, self.make_protocol, self._make_room)
        self.is_leaving = False
        """Whether the server is draining, so that clients should go elsewhere."""
        self._is_stopping = False
        self._handlers_done = asyncio.Event()
        """Set when the last handler exits during shutdown."""
        self._stopped = asyncio.Event()

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Sequence[Any]) -> None:
        self._generic_handlers.extend(generic_rpc_handlers)

    def add_registered_method_handlers(self, service_name: str, method_handlers: Mapping[str, Any]) -> None:
        """Do nothing. Modules generated by protoc call this, but also register a generic handler."""

    def add_insecure_port(self, address: str) -> int:
        """Bind `address` ("127.0.0.1:0", "[::1]:50051", "unix:PATH") and return the port.

        Raises RuntimeError.
        """
        return self._ports.bind(address, None)

    def add_secure_port(self, address: str, server_credentials: ssl.SSLContext) -> int:
        """Like `add_insecure_port`, with TLS. Sets the ALPN protocols of `server_credentials`."""
        # Prefer HTTP/2: a proxy that offers both versions may also forward gRPC calls.
        server_credentials.set_alpn_protocols(["h2", "http/1.1"] if self.http1 else ["h2"])
        return self._ports.bind(address, server_credentials)

    async def start(self) -> None:
        self._ports.listen()

    def make_protocol(self) -> asyncio.Protocol:
        """Return the protocol for a new connection, for a caller that accepts connections itself."""
        if self.http1 is None:
            return ServerLink(self)
        return ProtocolDetector(self, lambda: ServerLink(self), self.http1)

    def _make_room(self) -> None:
        """Close idle connections. Their clients reconnect on demand.

        Several are closed per new connection, because more will follow.
        """
        for link in list(itertools.islice(self.links, _IDLE_CHECKS_MAX)):
            self.links[link] = self.links.pop(link)
            if link.is_idle():
                link.end("it was idle, and the connection limit is near")

    async def stop(self, grace: float | None) -> None:
        """Stop accepting connections, and close the open ones.

        For `grace` seconds no call is lost: clients receive GOAWAY, calls already sent are served, and each
        connection closes after its last call. After that, or immediately without `grace`, handlers are
        cancelled, and clients get UNAVAILABLE. Returns when all handlers have exited.
        """
        if grace:
            await self._drain(grace)
        self._is_stopping = True
        self._close_listeners()
        links = list(self.links)
        for link in links:
            link.end("the server is stopping")
        if links:
            await asyncio.wait([link.closed for link in links])
        while self.call_count:
            self._handlers_done.clear()
            await self._handlers_done.wait()
        self._stopped.set()

    async def _drain(self, grace: float) -> None:
        """Close the port, send GOAWAY to all clients, and wait until their connections have closed."""
        self.is_leaving = True
        setup_tasks = self._ports.accept_backlog()
        self._close_listeners()
        for link in self.links:
            link.announce_leave()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace):
                if setup_tasks:
                    await asyncio.wait(setup_tasks)
                while self.links:
                    await asyncio.wait([link.closed for link in self.links])

    def _close_listeners(self) -> None:
        self._ports.close()
        for detector in list(self.undecided):
            detector.abort()

    @property
    def traffic(self) -> Traffic:
        """The traffic of all connections since the start."""
        return self._total_traffic(self.links)

    def _total_traffic(self, links: Iterable[ServerLink]) -> Traffic:
        received, sent = self._past_traffic
        for link in links:
            received += link.received_bytes
            sent += link.http2.sent_bytes
        return Traffic(received, sent)

    async def wait_for_termination(self, timeout: float | None = None) -> bool:  # noqa: ASYNC109  # grpcio's name
        """Wait until the server has stopped. Return True if it has not within `timeout` seconds."""
        try:
            async with asyncio.timeout(timeout):
                await self._stopped.wait()
        except TimeoutError:
            return True
        return False

    # For connections and calls -------------------------------------------------------------------------

    def find_handler(self, stream: _http2.Stream) -> Any:
        """Look up a call's handler through the generic handlers. Return None if there is none."""
        path = stream.path
        if path is None:
            return None
        details = HandlerCallDetails(path.decode("latin-1"), stream.headers)
        for generic in self._generic_handlers:
            handler = generic.service(details)
            if handler is not None:
                if len(path) <= _PATH_BYTES_MAX and not details.was_metadata_read:
                    if len(self.known_handlers) >= _PATHS_MAX:
                        self.known_handlers.clear()
                    self.known_handlers[path] = handler
                return handler
        return None

    def admits(self, transport: asyncio.Transport) -> bool:
        """Return whether a new connection is accepted. If not, abort it."""
        if self._is_stopping:
            transport.abort()
            return False
        if len(self.links) + len(self.undecided) >= self.settings.connections_max:
            logger.warning("refusing a connection: %d are already open", len(self.links))
            transport.abort()
            return False
        return True

    def forget_link(self, link: ServerLink) -> None:
        self.links.pop(link, None)
        self._past_traffic = self._total_traffic([link])

    def forget_call(self) -> None:
        self.call_count -= 1
        if not self.call_count and self._is_stopping:
            self._handlers_done.set()


@lru_cache(maxsize=16)
def _overload_status(details: str, trailing: Metadata) -> list[tuple[bytes, bytes]]:
    """Return cached overload trailers, since refusing a call must cost much less than serving it."""
    return status_headers(StatusCode.RESOURCE_EXHAUSTED, details, trailing)


class ServerLink(Link):
    """A server's connection."""

    def __init__(self, server: Server) -> None:
        super().__init__(server.settings, is_client=False, memory=server.memory)
        self.server = server
        self._plain_headers: list[tuple[bytes, bytes]] | None = None
        self._backlog: Backlog | None = None
        self._has_sent_goaway = False
        self._send_budgets: dict[Kind, SendBudget] = {}
        self.http2.on_bdp_ping = partial(self.loop.call_later, BDP_ACK_DELAY_S, self.http2.ack_bdp_ping)
        self.closed: asyncio.Future[None] = self.loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self.server.admits(cast(asyncio.Transport, transport)):
            self.server.links[self] = None
            super().connection_made(transport)
            if self.server.is_leaving:
                self.announce_leave()

    def announce_leave(self) -> None:
        """Send a graceful GOAWAY, unless one was already sent."""
        if not self._has_sent_goaway:
            self._has_sent_goaway = True
            self.http2.announce_leave()

    def ended(self) -> None:
        self.http2.on_bdp_ping = None
        self.server.forget_link(self)
        self.closed.set_result(None)

    def begin_call(self, stream: _http2.Stream) -> None:
        """Start the handler of a call if everything that it needs has arrived."""
        if not stream.is_grpc:
            if self.server.http1 is None:
                stream.refuse_media_type()
            else:
                PlainRequest(self, stream, self.server.http1)
            return
        handler = self.server.known_handlers.get(stream.path)
        if handler is None:
            try:
                handler = self.server.find_handler(stream)
            except Exception as error:
                # Only this call has failed, not the others on the connection.
                logger.exception("a generic handler failed: %s", type(error).__name__)
                self._refuse(stream, StatusCode.UNKNOWN, f"Unexpected {type(error)}")
                return
        if handler is None:
            self._refuse(stream, StatusCode.UNIMPLEMENTED, "Method not found!")
        elif stream.fault is not None:
            self._refuse(stream, CODES[stream.fault_status], stream.fault)
        elif stream.is_ended or handler.request_streaming or stream.timeout is not None:
            self._admit(stream, handler)

    def _admit(self, stream: _http2.Stream, handler: Any) -> None:
        """Run the handler, unless a limit is exceeded or the deadline has passed."""
        server, timeout_s = self.server, None
        if stream.timeout is not None:
            try:
                timeout_s = parse_timeout(stream.timeout)
            except ValueError as error:
                self._refuse(stream, StatusCode.INVALID_ARGUMENT, str(error))
                return
        if server.calls_max is not None and server.call_count >= server.calls_max:
            self._refuse(stream, StatusCode.RESOURCE_EXHAUSTED, "Concurrent RPC limit exceeded!")
        elif self.http2.is_full or (
            handler.response_streaming and not self.send_budget(Kind.STREAMED).has_room
        ):
            self._refuse(stream, StatusCode.RESOURCE_EXHAUSTED, UNREAD)
        elif timeout_s == 0:
            self._refuse(stream, StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
        elif (shed := getattr(handler, "shed", None)) and self.would_time_out(timeout_s):
            stream.finish(_overload_status(*shed()))
        else:
            request, direct = None, getattr(handler, "direct", None)
            if direct is not None and stream.is_ended:
                headers = stream.headers
                if headers == self._plain_headers or self._is_plain(headers):
                    request = stream.take()
                    if type(request) is bytes and answer_directly(handler, request, self, stream, timeout_s):
                        return
            ServerContext(self, stream, handler, timeout_s, request)

    def _is_plain(self, headers: list[tuple[bytes, bytes]]) -> bool:
        """Return whether a call may be answered directly. Cache its headers, which the next call often
        repeats."""
        for name, _ in headers:
            if name not in USUAL_HEADERS and not self.server.is_ignored(name.decode("latin-1")):
                return False
        self._plain_headers = headers
        return True

    def _refuse(self, stream: _http2.Stream, code: StatusCode, text: str) -> None:
        """End a call that has no handler running."""
        stream.finish(status_headers(code, text, self.server.refusal_metadata))

    def would_time_out(self, timeout_s: float | None) -> bool:
        """Return whether too many responses are queued on this connection to admit a call with this
        timeout."""
        if self._backlog is None and self.http2.queued_count < BACKLOG_RESPONSES_MIN:
            return False
        now_s = self.loop.time()
        self._backlog = self._backlog or Backlog(self.http2, now_s)
        if not self._backlog.update(now_s):
            self._backlog = None
            return False
        return timeout_s is not None and self._backlog.refuses(timeout_s, now_s)

    def send_budget(self, kind: Kind) -> SendBudget:
        if kind not in self._send_budgets:
            self._send_budgets[kind] = SendBudget(kind, self._settings, self.server.reserved_bytes)
        return self._send_budgets[kind]

    def is_idle(self) -> bool:
        """Return whether the connection has no calls and has received nothing recently."""
        return not self.http2.streams and self.silent_s() >= _IDLE_S

    # Client identity, for contexts -------------------------------------------------------------------------

    @property
    def peer(self) -> str:
        """The client's address in gRPC's notation."""
        return address_of(self.transport)

    def auth_context(self) -> dict[str, list[bytes]]:
        """Return the names in the client's verified certificate, or {} if there is none."""
        return get_auth_context(self.transport)
