"""Lets several event loops of one process use grpcio without logging tracebacks.

All loops wait on one socket for grpcio's events, and the loop that reads it dispatches them. Dispatching to a
closed loop raises RuntimeError. In older versions of grpcio, loops that wake up spuriously raise
BlockingIOError (https://github.com/grpc/grpc/issues/25364). Neither affects a call: each event has its own
byte on that socket, so the remaining events are still delivered.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

_POLLER: Final = "PollerCompletionQueue"
"""The class whose callback raises these errors. Its name appears in the event loop's error message."""


def ignore_poller_errors() -> None:
    """Make the running event loop, if any, ignore these two errors. All others are handled as before."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return
    if not isinstance(handler := loop.get_exception_handler(), _Filter):
        loop.set_exception_handler(_Filter(handler))


@dataclass(frozen=True)
class _Filter:
    handler: Callable[[asyncio.AbstractEventLoop, dict[str, Any]], object] | None

    def __call__(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if _is_harmless(context):
            return
        if self.handler is None:
            loop.default_exception_handler(context)
        else:
            self.handler(loop, context)


def _is_harmless(context: dict[str, Any]) -> bool:
    error = context.get("exception")
    is_closed = isinstance(error, RuntimeError) and error.args == ("Event loop is closed",)
    return (is_closed or isinstance(error, BlockingIOError)) and _POLLER in context.get("message", "")
