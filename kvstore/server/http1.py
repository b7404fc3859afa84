"""An HTTP/1.1 server for the JSON gateway, probes and monitors. A request ends when its client leaves.

It parses with httptools. aiohttp can do much more, but would add a second to the start and 12 MB to each
member.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, NamedTuple, Protocol, TypeAlias, cast
from urllib.parse import parse_qs

import httptools

logger = logging.getLogger("quorumlog.serve")

TEXT: Final = "text/plain; charset=utf-8"
JSON: Final = "application/json"

UNANSWERED_BYTES_MAX: Final = 64 * 1024
"""Per connection, without the bodies. Parsed requests take several times as much memory."""
BODIES_BYTES_MAX: Final = 256 << 20
"""The limit for the bodies of all unanswered requests."""
IDLE_S: Final = 75.0
"""A connection is closed after this long without a complete request, or without reading its response."""

_UPGRADE_HEADERS: Final = ("connection", "upgrade", "expect")

Headers: TypeAlias = Sequence[tuple[str, str]]


class Answer(NamedTuple):
    status: HTTPStatus
    text: str
    media_type: str = TEXT
    headers: Headers = ()


class Stream(Protocol):
    """Sends a response in pieces. It ends when the `Answerer` returns."""

    def begin(self, answer: Answer) -> None:
        """Send the status, the headers and the first piece."""

    async def write(self, text: str) -> None:
        """Send a further piece, and wait while the client is behind."""


class Request(NamedTuple):
    method: str
    path: str
    query: Mapping[str, Sequence[str]]
    headers: Headers = ()
    """Names are in lower case."""
    body: bytes = b""
    stream: Stream | None = None


Answerer: TypeAlias = Callable[[Request], Awaitable[Answer | None]]
"""Returns None if it has answered through `Request.stream`."""


class Http1Server:
    """Call this object to get the protocol for a new connection."""

    def __init__(self, answer: Answerer, body_bytes_max: int = UNANSWERED_BYTES_MAX) -> None:
        self.answer = answer
        self.body_bytes_max = body_bytes_max
        self.bodies_bytes = 0
        """The size of the bodies of all unanswered requests."""
        self.connections: set[_Connection] = set()

    def __call__(self) -> asyncio.Protocol:
        return _Connection(self)

    def close(self) -> None:
        """End all connections, even if they still wait for answers."""
        for connection in list(self.connections):
            connection.end()


class _Pending(NamedTuple):
    request: Request
    is_last: bool
    """Whether the connection ends after this answer."""
    has_chunks: bool
    """False in HTTP/1.0, where a response of unknown length ends with the connection."""


class _Connection(asyncio.Protocol):
    """Answers the requests of one connection in their order. It is their `Stream`."""

    def __init__(self, server: Http1Server) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._parser = httptools.HttpRequestParser(self)
        self._transport: asyncio.Transport | None = None
        self._url = b""
        self._headers: list[tuple[str, str]] = []
        self._body = bytearray()
        self._is_last_here = False
        """Whether the client sends no more requests on this connection."""
        self._unanswered_bytes = self._bodies_bytes = 0
        self._pending: deque[_Pending] = deque()
        """The first one is being answered."""
        self._answering: asyncio.Task[None] | None = None
        self._has_begun = self._is_streaming = False
        """How far that one is."""
        self._has_room = asyncio.Event()
        """Cleared while the write buffer is full."""
        self._has_room.set()
        self._idle: asyncio.TimerHandle | None = None

    # What the event loop calls -------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._server.connections.add(self)
        self._wait()

    def data_received(self, data: bytes) -> None:
        if self._is_last_here:
            return
        self._unanswered_bytes += len(data)
        try:
            self._parse(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            if not self._is_last_here:
                self._refuse(HTTPStatus.BAD_REQUEST)
        if self._unanswered_bytes > UNANSWERED_BYTES_MAX:
            self._refuse(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)

    def _parse(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as offer:
            # The client offers another protocol, and accepts a normal answer. But the parser has stopped
            # before the body, so it gets the headers again without the offer.
            head = [f"{self._parser.get_method().decode()} {self._url.decode('latin-1')} HTTP/1.1"]
            head += [f"{name}: {value}" for name, value in self._headers if name not in _UPGRADE_HEADERS]
            again = "\r\n".join([*head, "connection: close", "", ""]).encode("latin-1")
            self._parser.feed_data(again + data[offer.args[0] :])

    def pause_writing(self) -> None:
        self._has_room.clear()

    def resume_writing(self) -> None:
        self._has_room.set()

    def connection_lost(self, error: Exception | None) -> None:
        self._server.connections.discard(self)
        self._transport = None
        self._count_body(-self._bodies_bytes)
        if self._idle is not None:
            self._idle.cancel()
        if self._answering is not None:
            self._answering.cancel()

    # What the parser calls -----------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        self._url, self._headers, self._body = b"", [], bytearray()

    def on_url(self, part: bytes) -> None:
        self._url += part

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name.decode("latin-1").lower(), value.decode("latin-1")))

    def on_headers_complete(self) -> None:
        headers = dict(self._headers)
        if int(headers.get("content-length", 0)) > self._server.body_bytes_max:
            self._refuse(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        elif headers.get("expect", "").lower() == "100-continue" and not self._pending:
            self._write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def on_body(self, part: bytes) -> None:
        self._unanswered_bytes -= len(part)
        self._count_body(len(part))
        self._body += part
        if len(self._body) > self._server.body_bytes_max:
            self._refuse(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        elif self._server.bodies_bytes > BODIES_BYTES_MAX:
            self._refuse(HTTPStatus.TOO_MANY_REQUESTS)

    def on_message_complete(self) -> None:
        parser = self._parser
        if parser.should_upgrade() or self._is_last_here:
            return
        url = httptools.parse_url(self._url)
        method, path = parser.get_method().decode(), (url.path or b"/").decode("latin-1")
        query = parse_qs((url.query or b"").decode("latin-1"), keep_blank_values=True)
        request = Request(method, path, query, self._headers, bytes(self._body), self)
        self._body.clear()
        has_chunks = parser.get_http_version() != "1.0"
        self._is_last_here = not (has_chunks and parser.should_keep_alive())
        self._pending.append(_Pending(request, self._is_last_here, has_chunks))
        if self._answering is None:
            self._answering = self._loop.create_task(self._answer())

    def _count_body(self, size: int) -> None:
        self._bodies_bytes += size
        self._server.bodies_bytes += size

    # Answers -------------------------------------------------------------------------------------------

    async def _answer(self) -> None:
        """Answer all complete requests."""
        while self._pending:
            if self._idle is not None:
                self._idle.cancel()
            (request, is_last, has_chunks), self._has_begun = self._pending[0], True
            try:
                answer = await self._server.answer(request)
            except Exception:
                logger.exception("%s could not be answered", request.path)
                if self._is_streaming:  # only a broken connection can show that something is missing
                    self.end()
                    return
                answer = _plain(HTTPStatus.INTERNAL_SERVER_ERROR)
            if answer is not None:
                self._send(answer, is_last=is_last, has_body=request.method != "HEAD")
            elif has_chunks:
                self._write(b"0\r\n\r\n")
            self._has_begun = self._is_streaming = False
            if is_last:
                self._close()
                return
            await self._drain()
            self._count_body(-len(self._pending.popleft().request.body))
        self._answering = None
        self._unanswered_bytes = 0
        self._wait()

    def begin(self, answer: Answer) -> None:
        _, is_last, has_chunks = self._pending[0]
        self._is_streaming = True
        self._write(_head(answer, ["Transfer-Encoding: chunked"] if has_chunks else [], is_last=is_last))
        self._write_piece(answer.text)
        if self._transport is not None and (own := self._transport.get_extra_info("socket")):
            own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # ends a quiet watch of a dead host

    async def write(self, text: str) -> None:
        self._write_piece(text)
        await self._drain()

    def _write_piece(self, text: str) -> None:
        if piece := text.encode():
            self._write(b"%x\r\n%b\r\n" % (len(piece), piece) if self._pending[0].has_chunks else piece)

    def _send(self, answer: Answer, *, is_last: bool, has_body: bool = True) -> None:
        body = answer.text.encode()
        head = _head(answer, [f"Content-Length: {len(body)}"], is_last=is_last)
        self._write(head + body if has_body else head)

    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    async def _drain(self) -> None:
        if not self._has_room.is_set():
            stalled = self._loop.call_later(IDLE_S, self.end)
            try:
                await self._has_room.wait()
            finally:
                stalled.cancel()

    def _refuse(self, status: HTTPStatus) -> None:
        """End the connection: it is unclear where the next request would begin."""
        self._is_last_here = True
        if self._answering is not None:
            self._answering.cancel()
        if not self._has_begun:  # otherwise it would seem to refuse an earlier one, which may be applied
            self._send(_plain(status), is_last=True)
        self._close()

    def _close(self) -> None:
        if self._transport is not None:
            self._transport.close()
            self._wait()

    def _wait(self) -> None:
        if self._idle is not None:
            self._idle.cancel()
        self._idle = self._loop.call_later(IDLE_S, self.end)

    def end(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _head(answer: Answer, framing: Sequence[str], *, is_last: bool) -> bytes:
    lines = [
        f"HTTP/1.1 {answer.status.value} {answer.status.phrase}",
        f"Content-Type: {answer.media_type}",
        *framing,
        f"Date: {formatdate(usegmt=True)}",
        "X-Content-Type-Options: nosniff",
        *(f"{name}: {value}" for name, value in answer.headers),
    ]
    if is_last:
        lines.append("Connection: close")
    return "\r\n".join([*lines, "", ""]).encode()


def _plain(status: HTTPStatus) -> Answer:
    return Answer(status, f"{status.phrase}\n")
