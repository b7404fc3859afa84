"""A small HTTP/1.1 client with keep-alive connections. It works with or without an event loop."""

import re
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import cache, lru_cache, partial
from math import inf
from typing import Final, NamedTuple
from urllib.parse import SplitResult, quote, urlencode, urlsplit

import h11

from ._protocol.answers import verdict
from ._protocol.headers import merged
from ._protocol.unavailability import requested_delay_s
from .io import Io, Stream
from .names import host_named
from .tls import ClientTls, client_context, handshake_failure

CONNECT_TIMEOUT_S: Final = 2.0
"""The timeout for each address of a host. It does not include the lookup."""
LATE_POLL_S: Final = 0.1
"""How often a request with an overdue response checks whether to give up."""
ANSWER_BYTES_MAX: Final = 16 << 20
"""The response size limit, which keeps a server from exhausting our memory. The largest normal response, a
transaction with its payloads, is about 1 MiB."""
IDLE_MAX: Final = 64
"""The maximum number of idle connections per server. Each holds a file descriptor."""

NO_ANSWER_IN_TIME: Final = "no answer in time"

_URL_CHARACTERS: Final = "/%:@!$&'()*+,;=~?"
_PLAIN_HEAD: Final = re.compile(
    rb"HTTP/1\.1 200 OK\r\n(?:(?:Content-Type|Date|quorumlog-(?!barrier)[a-z-]+): [ -~]*\r\n)*"
    rb"Content-Length: (?P<length>\d{1,6})\r\n\r\n"
)
"""Matches the coordinator's usual response head. All other responses are parsed by h11."""


class Reply(NamedTuple):
    """An HTTP response, or a description of the network error that prevented one."""

    status: int
    """0 if there was no response, in which case `text` gives the reason."""
    text: str
    was_sent: bool = True
    """Whether the request may have had an effect."""
    is_unreachable: bool = False
    """Whether connecting to the server failed."""
    is_tls_failure: bool = False
    """Whether the failure is a TLS misconfiguration, so that a retry would fail too."""
    was_resent: bool = False
    """Whether the request was resent because a pooled connection broke."""
    has_barrier: bool = False
    """Whether the participant sent `BARRIER_HEADERS`, which indicate that it uses a barrier."""
    is_from_follower: bool = False
    """Whether the node reported that it is a follower, so the leader would respond faster."""
    is_compressed: bool = False
    """Whether the body has a content encoding, so that `text` is undecoded."""
    retry_after_s: float = 0.0
    """The delay that an unavailable service requested with `Retry-After`, or 0."""

    @property
    def verdict(self) -> str:
        """The outcome that this response reports, if it is from a participant. See `answers.verdict`."""
        return verdict(self.status, None if self.is_compressed else self.text)


class _Server(NamedTuple):
    scheme: str
    host: str
    port: int
    address: str
    """One of the IP addresses of the host, or "" for any."""


class _Deadline(NamedTuple):
    """A request deadline that expires at `at`, or after `late_at` once `should_abort` returns true."""

    io: Io
    at: float
    late_at: float
    should_abort: Callable[[], bool]

    def check(self) -> None:
        """Raise TimeoutError if the deadline has expired."""
        now = self.io.now()
        if now >= self.at or (now >= self.late_at and self.should_abort()):
            raise TimeoutError

    async def wait[Result](self, operation: Callable[[float], Awaitable[Result]]) -> Result:
        """Return the result of `operation`, which takes a deadline and can be retried after a timeout."""
        while True:
            try:
                return await operation(min(self.at, max(self.late_at, self.io.now() + LATE_POLL_S)))
            except TimeoutError as error:
                if not _is_own_timeout(error):
                    raise
            self.check()


def _is_own_timeout(error: Exception) -> bool:
    """Return whether the error is our own deadline expiring. A TCP timeout has an errno."""
    return isinstance(error, TimeoutError) and error.errno is None


class _Request(NamedTuple):
    """A validated request without its body."""

    server: _Server
    event: h11.Request
    head: bytes
    """The serialized lines that precede Content-Length."""


