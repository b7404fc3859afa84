"""Starts unary calls in groups, so that a server on grpcio can batch their work.

grpc.aio accepts only one call every few iterations of the event loop, however many are waiting. A server that
batches the requests of one iteration would never get a batch, and would pay the per-batch cost for each
request. As in a group commit, the calls that arrive while one group runs therefore form the next group, and
start in the same iteration. A call to an idle server starts immediately.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final

import grpc
import grpc.aio

WAIT_S_MAX: Final = 0.01
"""The longest that a group can delay the next, since a call may block. Waiting longer gains no throughput."""


@dataclass(eq=False)
class _Group:
    calls: int = 0
    """The number of unfinished calls."""
    started: asyncio.Event = field(default_factory=asyncio.Event)


class CallGroups(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # only its stub is generic
    def __init__(self) -> None:
        self._running: _Group | None = None
        self._next = _Group()

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        handler = await continuation(handler_call_details)
        if handler is None or handler.unary_unary is None:
            return handler
        return grpc.unary_unary_rpc_method_handler(
            self.grouped(handler.unary_unary), handler.request_deserializer, handler.response_serializer
        )

    def grouped(self, behaviour: Callable[[Any, Any], Awaitable[Any]]) -> Any:
        """Return a handler that waits for its group to start, and then calls `behaviour`."""

        async def call(request: Any, context: Any) -> Any:
            group = self._next
            group.calls += 1
            self._start_after(None)
            try:
                await group.started.wait()
                return await behaviour(request, context)
            finally:
                group.calls -= 1
                if not group.calls:
                    self._start_after(group)

        return call

    def _start_after(self, group: _Group | None) -> None:
        """Start the next group if `group` is the running group. None means an idle server."""
        if group is not self._running:
            return
        self._running = None
        if self._next.calls:
            self._running, self._next = self._next, _Group()
            self._running.started.set()
            asyncio.get_running_loop().call_later(WAIT_S_MAX, self._start_after, self._running)
