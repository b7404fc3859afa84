"""Serves methods over gRPC, using ngrpc. Methods are bound by path and take and return bytes, so no generated
stubs are needed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import ngrpc
from kvstore.errors import (
    TIMEOUT,
    TOO_MANY_REQUESTS,
    ApiError,
    Code,
    Trailers,
)
from kvstore.server.ports.gate import Calls, Gate, counted_path
from kvstore.server.requests.calls import (
    APPLIED_KEY,
    BULK_REPLY_BYTES,
    AnyMethod,
    BidiMethod,
    Method,
    StreamMethod,
    error_trailers,
)
from kvstore.server.requests.dispatch import answer, answer_bidi, answer_stream, unimplemented_message
from kvstore.server.requests.fast_path import allows_fast_path

if TYPE_CHECKING:
    from ngrpc.rpc.direct_call import DirectCall

logger = logging.getLogger(__name__)

RECEIVE_SLACK_BYTES = 512 * 1024
"""Bytes accepted beyond max_request_bytes, as in etcd. A slightly oversized request is rejected by the API,
with etcd's message; only a much larger one is rejected by gRPC."""

CLOSE_GRACE_S = 0.2
"""The grace period for sending responses that are ready when the server closes."""

_NEVER_MS: Final = 2**31 - 1
"""The value that means infinity in gRPC's channel arguments."""

_STATUS = {code.value[0]: code for code in ngrpc.StatusCode}
_OVERLOADED: Final = TOO_MANY_REQUESTS.message, error_trailers(TOO_MANY_REQUESTS.error())

# Serialized HealthCheckResponses.
SERVING: Final = b"\x08\x01"
NOT_SERVING: Final = b"\x08\x02"
SERVICE_UNKNOWN: Final = b"\x08\x03"


@dataclass(frozen=True, slots=True)
class GrpcServerSettings:
    max_request_bytes: int = 1536 * 1024
    max_concurrent_streams: int = 100_000
    """The limit per connection. Some clients open a stream for each watched key, and once they reach the
    limit, their puts block too."""
    handshake_timeout_s: float = 5.0
    """The timeout for a new connection that sends nothing, or something other than HTTP/2."""
    ping_interval_min_s: float = 5.0
    """The minimum interval between client pings (etcd's --grpc-keepalive-min-time)."""
    keepalive_interval_s: float = 7200.0
    keepalive_timeout_s: float = 20.0
    """If this or the interval is 0, clients are not pinged."""
    stalled_write_s: float = 60.0
    """A stream is aborted if its client reads nothing for this long, because it pins the unsent data."""
    spare_descriptors: int = 0
    """File descriptors reserved for the rest of the process; 0 selects ngrpc's default."""
    max_metadata_bytes: int = 128 * 1024
    """The size limit for request metadata. Proxies, meshes and tracing add kilobytes."""

    def options(self) -> list[tuple[str, int]]:
        """Return grpcio's channel arguments."""
        has_pings = self.keepalive_interval_s and self.keepalive_timeout_s
        return [
            ("grpc.max_receive_message_length", self.max_request_bytes + RECEIVE_SLACK_BYTES),
            ("grpc.max_send_message_length", -1),
            ("grpc.max_concurrent_streams", self.max_concurrent_streams),
            ("grpc.max_metadata_size", self.max_metadata_bytes),
            # With SO_REUSEPORT, a second process could bind the same port and get half the connections.
            ("grpc.so_reuseport", 0),
            ("grpc.server_handshake_timeout_ms", int(self.handshake_timeout_s * 1000)),
            # grpcio's defaults (5 minutes, two strikes) break idle watches: clients ping every 6 s.
            ("grpc.http2.min_ping_interval_without_data_ms", int(self.ping_interval_min_s * 1000)),
            ("grpc.http2.max_ping_strikes", 0),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.keepalive_time_ms", _keepalive_ms(self.keepalive_interval_s) if has_pings else _NEVER_MS),
            (
                "grpc.keepalive_timeout_ms",
                _keepalive_ms(self.keepalive_timeout_s) if has_pings else _NEVER_MS,
            ),
            ("ngrpc.spare_descriptors", self.spare_descriptors),
        ]


