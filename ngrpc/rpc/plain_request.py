"""Passes a non-gRPC HTTP/2 request to the HTTP/1 protocol.

Browsers, probes and proxies choose HTTP/2 when a server offers it. They must get the same pages as over
HTTP/1.1.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from ngrpc import _http2
from ngrpc.rpc.call import UNSENT_BYTES_MAX

if TYPE_CHECKING:
    from ngrpc.http1 import Http1Factory
    from ngrpc.rpc.server import ServerLink

_HEAD_END: Final = b"\r\n\r\n"
_HEAD_BYTES_MAX: Final = 64 * 1024

_HOP_BY_HOP: Final = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade", b"expect"}
)
"""Connection-specific headers, which are not passed between HTTP/1 and HTTP/2."""


class PlainRequest(asyncio.Transport):
    """An asyncio transport that presents one HTTP/2 request to a protocol as HTTP/1.0, so that the response
    is not chunked, and ends with the connection. The body is passed on as it arrives, and the protocol limits
    its size."""

    def __init__(self, link: ServerLink, stream: _http2.Stream, http1: Http1Factory) -> None:
        super().__init__()
        self._link = link
        self._stream = stream
        self._head: bytes | None = b""
        """The response headers written so far; None when they are complete."""
        self._is_received = self._is_paused = self._is_closed = False
        self._is_reading = True
        self._is_chunked = False
        self._protocol: Any = http1()
        stream.call = self
        self._protocol.connection_made(self)
        if stream.fault is None:
            self._begin()
        self.wake()

    def wake(self) -> None:
        """Handle a change to the stream."""
        stream = self._stream
        if self._is_closed:
            self._discard_rest()
            return
        if stream.is_closed or stream.is_answered or stream.fault is not None:
            self.abort()
            return
        if self._is_reading and not self._is_received:
            self._forward_body()
        if self._is_paused and stream.unsent_bytes <= UNSENT_BYTES_MAX:
            self._is_paused = False
            self._protocol.resume_writing()

    def _begin(self) -> None:
        """Forward the request head. `_http2` has already validated its fields, which rules out injection."""
        stream, body = self._stream, b""
        lines = [b"%s %s HTTP/1.0" % (stream.method or b"POST", stream.path)]
        lines += [b"%s: %s" % (name, value) for name, value in stream.headers if name not in _HOP_BY_HOP]
        if b"content-length" not in dict(stream.headers):
            if not stream.is_ended:
                self._is_chunked = True
                lines.append(b"transfer-encoding: chunked")
            elif body := b"".join(iter(stream.take, None)):
                lines.append(b"content-length: %d" % len(body))
        self._protocol.data_received(b"\r\n".join(lines) + _HEAD_END + body)

    def _forward_body(self) -> None:
        """Forward the body received so far, which lets the client send more."""
        data = b"".join(iter(self._stream.take, None))
        self._is_received = self._stream.is_ended
        if self._is_chunked:
            chunk = b"%x\r\n%b\r\n" % (len(data), data) if data else b""
            data = chunk + b"0\r\n\r\n" if self._is_received else chunk
        if data:
            self._protocol.data_received(data)

    def _end(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._discard_rest()
            self._link.loop.call_soon(self._protocol.connection_lost, None)

    def _discard_rest(self) -> None:
        """Let a client finish its upload after an early response. A reset would stop it sooner, but curl
        then drops the response."""
        stream = self._stream
        while stream.take() is not None:
            pass
        if stream.is_ended or stream.is_closed:
            stream.call = None

    # Transport interface -------------------------------------------------------------------------------

    def write(self, data: Any) -> None:
        if self._is_closed:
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
        elif not self._is_closed:
            self._stream.finish()
            self._end()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.close()

    def abort(self) -> None:
        if not self._is_closed:
            self._stream.reset(_http2.INTERNAL_ERROR)
            self._end()

    def is_closing(self) -> bool:
        return self._is_closed

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        transport = self._link.transport
        return default if transport is None else transport.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return self._stream.unsent_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: the limit is UNSENT_BYTES_MAX, as for gRPC calls."""

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        protocol: asyncio.BaseProtocol = self._protocol
        return protocol

    def is_reading(self) -> bool:
        return self._is_reading and not self._is_closed

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        if not self._is_reading:
            self._is_reading = True
            self._link.loop.call_soon(self.wake)
