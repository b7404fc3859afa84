"""The call objects that clients use, as in grpc.aio."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
import weakref
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ngrpc import _http2
from ngrpc.rpc.call import EOF, UNSENT_BYTES_MAX, Call, Messages, convert
from ngrpc.rpc.compression import CompressionError, compress
from ngrpc.rpc.link import Link
from ngrpc.rpc.metadata import from_headers
from ngrpc.status import (
    CODES,
    AioRpcError,
    Metadata,
    RpcError,
    StatusCode,
    UsageError,
    message_of,
    parse_status_header,
)
from quorumlog.cancellation import shield

if TYPE_CHECKING:
    from ngrpc.rpc.client import Channel

logger = logging.getLogger(__name__)

_RESET_TO_STATUS: Final = {
    _http2.REFUSED_STREAM: StatusCode.UNAVAILABLE,
    _http2.CANCEL: StatusCode.CANCELLED,
    _http2.ENHANCE_YOUR_CALM: StatusCode.RESOURCE_EXHAUSTED,
    _http2.INADEQUATE_SECURITY: StatusCode.PERMISSION_DENIED,
}

_HTTP_TO_STATUS: Final = {
    b"400": StatusCode.INTERNAL,
    b"401": StatusCode.UNAUTHENTICATED,
    b"403": StatusCode.PERMISSION_DENIED,
    b"404": StatusCode.UNIMPLEMENTED,
    b"429": StatusCode.UNAVAILABLE,
    b"502": StatusCode.UNAVAILABLE,
    b"503": StatusCode.UNAVAILABLE,
    b"504": StatusCode.UNAVAILABLE,
}


class Outcome(NamedTuple):
    """How a call ended."""

    code: StatusCode
    details: str
    trailing: Metadata = ()
    is_cancelled_locally: bool = False
    """Whether the client cancelled the call."""


_CANCELLED: Final = Outcome(
    StatusCode.CANCELLED, "Locally cancelled by application!", is_cancelled_locally=True
)
RETRIES_MAX: Final = 3
"""The limit on transparent retries of a call that was refused before processing. Several servers may shut
down in succession."""

_EXPIRED: Final = Outcome(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
_CLOSED: Final = Outcome(StatusCode.CANCELLED, "the channel was closed", is_cancelled_locally=True)


class ClientCall(Call):
    """A call that starts on construction. Messages can be written and read until it completes. Dropping the
    last reference cancels it."""

    def __init__(
        self,
        channel: Channel,
        headers: list[tuple[bytes, bytes]],
        timeout_s: float | None,
        encoding: bytes | None,
        serializer: Any,
        deserializer: Any,
        request: bytes | None,
    ) -> None:
        """Start the call. `request` is its only message, or None if messages will be written."""
        loop = asyncio.get_running_loop()
        self._channel = channel
        self._headers = headers
        self._encoding = encoding
        self._serializer = serializer
        self._deserializer = deserializer
        self._request = request
        self._retries_left = RETRIES_MAX
        self._early_link: Link | None = None
        """The connection that carries this call while the channel is still dialling (ngrpc.early_method)."""
        self._outcome: asyncio.Future[Outcome] = loop.create_future()
        self._headers_received: asyncio.Future[None] | None = None
        """Resolved when the response headers arrive. None if no task waits for them."""
        self._feed_task: asyncio.Task[None] | None = None
        self._deadline_s: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        if timeout_s is not None:
            self._deadline_s = loop.time() + timeout_s
            self._timer = loop.call_later(timeout_s, self._expire)
        self._dial_task: asyncio.Task[None] | None = None
        link = channel.live_link
        if link is not None:
            self._open(link)
        else:
            self._dial_task = loop.create_task(self._dial())

    def __del__(self) -> None:
        link, stream = self._link, self._stream
        if link is not None and stream is not None and not stream.is_closed and not link.loop.is_closed():
            # The garbage collector may run in another thread.
            link.loop.call_soon_threadsafe(stream.reset, _http2.CANCEL)

    def feed(self, requests: Any) -> None:
        """Send all messages of an iterable, then call `done_writing`."""
        self._feed_task = asyncio.get_running_loop().create_task(self._feed(requests))

    async def _feed(self, requests: Any) -> None:
        try:
            if hasattr(requests, "__aiter__"):
                async for request in requests:
                    await self.write(request)
            else:
                for request in requests:
                    await self.write(request)
            await self.done_writing()
        except RpcError:
            # Usually the write failed because the call had finished, and then this does nothing.
            self.cancel()
        except Exception as error:
            logger.exception("the request iterator raised %s", type(error).__name__)
            self._abort(Outcome(StatusCode.CANCELLED, f"the request iterator raised {type(error).__name__}"))

    # Public API ----------------------------------------------------------------------------------------

    async def read(self) -> Any:
        """Return the next message, or EOF if the call completed with OK. Raises AioRpcError."""
        await self.wait_for_connection()
        message = None
        if self._stream is not None:
            try:
                message = await self._next_message()
            except CompressionError as error:
                self._abort(Outcome(error.code, str(error)))
        if message is None:
            self._raise_unless_ok(await self._wait_for_outcome())
            return EOF
        return convert(self._deserializer, message)

    async def write(self, request: Any) -> None:
        """Send a message, and wait until the call's send buffer is below its limit. Raises AioRpcError."""
        if self._stream is None:
            await self.wait_for_connection()
        if self._outcome.done():
            self._raise_unless_ok(self._outcome.result())
            raise UsageError("the call has already finished")
        assert self._stream is not None
        if self._stream.is_answered:
            raise UsageError("done_writing was already called")
        message = request if self._serializer is None else convert(self._serializer, request)
        await self._send(compress(message, self._encoding) if self._encoding else message)

    @property
    def has_room(self) -> bool:
        """Whether `write_nowait` may be called: the call is in progress, and its send buffer is below the
        limit."""
        stream, link = self._stream, self._link
        if stream is None or link is None or self._writer is not None:
            return False
        return link.has_room(stream, UNSENT_BYTES_MAX)

    def write_nowait(self, message: bytes) -> None:
        """Send a serialized message immediately, not at the end of this event loop iteration. Requires
        `has_room`."""
        stream, link = self._stream, self._link
        assert stream is not None and link is not None
        link.send_now(stream, compress(message, self._encoding) if self._encoding else message)

    async def done_writing(self) -> None:
        """Signal the end of the request stream."""
        await self.wait_for_connection()
        if self._stream is not None and self._link is not None:
            self._stream.finish()

    async def wait_for_connection(self) -> None:
        """Wait until the call is sent or fails."""
        if self._dial_task is not None and not self._dial_task.done():
            await asyncio.wait([self._dial_task])

    def cancel(self) -> bool:
        """Cancel the call. Return False if it had already finished."""
        if self._outcome.done():
            return False
        self._abort(_CANCELLED)
        return True

    def cancelled(self) -> bool:
        return self._outcome.done() and self._outcome.result().code is StatusCode.CANCELLED

    def done(self) -> bool:
        return self._outcome.done()

    def time_remaining(self) -> float | None:
        if self._deadline_s is None:
            return None
        return max(0.0, self._deadline_s - asyncio.get_running_loop().time())

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._outcome.add_done_callback(lambda _: callback(self))

    async def code(self) -> StatusCode:
        return (await self._wait_for_outcome()).code

    async def details(self) -> str:
        return (await self._wait_for_outcome()).details

    async def trailing_metadata(self) -> Metadata:
        return (await self._wait_for_outcome()).trailing

    async def initial_metadata(self) -> Metadata:
        """Return the metadata that the server sent before its first message."""
        await self.wait_for_connection()
        while not self._outcome.done() and self._stream is not None and not self._stream.is_begun:
            if self._headers_received is None:
                self._headers_received = asyncio.get_running_loop().create_future()
            await asyncio.wait([self._headers_received])
        return self._parse_initial_metadata()

    def __aiter__(self) -> Messages:
        return Messages(self)

    # Connection and completion -------------------------------------------------------------------------

    async def _dial(self) -> None:
        if (b":path", self._channel.settings.early_method.encode()) in self._headers:
            self._channel.early_calls[self._open_early] = None
        try:
            link = await self._channel.link()
        except (OSError, ValueError) as error:  # ValueError for an invalid host name
            text = f"failed to connect to {self._channel.target}: {_describe_dial_error(error)}"
            self._finish(_CLOSED if self._channel.is_closed else Outcome(StatusCode.UNAVAILABLE, text))
        except Exception as error:
            logger.exception("dialling %s failed", self._channel.target)
            self._finish(Outcome(StatusCode.UNKNOWN, f"dialling failed: {error!r}"))
        else:
            early_link, self._early_link = self._early_link, None
            if link is early_link:
                self.wake()
            elif not self._outcome.done():
                self._open(link)
        finally:
            self._channel.early_calls.pop(self._open_early, None)

    def _open_early(self, link: Link) -> None:
        if not self._outcome.done():
            self._early_link = link
            self._open(link)

    def _open(self, link: Link) -> None:
        try:
            stream = link.http2.open(self._headers)
        except _http2.ConnectionFault as fault:
            if not self._retry():  # the server has just started to shut down
                self._finish(Outcome(StatusCode.UNAVAILABLE, str(fault)))
            return
        self._link, self._stream = link, stream
        stream.call = _WeakWaker(self)  # the stream must not keep the call alive
        if self._request is not None:
            stream.send(compress(self._request, self._encoding) if self._encoding else self._request)
            stream.finish()

    def _retry(self) -> bool:
        """Retry a call that reached no handler, on another connection if necessary. Return False if that
        is impossible."""
        if self._request is None or not self._retries_left or self._channel.is_closed:
            return False
        self._retries_left -= 1
        self._dial_task = asyncio.get_running_loop().create_task(self._dial())
        return True

    def wake(self) -> None:
        if self._early_link is not None:
            return  # wait until the channel knows whether this connection has won the dial
        stream = self._stream
        assert stream is not None
        if stream.fault is not None:
            self._abort(Outcome(CODES[stream.fault_status], stream.fault))
        elif not self._outcome.done() and (stream.is_ended or stream.is_closed):
            if stream.error_code == _http2.REFUSED_STREAM and not stream.is_begun and self._retry():
                return
            self._finish(self._derive_outcome(stream))
            if not stream.is_answered:
                # The server has responded and needs no more requests.
                stream.reset(_http2.NO_ERROR)
        if self._headers_received is not None and not self._headers_received.done():
            self._headers_received.set_result(None)
        super().wake()

    def _derive_outcome(self, stream: _http2.Stream) -> Outcome:
        headers = stream.headers if stream.trailers is None else stream.trailers
        by_name = dict(headers)
        status = by_name.get(b"grpc-status")
        if status is not None:
            return Outcome(
                parse_status_header(status),
                message_of(by_name.get(b"grpc-message", b"")),
                from_headers(headers),
            )
        assert self._link is not None
        if stream.error_code == _http2.CANCEL and self.time_remaining() == 0:
            return _EXPIRED  # the deadline passed, and the server's reset beat our timer
        if self._link.transport is None:
            return _CLOSED if self._channel.is_closed else Outcome(StatusCode.UNAVAILABLE, self._link.cause)
        if stream.error_code or not stream.is_ended:
            code = _RESET_TO_STATUS.get(stream.error_code, StatusCode.INTERNAL)
            return Outcome(code, f"the stream was reset with HTTP/2 error code {stream.error_code}")
        http_status = dict(stream.headers).get(b":status", b"")
        text = (
            f"the server answered without a status of gRPC, and with {http_status.decode('latin-1')} of HTTP"
        )
        return Outcome(_HTTP_TO_STATUS.get(http_status, StatusCode.UNKNOWN), text)

    def _expire(self) -> None:
        self._abort(_EXPIRED)

    def _abort(self, outcome: Outcome) -> None:
        if self._outcome.done():
            return
        self._finish(outcome)
        if self._stream is not None and self._link is not None:
            self._stream.reset(_http2.CANCEL)
        if self._dial_task is not None:
            self._dial_task.cancel()

    def _finish(self, outcome: Outcome) -> None:
        if self._outcome.done():
            return
        self._outcome.set_result(outcome)
        if self._timer is not None:
            self._timer.cancel()
        if self._feed_task is not None:
            self._feed_task.cancel()

    def _parse_initial_metadata(self) -> Metadata:
        return () if self._stream is None else from_headers(self._stream.headers)

    def _raise_unless_ok(self, outcome: Outcome) -> None:
        if outcome.is_cancelled_locally:
            raise asyncio.CancelledError(outcome.details)
        if outcome.code is not StatusCode.OK:
            raise AioRpcError(outcome.code, self._parse_initial_metadata(), outcome.trailing, outcome.details)

    async def _wait_for_outcome(self) -> Outcome:
        if self._outcome.done():
            return self._outcome.result()
        return await shield(self._outcome)


