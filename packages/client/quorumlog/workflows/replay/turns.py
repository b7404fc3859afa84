"""Spreads the start of many concurrent branches over several *turns*: iterations of the event loop.

Without this, a large `gather` would block the loop, and with it the worker's heartbeats and the service's
requests. The budget is a count and not a time, so that every replay starts the branches in the same way.
"""

import asyncio
from collections import deque
from typing import Final

TASKS_PER_TURN: Final = 8


class Turns:
    """A first-in, first-out queue of one workflow's tasks, of which `TASKS_PER_TURN` proceed in each turn."""

    def __init__(self) -> None:
        self._left = TASKS_PER_TURN
        self._waiters: deque[asyncio.Future[None]] = deque()
        self.has_waiters = False
        """Whether any task is queued, or has been woken and may not have run yet."""

    def take(self) -> bool:
        """Return whether the current task may proceed in this turn. If not, it must `wait`."""
        self._left -= 1
        return self._left >= 0 and not self.has_waiters

    async def wait(self) -> None:
        """Wait for a later turn.

        A cancellation ends the wait, and is raised at the task's next `await`, as it would be without the
        wait. A replay can only defer the cancellation of a step that the task has requested.
        """
        self.has_waiters = True
        self._waiters.append(waiter := asyncio.get_running_loop().create_future())
        try:
            await waiter
        except asyncio.CancelledError:
            task = asyncio.current_task()
            assert task is not None
            task.uncancel()
            task.cancel()

    def begin_next(self) -> bool:
        """Begin a new turn, and return whether any tasks were waiting for it."""
        self._left, self.has_waiters = TASKS_PER_TURN, bool(self._waiters)
        for _ in range(min(len(self._waiters), TASKS_PER_TURN)):
            if not (waiter := self._waiters.popleft()).done():
                waiter.set_result(None)
        return self.has_waiters
