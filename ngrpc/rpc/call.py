"""The base class of client and server calls: message I/O with one reader and one writer at a time."""

import asyncio
from abc import abstractmethod
from collections.abc import Callable
from typing import Any, Final

from ngrpc import _http2
from ngrpc.rpc.compression import decompress
from ngrpc.rpc.link import Link
from ngrpc.status import UsageError

UNSENT_BYTES_MAX: Final = 64 * 1024
"""The send buffer limit per call. Above it, a writer waits until the buffer has mostly drained."""


class _Eof:
    """Returned by `read` after the last message."""

    def __repr__(self) -> str:
        return "EOF"

    def __bool__(self) -> bool:
        return False


EOF: Final = _Eof()


class Call:
    """A bidirectional message stream. Subclasses interpret the end of the stream."""

    _link: Link | None = None
    _stream: _http2.Stream | None = None
    _reader: asyncio.Future[None] | None = None
    _writer: asyncio.Future[None] | None = None
    _writes_through = False
    """Set by `write_through`."""

    @abstractmethod
    async def read(self) -> Any:
        """Return the next message, or EOF."""

    def wake(self) -> None:
        """Wake the reader and the writer after the stream changes."""
        reader, writer = self._reader, self._writer
        if reader is not None and not reader.done():
            reader.set_result(None)
        if writer is not None and not writer.done():
            writer.set_result(None)

    async def _next_message(self, take: Callable[[bytes], None] | None = None) -> bytes | None:
        """Return the next message, or None after the last one. Raises CompressionError. While waiting, pass
        uncompressed messages to `take` instead."""
        while True:
            stream = self._stream  # reread, since a retried client call gets a new stream
            assert stream is not None
            message = stream.take()
            if message is not None:
                return message if type(message) is bytes else self._maybe_decompress(message)
            if stream.is_ended or stream.is_closed or stream.fault is not None:
                return None
            await self._wait_for_change(take)

    async def _wait_for_change(self, take: Callable[[bytes], None] | None = None) -> None:
        """Wait until the stream changes, other than by a message passed to `take`, whose errors propagate."""
        if self._reader is not None:
            raise UsageError("another read is in progress")
        stream, link = self._stream, self._link
        assert stream is not None and link is not None
        self._reader = link.loop.create_future()
        if take is not None:
            stream.deliver_to(take, self._reader)
        try:
            await self._reader
        finally:
            self._reader = None
            stream.deliver_to(None, None)

    def _maybe_decompress(self, message: bytes) -> bytes:
        if type(message) is bytes:
            return message
        assert self._stream is not None
        return decompress(message, self._stream.encoding, self._stream.connection.message_bytes_max)

    async def _send(self, message: bytes) -> None:
        """Queue a message, and wait while the send buffer is full."""
        stream, link = self._stream, self._link
        assert stream is not None and link is not None
        if self._writer is not None:
            raise UsageError("another write is in progress")
        stream.send(message)
        if self._writes_through and stream.unsent_bytes > UNSENT_BYTES_MAX:
            link.flush()
        while stream.unsent_bytes > UNSENT_BYTES_MAX:
            await self._wait_for_room()

    async def _wait_for_room(self) -> None:
        """Wait until the send buffer has drained, or the stream changes in another way."""
        stream, link = self._stream, self._link
        assert stream is not None and link is not None
        stream.wants_room = True
        self._writer = link.loop.create_future()
        try:
            await self._writer
        finally:
            self._writer = None

    async def _wait_until_sent(self) -> None:
        """Keep the call open until most of a large response is sent. Cancel it if the peer stops reading for
        too long."""
        stream, link = self._stream, self._link
        assert stream is not None and link is not None
        while (unsent_bytes := stream.unsent_bytes) > UNSENT_BYTES_MAX:
            try:
                async with asyncio.timeout(link.stalled_write_s):
                    await self._wait_for_room()
            except TimeoutError:
                if stream.unsent_bytes == unsent_bytes:
                    stream.reset(_http2.CANCEL)


async def take_each(call: Call, take: Callable[[bytes], None]) -> None:
    """Pass each raw message of `call` to `take` in the event loop iteration in which it arrives, or in the
    next if it is compressed. Return after the last message. Exceptions from `take` propagate."""
    while (message := await call._next_message(take)) is not None:
        take(message)


def write_through(call: Call) -> None:
    """Make `call` write to its socket as soon as its send buffer is full, not in the next event loop
    iteration. The writer then waits only for the peer, and must yield to the loop explicitly."""
    call._writes_through = True


class Messages:
    """Iterates over the messages that a call receives."""

    __slots__ = ("_call",)

    def __init__(self, call: Call) -> None:
        self._call = call

    def __aiter__(self) -> Messages:
        return self

    async def __anext__(self) -> Any:
        message = await self._call.read()
        if message is EOF:
            raise StopAsyncIteration
        return message


def convert(function: Any, value: Any) -> Any:
    """Apply a serializer or a deserializer, if there is one."""
    return value if function is None else function(value)