class _WeakWaker:
    """Wakes a call through a weak reference."""

    __slots__ = ("_call",)

    def __init__(self, call: ClientCall) -> None:
        self._call = weakref.ref(call)

    def wake(self) -> None:
        call = self._call()
        if call is not None:
            call.wake()


class UnaryCall(ClientCall):
    """A call with one response, which can be awaited. Cancelling the wait cancels the call."""

    def __await__(self) -> Generator[Any, None, Any]:
        return self._answer().__await__()

    async def _answer(self) -> Any:
        try:
            outcome = await self._wait_for_outcome()
        except asyncio.CancelledError:
            self.cancel()
            raise
        self._raise_unless_ok(outcome)
        message = None if self._stream is None else self._stream.take()
        if message is None:
            raise self._response_error(StatusCode.INTERNAL, "the server sent no response message", outcome)
        try:
            return convert(self._deserializer, self._maybe_decompress(message))
        except CompressionError as error:
            raise self._response_error(error.code, str(error), outcome) from None

    def _response_error(self, code: StatusCode, text: str, outcome: Outcome) -> AioRpcError:
        return AioRpcError(code, self._parse_initial_metadata(), outcome.trailing, text)


def _describe_dial_error(error: Exception) -> str:
    """Return why connecting failed, as the operating system's message if there is one."""
    if isinstance(error, socket.gaierror):  # resolver error codes are not errno values
        return str(error.strerror)
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return os.strerror(error.errno)
    return str(error) or "no answer"
