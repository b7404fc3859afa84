"""Memory budgets for large responses that clients have yet to read.

Requests and small responses count towards the connection's memory limit, above which new calls are refused.
Large responses count towards these budgets instead, so they never cause a small call to be refused. Each
`Kind` has its own budget, so that a 100 KB value does not wait behind a 100 MB list.

When a budget is exhausted, unary responses and new streaming calls are refused. A handler that would rather
wait for space calls `reserve_room` before it builds its response.
"""

import asyncio
from collections import Counter
from enum import Enum, auto
from typing import Final

from ngrpc._http2 import Stream
from ngrpc.options import MIB, Settings

BULK_BYTES: Final = 4 * MIB
"""gRPC's default limit for a message. Only clients that expect bulk data accept more."""

UNREAD: Final = "too much data on this connection is waiting for the client to read it"


class Kind(Enum):
    UNARY = auto()
    """A unary response of up to `BULK_BYTES`."""
    BULK = auto()
    """A larger unary response, or a stream that reserved space for its messages."""
    STREAMED = auto()
    """A message of any other stream."""

    @classmethod
    def for_unary_response(cls, size_bytes: int) -> Kind:
        return cls.UNARY if size_bytes <= BULK_BYTES else cls.BULK


class SendBudget:
    """The budget of one connection for one kind of response."""

    def __init__(self, kind: Kind, settings: Settings, server_bytes: Counter[Kind]) -> None:
        """Create an empty budget. `server_bytes` totals the reservations of all the server's connections."""
        self._kind = kind
        self._settings = settings
        self._server_bytes = server_bytes
        self._used_bytes = 0
        self._reserved: dict[Stream, int] = {}
        self._waiting: dict[Stream, tuple[int, asyncio.Event]] = {}
        """Waiters in arrival order. The concurrent stream limit bounds their number."""

    @property
    def has_room(self) -> bool:
        """Whether another response may be added now, whatever its size."""
        return not self._waiting and self._is_within_limits()

    def reserve_nowait(self, stream: Stream, size_bytes: int) -> None:
        """Count the unsent data of `stream` as `size_bytes`, even if that exceeds the budget."""
        self._count(size_bytes - self._reserved.get(stream, 0))
        self._reserved[stream] = size_bytes
        stream.set_budgeted(True)

    async def reserve(self, stream: Stream, size_bytes: int) -> None:
        """Wait for space, and reserve it. The caller must `release` it, even if this is cancelled."""
        granted = asyncio.Event()
        self._waiting[stream] = size_bytes, granted
        self._grant()
        await granted.wait()

    def release(self, stream: Stream) -> None:
        self._waiting.pop(stream, None)
        self._count(-self._reserved.pop(stream, 0))
        stream.set_budgeted(False)
        self._grant()

    def _is_within_limits(self) -> bool:
        """Return whether the connection uses less than its share, a quarter of the server's free budget. One
        response is always allowed, so that a call is never blocked by other clients."""
        free_bytes = self._settings.shared_bytes_max - self._server_bytes[self._kind]
        return not self._reserved or self._used_bytes < min(self._settings.held_bytes_max, free_bytes // 4)

    def _grant(self) -> None:
        while self._waiting and self._is_within_limits():
            stream = next(iter(self._waiting))
            size_bytes, granted = self._waiting.pop(stream)
            self.reserve_nowait(stream, size_bytes)
            granted.set()

    def _count(self, size_bytes: int) -> None:
        self._used_bytes += size_bytes
        self._server_bytes[self._kind] += size_bytes
