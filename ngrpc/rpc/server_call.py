"""The context that handlers get, like grpc.aio's ServicerContext, and the task that runs the handler."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NoReturn

from ngrpc import _http2
from ngrpc.rpc.call import EOF, UNSENT_BYTES_MAX, Call, Messages, convert
from ngrpc.rpc.compression import ENCODINGS, Compression, CompressionError, compress
from ngrpc.rpc.metadata import from_headers, to_headers
from ngrpc.rpc.send_budget import UNREAD, Kind, SendBudget
from ngrpc.sockets.peer import Identities
from ngrpc.status import CODES, AbortError, Metadata, StatusCode, UsageError, message_header, number_of

if TYPE_CHECKING:
    from ngrpc.rpc.server import ServerLink

logger = logging.getLogger(__name__)

_TASK_NAME: Final = "ngrpc call"
"""Without a fixed name, asyncio would generate a name for each task, which is slower."""

_PREFIX_BYTES: Final = 5
"""gRPC's framing of each message."""


class _Status:
    """The status that a handler has set in advance."""

    __slots__ = ("code", "details", "trailing")

    def __init__(self) -> None:
        self.code: Any = StatusCode.OK
        self.details = ""
        self.trailing: Metadata = ()


class ServerCall(Call):
    """A server-side call, with or without a task."""

    _link: ServerLink
    _stream: _http2.Stream
    _budget: SendBudget | None = None
    """The budget in which the call reserved space for its response."""

    def _send_response(self, data: bytes) -> bool:
        """Queue a unary response. Return False if its send budget is exhausted."""
        if len(data) > UNSENT_BYTES_MAX:
            if not has_room_for(self, len(data)):
                return False
            self._budget = self._budget or self._link.send_budget(Kind.for_unary_response(len(data)))
            self._budget.reserve_nowait(self._stream, len(data))
        self._stream.send(data)
        return True


def has_room_for(call: ServerCall, size_bytes: int) -> bool:
    """Return whether a unary response of this size would be sent rather than refused."""
    if size_bytes <= UNSENT_BYTES_MAX or call._budget is not None:
        return True
    return call._link.send_budget(Kind.for_unary_response(size_bytes)).has_room


def send_away(context: ServerContext) -> None:
    """Send GOAWAY, so that the call's client reconnects for further calls. The call may already have
    finished. The current connection closes after its last call."""
    context._link.announce_leave()


async def reserve_room(context: ServerContext, size_bytes: int) -> None:
    """Wait for send budget for a response of about this size, or for one stream message at a time. The
    reservation lasts until the call completes. Call this at most once."""
    if context._budget is not None:
        raise UsageError("reserve_room was already called")
    kind = Kind.BULK if context._handler.response_streaming else Kind.for_unary_response(size_bytes)
    context._budget = context._link.send_budget(kind)
    await context._budget.reserve(context._stream, size_bytes)


