"""Lets a server end the wait of a request whose client has a long timeout, or none as is usual with gRPC."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress


class Patience:
    """How long a request may wait: for `limit_s` if that is given, and until `end` is called, because its
    client has left or the server stops."""

    def __init__(self, limit_s: float | None = None) -> None:
        self._limit_s = limit_s
        self._has_ended = False
        self._timeout: asyncio.Timeout | None = None

    def end(self) -> None:
        if self._timeout is not None and not self._has_ended:
            self._timeout.reschedule(0)
        self._has_ended = True

    @asynccontextmanager
    async def cancel_scope(self) -> AsyncIterator[None]:
        """Cancel the block when the patience ends. The code after the block then goes on."""
        with suppress(TimeoutError):
            async with asyncio.timeout(0 if self._has_ended else self._limit_s) as self._timeout:
                try:
                    yield
                finally:
                    self._timeout = None
