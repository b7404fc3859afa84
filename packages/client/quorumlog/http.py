"""A small HTTP/1.1 client with keep-alive connections. It works with or without an event loop."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple
from urllib.parse import SplitResult, quote, urlencode, urlsplit

import h11

from ._protocol.headers import merged
from .io import Io, Stream
from .tls import ClientTls, handshake_failure

CONNECT_TIMEOUT_S: Final = 2.0
ANSWER_BYTES_MAX: Final = 16 << 20
"""Keeps a server from exhausting memory. The largest regular response, a transaction with its payloads, has
about 1 MiB."""
IDLE_MAX: Final = 64
"""Idle connections per server. Each holds a file descriptor."""

NO_ANSWER_IN_TIME: Final = "no answer in time"

_URL_CHARACTERS: Final = "/%:@!$&'()*+,;=~?"


class Reply(NamedTuple):
    """A server's response, or the reason why there is none."""

    status: int
    """0 if there was no response; `text` then says why."""
    text: str
    was_sent: bool = True
    """Whether the request may have had an effect."""
    is_unreachable: bool = False
    """Whether no connection to the server could be established."""
    is_tls_failure: bool = False
    """Whether that is because TLS is misconfigured, so that a retry would fail as well."""
    was_resent: bool = False
    """Whether this answers a second copy of the request, because a pooled connection broke."""


class _Connection:
    """One connection and its protocol state."""

    def __init__(self, stream: Stream, owner: object) -> None:
        self.stream = stream
        self.owner = owner
        self.protocol = h11.Connection(h11.CLIENT)
        self.has_answered = False
        """Whether any bytes have arrived since the last request was sent."""

    async def exchange(self, request: h11.Request, body: bytes, deadline: float) -> Reply:
        """Send a request and return the response. Raises OSError or h11.RemoteProtocolError."""
        self.has_answered = False
        parts = (request, h11.Data(data=body), h11.EndOfMessage())
        await self.stream.send(b"".join(self.protocol.send(part) or b"" for part in parts), deadline)
        status, text = 0, bytearray()
        while True:
            event = self.protocol.next_event()
            if event is h11.NEED_DATA:
                received = await self.stream.receive(deadline)
                self.has_answered |= bool(received)
                self.protocol.receive_data(received)
            elif isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                text += event.data
                if len(text) > ANSWER_BYTES_MAX:
                    raise OSError(f"the answer has more than {ANSWER_BYTES_MAX >> 20} MiB")
            elif isinstance(event, h11.EndOfMessage):
                return Reply(status, text.decode(errors="replace"))

    def is_reusable(self) -> bool:
        """Prepare the connection for another request, and return whether it can be reused."""
        if self.protocol.our_state is self.protocol.their_state is h11.DONE:
            self.protocol.start_next_cycle()
            return True
        return False


class HttpClient:
    """A pool of connections to any number of servers. It does not follow redirects. Close it after use."""

    def __init__(self, io: Io, tls: ClientTls | None = None) -> None:
        """Without `tls`, it trusts the system's certificate authorities, and presents no certificate."""
        self._io = io
        self._tls = tls
        self._idle: dict[tuple[str, str, int], list[_Connection]] = {}

    async def close(self) -> None:
        for connections in self._idle.values():
            while connections:
                await connections.pop().stream.close()

    async def request(
        self,
        method: str,
        url: str,
        *,
        timeout_s: float,
        params: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: str = "",
    ) -> Reply:
        """Send a request, with `params` added to the URL's query, and return the response.

        Network errors and timeouts are returned as a reply with status 0. Raises ValueError for an invalid
        URL.
        """
        deadline = self._io.now() + timeout_s
        parts = split_url(url)
        server = _server(parts)
        content = body.encode()
        message = _message(method, parts, params or {}, headers or {}, content)
        try:
            async with self._io.request_slot(deadline):
                return await self._exchange(server, message, content, deadline)
        except TimeoutError:
            return Reply(0, f"too many other requests for {timeout_s:.1f} seconds", was_sent=False)

    async def _exchange(
        self, server: tuple[str, str, int], message: h11.Request, body: bytes, deadline: float
    ) -> Reply:
        """Send a request on a pooled or new connection, and return the response or the error."""
        was_sent = is_retry = False
        try:
            while True:
                connection, is_new = await self._take(server, deadline)
                was_sent = True
                try:
                    reply = await connection.exchange(message, body, deadline)
                except (OSError, h11.RemoteProtocolError) as error:
                    await connection.stream.close()
                    # Retry only if the server had closed an idle connection without reading the request.
                    if is_new or connection.has_answered or isinstance(error, TimeoutError):
                        raise
                    is_retry = True
                    continue
                except BaseException:
                    await connection.stream.close()
                    raise
                await self._keep(server, connection)
                return reply._replace(was_resent=True) if is_retry else reply
        except TimeoutError:
            return Reply(0, NO_ANSWER_IN_TIME, was_sent, is_unreachable=not was_sent)
        except (OSError, h11.RemoteProtocolError) as error:
            if failure := handshake_failure(error):
                return Reply(0, failure, is_retry, is_unreachable=not is_retry, is_tls_failure=True)
            return Reply(0, str(error) or type(error).__name__, was_sent, is_unreachable=not was_sent)

    async def _take(self, server: tuple[str, str, int], deadline: float) -> tuple[_Connection, bool]:
        """Return a connection, and whether it is new."""
        owner = self._io.owner()
        idle = self._idle.setdefault(server, [])
        with suppress(IndexError):  # other threads take connections, too
            while True:
                connection = idle.pop()
                if connection.owner == owner:
                    return connection, False
                await connection.stream.close()
        scheme, host, port = server
        until = min(deadline, self._io.now() + CONNECT_TIMEOUT_S)
        tls = None
        if scheme == "https":
            tls = _trusted() if self._tls is None else self._tls.context()
        return _Connection(await self._io.connect(host, port, tls, until), owner), True

    async def _keep(self, server: tuple[str, str, int], connection: _Connection) -> None:
        if connection.is_reusable() and len(self._idle[server]) < IDLE_MAX:
            self._idle[server].append(connection)
        else:
            await connection.stream.close()


@cache
def _trusted() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA is enough
    return context


def split_url(url: str) -> SplitResult:
    """Split an HTTP or HTTPS URL. Raises ValueError for any other URL, and for one with credentials."""
    with suppress(ValueError):  # its message may quote a password
        parts = urlsplit(url)
        if parts.scheme in ("http", "https") and parts.hostname and "@" not in parts.netloc:
            return parts
    raise ValueError("this must be a URL like http://127.0.0.1:8081/take")


def _server(parts: SplitResult) -> tuple[str, str, int]:
    return parts.scheme, str(parts.hostname), parts.port or (443 if parts.scheme == "https" else 80)


def _message(
    method: str, parts: SplitResult, params: Mapping[str, str], headers: Mapping[str, str], body: bytes
) -> h11.Request:
    query = "&".join(filter(None, (parts.query, urlencode(params))))
    target = quote(parts.path or "/", safe=_URL_CHARACTERS)
    defaults = {
        "Host": parts.netloc.encode("idna").decode(),
        "Accept": "*/*",
        "Content-Length": str(len(body)),
    }
    return h11.Request(
        method=method,
        target=target + (f"?{quote(query, safe=_URL_CHARACTERS)}" if query else ""),
        headers=[
            (name.encode(), value.strip(" \t").encode()) for name, value in merged(defaults, headers).items()
        ],
    )
