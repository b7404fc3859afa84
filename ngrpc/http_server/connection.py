"""One connection of an HttpServer: parses its requests, and answers them in order."""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from math import inf
from time import time
from typing import TYPE_CHECKING, Any, Final, cast

import httptools

from ngrpc.http_server.messages import HttpError, Request, Response

if TYPE_CHECKING:
    from ngrpc.http_server import HttpServer

logger = logging.getLogger(__name__)

HEAD_BYTES_MAX: Final = 64 << 10
PIPELINED_MAX: Final = 32
"""The limit on queued pipelined requests per connection. The rest stay in the kernel's socket buffer."""
REFUSED_BODY_S_MAX: Final = 10.0
"""How long to keep discarding the body of a refused request. Closing immediately would reset the connection,
and the client could lose the response."""

_CHUNK_BYTES_MAX: Final = 8
"""The maximum framing overhead per body byte, which is reached with one-byte chunks."""

type _Handler = Callable[[Request], Awaitable[Response]]


class Connection(asyncio.Protocol):
    """An HTTP/1.1 connection. The `on_*` methods are the parser's callbacks."""

    def __init__(self, server: HttpServer[Any]) -> None:
        self._server = server
        self._settings = server.settings
        self._loop = asyncio.get_running_loop()
        self._parser = httptools.HttpRequestParser(self)
        self._transport: asyncio.Transport | None = None
        self._remote = ""
        self._is_tls = False
        self._deadline: tuple[float, Callable[[], None]] | None = None
        """The deadline for the client's next data, and the callback to run when it expires."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = inf
        """The timer's expiry, which is never after the deadline and often before it. This saves starting and
        cancelling a timer for each request."""
        self._is_done_reading = False
        """Whether the connection has stopped reading requests."""
        self._waiting: deque[tuple[Request, _Handler]] = deque()
        self._is_paused = False
        self.answering: asyncio.Task[None] | None = None
        self._has_room = asyncio.Event()
        """Cleared while the write buffer is full, for backpressure."""
        self._has_room.set()
        self._expect_request()

    def _expect_request(self) -> None:
        self._url = b""
        self._headers: dict[str, str] = {}
        self._repeated_headers: list[tuple[str, str]] = []
        self._request: Request | None = None
        """The request whose head has arrived."""
        self._handler: _Handler | None = None
        """The current request's handler; None if the request was refused."""
        self._body = bytearray()
        self._body_bytes = 0
        self._non_body_bytes = 0
        """Received bytes outside the body."""

    def close(self) -> None:
        """Close the connection once the write buffer is flushed."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _set_deadline(self, seconds: float, callback: Callable[[], None]) -> None:
        deadline_s = self._loop.time() + seconds
        self._deadline = deadline_s, callback
        if deadline_s < self._timer_s:
            self._set_timer(deadline_s)

    def _set_timer(self, deadline_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_s = self._loop.call_at(deadline_s, self._check_deadline), deadline_s

    def _check_deadline(self) -> None:
        reached_s, self._timer, self._timer_s = self._timer_s, None, inf
        if self._deadline is None:
            return
        deadline_s, callback = self._deadline
        if deadline_s > reached_s:
            self._set_timer(deadline_s)
        else:
            callback()

    # Event loop callbacks ------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._remote = (transport.get_extra_info("peername") or ("",))[0]
        self._is_tls = transport.get_extra_info("ssl_object") is not None
        self._server.connections.add(self)
        self._set_deadline(self._settings.idle_s_max, self.abort)
        if len(self._server.connections) > (limit := self._settings.connections_max):
            self._refuse_and_stop(
                _too_many_requests(f"this node has reached its limit of {limit} connections")
            )

    def data_received(self, data: bytes) -> None:
        if self._is_done_reading:
            return
        self._non_body_bytes += len(data)
        try:
            self._parse(data)
        except httptools.HttpParserError as error:
            if not self._is_done_reading:
                self._refuse_and_stop(_as_http_error(error))
            return
        if self._non_body_bytes > HEAD_BYTES_MAX + _CHUNK_BYTES_MAX * self._body_bytes:
            self._refuse_and_stop(_bad_request(f"the headers exceed {HEAD_BYTES_MAX} bytes"))
        elif self._is_paused:
            # While reading is paused, a disconnect goes unnoticed, so a timeout must end the connection.
            if self._settings.stalled_s_max is not None:
                self._set_deadline(self._settings.stalled_s_max, self.abort)
        elif self._handler is not None and self._deadline is None:
            self._await_body()

    def pause_writing(self) -> None:
        self._has_room.clear()

    def resume_writing(self) -> None:
        self._has_room.set()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._server.connections.discard(self)
        self._deadline = None
        if self._timer is not None:
            self._timer.cancel()
        self._drop_body()
        self.resume_writing()
        if self._settings.cancels_on_disconnect and self.answering is not None:
            self.answering.cancel()
            self._server.bodies_bytes -= sum(len(request.body) for request, _ in self._waiting)
            self._waiting.clear()

    # Requests -------------------------------------------------------------------------------------------

    def _parse(self, data: bytes) -> None:
        while data:
            try:
                self._parser.feed_data(data)
                return
            except httptools.HttpParserUpgrade as offer:
                # Some clients offer an upgrade to HTTP/2 with their first request. This server declines by
                # answering as usual. But the parser has stopped before the body, which it treats as the new
                # protocol, so feed it the headers again without the offer.
                data = data[offer.args[0] :]
                head = [f"{self._parser.get_method().decode()} {self._url.decode()} HTTP/1.1"]
                headers = [*self._headers.items(), *self._repeated_headers]
                head += [f"{name}: {value}" for name, value in headers if name != "upgrade"]
                self._expect_request()
                self._parser.feed_data("\r\n".join([*head, "", ""]).encode("utf-8", "surrogateescape"))

    def on_url(self, part: bytes) -> None:
        self._url += part

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._request is not None:
            return  # ignore trailers
        key = name.decode("latin-1").lower()
        text = value.decode("utf-8", "surrogateescape")
        if key not in self._headers:
            self._headers[key] = text
        elif key == "host" and self._settings.requires_host:
            raise _bad_request("duplicate Host header")
        else:
            self._repeated_headers.append((key, text))

    def on_headers_complete(self) -> None:
        parser, headers = self._parser, self._headers
        if parser.should_upgrade():
            if parser.get_method() == b"CONNECT":
                raise _bad_request("this server is not a proxy")
            return
        version = parser.get_http_version()
        if "host" not in headers and version == "1.1" and self._settings.requires_host:
            raise _bad_request("the Host header is missing")
        path, _, query = self._url.decode().partition("?")
        if path[:1] != "/" or "#" in path or "#" in query:  # rare, and the general parser is slower
            url = httptools.parse_url(self._url)
            path, query = (url.path or b"/").decode(), (url.query or b"").decode()
        method = parser.get_method().decode()
        request = self._server.request_type(
            method, path, query, headers, self._remote, version, self._is_tls, self._repeated_headers
        )
        self._request, self._deadline = request, None
        try:
            self._handler = self._server.begin(request)
        except Exception as error:
            self._queue(request, _error_handler(error))

    def _await_body(self) -> None:
        """Wait for the body of an admitted request whose head arrived first."""
        settings = self._settings
        if int(self._headers.get("content-length", 0)) > settings.body_bytes_max:
            self._refuse_too_large()
            return
        timeout_error = _bad_request(f"the body did not arrive within {settings.body_s_max:g} s")
        self._set_deadline(settings.body_s_max, lambda: self._refuse_and_stop(timeout_error))
        if self._headers.get("expect", "").lower() == "100-continue" and self.answering is None:
            # Skipped while an earlier response is pending, as the client could confuse the two. Clients send
            # the body after a short wait anyway.
            assert self._transport is not None
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def on_body(self, part: bytes) -> None:
        self._non_body_bytes -= len(part)
        self._body_bytes += len(part)
        if self._handler is None:
            return
        self._body += part
        self._server.bodies_bytes += len(part)
        if self._body_bytes > self._settings.body_bytes_max:
            self._refuse_too_large()
        elif self._server.bodies_bytes > self._settings.bodies_bytes_max:
            self._refuse(_too_many_requests("too many large requests are in progress"))

    def on_message_complete(self) -> None:
        if self._parser.should_upgrade():
            return
        self._is_done_reading = not self._parser.should_keep_alive()
        if self._request is not None and self._handler is not None:
            self._request.body = bytes(self._body)
            self._queue(self._request, self._handler)
        self._expect_request()

    def _refuse(self, error: HttpError) -> None:
        """Reject the current request with `error`, unless it was already refused."""
        if self._request is None:
            self._request = self._server.request_type("", self._url.decode("latin-1"))
        elif self._handler is None:
            return
        self._drop_body()
        self._handler = None
        self._queue(self._request, _error_handler(error))

    def _refuse_too_large(self) -> None:
        reason = f"the body has more than {self._settings.body_bytes_max} bytes"
        self._refuse(HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, reason))

    def _refuse_and_stop(self, error: HttpError) -> None:
        """Refuse the current request, and stop reading: the start of the next one cannot be found."""
        self._refuse(error)
        self._is_done_reading = True

    def _drop_body(self) -> None:
        self._server.bodies_bytes -= len(self._body)
        self._body.clear()

    # Responses ------------------------------------------------------------------------------------------

    def _queue(self, request: Request, handler: _Handler) -> None:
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
                await self._send(request, await self._respond(request, handler))
            except Exception:
                logger.exception(
                    "internal error while sending the response to %s %s", request.method, request.path
                )
                self.abort()
            finally:
                self._server.bodies_bytes -= len(request.body)
        self.answering = None
        if self._transport is None:
            return
        if self._is_paused:
            self._transport.resume_reading()
            self._is_paused, self._deadline = False, None
        if self._deadline is None:
            self._set_deadline(self._settings.idle_s_max, self.abort)

    async def _respond(self, request: Request, handler: _Handler) -> Response:
        server = self._server
        try:
            return await handler(request)
        except server.expected_errors as error:
            return server.answer_error(error, request)
        except Exception:
            logger.exception("internal error while handling %s %s", request.method, request.path)
        failure = HttpError(HTTPStatus.INTERNAL_SERVER_ERROR, "internal error: see the log of this node")
        return server.answer_error(failure, request)

    async def _send(self, request: Request, response: Response) -> None:
        transport, body = self._transport, response.body
        if transport is None or transport.is_closing():
            if not isinstance(body, bytes):
                await body.aclose()
            return
        is_complete = request is not self._request
        self._is_done_reading |= not is_complete or response.is_last or self._server.is_closing
        is_last = self._is_done_reading and not self._waiting
        if isinstance(body, bytes):
            head = self._format_head(request, response, is_last=is_last)
            transport.write(head if request.method == "HEAD" else head + body)
        else:
            # HTTP/1.0 has no chunks. Closing the connection marks the end of the response.
            is_last |= request.version == "1.0"
            async with aclosing(body):
                transport.write(self._format_head(request, response, is_last=is_last))
                await self._stream(transport, request, body)
        if not self._has_room.is_set():
            await self._wait_for_room()
        if is_last and self._transport is not None:
            self._end(transport, is_body_unread=not is_complete)

    async def _stream(
        self, transport: asyncio.Transport, request: Request, pieces: AsyncGenerator[bytes]
    ) -> None:
        is_chunked = request.version != "1.0"
        if not is_chunked:  # an orderly close would look like a complete response, even after a crash
            _reset_on_close(transport, is_enabled=True)
        try:
            async for piece in pieces:
                if self._transport is None or transport.is_closing():
                    return
                if piece:
                    transport.write(b"%x\r\n%b\r\n" % (len(piece), piece) if is_chunked else piece)
                if not self._has_room.is_set():
                    await self._wait_for_room()
        except self._server.expected_errors as error:
            # The status was already sent, so only an aborted connection can signal truncation.
            logger.warning("the response to %s was cut short: %s", request.path, error)
            self.abort()
            return
        if transport.is_closing():
            return
        if is_chunked:
            transport.write(b"0\r\n\r\n")
        else:
            _reset_on_close(transport, is_enabled=False)

    async def _wait_for_room(self) -> None:
        try:
            async with asyncio.timeout(self._settings.stalled_s_max):
                await self._has_room.wait()
        except TimeoutError:
            self.abort()

    def _end(self, transport: asyncio.Transport, *, is_body_unread: bool) -> None:
        """Close the connection after its last response."""
        if not is_body_unread:
            transport.close()
            return
        if transport.can_write_eof():
            transport.write_eof()
        self._set_deadline(REFUSED_BODY_S_MAX, self.abort)

    def _format_head(self, request: Request, response: Response, *, is_last: bool) -> bytes:
        head = _common_head(response.status, response.media_type, self._settings.headers, int(time()))
        for name, value in response.headers.items():
            head += f"{name}: {value}\r\n"
        if isinstance(response.body, bytes):
            head += f"Content-Length: {len(response.body)}\r\n"
        else:
            head += "X-Accel-Buffering: no\r\n"  # otherwise nginx holds data back until its buffer is full
            if request.version != "1.0":
                head += "Transfer-Encoding: chunked\r\n"
        if is_last:
            head += "Connection: close\r\n"
        elif request.version == "1.0":
            head += "Connection: keep-alive\r\n"
        return f"{head}\r\n".encode()


@lru_cache(maxsize=16)
def _common_head(status: int, media_type: str, headers: tuple[tuple[str, str], ...], unix_s: int) -> str:
    fields = [("Content-Type", media_type), ("Date", formatdate(unix_s, usegmt=True)), *headers]
    lines = "".join(f"{name}: {value}\r\n" for name, value in fields)
    return f"HTTP/1.1 {status:d} {HTTPStatus(status).phrase}\r\n{lines}"


def _reset_on_close(transport: asyncio.Transport, *, is_enabled: bool) -> None:
    """Choose whether closing the socket resets the connection, which the client sees as an error."""
    if sock := transport.get_extra_info("socket"):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_enabled, 0))


def _error_handler(error: Exception) -> _Handler:
    async def refuse(_: Request) -> Response:
        raise error

    return refuse


def _bad_request(reason: str) -> HttpError:
    return HttpError(HTTPStatus.BAD_REQUEST, reason)


def _too_many_requests(reason: str) -> HttpError:
    return HttpError(HTTPStatus.TOO_MANY_REQUESTS, reason)


def _as_http_error(error: Exception) -> HttpError:
    cause = error.__context__
    return cause if isinstance(cause, HttpError) else _bad_request(f"this is not HTTP/1.1: {error}")
