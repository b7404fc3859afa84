"""Finds the response to a request in the bytes of an HTTP/1.1 or HTTP/2 connection.

Dropping whatever the server sends next would not do for HTTP/2. That may be a setting, a ping or part of
another stream, and the connection would break before the request has taken effect.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEADER_BYTES: Final = 9
_DATA: Final = 0
_HEADERS: Final = 1
_END_STREAM: Final = 1
_EMPTY_GRPC_MESSAGE: Final = bytes(5)
_HEALTH_CHECK: Final = b"GET /v1/ready "
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


@dataclass(frozen=True, eq=False)
class Loss:
    """An order to drop the first response, or each, to a request that contains `pattern`."""

    pattern: bytes
    hangs: bool = False
    repeats: bool = False
    happened: threading.Event = field(default_factory=threading.Event)


class ResponseMatcher:
    """Follows both directions of one connection. HTTP/1.1 counts as a single stream with the id 0."""

    def __init__(self) -> None:
        self._is_http2: bool | None = None
        self._sent = bytearray()
        self._received = bytearray()
        self._head = b""
        """The first bytes of the current HTTP/1.1 request."""
        self._tails: dict[int, bytes] = {}
        """By stream: the latest bytes of the request, since a pattern may span two chunks."""
        self._matches: dict[int, list[Loss]] = {}

    def request(self, data: bytes, losses: Sequence[Loss]) -> None:
        """Take the client's next bytes, and remember which of `losses` its requests match."""
        for stream, chunk in self._request_chunks(data):
            if losses:
                text = self._tails.get(stream, b"") + chunk
                self._tails[stream] = text[-max(1, *(len(loss.pattern) for loss in losses)) :]
                earlier = self._matches.get(stream, ())
                self._matches[stream] = [loss for loss in losses if loss in earlier or loss.pattern in text]

    def response(self, data: bytes) -> list[Loss]:
        """Take the server's next bytes. Return the losses that match the requests which they answer."""
        losses: list[Loss] = []
        for stream in self._answered_streams(data):
            self._tails.pop(stream, None)
            losses += self._matches.pop(stream, ())
            if self._head == _HEALTH_CHECK:  # clients send it on their own, so it must not use up a loss
                losses = [loss for loss in losses if loss.pattern or loss.repeats]
            self._head = b""
        return losses

    def _request_chunks(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        self._sent += data
        if self._is_http2 is None:
            if _PREFACE.startswith(self._sent):
                return
            self._is_http2 = self._sent.startswith(_PREFACE)
            self._sent = self._sent.removeprefix(_PREFACE)
        if not self._is_http2:
            self._head = (self._head + self._sent)[: len(_HEALTH_CHECK)]
            yield 0, bytes(self._sent)
            self._sent.clear()
        for frame in _take_frames(self._sent):
            # Clients send requests without arguments on their own, to probe a node or to open a session.
            if frame.kind == _DATA and frame.payload not in (b"", _EMPTY_GRPC_MESSAGE):
                yield frame.stream, frame.payload

    def _answered_streams(self, data: bytes) -> list[int]:
        if self._is_http2 is False:
            return [] if data == _CONTINUE else [0]
        self._received += data
        return [
            frame.stream
            for frame in _take_frames(self._received)
            if frame.kind == _DATA or (frame.kind == _HEADERS and frame.flags & _END_STREAM)
        ]


class _Frame(NamedTuple):
    kind: int
    flags: int
    stream: int
    payload: bytes


def _take_frames(buffer: bytearray) -> Iterator[_Frame]:
    """Remove the complete HTTP/2 frames from `buffer`, and yield them (RFC 9113, section 4.1)."""
    while len(buffer) >= (end := _FRAME_HEADER_BYTES + int.from_bytes(buffer[:3])):
        yield _Frame(
            buffer[3], buffer[4], int.from_bytes(buffer[5:9]), bytes(buffer[_FRAME_HEADER_BYTES:end])
        )
        del buffer[:end]
