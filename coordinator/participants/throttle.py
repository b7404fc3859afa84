"""Limits how fast a backlog is drained, so that it does not saturate the event loop.

When a participant recovers, hundreds of transactions may be in its wait queue. If each resumed as soon as the
participant had a slot for it, they would take the CPU away from all other transactions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

INTERVAL_S: Final = 0.01
LOOP_LAG_S_MAX: Final = 0.0003
"""If one iteration of the event loop takes longer than this, the loop counts as saturated."""


class Throttle:
    """Grants a number of permits per interval, adjusted by additive increase and multiplicative decrease:
    one more while the event loop keeps up, half as many when it lags, and never fewer than one."""

    def __init__(self, now: Callable[[], float], on_refill: Callable[[], None]) -> None:
        """`on_refill` is called at the start of an interval if a permit was requested in the previous one."""
        self._now = now
        self._on_refill = on_refill
        self._limit = self._left = 1
        self._has_demand = False
        self._is_running = False

    def take(self) -> bool:
        """Take a permit. Return False if this interval has none left."""
        self._has_demand = True
        if not self._is_running:
            self._is_running = True
            self._limit = self._left = 1
            self._schedule_refill()
        self._left -= 1
        return self._left >= 0

    def _schedule_refill(self) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(INTERVAL_S, lambda: loop.call_soon(self._refill, self._now()))

    def _refill(self, scheduled_s: float) -> None:
        self._is_running = self._has_demand
        if not self._has_demand:
            return
        keeps_up = self._now() - scheduled_s <= LOOP_LAG_S_MAX
        self._limit = self._left = self._limit + 1 if keeps_up else max(1, self._limit // 2)
        self._has_demand = False
        self._schedule_refill()
        self._on_refill()