class _Connection:
    def __init__(self, stream: Stream, owner: object) -> None:
        self.stream = stream
        self.owner = owner
        self.has_received_data = False
        """Whether any bytes have arrived since the last request was sent."""
        self.is_reusable = False

    async def exchange(self, request: _Request, body: bytes, deadline: _Deadline) -> Reply:
        """Send a request and return the response. Raises OSError or h11.RemoteProtocolError."""
        self.has_received_data = self.is_reusable = False
        self.stream.send(b"%bContent-Length: %d\r\n\r\n%b" % (request.head, len(body), body))
        received = await deadline.wait(self.stream.receive)
        self.has_received_data = bool(received)
        plain = _PLAIN_HEAD.match(received)
        if plain is None or not plain.end() + int(plain["length"]) == len(received) <= ANSWER_BYTES_MAX:
            return await self._parse(request.event, received, deadline)
        self.is_reusable = True
        text = received[plain.end() :].decode(errors="replace")
        return Reply(200, text, is_from_follower=b"\nquorumlog-role: follower\r" in plain[0])

    async def _parse(self, request: h11.Request, received: bytes, deadline: _Deadline) -> Reply:
        """Read and parse a response with h11, starting with the bytes already `received`."""
        protocol = h11.Connection(h11.CLIENT)
        protocol.send(request)
        protocol.send(h11.EndOfMessage())
        protocol.receive_data(received)
        status, text, headers = 0, bytearray(), dict[bytes, bytes]()
        while True:
            event = protocol.next_event()
            if event is h11.NEED_DATA:
                protocol.receive_data(await deadline.wait(self.stream.receive))
            elif isinstance(event, h11.Response):
                status, headers = event.status_code, dict(event.headers)
            elif isinstance(event, h11.Data):
                text += event.data
                if len(text) > ANSWER_BYTES_MAX:
                    raise OSError(f"the response exceeds {ANSWER_BYTES_MAX >> 20} MiB")
            elif isinstance(event, h11.EndOfMessage):
                is_done = protocol.our_state is protocol.their_state is h11.DONE
                self.is_reusable = is_done and not protocol.trailing_data[0]
                encoding = headers.get(b"content-encoding", b"")
                return Reply(
                    status,
                    text.decode(errors="replace"),
                    has_barrier=headers.get(b"quorumlog-barrier") == b"1",
                    is_from_follower=headers.get(b"quorumlog-role") == b"follower",
                    is_compressed=bool(text) and encoding.lower() not in (b"", b"identity"),
                    retry_after_s=requested_delay_s(status, headers),
                )


