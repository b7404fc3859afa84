"""Timeouts for thousands of calls and requests, with one timer for all of them.

`asyncio.timeout` starts and cancels a timer each time. That takes more CPU time than sending a request, and
hardly any call times out.
"""

import asyncio
from math import inf
from types import TracebackType
from typing import Any, Final

LATE_S_MAX: Final = 0.01
"""How late a timeout may fire. This limits the timer to 100 firings a second, however many calls time out."""


class Timeouts:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._running: set[Timeout] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = inf
        """When the timer fires. This is never later than the earliest deadline, but may be earlier."""

    def within(self, seconds: float) -> Timeout:
        """Return a context that raises TimeoutError if its block takes longer."""
        deadline_s = self._loop.time() + seconds
        if deadline_s < self._timer_s:
            self._set_timer(deadline_s)
        return Timeout(self._running, deadline_s, asyncio.current_task(self._loop))

    def _set_timer(self, deadline_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(deadline_s, self._expire_overdue)
        self._timer_s = deadline_s

    def _expire_overdue(self) -> None:
        now = self._loop.time()
        for timeout in [each for each in self._running if each.deadline_s <= now]:
            timeout.expire()
        self._timer, self._timer_s = None, inf
        if self._running:
            self._set_timer(max(min(each.deadline_s for each in self._running), now + LATE_S_MAX))


class Timeout:
    """The timeout for one block of a task. Like `asyncio.timeout`, it lets other cancellations propagate."""

    __slots__ = ("_cancelling", "_has_expired", "_running", "_task", "deadline_s")

    def __init__(self, running: set[Timeout], deadline_s: float, task: asyncio.Task[Any] | None) -> None:
        assert task is not None
        self._running = running
        self.deadline_s = deadline_s
        self._task = task
        self._cancelling = task.cancelling()
        self._has_expired = False

    def __enter__(self) -> Timeout:
        self._running.add(self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        self._running.discard(self)
        if self._has_expired and self._task.uncancel() <= self._cancelling and kind is asyncio.CancelledError:
            raise TimeoutError from error

    def disarm(self) -> None:
        """Let the rest of the block run without a timeout."""
        self._running.discard(self)

    def expire(self) -> None:
        self._running.discard(self)
        self._has_expired = True
        self._task.cancel()