class ServerContext(ServerCall, Identities):
    """The context that a handler receives with the request. It also runs the handler in a task."""

    _status: _Status | None = None
    _skips_next_compression = False
    _cause: StatusCode | None = None
    """The reason why the server cancelled the handler."""
    _timer: asyncio.TimerHandle | None = None
    deadline_s: float | None = None

    def __init__(
        self,
        link: ServerLink,
        stream: _http2.Stream,
        handler: Any,
        timeout_s: float | None,
        request: bytes | None = None,
    ) -> None:
        """Start the handler. `request` is the first message, if it was already read from the stream."""
        self._link = link
        self._stream = stream
        self._handler = handler
        self._request = request
        self._compression = link.server.compression
        if timeout_s is not None:
            self.deadline_s = link.loop.time() + timeout_s
            self._timer = link.loop.call_at(self.deadline_s, self._expire)
        link.server.call_count += 1
        stream.call = self
        self.task = link.loop.create_task(self._run(), name=_TASK_NAME)

    # For handlers ---------------------------------------------------------------------------------

    async def read(self) -> Any:
        """Return the next message, or EOF after the client's last one."""
        message = await self._next_message()
        return EOF if message is None else convert(self._handler.request_deserializer, message)

    async def write(self, message: Any) -> None:
        """Send a message, and wait until the call's send buffer is below its limit."""
        if self._stream.is_answered or self._stream.is_closed:
            raise UsageError("the call has already finished")
        data = convert(self._handler.response_serializer, message)
        if self._compression:
            data = self._maybe_compress(data)
        if len(data) <= UNSENT_BYTES_MAX or self._budget is not None:
            await self._send(data)
            return
        budget = self._link.send_budget(Kind.STREAMED)
        budget.reserve_nowait(self._stream, len(data))
        try:
            await self._send(data)
        finally:
            budget.release(self._stream)

    def write_nowait(self, message: bytes) -> bool:
        """Send a serialized message if `write` would do so without waiting. Return whether it was sent."""
        stream = self._stream
        if stream.unsent_bytes + len(message) + _PREFIX_BYTES > UNSENT_BYTES_MAX or self._writer is not None:
            return False
        if stream.is_answered or stream.is_closed or self._compression:
            return False
        stream.send(message)
        return True

    async def abort(self, code: Any, details: str = "", trailing_metadata: Metadata = ()) -> NoReturn:
        """End the call with a status. Always raises, which exits the handler."""
        status = self._status or _Status()
        number = number_of(code) or StatusCode.UNKNOWN.value[0]  # OK is not allowed here
        self._finish(CODES[number], details or status.details, trailing_metadata or status.trailing)
        raise AbortError(code, details)

    async def abort_with_status(self, status: Any) -> NoReturn:
        """Like `abort`, with a grpc.Status."""
        await self.abort(status.code, status.details, status.trailing_metadata or ())

    async def send_initial_metadata(self, initial_metadata: Metadata) -> None:
        """Send the response headers. Call this at most once, before the first message."""
        if self._stream.is_answering:
            raise UsageError("the initial metadata was already sent")
        self._begin(initial_metadata)

    def set_trailing_metadata(self, trailing_metadata: Metadata) -> None:
        self._pending_status().trailing = trailing_metadata

    def set_code(self, code: Any) -> None:
        """Set the status to send when the handler returns. An error status suppresses the response."""
        self._pending_status().code = code

    def set_details(self, details: str) -> None:
        self._pending_status().details = details

    def code(self) -> int:
        """Return the number of the code set by `set_code`."""
        return 0 if self._status is None else number_of(self._status.code)

    def details(self) -> str:
        return "" if self._status is None else self._status.details

    def trailing_metadata(self) -> Metadata:
        return () if self._status is None else self._status.trailing

    def set_compression(self, compression: int) -> None:
        """Compress messages if the client supports it. Call this before anything is sent."""
        if self._stream.is_answering:
            raise UsageError("cannot set the compression after the headers were sent")
        self._compression = Compression(compression)

    def disable_next_message_compression(self) -> None:
        self._skips_next_compression = True

    def invocation_metadata(self) -> Metadata:
        return from_headers(self._stream.headers)

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline, or None if there is no deadline."""
        return None if self.deadline_s is None else max(0.0, self.deadline_s - self._link.loop.time())

    def cancelled(self) -> bool:
        """Return whether the client cancelled the call, disconnected, or sent invalid data."""
        return self._cause is not None

    def done(self) -> bool:
        return self.task.done()

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Call `callback` with this context when the handler has exited and most of its response is sent."""
        self.task.add_done_callback(lambda _: callback(self))

    def peer(self) -> str:
        return self._link.peer

    def auth_context(self) -> dict[str, list[bytes]]:
        """Return the names in the client's certificate, under grpcio's keys, or {} if there is none."""
        return self._link.auth_context()

    # Running the handler -----------------------------------------------------------------------------

    async def _run(self) -> None:
        """Run the handler, and send the resulting status."""
        handler, stream = self._handler, self._stream
        try:
            if handler.request_streaming or handler.response_streaming:
                await self._run_streaming_handler(handler)
            else:
                while not stream.is_ended:
                    await self._wait_for_change()
                self._finish_unary(await handler.unary_unary(self._take_unary_request(), self))
                if stream.unsent_bytes > UNSENT_BYTES_MAX:
                    await self._wait_until_sent()
            if self._status is None:
                stream.finish()
            else:
                self._finish(self._status.code, self._status.details, self._status.trailing)
        except AbortError:
            if not stream.is_answered:  # the error came from another call
                self._finish(StatusCode.UNKNOWN, "another call was aborted", ())
        except CompressionError as error:
            self._finish(error.code, str(error), self._refusal_metadata)
        except asyncio.CancelledError:
            if self._cause is None:
                self._finish(StatusCode.CANCELLED, "the handler was cancelled", ())
                raise
        except Exception as error:
            logger.exception("a handler failed: %s", type(error).__name__)
            self._finish(StatusCode.UNKNOWN, f"Unexpected {type(error)}", ())
        finally:
            self._release()

    def _take_unary_request(self) -> Any:
        message, self._request = self._request, None
        if message is None:
            message = self._stream.take()
        if message is None:
            self._finish(StatusCode.INTERNAL, "the call ended without a request", ())
            raise AbortError
        if type(message) is not bytes:
            message = self._maybe_decompress(message)
        return convert(self._handler.request_deserializer, message)

    def _finish_unary(self, response: Any) -> None:
        if self._status is not None and number_of(self._status.code):
            return
        data = convert(self._handler.response_serializer, response)
        if self._compression:
            data = self._maybe_compress(data)
        if self._status is None and len(data) <= UNSENT_BYTES_MAX:
            self._link.answer(self._stream, data)
        elif not self._send_response(data):
            self._finish(StatusCode.RESOURCE_EXHAUSTED, UNREAD, ())

    async def _run_streaming_handler(self, handler: Any) -> None:
        """Run a handler that receives or sends many messages."""
        request: Any = Messages(self)
        if not handler.request_streaming:
            while not self._stream.is_ended:
                await self._wait_for_change()
            request = self._take_unary_request()
        if not handler.response_streaming:
            self._finish_unary(await handler.stream_unary(request, self))
            await self._wait_until_sent()
            return
        behaviour = handler.stream_stream if handler.request_streaming else handler.unary_stream
        responses = behaviour(request, self)
        if not hasattr(responses, "__aiter__"):
            await responses
            return
        try:
            async for response in responses:
                await self.write(response)
        finally:
            if hasattr(responses, "aclose"):
                await responses.aclose()

    def _pending_status(self) -> _Status:
        if self._status is None:
            self._status = _Status()
        return self._status

    def _begin(self, initial: Metadata) -> None:
        """Queue the headers, which declare the compression."""
        headers = to_headers(initial)
        if self._compression:
            headers.append((b"grpc-encoding", ENCODINGS[self._compression]))
        self._stream.begin(headers)

    def _maybe_compress(self, data: bytes) -> bytes:
        """Compress a message if the client supports it."""
        encoding = ENCODINGS[self._compression]
        if not self._stream.is_answering:
            accepted = dict(self._stream.headers).get(b"grpc-accept-encoding", b"")
            if encoding not in accepted.replace(b" ", b"").split(b","):
                self._compression = Compression.NoCompression
                return data
            self._begin(())
        if self._skips_next_compression:
            self._skips_next_compression = False
            return data
        return compress(data, encoding)

    def wake(self) -> None:
        stream = self._stream
        if stream.fault is not None and not stream.is_answered:
            self._finish(CODES[stream.fault_status], stream.fault, self._refusal_metadata)
            self._cancel(CODES[stream.fault_status])
        elif (stream.is_closed and not stream.is_answered) or stream.error_code:
            self._cancel(StatusCode.CANCELLED)
        else:
            super().wake()

    @property
    def _refusal_metadata(self) -> Metadata:
        """The trailers for a malformed or oversized request. A unary-request handler starts only once the
        request is complete, so it has not seen the request."""
        return () if self._handler.request_streaming else self._link.server.refusal_metadata

    def _expire(self) -> None:
        if self._stream.unsent_bytes:
            # The client is not reading, so it would not receive the status either.
            self._stream.reset(_http2.CANCEL)
        else:
            self._finish(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded", ())
        self._cancel(StatusCode.DEADLINE_EXCEEDED)

    def _cancel(self, cause: StatusCode) -> None:
        if self._cause is not None or self.task.done():
            return
        self._cause = cause
        if inspect.getcoroutinestate(self.task.get_coro()) == inspect.CORO_CREATED:  # type: ignore[arg-type]
            self._release()  # a task cancelled before it starts never reaches the cleanup in `_run`
        self.task.cancel()

    def _finish(self, code: Any, details: str, trailing: Metadata) -> None:
        if self._stream.is_answered:
            return
        self._stream.finish(status_headers(code, details, trailing))

    def _release(self) -> None:
        """Release the call's slot, send budget and timer, and break a reference cycle."""
        if self._budget is not None:
            self._budget.release(self._stream)
        self._link.server.forget_call()
        if self._timer is not None:
            self._timer.cancel()
        self._stream.call = None


def status_headers(code: Any, details: str, trailing: Metadata = ()) -> list[tuple[bytes, bytes]]:
    """Return the trailers for a status. `code` may also be grpcio's StatusCode or a number."""
    headers = [(b"grpc-status", b"%d" % number_of(code))]
    if details:
        headers.append((b"grpc-message", message_header(details)))
    if trailing:
        headers.extend(to_headers(trailing))
    return headers