def _keepalive_ms(seconds: float) -> int:
    """Convert to milliseconds, with a minimum of one second: in etcd's YAML file, a plain 20 means
    nanoseconds."""
    return min(int(max(seconds, 1.0) * 1000), _NEVER_MS)


class GrpcCall:
    """A request, as the services see it. Implements kvstore.server.Call."""

    __slots__ = ("_context", "_metadata", "_sent_callbacks", "request_bytes")

    def __init__(self, request_bytes: bytes, context: Any) -> None:
        self.request_bytes = request_bytes
        self._context = context
        self._metadata: Any = None
        """Cached, since grpcio rebuilds it on every access."""
        self._sent_callbacks: list[Callable[[], None]] = []

    def time_left_s(self) -> float | None:
        left: float | None = self._context.time_remaining()
        return left

    def metadata(self, key: str) -> str | None:
        for name, value in self._invocation_metadata():
            if name == key:
                return value if isinstance(value, str) else None
        return None

    def common_name(self) -> str | None:
        return _common_name(self._context.auth_context())

    def metadata_under(self, prefix: str) -> list[tuple[str, str | bytes]]:
        return [(name, value) for name, value in self._invocation_metadata() if name.startswith(prefix)]

    def set_trailers(self, trailers: Trailers) -> None:
        self._context.set_trailing_metadata(trailers)

    @property
    def write_nowait(self) -> Callable[[bytes], bool]:
        """A function that sends a stream reply if that needs no waiting, and returns whether it did."""
        return getattr(self._context, "write_nowait", lambda _: False)  # grpcio has none

    def when_sent(self, callback: Callable[[], None]) -> None:
        if not self._sent_callbacks:
            self._context.add_done_callback(lambda _: self.release_reply())
        self._sent_callbacks.append(callback)

    def release_reply(self) -> None:
        """Run the `when_sent` callbacks, once the reply is sent or discarded."""
        while self._sent_callbacks:
            self._sent_callbacks.pop()()

    def _invocation_metadata(self) -> Any:
        if self._metadata is None:
            self._metadata = self._context.invocation_metadata() or ()
        return self._metadata


class GrpcDirectCall:
    """A gRPC request on the fast path. Implements kvstore.server.requests.calls.DirectCall."""

    __slots__ = ("_call", "_calls")

    def __init__(self, call: DirectCall, calls: Calls) -> None:
        self._call = call
        self._calls = calls
        calls.started += 1
        call.when_over = self._on_finished

    @property
    def is_over(self) -> bool:
        return self._call.is_over

    def time_left_s(self) -> float | None:
        return self._call.timeout_s

    def metadata(self, key: str) -> str | None:
        return self._call.metadata(key)

    def common_name(self) -> str | None:
        return _common_name(self._call.auth_context())

    def answer(self, reply: bytes, trailers: Trailers = ()) -> None:
        self._call.answer(reply, trailers)

    def has_room_for(self, reply: bytes) -> bool:
        return ngrpc.has_room_for(self._call, len(reply))

    def fail(self, failure: ApiError) -> None:
        self._call.fail(_STATUS[failure.code], failure.message, error_trailers(failure))

    def fall_back(self, waited_s: float) -> None:
        if not self._call.is_over:
            self._calls.started -= 1
            self._call.fall_back(waited_s)

    def _on_finished(self, code: ngrpc.StatusCode) -> None:
        if code is not ngrpc.StatusCode.OK:
            self._calls.fail(Code(code.value[0]))
        self._calls.__exit__()


def _common_name(auth_context: Mapping[str, Sequence[bytes]]) -> str | None:
    names = auth_context.get("x509_common_name")
    return names[-1].decode(errors="replace") if names else None


