"""Queues large writes in front of the log, since etcd's clients do not retry `too many requests`.

The log rejects proposals beyond 64 MiB, as well as proposals that it cannot commit within the request
timeout. A burst of large values hits either limit long before the clients' deadlines. Large writes are
therefore queued, and retried if the log rejects them.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.errors import TOO_MANY_REQUESTS, ApiError

MIB: Final = 1024 * 1024

PROPOSED_BYTES_MAX: Final = 48 * MIB
"""Leaves a quarter of NodeConfig.proposals_waiting_bytes_max to small writes and renewals of leases."""
HELD_BYTES_MAX: Final = 256 * MIB
"""The limit for waiting and proposed writes together. Each is in memory twice: serialized and parsed."""
RETRY_PAUSE_S: Final = 0.5


class LargeWrites:
    """A FIFO queue that limits the total size of the large writes in flight."""

    def __init__(self, request_timeout_s: float) -> None:
        self._request_timeout_s = request_timeout_s
        self._held_bytes = self._proposed_bytes = 0
        self._head = asyncio.Lock()
        """Held by the write that has waited longest."""
        self._capacity_freed = asyncio.Event()

    async def run[T](self, write: Callable[[], Awaitable[T]], size_bytes: int, wait_s: float) -> T:
        """Run `write` once it reaches the head of the queue, waiting up to `wait_s`. Raises ApiError."""
        if self._held_bytes and self._held_bytes + size_bytes > HELD_BYTES_MAX:
            raise TOO_MANY_REQUESTS.error()
        end_s = asyncio.get_running_loop().time() + wait_s
        self._held_bytes += size_bytes
        try:
            await self._wait_for_turn(size_bytes, end_s)
            self._proposed_bytes += size_bytes
            try:
                return await self._run_with_retries(write, end_s)
            finally:
                self._proposed_bytes -= size_bytes
                self._capacity_freed.set()
        finally:
            self._held_bytes -= size_bytes

    async def _wait_for_turn(self, size_bytes: int, end_s: float) -> None:
        try:
            async with asyncio.timeout_at(end_s), self._head:
                while self._proposed_bytes and self._proposed_bytes + size_bytes > PROPOSED_BYTES_MAX:
                    self._capacity_freed.clear()
                    await self._capacity_freed.wait()
        except TimeoutError:
            raise TOO_MANY_REQUESTS.error() from None

    async def _run_with_retries[T](self, write: Callable[[], Awaitable[T]], end_s: float) -> T:
        """Run `write`, retrying while the log is overloaded. Stop retrying once less than the request timeout
        is left. By then the log rejects the write because it could not commit it before the deadline."""
        while True:
            is_final = end_s - asyncio.get_running_loop().time() <= self._request_timeout_s
            try:
                return await write()
            except ApiError as error:
                if is_final or error.message != TOO_MANY_REQUESTS.message or error.applied != "no":
                    raise
            await asyncio.sleep(RETRY_PAUSE_S)
