"""An HTTP/1.1 server for requests that fit into memory.

A transaction takes several requests, so each must be cheap. httptools parses them, and one task answers all
that have arrived on a connection, in their order. (aiohttp's server can do more, but takes several times the
processor time.)

The head of a request decides whether it is admitted. The body of any other is not kept.
"""

from __future__ import annotations

import asyncio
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

from coordinator.api.answers import Fault, TooLarge, answer_error
from coordinator.api.bodies import REQUEST_BYTES_MAX
from coordinator.api.messages import Handler, Request, Response
from coordinator.errors import BadRequest, CoordinatorError, TooMany

logger = logging.getLogger(__name__)

BODIES_BYTES_MAX: Final = 256 << 20
"""Limit for the bodies of all requests under way. They occupy memory of a member of the log."""
HEAD_BYTES_MAX: Final = 64 << 10
PIPELINED_MAX: Final = 32
"""Requests of a connection that wait for their turn. The others stay in the buffers of the system."""

IDLE_CONNECTION_S_MAX: Final = 100.0
"""This includes requests whose headers never end. Go's client keeps connections for 90 s. If the server ended
one earlier, a request could arrive just then, and nobody would know whether it was carried out."""
BODY_S_MAX: Final = 10.0
REFUSED_BODY_S_MAX: Final = 10.0
"""How long a client may go on to send what nobody reads. If the connection ended at once, the system could
take the answer away from him."""

_CHUNK_BYTES_MAX: Final = 8
"""The overhead of a chunk with a single byte."""

Begin: TypeAlias = Callable[[Request], Handler]
"""Gets the head of a request, and returns what will answer it when its body is there. Raises
CoordinatorError."""


class Server:
    """Call this object to get the protocol for a new connection."""

    def __init__(self, begin: Begin) -> None:
        self.begin = begin
        self.connections: set[_Connection] = set()
        self.bodies_bytes = 0
        """The size of the bodies of all requests under way."""
        self.is_closing = False

    def __call__(self) -> asyncio.Protocol:
        return _Connection(self)

    async def close(self, timeout_s: float) -> None:
        """End all connections. Requests under way have this time for their answers."""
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
        self._silence: tuple[float, Callable[[], None]] | None = None
        """Until when the client may be silent, and what happens then."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = inf
        """When the timer ends: never after the silence, but often before it. So a request need not start
        and cancel one."""
        self._is_last = False
        """Whether no more requests are read."""
        self._waiting: deque[tuple[Request, Handler]] = deque()
        self._is_paused = False
        self.answering: asyncio.Task[None] | None = None
        self._has_room = asyncio.Event()
        """Set unless the client must first take what was sent to him."""
        self._has_room.set()
        self._expect_request()

    def _expect_request(self) -> None:
        self._url = b""
        self._headers: dict[str, str] = {}
        self._request: Request | None = None
        """The request whose head has arrived."""
        self._handler: Handler | None = None
        """What will answer it; None if it was refused."""
        self._body: list[bytes] = []
        self._body_bytes = 0
        self._other_bytes = 0
        """Received bytes outside the body."""

    def close(self) -> None:
        """End the connection when the client has what was sent to him."""
        if self._transport is not None:
            self._transport.close()

    def _abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _limit(self, seconds: float, then: Callable[[], None]) -> None:
        ends_s = self._loop.time() + seconds
        self._silence = ends_s, then
        if ends_s < self._timer_s:
            self._set_timer(ends_s)

    def _set_timer(self, ends_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_s = self._loop.call_at(ends_s, self._end_silence), ends_s

    def _end_silence(self) -> None:
        reached_s, self._timer, self._timer_s = self._timer_s, None, inf
        if self._silence is None:
            return
        ends_s, then = self._silence
        if ends_s > reached_s:
            self._set_timer(ends_s)
        else:
            then()

    # What the event loop calls --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._remote = (transport.get_extra_info("peername") or ("",))[0]
        self._server.connections.add(self)
        self._limit(IDLE_CONNECTION_S_MAX, self._abort)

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
        elif self._handler is not None and self._silence is None:
            late = BadRequest(f"the body did not arrive within {BODY_S_MAX:g} s")
            self._limit(BODY_S_MAX, lambda: self._refuse_rest(late))

    def pause_writing(self) -> None:
        self._has_room.clear()

    def resume_writing(self) -> None:
        self._has_room.set()

    def connection_lost(self, error: Exception | None) -> None:
        """Requests that have arrived are still carried out."""
        self._transport = None
        self._server.connections.discard(self)
        self._silence = None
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
                # Some clients offer HTTP/2 with their first request. This server declines by answering as
                # usual. But the parser takes the body for the other protocol, and so gets the head again.
                data = data[offer.args[0] :]
                head = [f"{self._parser.get_method().decode()} {self._url.decode()} HTTP/1.1"]
                head += [f"{name}: {value}" for name, value in self._headers.items() if name != "upgrade"]
                self._expect_request()
                self._parser.feed_data("\r\n".join([*head, "", ""]).encode("utf-8", "surrogateescape"))

    def on_url(self, part: bytes) -> None:
        self._url += part

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._request is not None:
            return  # fields after a body are not headers
        key = name.decode("latin-1").lower()
        if key == "host" and key in self._headers:
            raise BadRequest("there are two Host headers")
        self._headers.setdefault(key, value.decode("utf-8", "surrogateescape"))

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
        self._request, self._silence = request, None
        try:
            self._handler = self._server.begin(request)
        except Exception as error:
            self._queue(request, _raising(error))
            return
        if headers.get("expect", "").lower() == "100-continue" and self.answering is None:
            # Not before another answer, for which it could be taken. No client waits for it for long.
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
        """Refuse it, and read nothing more: nobody can say where the next one would begin."""
        self._refuse(error)
        self._is_last = True

    def _drop_body(self) -> None:
        self._server.bodies_bytes -= sum(map(len, self._body))
        self._body.clear()

    # Answers --------------------------------------------------------------------------------------------

    def _queue(self, request: Request, handler: Handler) -> None:
        self._silence = None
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
                logger.exception("the answer to %s %s met a fault", request.method, request.path)
                self._abort()
            finally:
                self._server.bodies_bytes -= len(request.body)
        self.answering = None
        if self._transport is None:
            return
        if self._is_paused:
            self._transport.resume_reading()
            self._is_paused = False
        if self._silence is None:
            self._limit(IDLE_CONNECTION_S_MAX, self._abort)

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
            self._limit(REFUSED_BODY_S_MAX, self._abort)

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
            logger.warning("the answer to %s ends early: %s", request.path, error)
            self._abort()
            return
        if is_chunked and self._transport is not None:
            self._transport.write(b"0\r\n\r\n")


async def _respond(request: Request, handler: Handler) -> Response:
    try:
        return await handler(request)
    except CoordinatorError as error:
        refusal = error
    except Exception:
        logger.exception("%s %s met a fault", request.method, request.path)
        refusal = Fault("this node has met a fault, which is in its log")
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
