"""An HTTP/1.1 server for requests that fit into memory.

A transaction takes several requests, so each must be cheap. httptools parses them, and one task per
connection answers them in order. (aiohttp's server can do more, but takes several times the CPU time.)

A request is admitted or refused by its headers alone. The body of a refused request is discarded.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from math import inf
from time import time
from typing import Final, TypeAlias, cast

import httptools

from coordinator.api.answers import InternalError, TooLarge, answer_error
from coordinator.api.bodies import REQUEST_BYTES_MAX
from coordinator.api.messages import Handler, Request, Response
from coordinator.errors import BadRequest, CoordinatorError, TooMany
from quorumlog._protocol.trace_context import TRACEPARENT, TRACESTATE

logger = logging.getLogger(__name__)

BODIES_BYTES_MAX: Final = 256 << 20
"""The limit for the bodies of all requests in flight. The Raft node lives in the same process."""
CONNECTIONS_MAX: Final = 10_000
"""A further connection is refused, so that the clients of the store still get descriptors."""
HEAD_BYTES_MAX: Final = 64 << 10
PIPELINED_MAX: Final = 32
"""The most pipelined requests queued per connection. Further ones stay in the kernel's socket buffer."""

IDLE_CONNECTION_S_MAX: Final = 100.0
"""This includes requests whose headers never end. Go's client keeps idle connections for 90 s. If the server
closed one earlier, the close could race with a request, whose outcome the client would then not know."""
BODY_S_MAX: Final = 10.0
REFUSED_BODY_S_MAX: Final = 10.0
"""How long to keep discarding the body of a refused request. Closing at once would reset the connection, and
the client could lose the response."""

HANDSHAKE_S_MAX: Final = 10.0
"""How long a client may take to begin a TLS handshake, and again to finish it."""
HANDSHAKES_MAX: Final = 1_024
"""The most TLS handshakes in progress on a port. Each holds a descriptor and buffers."""

_CHUNK_BYTES_MAX: Final = 8
"""The overhead of a chunk with a single byte."""

Begin: TypeAlias = Callable[[Request], Handler]
"""Takes a request whose headers have arrived, and returns the handler to call once its body is complete.
Raises CoordinatorError."""


class Server:
    """Call this object to get the protocol for a new connection."""

    def __init__(self, begin: Begin) -> None:
        self.begin = begin
        self.connections: set[_Connection] = set()
        self.bodies_bytes = 0
        """The size of the bodies of all requests in flight."""
        self.is_closing = False

    def __call__(self) -> asyncio.Protocol:
        return _Connection(self)

    async def close(self, timeout_s: float) -> None:
        """Close all connections. Requests in flight get `timeout_s` to finish."""
        self.is_closing = True
        answering = [each.answering for each in self.connections if each.answering is not None]
        for connection in list(self.connections):
            if connection.answering is None:
                connection.close()
        if answering:
            _, late = await asyncio.wait(answering, timeout=timeout_s)
            for task in late:
                task.cancel()
            await asyncio.gather(*late, return_exceptions=True)
        for connection in list(self.connections):
            connection.close()