class GrpcServer:
    """Serves `methods` on one address. Call start() and stop() once each."""

    def __init__(
        self,
        methods: Mapping[str, AnyMethod],
        settings: GrpcServerSettings | None = None,
        *,
        http1: Callable[[], asyncio.Protocol] | None = None,
        credentials: Any = None,
    ) -> None:
        """Create the server without listening. `http1` is the protocol factory for HTTP/1.1 connections.
        `credentials`, from ngrpc.server_credentials, enables TLS."""
        self._settings = settings or GrpcServerSettings()
        self._http1 = http1
        self._credentials = credentials
        self.gate = Gate(methods)
        self.calls = self.gate.calls
        self._handlers = Handlers(methods, self.gate, self._settings.stalled_write_s)
        self._server: Any = None

    async def start(self, address: str) -> int:
        """Listen on `address` ("127.0.0.1:2379", "[::1]:2379", "unix:PATH"); return the port.

        Raises OSError if the address is not available.
        """
        server = ngrpc.server(
            options=self._settings.options(),
            refusal_metadata=((APPLIED_KEY, "no"),),
            ignored_metadata=allows_fast_path,
            http1=self._http1,
        )
        server.add_generic_rpc_handlers((self._handlers,))
        try:
            port: int = (
                server.add_insecure_port(address)
                if self._credentials is None
                else server.add_secure_port(address, self._credentials)
            )
        except RuntimeError as error:
            raise OSError(f"cannot listen on {address} for clients: {error}") from error
        await server.start()
        self._server = server
        return port

    @property
    def traffic_bytes(self) -> tuple[int, int] | None:
        """The bytes received and sent since startup; None with grpcio, which does not count them."""
        if self._server is None or ngrpc.WHY_GRPCIO is not None:
            return None
        received, sent = self._server.traffic
        return received, sent

    def refuse(self) -> None:
        """Reject new requests with "server stopped". They are guaranteed not to be applied, so they can be
        retried on another member."""
        self.gate.close()

    async def stop(self, grace_s: float = 1.0) -> None:
        """Reject new requests, and allow `grace_s` for in-flight requests to finish and for their clients to
        fail over."""
        if self._server is None:
            return
        server, self._server = self._server, None
        self.refuse()
        await self.gate.wait_quiet(grace_s)
        await server.stop(CLOSE_GRACE_S)


class Handlers(ngrpc.GenericRpcHandler):
    """Looks up the handler for a path. Handlers are prebuilt, since grpcio looks one up on every call."""

    def __init__(self, methods: Mapping[str, AnyMethod], gate: Gate, stalled_write_s: float) -> None:
        self._by_path = {
            path: _handler(method, gate.calls[counted_path(method)], gate, stalled_write_s)
            for path, method in methods.items()
        }
        self._by_path |= health_handlers(gate)

    def service(self, handler_call_details: Any) -> Any:
        path: str = handler_call_details.method
        return self._by_path.get(path) or _unimplemented(path)


def _handler(method: AnyMethod, calls: Calls, gate: Gate, stalled_write_s: float) -> Any:
    if isinstance(method, Method):
        return _unary(method, calls, gate)
    if isinstance(method, StreamMethod):
        return _stream(method, calls, gate, stalled_write_s)
    return _bidi(method, calls, gate, stalled_write_s)


def _unary(method: Method, calls: Calls, gate: Gate) -> Any:
    async def answer_until_closed(method: Method, call: GrpcCall) -> bytes:
        async with gate.until_closed():
            return await answer(method, call)

    answer_one = answer_until_closed if method.is_endless else answer

    async def behaviour(request: bytes, context: Any) -> bytes:
        with calls:
            try:
                gate.admit(method)
                call = GrpcCall(request, context)
                reply = await answer_one(method, call)
                if ngrpc.has_room_for(context, size_bytes := len(reply)) or not method.is_read(request):
                    return reply
                # The client is behind. Hold no memory while it catches up, and then read again.
                del reply
                call.release_reply()
                await ngrpc.reserve_room(context, size_bytes)
                return await answer_one(method, call)
            except ApiError as error:
                failure = error.with_traceback(None)  # see `_abort`
            except asyncio.CancelledError:
                calls.fail(_cancellation_code(context))
                raise
            calls.fail(failure.code)
            await _abort(context, failure)
            raise AssertionError("abort raises")

    handler = ngrpc.unary_unary_rpc_method_handler(behaviour)
    if method.fast_path is None or ngrpc.WHY_GRPCIO is not None:
        return handler
    fast_path = method.fast_path

    def direct(request: bytes, call: DirectCall) -> bool:
        if gate.is_closed:
            return False
        if fast_path(request, GrpcDirectCall(call, calls)):
            return True
        calls.started -= 1
        return False

    def shed() -> tuple[str, Trailers]:
        with calls:
            calls.fail(TOO_MANY_REQUESTS.code)
        return _OVERLOADED

    return handler._replace(direct=direct, shed=shed)


