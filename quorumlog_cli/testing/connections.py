"""Parses the bytes of an HTTP/1.1 or HTTP/2 connection into requests and responses, without doing I/O.

A node acts only on complete requests, so to drop or delay a request, a proxy need only withhold the `Piece`
that completes it. In HTTP/2, this leaves the connection's other streams undisturbed.

To drop an HTTP/2 response, the proxy must also parse the server's frames. The server's next bytes could be a
setting, a ping or part of another stream. Dropping those would break the connection before the request ran.
"""

import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import unquote

import hpack
import httptools

from quorumlog_cli.testing.requests import OTHER, Request
from quorumlog_cli.testing.responses import Response

MESSAGE_BYTES_MAX: Final = 64 << 20
"""The size limit for a decompressed gRPC message. A node's own limit is much lower."""

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEADER_BYTES: Final = 9
_PAYLOAD_BYTES_MAX: Final = 1 << 14
_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _CONTINUATION = 0, 1, 3, 4, 9
_END_STREAM, _END_HEADERS, _PADDED, _PRIORITY = 0x1, 0x4, 0x8, 0x20
_PRIORITY_BYTES: Final = 5
_GRPC_PREFIX_BYTES: Final = 5
_GZIP_OR_DEFLATE: Final = zlib.MAX_WBITS | 32
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
_STREAMING: Final = ("watch", "lease_keep_alive", "observe")
"""In JSON, each line of the response to these operations is a message."""


@dataclass(frozen=True, eq=False)
class Sent:
    """A parsed request, together with its raw bytes."""

    request: Request
    stream: int
    content: bytes
    """All bytes of an HTTP/1.1 request, or a gRPC message with its prefix."""
    headers: Sequence[tuple[bytes, bytes]] = ()
    """The headers of a gRPC call."""

    def serialize_standalone(self) -> bytes:
        """Return the bytes that would send this request on a new connection."""
        if not self.request.is_grpc:
            return self.content
        frames = [_Frame(_SETTINGS, 0, 0, b"")]
        frames.append(_Frame(_HEADERS, _END_HEADERS, 1, hpack.Encoder().encode(self.headers)))
        for start in range(0, len(self.content), _PAYLOAD_BYTES_MAX):
            frames.append(_Frame(_DATA, 0, 1, self.content[start : start + _PAYLOAD_BYTES_MAX]))
        frames.append(_Frame(_DATA, _END_STREAM, 1, b""))
        return _PREFACE + b"".join(map(bytes, frames))


class Piece(NamedTuple):
    """A chunk of the client's bytes, with the requests that it completes."""

    data: bytes
    stream: int | None = None
    """The stream that the bytes belong to (0 in HTTP/1.1), or None if they must not be withheld."""
    completed: Sequence[Sent] = ()


class Received(NamedTuple):
    """The result of parsing a chunk of bytes from the server."""

    started: list[Sent]
    """The requests whose responses start in this chunk."""
    completed: list[tuple[Sent, Response]]
    """The messages that end in this chunk, each with its request."""


@dataclass
class _Stream:
    headers: Sequence[tuple[bytes, bytes]] = ()
    content: bytearray = field(default_factory=bytearray)
    """The bytes of the next request received so far."""
    unanswered: list[Sent] = field(default_factory=list)
    """The requests whose responses have not started."""
    received: bytearray = field(default_factory=bytearray)
    """The bytes of the next response received so far."""
    _pending: list[Sent] = field(default_factory=list)
    """The requests whose first message is not complete."""
    _current: Sent | None = None
    _watches: dict[int, Sent] = field(default_factory=dict)
    """The watch requests by watch id. One gRPC call can carry many."""

    def add(self, requests: Sequence[Sent]) -> None:
        self.unanswered += requests
        self._pending += [sent for sent in requests if not sent.request.controls_watch]

    @property
    def next(self) -> Sent | None:
        """The request that the next message answers, unless the message belongs to an earlier watch."""
        return self._pending[0] if self._pending else self._current

    def match_to_request(self, body: bytes, status: str = "") -> Iterator[tuple[Sent, Response]]:
        """Yield a message with the request that it answers, if there is one."""
        if (sent := self.next) is None:
            return
        response = Response(sent.request, body, status)
        if sent.request.operation == "watch" and (message := response.message) is not None:
            if not message.created:
                if watch := self._watches.get(message.watch_id):
                    yield watch, Response(watch.request, body)
                return
            self._watches[message.watch_id] = sent
        self._current = sent
        del self._pending[:1]
        yield sent, response


class Connection:
    """A parser for both directions of one connection. Unparsable data is passed through unchanged."""

    def __init__(self) -> None:
        self._protocol: _Http1 | _Http2 | None = None
        self._client_prefix = b""
        self._server_prefix = b""
        """The bytes that the server sent before the protocol was known."""
        self._is_invalid = False

    def from_client(self, data: bytes) -> list[Piece]:
        """Parse the client's next bytes, and return the pieces that can be forwarded."""
        pieces = []
        if self._protocol is None:
            data = self._client_prefix = self._client_prefix + data
            if len(data) < len(_PREFACE) and _PREFACE.startswith(data):
                return []
            if data.startswith(_PREFACE):
                self._protocol, data = _Http2(), data.removeprefix(_PREFACE)
                self._protocol.from_server(self._server_prefix)
                pieces.append(Piece(_PREFACE))
            else:
                self._protocol = _Http1()
        if not self._is_invalid:
            try:
                return [*pieces, *self._protocol.from_client(data)]
            except hpack.HPACKError, httptools.HttpParserError, httptools.HttpParserUpgrade:
                self._is_invalid = True
        return [*pieces, Piece(data)]

    def from_server(self, data: bytes) -> Received:
        if self._protocol is None:
            self._server_prefix += data
            return Received([], [])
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
        self._responses = _Http1Responses(self.streams[0])

    def from_client(self, data: bytes) -> list[Piece]:
        stream = self.streams[0]
        stream.content += data
        self._parser.feed_data(data)
        completed = [Sent(request, 0, bytes(stream.content)) for request in self._completed]
        if completed:
            self._completed.clear()
            stream.content.clear()
            stream.add(completed)
        return [Piece(data, 0, completed)]

    def from_server(self, data: bytes) -> Received:
        if data == _CONTINUE:
            return Received([], [])
        started, self.streams[0].unanswered = self.streams[0].unanswered, []
        return Received(started, self._responses.feed(data))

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


