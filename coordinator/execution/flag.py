"""A cheaper `asyncio.Event`, for objects that are created thousands of times a second.

Each `asyncio.Event` allocates a deque of 600 bytes, and makes a system call to find its loop.
"""

import asyncio


class Flag:
    __slots__ = ("_loop", "_waiting", "is_set")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: list[asyncio.Future[None]] = []
        self.is_set = False

    def set(self) -> None:
        self.is_set = True
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_result(None)

    def clear(self) -> None:
        self.is_set = False

    async def wait(self) -> None:
        if self.is_set:
            return
        waiter = self._loop.create_future()
        self._waiting.append(waiter)
        try:
            await waiter
        finally:
            self._waiting.remove(waiter)