class _Connection(asyncio.Protocol):
    def __init__(self, server: Server) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._parser = httptools.HttpRequestParser(self)
        self._transport: asyncio.Transport | None = None
        self._remote = ""
        self._is_tls = False
        self._deadline: tuple[float, Callable[[], None]] | None = None
        """The deadline for the client's next data, and what to call when it passes."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = inf
        """When the timer fires: never after the deadline, but often before it. So a request need not start
        and cancel a timer."""
        self._is_last = False
        """Whether no more requests are read."""
        self._waiting: deque[tuple[Request, Handler]] = deque()
        self._is_paused = False
        self.answering: asyncio.Task[None] | None = None
        self._has_room = asyncio.Event()
        """Cleared while the write buffer is full, for backpressure."""
        self._has_room.set()
        self._expect_request()

    def _expect_request(self) -> None:
        self._url = b""
        self._headers: dict[str, str] = {}
        self._request: Request | None = None
        """The request whose head has arrived."""
        self._handler: Handler | None = None
        """The handler of that request; None if it was refused."""
        self._body: list[bytes] = []
        self._body_bytes = 0
        self._other_bytes = 0
        """Received bytes outside the body."""

    def close(self) -> None:
        """Close the connection once the write buffer is flushed."""
        if self._transport is not None:
            self._transport.close()

    def _abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _set_deadline(self, seconds: float, then: Callable[[], None]) -> None:
        ends_s = self._loop.time() + seconds
        self._deadline = ends_s, then
        if ends_s < self._timer_s:
            self._set_timer(ends_s)

    def _set_timer(self, ends_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_s = self._loop.call_at(ends_s, self._check_deadline), ends_s

    def _check_deadline(self) -> None:
        reached_s, self._timer, self._timer_s = self._timer_s, None, inf
        if self._deadline is None:
            return
        ends_s, then = self._deadline
        if ends_s > reached_s:
            self._set_timer(ends_s)
        else:
            then()

    # What the event loop calls --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._remote = (transport.get_extra_info("peername") or ("",))[0]
        self._is_tls = transport.get_extra_info("ssl_object") is not None
        self._server.connections.add(self)
        self._set_deadline(IDLE_CONNECTION_S_MAX, self._abort)
        if len(self._server.connections) > CONNECTIONS_MAX:
            self._refuse_rest(TooMany(f"this node has reached its limit of {CONNECTIONS_MAX} connections"))

    def data_received(self, data: bytes) -> None:
        if self._is_last:
            return
        self._other_bytes += len(data)
        try:
            self._parse(data)
        except httptools.HttpParserError as error:
            if not self._is_last:
                self._refuse_rest(_meaning(error))
            return
        if self._other_bytes > HEAD_BYTES_MAX + _CHUNK_BYTES_MAX * self._body_bytes:
            self._refuse_rest(BadRequest(f"the headers have more than {HEAD_BYTES_MAX} bytes"))
        elif self._handler is not None and self._deadline is None:
            late = BadRequest(f"the body did not arrive within {BODY_S_MAX:g} s")
            self._set_deadline(BODY_S_MAX, lambda: self._refuse_rest(late))

    def pause_writing(self) -> None:
        self._has_room.clear()

    def resume_writing(self) -> None:
        self._has_room.set()

    def connection_lost(self, error: Exception | None) -> None:
        """Requests that have arrived are still carried out."""
        self._transport = None
        self._server.connections.discard(self)
        self._deadline = None
        if self._timer is not None:
            self._timer.cancel()
        self._drop_body()
        self.resume_writing()

    # Requests -------------------------------------------------------------------------------------------

    def _parse(self, data: bytes) -> None:
        while data:
            try:
                self._parser.feed_data(data)
                return
            except httptools.HttpParserUpgrade as offer:
                # Some clients offer an upgrade to HTTP/2 with their first request. This server declines by
                # answering as usual. But the parser has stopped before the body, which it takes for the new
                # protocol, so feed it the headers again without the offer.
                data = data[offer.args[0] :]
                head = [f"{self._parser.get_method().decode()} {self._url.decode()} HTTP/1.1"]
                head += [f"{name}: {value}" for name, value in self._headers.items() if name != "upgrade"]
                self._expect_request()
                self._parser.feed_data("\r\n".join([*head, "", ""]).encode("utf-8", "surrogateescape"))

    def on_url(self, part: bytes) -> None:
        self._url += part

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._request is not None:
            return  # ignore trailers
        key = name.decode("latin-1").lower()
        if key == "host" and key in self._headers:
            raise BadRequest("there are two Host headers")
        text = value.decode("utf-8", "surrogateescape")
        if key not in self._headers:
            self._headers[key] = text
        elif key in (
            TRACEPARENT,
            TRACESTATE,
        ):  # states form one list; two parents are invalid
            self._headers[key] += f",{text}"

    def on_headers_complete(self) -> None:
        parser, headers = self._parser, self._headers
        if parser.should_upgrade():
            if parser.get_method() == b"CONNECT":
                raise BadRequest("this server is not a proxy")
            return
        version = parser.get_http_version()
        if "host" not in headers and version == "1.1":
            raise BadRequest("the Host header is missing")
        url = httptools.parse_url(self._url)
        path, query = (url.path or b"/").decode(), (url.query or b"").decode()
        request = Request(parser.get_method().decode(), path, query, headers, self._remote, version)
        request.is_tls = self._is_tls
        self._request, self._deadline = request, None
        try:
            self._handler = self._server.begin(request)
        except Exception as error:
            self._queue(request, _raising(error))
            return
        if headers.get("expect", "").lower() == "100-continue" and self.answering is None:
            # Not while an earlier response is pending, for which it could be mistaken. Clients send the body
            # after a short wait anyway.
            assert self._transport is not None
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def on_body(self, part: bytes) -> None:
        self._other_bytes -= len(part)
        self._body_bytes += len(part)
        if self._handler is None:
            return
        self._body.append(part)
        self._server.bodies_bytes += len(part)
        if self._body_bytes > REQUEST_BYTES_MAX:
            self._refuse(TooLarge(f"the body has more than {REQUEST_BYTES_MAX} bytes"))
        elif self._server.bodies_bytes > BODIES_BYTES_MAX:
            self._refuse(TooMany("too many large requests are being answered"))

    def on_message_complete(self) -> None:
        if self._parser.should_upgrade():
            return
        self._is_last = not self._parser.should_keep_alive()
        if self._request is not None and self._handler is not None:
            self._request.body = b"".join(self._body)
            self._queue(self._request, self._handler)
        self._expect_request()

    def _refuse(self, error: CoordinatorError) -> None:
        """Answer the request that is arriving, unless it was refused before."""
        if self._request is None:
            self._request = Request("", self._url.decode("latin-1"))
        elif self._handler is None:
            return
        self._drop_body()
        self._handler = None
        self._queue(self._request, _raising(error))

    def _refuse_rest(self, error: CoordinatorError) -> None:
        """Refuse the current request, and stop reading: the start of the next one cannot be found."""
        self._refuse(error)
        self._is_last = True

    def _drop_body(self) -> None:
        self._server.bodies_bytes -= sum(map(len, self._body))
        self._body.clear()

    # Answers --------------------------------------------------------------------------------------------

    def _queue(self, request: Request, handler: Handler) -> None:
        self._deadline = None
        self._waiting.append((request, handler))
        if self.answering is None:
            self.answering = self._loop.create_task(self._answer())
        elif len(self._waiting) == PIPELINED_MAX and self._transport is not None:
            self._transport.pause_reading()
            self._is_paused = True

    async def _answer(self) -> None:
        """Answer the requests that have arrived."""
        while self._waiting:
            request, handler = self._waiting.popleft()
            try:
                await self._send(request, await _respond(request, handler))
            except Exception:
                logger.exception(
                    "internal error while sending the response to %s %s", request.method, request.path
                )
                self._abort()
            finally:
                self._server.bodies_bytes -= len(request.body)
        self.answering = None
        if self._transport is None:
            return
        if self._is_paused:
            self._transport.resume_reading()
            self._is_paused = False
        if self._deadline is None:
            self._set_deadline(IDLE_CONNECTION_S_MAX, self._abort)

    async def _send(self, request: Request, response: Response) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        is_whole = request is not self._request
        self._is_last |= not is_whole or self._server.is_closing
        is_last = self._is_last and not self._waiting
        if isinstance(response.body, bytes):
            body = b"" if request.method == "HEAD" else response.body
            transport.write(_head(request, response, is_last=is_last) + body)
        else:
            # HTTP/1.0 has no chunks. There, the end of the connection ends the answer.
            is_last |= request.version == "1.0"
            transport.write(_head(request, response, is_last=is_last))
            await self._stream(request, response.body)
        if not self._has_room.is_set():
            await self._has_room.wait()
        if is_last and is_whole:
            transport.close()
        elif is_last:
            if transport.can_write_eof():
                transport.write_eof()
            self._set_deadline(REFUSED_BODY_S_MAX, self._abort)

    async def _stream(self, request: Request, pieces: AsyncGenerator[bytes]) -> None:
        is_chunked = request.version != "1.0"
        try:
            async with aclosing(pieces):
                async for piece in pieces:
                    if self._transport is None:
                        return
                    if piece:
                        self._transport.write(b"%x\r\n%b\r\n" % (len(piece), piece) if is_chunked else piece)
                    await self._has_room.wait()
        except CoordinatorError as error:
            # The status was sent already. Only a broken connection can show that something is missing.
            logger.warning("the response to %s was cut short: %s", request.path, error)
            self._abort()
            return
        if is_chunked and self._transport is not None:
            self._transport.write(b"0\r\n\r\n")


def plaintext_refusal() -> bytes:
    """Return the response to plain HTTP on a TLS port. It has the fields of both APIs' errors."""
    text = "this port speaks TLS: use https:// instead of http://"
    body = json.dumps({"message": text, "error": text, "applied": "no", "retry": False})
    head = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close"
    return f"HTTP/1.1 400 Bad Request\r\n{head}\r\n\r\n{body}".encode()


