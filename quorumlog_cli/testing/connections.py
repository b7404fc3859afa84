"""Finds the requests and their responses in the bytes of an HTTP/1.1 or HTTP/2 connection. It does no I/O.

A node acts on a request only once it has all of it. So to lose or delay a request, a proxy need only keep
back the `Piece` that completes it. In HTTP/2 that leaves the other streams of the connection undisturbed.

To lose a response, dropping whatever the server sends next would not do for HTTP/2. That may be a setting, a
ping or part of another stream, and the connection would break before the request has taken effect.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import hpack
import httptools

from quorumlog_cli.testing.requests import Request

MESSAGE_BYTES_MAX: Final = 64 << 20
"""For a decompressed gRPC message. A node accepts much less."""

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEADER_BYTES: Final = 9
_PAYLOAD_BYTES_MAX: Final = 1 << 14
_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _CONTINUATION = 0, 1, 3, 4, 9
_END_STREAM, _END_HEADERS, _PADDED, _PRIORITY = 0x1, 0x4, 0x8, 0x20
_PRIORITY_BYTES: Final = 5
_GRPC_PREFIX_BYTES: Final = 5
_GZIP_OR_DEFLATE: Final = zlib.MAX_WBITS | 32
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


@dataclass(frozen=True, eq=False)
class Sent:
    """A request as it was sent."""

    request: Request
    stream: int
    content: bytes
    """All bytes of an HTTP/1.1 request, or a gRPC message with its prefix."""
    headers: Sequence[tuple[bytes, bytes]] = ()
    """Those of a gRPC call."""

    def alone(self) -> bytes:
        """Return the bytes that make this request on a new connection."""
        if not self.request.is_grpc:
            return self.content
        frames = [_Frame(_SETTINGS, 0, 0, b"")]
        frames.append(_Frame(_HEADERS, _END_HEADERS, 1, hpack.Encoder().encode(self.headers)))
        for start in range(0, len(self.content), _PAYLOAD_BYTES_MAX):
            frames.append(_Frame(_DATA, 0, 1, self.content[start : start + _PAYLOAD_BYTES_MAX]))
        frames.append(_Frame(_DATA, _END_STREAM, 1, b""))
        return _PREFACE + b"".join(map(bytes, frames))


class Piece(NamedTuple):
    """Bytes from the client."""

    data: bytes
    stream: int | None = None
    """The stream whose requests they continue: 0 in HTTP/1.1. None if they must not be kept back."""
    completed: Sequence[Sent] = ()


@dataclass
class _Stream:
    headers: Sequence[tuple[bytes, bytes]] = ()
    content: bytearray = field(default_factory=bytearray)
    """The beginning of the next request."""
    unanswered: list[Sent] = field(default_factory=list)


class Connection:
    """Follows both directions of one connection. What it cannot parse is passed on as it is."""

    def __init__(self) -> None:
        self._protocol: _Http1 | _Http2 | None = None
        self._beginning = b""
        self._early = b""
        """What the server has sent before the protocol was known."""
        self._is_invalid = False

    def from_client(self, data: bytes) -> list[Piece]:
        """Take the client's next bytes, and return those that can be forwarded."""
        pieces = []
        if self._protocol is None:
            data = self._beginning = self._beginning + data
            if len(data) < len(_PREFACE) and _PREFACE.startswith(data):
                return []
            if data.startswith(_PREFACE):
                self._protocol, data = _Http2(), data.removeprefix(_PREFACE)
                self._protocol.from_server(self._early)
                pieces.append(Piece(_PREFACE))
            else:
                self._protocol = _Http1()
        if not self._is_invalid:
            try:
                return [*pieces, *self._protocol.from_client(data)]
            except (hpack.HPACKError, httptools.HttpParserError, httptools.HttpParserUpgrade):
                self._is_invalid = True
        return [*pieces, Piece(data)]

    def from_server(self, data: bytes) -> list[Sent]:
        """Take the server's next bytes, and return the requests whose responses begin in them."""
        if self._protocol is None:
            self._early += data
            return []
        return self._protocol.from_server(data)

    def is_open(self, stream: int) -> bool:
        """Return whether neither side has ended or cancelled a call."""
        return self._protocol is not None and stream in self._protocol.streams