class HttpClient:
    """A pool of connections to any number of servers. It does not follow redirects. Close it after use."""

    def __init__(self, io: Io, tls: ClientTls | None = None) -> None:
        """Create a pool. Without `tls`, it trusts the system's CAs, and presents no certificate."""
        self._io = io
        self._tls = tls
        self._prepare = lru_cache(maxsize=16)(_prepare)
        self._idle: dict[_Server, list[_Connection]] = {}

    async def close(self) -> None:
        for server in [*self._idle]:
            await self._close_idle(server)

    async def disconnect(self, url: str, address: str = "") -> None:
        """Close the idle connections to a server, so that the next request opens a new one."""
        await self._close_idle(_server(split_url(url), address))

    async def _close_idle(self, server: _Server) -> None:
        idle = self._idle.get(server, [])
        with suppress(IndexError):  # other threads take connections, too
            while True:
                await idle.pop().stream.close()

    async def request(
        self,
        method: str,
        url: str,
        *,
        timeout_s: float,
        params: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: str = "",
        address: str = "",
        late_s: float = inf,
        should_abort: Callable[[], bool] = lambda: False,
    ) -> Reply:
        """Send a request, with `params` added to the URL's query, and return the response.

        `address` selects one of the IP addresses of the URL's host. After `late_s`, `should_abort` is called
        repeatedly, and the request times out as soon as it returns true.

        Network errors and timeouts are returned as a reply with status 0. Raises ValueError for an invalid
        URL.
        """
        now = self._io.now()
        deadline = _Deadline(self._io, now + timeout_s, now + late_s, should_abort)
        message = self._prepare(method, url, address, (*(params or {}).items(),), (*(headers or {}).items(),))
        try:
            async with self._io.request_slot(deadline.at):
                return await self._exchange(message.server, message, body.encode(), deadline)
        except TimeoutError:
            return Reply(0, f"too many concurrent requests (waited {timeout_s:.1f} s)", was_sent=False)

    async def _exchange(self, server: _Server, message: _Request, body: bytes, deadline: _Deadline) -> Reply:
        """Send a request on a pooled or new connection, and return the response or the error."""
        was_sent = is_retry = False
        try:
            deadline.check()  # the wait for a slot may have been long
            while True:
                connection, is_new = await self._acquire(server, deadline)
                was_sent = True
                try:
                    reply = await connection.exchange(message, body, deadline)
                except (OSError, h11.RemoteProtocolError) as error:
                    await connection.stream.close()
                    # Retry only if the server had closed an idle connection without reading the request.
                    if is_new or connection.has_received_data or _is_own_timeout(error):
                        raise
                    is_retry = True
                    continue
                except BaseException:
                    await connection.stream.close()
                    raise
                await self._release(server, connection)
                return reply._replace(was_resent=True) if is_retry else reply
        except TimeoutError:
            return Reply(0, NO_ANSWER_IN_TIME, was_sent, is_unreachable=not was_sent)
        except (OSError, h11.RemoteProtocolError) as error:
            if failure := handshake_failure(error):
                return Reply(0, failure, is_retry, is_unreachable=not is_retry, is_tls_failure=True)
            return Reply(0, str(error) or type(error).__name__, was_sent, is_unreachable=not was_sent)

    async def _acquire(self, server: _Server, deadline: _Deadline) -> tuple[_Connection, bool]:
        """Return a connection, and whether it is new."""
        owner = self._io.owner()
        idle = self._idle.setdefault(server, [])
        with suppress(IndexError):  # other threads take connections, too
            while True:
                connection = idle.pop()
                if connection.owner == owner:
                    return connection, False
                await connection.stream.close()
        return _Connection(await self._connect(server, deadline), owner), True

    async def _connect(self, server: _Server, deadline: _Deadline) -> Stream:
        """Connect to the first of a server's addresses that accepts the connection."""
        addresses = await deadline.wait(partial(host_named(server.host).resolve, self._io))
        for pooled in [*self._idle] if server.address else ():
            if pooled.host == server.host and pooled.address not in addresses:
                await self._close_idle(pooled)
        if server.address and server.address not in addresses:
            raise OSError(f"{server.host} no longer resolves to {server.address}")
        untried = [server.address] if server.address else [*addresses]
        tls = None
        if server.scheme == "https":
            tls = _default_tls_context(ssl.SSLContext) if self._tls is None else self._tls.context()
        while True:
            until = min(deadline.at, self._io.now() + CONNECT_TIMEOUT_S)
            try:
                return await self._io.connect(server.host, (untried.pop(0), server.port), tls, until)
            except OSError as error:
                if not untried or handshake_failure(error):
                    raise

    async def _release(self, server: _Server, connection: _Connection) -> None:
        if connection.is_reusable and len(self._idle[server]) < IDLE_MAX:
            self._idle[server].append(connection)
        else:
            await connection.stream.close()


@cache
def _default_tls_context(kind: type[ssl.SSLContext]) -> ssl.SSLContext:
    """Return the context of class `kind`, which gevent may replace at any time."""
    return client_context(trusts_system=True, kind=kind)


def split_url(url: str) -> SplitResult:
    """Split an HTTP or HTTPS URL. Raises ValueError for any other URL, and for one with credentials."""
    with suppress(ValueError):  # its message may quote a password
        parts = urlsplit(url)
        if parts.scheme in ("http", "https") and parts.hostname and "@" not in parts.netloc:
            return parts
    raise ValueError("the address must be a URL like http://127.0.0.1:8081/take")


def _server(parts: SplitResult, address: str) -> _Server:
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return _Server(parts.scheme, str(parts.hostname), port, address)


def _prepare(
    method: str,
    url: str,
    address: str,
    params: tuple[tuple[str, str], ...],
    headers: tuple[tuple[str, str], ...],
) -> _Request:
    parts = split_url(url)
    unframed = {k: v for k, v in headers if k.lower() not in ("content-length", "transfer-encoding")}
    event = _build_request(method, parts, dict(params), unframed)
    return _Request(
        _server(parts, address), event, h11.Connection(h11.CLIENT).send(event).removesuffix(b"\r\n")
    )


def _build_request(
    method: str, parts: SplitResult, params: Mapping[str, str], headers: Mapping[str, str]
) -> h11.Request:
    query = "&".join(filter(None, (parts.query, urlencode(params))))
    target = quote(parts.path or "/", safe=_URL_CHARACTERS)
    defaults = {
        "Host": parts.netloc.encode("idna").decode(),
        "Accept": "*/*",
    }
    return h11.Request(
        method=method,
        target=target + (f"?{quote(query, safe=_URL_CHARACTERS)}" if query else ""),
        headers=[
            (name.encode(), value.strip(" \t").encode()) for name, value in merged(defaults, headers).items()
        ],
    )
