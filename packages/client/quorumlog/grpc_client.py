"""A gRPC client for the first phase of TCC and XA. grpcio is imported on first use.

Programs with and without an event loop both use grpcio's blocking channels, and wait for a call's future.
"""

import ssl
from collections.abc import Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final, NamedTuple

from ._protocol.grpc_calls import TRAILER_BYTES_MAX, URL, to_metadata
from ._protocol.signing import Keys
from ._protocol.trace_context import with_trace
from .io import Io
from .tracing import current_trace

CHANNELS_MAX: Final = 100
"""Each channel holds a connection. At this limit, the pool is cleared."""

_OPTIONS: Final = (
    ("grpc.max_metadata_size", TRAILER_BYTES_MAX),
    # A new channel must not inherit the reconnect backoff of the one that it replaces.
    ("grpc.use_local_subchannel_pool", 1),
)
_WAIT_MARGIN_S: Final = 5.0
"""grpcio enforces a call's deadline. As a fallback, waiting for the result times out this much later."""


class GrpcReply(NamedTuple):
    """The status and serialized response of a unary call."""

    code: str
    """The name of the status code, such as OK."""
    details: str
    message: bytes = b""


def check_direct(url: str) -> None:
    """Raise ValueError if the URL of a gRPC method names a service instead of one address."""
    match = URL.fullmatch(url)
    if (match and (match["name"] or match["endpoints"])) or ".quorumlog.alt/" in url:
        raise ValueError(
            "the initiator calls tries and XA branches directly and does not resolve service names:"
            " specify a single HOST:PORT"
        )


class GrpcClient:
    """A pool of channels. It is thread-safe. grpcio closes a channel once nothing refers to it."""

    def __init__(self, io: Io) -> None:
        self._io = io
        self._channels: dict[tuple[str, bool], Any] = {}

    def close(self) -> None:
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            channel.close()

    async def call(
        self,
        url: str,
        params: Mapping[str, str],
        message: bytes,
        timeout_s: float,
        keys: Keys,
        headers: Mapping[str, str],
    ) -> GrpcReply:
        """Call a method once. Raises ValueError before anything is sent, and ImportError without grpcio."""
        match = URL.fullmatch(url)
        assert match is not None
        server = match["bare"] or match["authority"], match["scheme"] == "grpcs"
        metadata = to_metadata(match["method"], params, with_trace(headers, current_trace()), message, keys)
        method = self._channel(*server).unary_unary(match["method"])
        call = method.future(message, timeout=timeout_s, metadata=metadata)
        done: Future[None] = Future()
        done.set_running_or_notify_cancel()
        call.add_done_callback(lambda _: done.set_result(None))
        try:
            await self._io.result(done, self._io.now() + timeout_s + _WAIT_MARGIN_S)
        finally:
            call.cancel()
        code = call.code().name
        if code in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):  # make the next call redial without backoff
            self._channels.pop(server, None)
        return GrpcReply(code, call.details() or "", call.result() if code == "OK" else b"")

    def _channel(self, address: str, is_tls: bool) -> Any:
        if (channel := self._channels.get((address, is_tls))) is not None:
            return channel
        import grpc

        if is_tls:
            channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(_system_cas()), _OPTIONS)
        else:
            channel = grpc.insecure_channel(address, _OPTIONS)
        if len(self._channels) >= CHANNELS_MAX:
            self._channels = {}
        self._channels[address, is_tls] = channel
        return channel


def _system_cas() -> bytes | None:
    """Return the CAs trusted for HTTPS. By default, grpcio uses its own list."""
    path = ssl.get_default_verify_paths().cafile
    return Path(path).read_bytes() if path else None
