"""Time limits for thousands of calls and requests, with one timer for all of them.

`asyncio.timeout` starts and cancels a timer each time. That takes more processor time than sending a request,
and hardly any call reaches its limit.
"""

from __future__ import annotations

import asyncio
from math import inf
from types import TracebackType
from typing import Any, Final

LATE_S_MAX: Final = 0.01
"""How late a limit may take effect. So the timer runs at most a hundred times a second, however many calls
end."""


class TimeLimits:
    """Cancels what takes too long."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._running: set[TimeLimit] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = inf
        """When the timer ends: never after the first limit, but perhaps before it, if that call has ended."""

    def within(self, seconds: float) -> TimeLimit:
        """Return a context that raises TimeoutError if its block takes longer."""
        ends_s = self._loop.time() + seconds
        if ends_s < self._timer_s:
            self._set_timer(ends_s)
        return TimeLimit(self._running, ends_s, asyncio.current_task(self._loop))

    def _set_timer(self, ends_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(ends_s, self._end_overdue)
        self._timer_s = ends_s

    def _end_overdue(self) -> None:
        now = self._loop.time()
        for limit in [each for each in self._running if each.ends_s <= now]:
            limit.end()
        self._timer, self._timer_s = None, inf
        if self._running:
            self._set_timer(max(min(each.ends_s for each in self._running), now + LATE_S_MAX))


class TimeLimit:
    """The limit for one block of a task. Like `asyncio.timeout`, it leaves other cancellations alone."""

    __slots__ = ("_cancelling", "_is_over", "_running", "_task", "ends_s")

    def __init__(self, running: set[TimeLimit], ends_s: float, task: asyncio.Task[Any] | None) -> None:
        assert task is not None
        self._running = running
        self.ends_s = ends_s
        self._task = task
        self._cancelling = task.cancelling()
        self._is_over = False

    def __enter__(self) -> TimeLimit:
        self._running.add(self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        self._running.discard(self)
        if self._is_over and self._task.uncancel() <= self._cancelling and kind is asyncio.CancelledError:
            raise TimeoutError from error

    def lift(self) -> None:
        """Let the rest of the block take as long as it needs."""
        self._running.discard(self)

    def end(self) -> None:
        """Cancel the block."""
        self._running.discard(self)
        self._is_over = True
        self._task.cancel()
