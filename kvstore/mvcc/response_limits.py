"""A shared memory budget for the responses that are being built or sent.

Each response has its own limit (`kvstore.mvcc.ranges`), but a few dozen large ones could still exhaust the
machine's memory. So each reserves a share of `ResponseMemory` as it grows, and releases it once it is sent.
Small responses are not counted.

A read that exhausts the budget releases its share, waits until a larger one is free, and retries. Since a
waiting read holds nothing, reads cannot deadlock, and memory pressure never changes what a read returns.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.errors import RESPONSE_TOO_LARGE, TOO_MANY_REQUESTS, ApiError

MIB: Final = 1024 * 1024

RESPONSES_BYTES_MAX: Final = 640 * MIB
"""The budget for keys and values: enough for the largest possible response and a few others. A response takes
twice its size while it is joined into one message."""

SMALL_BYTES: Final = 256 * 1024
"""The maximum size of a response that is exempt from the budget."""

MEDIUM_BYTES: Final = 4 * MIB
HEADROOM_BYTES: Final = 64 * MIB
"""Extra budget for responses up to `MEDIUM_BYTES`, since large pages can exhaust the regular budget."""

WAITING_READS_MAX: Final = 4096
"""The wait queue limit, since freeing memory scans the queue. Excess reads get `too many requests`."""


def _budget_bytes(size_bytes: int) -> int:
    return RESPONSES_BYTES_MAX + (HEADROOM_BYTES if size_bytes <= MEDIUM_BYTES else 0)


class ResponseMemory:
    """The memory that all responses of one member have reserved."""

    __slots__ = ("taken_bytes", "waiting")

    def __init__(self) -> None:
        self.taken_bytes = 0
        self.waiting: dict[ResponseShare, asyncio.Event] = {}
        """Waiting reads, in arrival order."""

    def free(self, size_bytes: int) -> None:
        """Hand freed memory to waiting reads. A read that does not fit yet does not block smaller ones."""
        self.taken_bytes -= size_bytes
        for share in list(self.waiting):
            if share.reserve_for_retry():
                self.waiting.pop(share).set()


class ResponseShare:
    """One response's reservation in `ResponseMemory`."""

    __slots__ = ("_is_exhausted", "_memory", "_size_bytes", "_taken_bytes", "_when_sent")

    def __init__(self, memory: ResponseMemory, when_sent: Callable[[Callable[[], None]], None]) -> None:
        """Create an empty share. `when_sent` adds a callback for when the response is sent or dropped."""
        self._memory = memory
        self._when_sent = when_sent
        self._size_bytes = 0
        self._taken_bytes = 0
        self._is_exhausted = False

    async def run[T](self, read: Callable[[], Awaitable[T]]) -> T:
        """Run `read`, which grows this share, and retry it whenever it had to wait for memory.

        The wait lasts until the call is cancelled, for example at its deadline, because etcd clients would
        not retry a rejection.
        """
        try:
            while True:
                try:
                    result = await read()
                    break
                except ApiError:
                    if not self._is_exhausted:
                        raise
                await self._wait()  # outside the handler, whose traceback holds the items
        except BaseException:
            self._shrink()
            raise
        self._shrink(self._size_bytes)
        return result

    def try_grow(self, size_bytes: int) -> bool:
        """Reserve `size_bytes` more. Return False if the budget is exhausted."""
        self._size_bytes += size_bytes
        if self._size_bytes <= max(SMALL_BYTES, self._taken_bytes):
            return True
        if not self._taken_bytes:
            self._when_sent(self._shrink)
        wanted_bytes = self._size_bytes - self._taken_bytes
        self._is_exhausted = wanted_bytes > self._free_bytes()
        if not self._is_exhausted:
            self._reserve(wanted_bytes)
        return not self._is_exhausted

    def reserve_for_retry(self) -> bool:
        """If a retry can get further than the last attempt, reserve up to twice as much, and return True."""
        if (free_bytes := self._free_bytes()) < self._size_bytes:
            return False
        self._reserve(min(free_bytes, 2 * self._size_bytes))
        self._size_bytes, self._is_exhausted = 0, False
        return True

    async def _wait(self) -> None:
        """Free this share, and wait until memory is reserved for a retry. Raises ApiError."""
        waiting = self._memory.waiting
        if self._size_bytes > _budget_bytes(self._size_bytes):
            raise RESPONSE_TOO_LARGE.error()
        self._shrink()
        if self.reserve_for_retry():  # other reads may have freed memory since the attempt failed
            return
        if len(waiting) >= WAITING_READS_MAX:
            raise TOO_MANY_REQUESTS.error()
        granted = waiting[self] = asyncio.Event()
        try:
            await granted.wait()
        finally:
            waiting.pop(self, None)

    def _free_bytes(self) -> int:
        return _budget_bytes(self._size_bytes) - self._memory.taken_bytes

    def _reserve(self, size_bytes: int) -> None:
        self._memory.taken_bytes += size_bytes
        self._taken_bytes += size_bytes

    def _shrink(self, size_bytes: int = 0) -> None:
        if (surplus_bytes := self._taken_bytes - size_bytes) > 0:
            self._taken_bytes = size_bytes
            self._memory.free(surplus_bytes)