class _Http1Responses:
    def __init__(self, stream: _Stream) -> None:
        self._stream = stream
        self._parser = httptools.HttpResponseParser(self)
        self._completed: list[tuple[Sent, Response]] = []
        self._operation = OTHER

    def feed(self, data: bytes) -> list[tuple[Sent, Response]]:
        """Return the messages that end in these bytes."""
        self._completed = []
        with suppress(httptools.HttpParserError, httptools.HttpParserUpgrade):
            self._parser.feed_data(data)
        return self._completed

    def _complete(self, length: int) -> None:
        stream, code = self._stream, self._parser.get_status_code()
        if code >= HTTPStatus.OK:
            status = f"HTTP status {code}" if code >= HTTPStatus.BAD_REQUEST else ""
            self._completed += stream.match_to_request(bytes(stream.received[:length]), status)
        del stream.received[:length]

    # The parser's callbacks

    def on_headers_complete(self) -> None:
        self._operation = self._stream.next.request.operation if self._stream.next else OTHER

    def on_body(self, part: bytes) -> None:
        if self._operation != OTHER:  # an OTHER response may be a whole snapshot
            self._stream.received += part
        while self._operation in _STREAMING and (length := self._stream.received.find(b"\n") + 1):
            self._complete(length)

    def on_message_complete(self) -> None:
        if self._operation not in _STREAMING or self._stream.received:
            self._complete(len(self._stream.received))


class _Http2:
    def __init__(self) -> None:
        self.streams: dict[int, _Stream] = {}
        self._sent, self._received = bytearray(), bytearray()
        self._client_headers, self._server_headers = _Headers(), _Headers()

    def from_client(self, data: bytes) -> Iterator[Piece]:
        self._sent += data
        for frame in _take_frames(self._sent):
            if frame.kind == _DATA and (stream := self.streams.get(frame.stream)):
                stream.content += frame.content
                path = dict(stream.headers).get(b":path", b"").decode(errors="replace")
                completed = [
                    Sent(Request("", path, body), frame.stream, content, stream.headers)
                    for content, body in _take_messages(stream.content)
                ]
                stream.add(completed)
                yield Piece(bytes(frame), frame.stream, completed)
                continue
            if headers := self._client_headers.feed(frame):
                self.streams.setdefault(frame.stream, _Stream(headers))
            elif frame.kind == _RST_STREAM:
                self.streams.pop(frame.stream, None)
            yield Piece(bytes(frame))

    def from_server(self, data: bytes) -> Received:
        self._received += data
        result = Received([], [])
        for frame in _take_frames(self._received):
            headers: dict[bytes, bytes] = {}
            with suppress(hpack.HPACKError):
                headers.update(self._server_headers.feed(frame))
            is_last = frame.kind == _HEADERS and frame.flags & _END_STREAM
            if (frame.kind == _DATA or is_last) and (stream := self.streams.get(frame.stream)):
                result.started.extend(stream.unanswered)
                stream.unanswered = []
                if not is_last:
                    stream.received += frame.content
                    for _, body in _take_messages(stream.received):
                        result.completed.extend(stream.match_to_request(body))
                elif (code := headers.get(b"grpc-status", b"0")) != b"0":
                    status = unquote(headers.get(b"grpc-message") or b"gRPC status " + code)
                    result.completed.extend(stream.match_to_request(b"", status))
            if is_last or frame.kind == _RST_STREAM:
                self.streams.pop(frame.stream, None)
        return result


class _Headers:
    """Decodes the headers of one direction of an HTTP/2 connection."""

    def __init__(self) -> None:
        self._block = b""
        self._decoder = hpack.Decoder()

    def feed(self, frame: _Frame) -> list[tuple[bytes, bytes]]:
        """Return the headers that end in this frame, if any. Raises HPACKError."""
        if frame.kind in (_HEADERS, _CONTINUATION):
            self._block += frame.content
            if frame.flags & _END_HEADERS:
                block, self._block = self._block, b""
                return list(self._decoder.decode(block, raw=True))
        return []


def _take_messages(buffer: bytearray) -> Iterator[tuple[bytes, bytes]]:
    """Remove the complete gRPC messages from `buffer`. Yield each one's raw bytes and decoded body."""
    while len(buffer) >= (end := _GRPC_PREFIX_BYTES + int.from_bytes(buffer[1:_GRPC_PREFIX_BYTES])):
        content = bytes(buffer[:end])
        del buffer[:end]
        body = content[_GRPC_PREFIX_BYTES:]
        if content[0]:
            with suppress(zlib.error):  # not ngrpc.rpc.compression, which needs the compiled modules
                body = zlib.decompressobj(_GZIP_OR_DEFLATE).decompress(body, MESSAGE_BYTES_MAX)
        yield content, body


class _Frame(NamedTuple):
    """An HTTP/2 frame (RFC 9113, section 4.1)."""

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