async def _respond(request: Request, handler: Handler) -> Response:
    try:
        return await handler(request)
    except CoordinatorError as error:
        refusal = error
    except Exception:
        logger.exception("internal error while handling %s %s", request.method, request.path)
        refusal = InternalError("internal error: see the log of this node")
    return answer_error(refusal, request.path)


def _head(request: Request, response: Response, *, is_last: bool) -> bytes:
    head = _first_lines(response.status, response.media_type, int(time()))
    for name, value in response.headers.items():
        head += f"{name}: {value}\r\n"
    if isinstance(response.body, bytes):
        head += f"Content-Length: {len(response.body)}\r\n"
    elif request.version != "1.0":
        head += "Transfer-Encoding: chunked\r\n"
    if is_last:
        head += "Connection: close\r\n"
    elif request.version == "1.0":
        head += "Connection: keep-alive\r\n"
    return f"{head}\r\n".encode()


@lru_cache(maxsize=16)
def _first_lines(status: int, media_type: str, unix_s: int) -> str:
    return (
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n"
        f"Content-Type: {media_type}\r\n"
        f"Date: {formatdate(unix_s, usegmt=True)}\r\n"
    )


def _raising(error: Exception) -> Handler:
    async def refuse(_: Request) -> Response:
        raise error

    return refuse


def _meaning(error: Exception) -> CoordinatorError:
    """Return what is wrong with a request that cannot be parsed."""
    cause = error.__context__
    return cause if isinstance(cause, BadRequest) else BadRequest(f"this is not HTTP/1.1: {error}")
