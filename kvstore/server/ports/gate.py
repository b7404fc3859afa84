"""Counts the gRPC and JSON calls on a client port, and drains them when the member stops."""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager

from kvstore.errors import SERVER_STOPPED, Code
from kvstore.server.requests.calls import AnyMethod, BidiMethod, Method, StreamMethod

QUIET_S = 0.15
"""The idle time after which a draining server closes. If a request races with the close, its client gets no
response and must assume that the request may have been applied."""

QUIET_POLL_S = 0.01


class Calls:
    """Call counters for one method, used for monitoring and draining.
    `with calls:` counts one call, at the cost of two additions and a clock read."""

    __slots__ = ("ended", "failed", "kind", "last_s", "started")

    def __init__(self, method: AnyMethod | None = None) -> None:
        self.kind = (
            "bidi_stream"
            if isinstance(method, BidiMethod)
            else "server_stream"
            if isinstance(method, StreamMethod)
            else "unary"
        )
        """The kind of RPC, as etcd's metrics label it."""
        self.started = 0
        self.ended = 0
        self.failed: dict[Code, int] = {}
        """The number of failed calls, by code. Included in `ended`."""
        self.last_s = -math.inf
        """The time.monotonic() value when the last call ended."""

    def __enter__(self) -> None:
        self.started += 1

    def __exit__(self, *_: object) -> None:
        self.ended += 1
        self.last_s = time.monotonic()

    def fail(self, code: Code) -> None:
        self.failed[code] = self.failed.get(code, 0) + 1

    @property
    def succeeded(self) -> int:
        return self.ended - sum(self.failed.values())


def counted_path(method: AnyMethod) -> str:
    return (isinstance(method, Method) and method.counted_as) or method.path


class Gate:
    """Admits new requests until it is closed, and tracks the requests in flight."""

    __slots__ = ("_stream_timeouts", "calls", "is_closed")

    def __init__(self, methods: Mapping[str, AnyMethod]) -> None:
        self.is_closed = False
        self.calls = {
            path: Calls(method) for path, method in methods.items() if counted_path(method) == method.path
        }
        """Keyed by `counted_path`."""
        self._stream_timeouts: set[asyncio.Timeout] = set()

    def close(self) -> None:
        """Reject new requests, and terminate long-lived streams."""
        self.is_closed = True
        for cancel_scope in self._stream_timeouts:
            cancel_scope.reschedule(0)

    @asynccontextmanager
    async def until_closed(self) -> AsyncGenerator[None]:
        """Run the block until the gate closes, then raise ApiError. The client may retry the call on
        another member, regardless of what the block wrote."""
        try:
            async with asyncio.timeout(0 if self.is_closed else None) as cancel_scope:
                self._stream_timeouts.add(cancel_scope)
                yield
        except TimeoutError:
            if cancel_scope.expired():
                raise SERVER_STOPPED.error(applied="unknown") from None
            raise
        finally:
            self._stream_timeouts.discard(cancel_scope)

    def admit(self, method: AnyMethod | None = None) -> None:
        """Admit a request, or raise ApiError once the gate is closed."""
        if self.is_closed and not (isinstance(method, Method) and method.is_always_served):
            raise SERVER_STOPPED.error()

    async def wait_quiet(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` until no request has been in flight for `QUIET_S`."""
        end_s = time.monotonic() + timeout_s
        while (now_s := time.monotonic()) < end_s:
            if all(
                calls.started == calls.ended and now_s - calls.last_s >= QUIET_S
                for calls in self.calls.values()
            ):
                return
            await asyncio.sleep(QUIET_POLL_S)
