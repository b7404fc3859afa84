"""The timer that turns the event loop's time into the core's ticks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raft.runtime.stats import NodeStats

CATCH_UP_TICKS_MAX = 2
"""The most ticks that the core gets at once after the event loop was blocked. Our own stall does not prove
that the leader is dead: its heartbeats wait in the socket, and must be read before more time passes."""

BUSY_DELAY_S = 0.001
"""The loop counts as busy if ticks are later than this on average: 1.7 ms with 32 sagas in flight, 0.4 ms
with one."""
TICKS_AVERAGED = 8


class Ticker:
    def __init__(self, interval_s: float, stats: NodeStats, on_ticks: Callable[[int, float], None]) -> None:
        """`on_ticks` gets the number of ticks that are due, and the loop's time."""
        self._loop = asyncio.get_running_loop()
        self._interval_s = interval_s
        self._stats = stats
        self._on_ticks = on_ticks
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = 0.0
        self._average_delay_s = 0.0

    @property
    def busy_delay_s(self) -> float:
        """How late ticks are on average if the loop is busy, and otherwise 0."""
        return self._average_delay_s if self._average_delay_s > BUSY_DELAY_S else 0.0

    def start(self) -> None:
        self._schedule(self._loop.time() + self._interval_s)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self, due_s: float) -> None:
        self._due_s = due_s
        self._timer = self._loop.call_at(due_s, self._fire)

    def _fire(self) -> None:
        now_s = self._loop.time()
        delay_s = now_s - self._due_s
        self._average_delay_s += (delay_s - self._average_delay_s) / TICKS_AVERAGED
        due = 1 + int(delay_s / self._interval_s)
        given = min(due, CATCH_UP_TICKS_MAX)
        self._stats.ticks += given
        self._stats.ticks_skipped += due - given
        self._schedule(self._due_s + due * self._interval_s)
        self._on_ticks(given, now_s)
