"""Passes an HTTP/2 request that is not gRPC to the protocol that serves HTTP/1.

Browsers, probes and proxies choose HTTP/2 when a server offers it. They must get the same pages as by
HTTP/1.1.
"""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Any, Final

from ngrpc import _http2
from ngrpc.call import UNSENT_BYTES_MAX
from ngrpc.link import WINDOW_BYTES

if TYPE_CHECKING:
    from ngrpc.http1 import Http1Factory
    from ngrpc.serving import ServerLink

_TARGET: Final = re.compile(rb"[!-~]+")
_HEAD_END: Final = b"\r\n\r\n"
_HEAD_BYTES_MAX: Final = 64 * 1024

_HOP_BY_HOP: Final = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade", b"expect"}
)
"""Connection-specific headers, which are not passed between HTTP/1 and HTTP/2."""


class PlainRequest(asyncio.Transport):
    """An asyncio transport that presents one HTTP/2 request to a protocol as HTTP/1.0, so that the response
    is not chunked, and ends with the connection."""

    def __init__(self, link: ServerLink, stream: _http2.Stream, http1: Http1Factory) -> None:
        super().__init__()
        self._link = link
        self._stream = stream
        self._head: bytes | None = b""
        """The response's headers as written so far; None when they are complete."""
        self._is_sent = self._is_paused = self._is_over = False
        self._protocol: Any = http1()
        stream.call = self
        if int(dict(stream.headers).get(b"content-length", b"0")) > WINDOW_BYTES:
            stream.reset(_http2.REFUSED_STREAM)  # the rest would wait forever: see `wake`
        self._protocol.connection_made(self)
        self.wake()

    def wake(self) -> None:
        """The stream has changed."""
        stream = self._stream
        if stream.is_closed or stream.is_answered or stream.fault is not None:
            self.abort()
            return
        if stream.is_ended and not self._is_sent:
            self._is_sent = True
            # Until now the body counted as memory of the connection.
            self._protocol.data_received(self._request(b"".join(iter(stream.take, None))))
        if self._is_paused and stream.unsent_bytes <= UNSENT_BYTES_MAX:
            self._is_paused = False
            self._protocol.resume_writing()

    def _request(self, body: bytes) -> bytes:
        """Return the request in HTTP/1.0."""
        stream = self._stream
        path = stream.path or b""
        if not _TARGET.fullmatch(path):
            path = b"/"  # nghttp2 refuses such paths, but a path must never become a header
        lines = [b"%s %s HTTP/1.0" % (stream.method or b"POST", path)]
        lines += [
            b"%s: %s" % (name, value)
            for name, value in stream.headers
            if name not in _HOP_BY_HOP and name != b"content-length"
        ]
        if body:
            lines.append(b"content-length: %d" % len(body))
        return b"\r\n".join(lines) + _HEAD_END + body

    def _end(self) -> None:
        if not self._is_over:
            self._is_over = True
            self._stream.call = None
            self._link.loop.call_soon(self._protocol.connection_lost, None)

    # What the protocol uses ----------------------------------------------------------------------------

    def write(self, data: Any) -> None:
        if self._is_over:
            return
        body = bytes(data)
        if self._head is not None:
            self._head += body
            head, end, body = self._head.partition(_HEAD_END)
            if not end:
                if len(head) > _HEAD_BYTES_MAX:
                    self.abort()
                return
            self._head = None
            first, *lines = head.split(b"\r\n")
            headers = [(b":status", first.split()[1])]
            for name, _, value in (line.partition(b":") for line in lines):
                if name.lower() not in _HOP_BY_HOP:
                    headers.append((name.lower(), value.strip()))
            self._stream.begin_plain(headers)
        if body:
            self._stream.send(body)
        if self._stream.unsent_bytes > UNSENT_BYTES_MAX and not self._is_paused:
            self._is_paused = self._stream.wants_room = True
            self._protocol.pause_writing()

    def close(self) -> None:
        if self._head is not None:
            self.abort()
        elif not self._is_over:
            self._stream.finish()
            self._end()

    def abort(self) -> None:
        if not self._is_over:
            self._stream.reset(_http2.INTERNAL_ERROR)
            self._end()

    def is_closing(self) -> bool:
        return self._is_over

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        transport = self._link.transport
        return default if transport is None else transport.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return self._stream.unsent_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Does nothing: the limit is UNSENT_BYTES_MAX, as for gRPC calls."""

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        protocol: asyncio.BaseProtocol = self._protocol
        return protocol

    def is_reading(self) -> bool:
        return not self._is_over

    def pause_reading(self) -> None:
        """Does nothing: the whole request has been received."""

    def resume_reading(self) -> None:
        """Does nothing: the whole request has been received."""