_NO_END: Final = nullcontext()


def _stream(method: StreamMethod, calls: Calls, gate: Gate, stalled_write_s: float) -> Any:
    async def behaviour(request: bytes, context: Any) -> None:
        async with _track_stream(calls, gate, context), gate.until_closed() if method.is_endless else _NO_END:
            if method.is_bulk:
                ngrpc.write_through(context)
                await ngrpc.reserve_room(context, BULK_REPLY_BYTES)
            call = GrpcCall(request, context)
            await _write_all(answer_stream(method, call), call, context, stalled_write_s)

    return ngrpc.unary_stream_rpc_method_handler(behaviour)


def _bidi(method: BidiMethod, calls: Calls, gate: Gate, stalled_write_s: float) -> Any:
    async def behaviour(requests: AsyncIterator[bytes], context: Any) -> None:
        async with _track_stream(calls, gate, context), gate.until_closed():
            call = GrpcCall(b"", context)
            await _write_all(answer_bidi(method, requests, call), call, context, stalled_write_s)

    return ngrpc.stream_stream_rpc_method_handler(behaviour)


async def _write_all(
    replies: AsyncGenerator[bytes], call: GrpcCall, context: Any, stalled_write_s: float
) -> None:
    """Send a stream. Each reply is built after the previous write, so a slow client slows only itself."""
    write_nowait = call.write_nowait
    async with aclosing(replies):
        async for reply in replies:
            if not write_nowait(reply):
                async with asyncio.timeout(stalled_write_s):
                    await context.write(reply)


@asynccontextmanager
async def _track_stream(calls: Calls, gate: Gate, context: Any) -> AsyncGenerator[None]:
    """Count a streaming call, and send the client any error that the block raises."""
    with calls:
        try:
            gate.admit()
            yield
            return
        except ApiError as error:
            failure = error.with_traceback(None)  # see `_abort`
        except TimeoutError:
            failure = TIMEOUT.error()
        except asyncio.CancelledError:
            calls.fail(_cancellation_code(context))
            raise
        calls.fail(failure.code)
        await _abort(context, failure)


def _cancellation_code(context: Any) -> Code:
    return Code.DEADLINE_EXCEEDED if context.time_remaining() == 0 else Code.CANCELLED


async def _abort(context: Any, failure: ApiError) -> None:
    """End a call with `failure`, which must have no traceback. A traceback would keep the raising frames
    alive, along with all the data they read. One of those frames refers to `failure`, so only the garbage
    collector could free them."""
    await context.abort(_STATUS[failure.code], failure.message, error_trailers(failure))


def _unimplemented(path: str) -> Any:
    """Return a handler that rejects a call before its first message, since a stream may never send one."""

    async def behaviour(requests: AsyncIterator[bytes], context: Any) -> None:
        await context.abort(ngrpc.StatusCode.UNIMPLEMENTED, unimplemented_message(path))

    return ngrpc.stream_stream_rpc_method_handler(behaviour)


def health_handlers(gate: Gate) -> dict[str, Any]:
    """Return the grpc.health.v1 handlers by path. They report only on the server as a whole, which is the
    service "" and has an empty request."""

    async def check(request: bytes, context: Any) -> bytes:
        if request:
            await context.abort(ngrpc.StatusCode.NOT_FOUND, "unknown service")
        return NOT_SERVING if gate.is_closed else SERVING

    async def watch(request: bytes, context: Any) -> None:
        """Send the status and each status change, until the server stops."""
        if not gate.is_closed:
            await context.write(SERVICE_UNKNOWN if request else SERVING)
        with suppress(ApiError):
            async with gate.until_closed():
                await asyncio.Future()
        await context.write(NOT_SERVING)

    return {
        "/grpc.health.v1.Health/Check": ngrpc.unary_unary_rpc_method_handler(check),
        "/grpc.health.v1.Health/Watch": ngrpc.unary_stream_rpc_method_handler(watch),
    }