class _Http1:
    def __init__(self) -> None:
        self.streams = {0: _Stream()}
        self._parser = httptools.HttpRequestParser(self)
        self._url, self._body = bytearray(), bytearray()
        self._completed: list[Request] = []

    def from_client(self, data: bytes) -> list[Piece]:
        stream = self.streams[0]
        stream.content += data
        self._parser.feed_data(data)
        completed = [Sent(request, 0, bytes(stream.content)) for request in self._completed]
        if completed:
            self._completed.clear()
            stream.content.clear()
            stream.unanswered += completed
        return [Piece(data, 0, completed)]

    def from_server(self, data: bytes) -> list[Sent]:
        if data == _CONTINUE:
            return []
        answered, self.streams[0].unanswered = self.streams[0].unanswered, []
        return answered

    # The parser's callbacks

    def on_url(self, part: bytes) -> None:
        self._url += part

    def on_body(self, part: bytes) -> None:
        self._body += part

    def on_message_complete(self) -> None:
        path = self._url.partition(b"?")[0].decode(errors="replace")
        self._completed.append(Request(self._parser.get_method().decode(), path, bytes(self._body)))
        self._url.clear()
        self._body.clear()


class _Http2:
    def __init__(self) -> None:
        self.streams: dict[int, _Stream] = {}
        self._sent, self._received = bytearray(), bytearray()
        self._header_block = b""
        self._decoder = hpack.Decoder()

    def from_client(self, data: bytes) -> Iterator[Piece]:
        self._sent += data
        for frame in _take_frames(self._sent):
            if frame.kind == _DATA and (stream := self.streams.get(frame.stream)):
                stream.content += frame.content
                completed = list(_take_messages(frame.stream, stream))
                stream.unanswered += completed
                yield Piece(bytes(frame), frame.stream, completed)
                continue
            if frame.kind in (_HEADERS, _CONTINUATION):
                self._header_block += frame.content
                if frame.flags & _END_HEADERS:
                    headers = self._decoder.decode(self._header_block, raw=True)
                    self.streams.setdefault(frame.stream, _Stream(list(headers)))
                    self._header_block = b""
            elif frame.kind == _RST_STREAM:
                self.streams.pop(frame.stream, None)
            yield Piece(bytes(frame))

    def from_server(self, data: bytes) -> list[Sent]:
        self._received += data
        answered = []
        for frame in _take_frames(self._received):
            is_last = frame.kind == _HEADERS and frame.flags & _END_STREAM
            if (frame.kind == _DATA or is_last) and (stream := self.streams.get(frame.stream)):
                answered += stream.unanswered
                stream.unanswered = []
            if is_last or frame.kind == _RST_STREAM:
                self.streams.pop(frame.stream, None)
        return answered


def _take_messages(stream_id: int, stream: _Stream) -> Iterator[Sent]:
    """Remove the complete gRPC messages from a stream's content, and yield them."""
    buffer, headers = stream.content, dict(stream.headers)
    while len(buffer) >= (end := _GRPC_PREFIX_BYTES + int.from_bytes(buffer[1:_GRPC_PREFIX_BYTES])):
        content = bytes(buffer[:end])
        del buffer[:end]
        body = content[_GRPC_PREFIX_BYTES:]
        if content[0]:
            with suppress(zlib.error):  # not ngrpc.compression, which needs the compiled modules
                body = zlib.decompressobj(_GZIP_OR_DEFLATE).decompress(body, MESSAGE_BYTES_MAX)
        path = headers.get(b":path", b"").decode(errors="replace")
        yield Sent(Request("", path, body), stream_id, content, stream.headers)


class _Frame(NamedTuple):
    """RFC 9113, section 4.1."""

    kind: int
    flags: int
    stream: int
    payload: bytes

    def __bytes__(self) -> bytes:
        head = len(self.payload).to_bytes(3) + bytes([self.kind, self.flags]) + self.stream.to_bytes(4)
        return head + self.payload

    @property
    def content(self) -> bytes:
        """The data or the headers, without padding and priority."""
        content = self.payload
        if self.flags & _PADDED and content:
            content = content[1 : len(content) - content[0]]
        return content[_PRIORITY_BYTES:] if self.kind == _HEADERS and self.flags & _PRIORITY else content


def _take_frames(buffer: bytearray) -> Iterator[_Frame]:
    """Remove the complete frames from `buffer`, and yield them."""
    while len(buffer) >= (end := _FRAME_HEADER_BYTES + int.from_bytes(buffer[:3])):
        yield _Frame(
            buffer[3], buffer[4], int.from_bytes(buffer[5:9]), bytes(buffer[_FRAME_HEADER_BYTES:end])
        )
        del buffer[:end]
