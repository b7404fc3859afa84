"""An HTTP/1.1 server for probes and monitors, which send small GET requests without bodies.

It parses with httptools. aiohttp can do much more, but would add a second to the start and 12 MB to each
member.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, NamedTuple, TypeAlias, cast
from urllib.parse import parse_qs

import httptools

logger = logging.getLogger("quorumlog.serve")

TEXT: Final = "text/plain; charset=utf-8"
JSON: Final = "application/json"

UNANSWERED_BYTES_MAX: Final = 64 * 1024
"""Per connection. Parsed requests take several times as much memory."""
IDLE_S: Final = 75.0
"""A connection is closed after this long without a complete request, or without reading its response."""


class Request(NamedTuple):
    method: str
    path: str
    query: Mapping[str, Sequence[str]]


class Answer(NamedTuple):
    status: HTTPStatus
    text: str
    media_type: str = TEXT


Answerer: TypeAlias = Callable[[Request], Awaitable[Answer]]


class Http1Server:
    """Call this object to get the protocol for a new connection."""

    def __init__(self, answer: Answerer) -> None:
        self.answer = answer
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


class _Connection(asyncio.Protocol):
    """Answers the requests of one connection in their order."""

    def __init__(self, server: Http1Server) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._parser = httptools.HttpRequestParser(self)
        self._transport: asyncio.Transport | None = None
        self._url = b""
        self._is_last_here = False
        """Whether the client sends no more requests on this connection."""
        self._unanswered_bytes = 0
        self._pending: deque[_Pending] = deque()
        self._answering: asyncio.Task[None] | None = None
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
        if self._unanswered_bytes > UNANSWERED_BYTES_MAX:
            self._refuse(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            return
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            pass  # the client offers another protocol: answer the request like any other
        except httptools.HttpParserError:
            if not self._is_last_here:
                self._refuse(HTTPStatus.BAD_REQUEST)

    def connection_lost(self, error: Exception | None) -> None:
        self._server.connections.discard(self)
        self._transport = None
        if self._idle is not None:
            self._idle.cancel()
        if self._answering is not None:
            self._answering.cancel()

    # What the parser calls -----------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        self._url = b""

    def on_url(self, part: bytes) -> None:
        self._url += part

    def on_message_complete(self) -> None:
        url = httptools.parse_url(self._url)
        query = parse_qs((url.query or b"").decode("latin-1"), keep_blank_values=True)
        request = Request(self._parser.get_method().decode(), (url.path or b"/").decode("latin-1"), query)
        self._is_last_here = self._parser.should_upgrade() or not self._parser.should_keep_alive()
        self._pending.append(_Pending(request, self._is_last_here))
        if self._answering is None:
            self._answering = self._loop.create_task(self._answer())

    # Answers -------------------------------------------------------------------------------------------

    async def _answer(self) -> None:
        """Answer all complete requests."""
        if self._idle is not None:
            self._idle.cancel()
        while self._pending:
            request, is_last = self._pending.popleft()
            try:
                answer = await self._server.answer(request)
            except Exception:
                logger.exception("%s could not be answered", request.path)
                answer = _plain(HTTPStatus.INTERNAL_SERVER_ERROR)
            self._send(answer, is_last=is_last, has_body=request.method != "HEAD")
            if is_last:
                return
        self._answering = None
        self._unanswered_bytes = 0
        self._wait()

    def _send(self, answer: Answer, *, is_last: bool, has_body: bool = True) -> None:
        transport = self._transport
        if transport is None:
            return
        body = answer.text.encode()
        lines = [
            f"HTTP/1.1 {answer.status.value} {answer.status.phrase}",
            f"Content-Type: {answer.media_type}",
            f"Content-Length: {len(body)}",
            f"Date: {formatdate(usegmt=True)}",
            "X-Content-Type-Options: nosniff",
        ]
        if answer.status is HTTPStatus.METHOD_NOT_ALLOWED:
            lines.append("Allow: GET")
        if is_last:
            lines.append("Connection: close")
        transport.write("\r\n".join([*lines, "", ""]).encode() + (body if has_body else b""))
        if is_last:
            transport.close()
            self._wait()

    def _refuse(self, status: HTTPStatus) -> None:
        """End the connection: it is unclear where the next request would begin."""
        self._is_last_here = True
        if self._answering is not None:
            self._answering.cancel()
        self._send(_plain(status), is_last=True)

    def _wait(self) -> None:
        if self._idle is not None:
            self._idle.cancel()
        self._idle = self._loop.call_later(IDLE_S, self.end)

    def end(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _plain(status: HTTPStatus) -> Answer:
    return Answer(status, f"{status.phrase}\n")
