"""Suspends workflows that only wait, so that they cost their worker nothing.

A suspended workflow has no owner. When its timer, message, lock or child is there, any worker replays it. For
its function, that is like a crash and a restart.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from contextvars import Context
from math import inf
from typing import Final

from .execution import Execution
from .foreign import with_foreign_waits

SWEEP_S: Final = 0.2
"""A workflow counts as waiting once it has been so for about this long."""
WAITING_MAX: Final = 200
"""If a worker has more waiting workflows, it suspends the oldest early."""
DOUBLING_ENTRIES: Final = 1_000
"""A replay takes longer with each entry. So with this many, the next timer must be twice as far away."""
CHECKS_MAX: Final = 3
"""How often to check a workflow that waits for something unknown to the journal, before it just stays."""


class Suspender:
    """Tracks which workflows of a worker are working, and suspends those that have waited for `after_s`."""

    def __init__(self, after_s: float) -> None:
        self._after_s = after_s
        self._loop = asyncio.get_running_loop()
        self._changed: dict[Execution, None] = {}
        """Those that have made progress since the last sweep."""
        self._working: set[Execution] = set()
        self._waiting: OrderedDict[Execution, tuple[float, int]] = OrderedDict()
        """The candidates, oldest first: since when each waits, and how often it was checked."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = inf

    @property
    def working(self) -> int:
        """How many workflows do more than wait."""
        return len(self._changed) + len(self._working)

    def note_progress(self, execution: Execution) -> None:
        if execution not in self._changed:
            self.forget(execution)
            self._changed[execution] = None
            self._sweep_at(self._loop.time() + SWEEP_S)

    def forget(self, execution: Execution) -> None:
        self._changed.pop(execution, None)
        self._working.discard(execution)
        self._waiting.pop(execution, None)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _sweep_at(self, time_s: float) -> None:
        if time_s < self._timer_s:
            self.close()
            self._timer, self._timer_s = self._loop.call_at(time_s, self._sweep, context=Context()), time_s

    def _sweep(self) -> None:
        now_s, self._timer_s = max(self._loop.time(), self._timer_s), inf
        self._suspend_due(now_s)
        changed, self._changed = self._changed, {}
        for execution in changed:
            if not execution.is_waiting:
                self._working.add(execution)
            elif execution.may_suspend and self._after_s < inf:
                self._waiting[execution] = now_s, 0
        if len(self._waiting) > WAITING_MAX:
            self._sweep_at(now_s + SWEEP_S)
        elif self._waiting:
            since_s, _ = next(iter(self._waiting.values()))
            self._sweep_at(max(since_s + self._after_s, now_s + SWEEP_S))

    def _suspend_due(self, now_s: float) -> None:
        due: dict[Execution, int] = {}
        while self._waiting:
            execution, (since_s, checks) = next(iter(self._waiting.items()))
            if now_s < since_s + self._after_s and len(self._waiting) <= WAITING_MAX:
                break
            del self._waiting[execution]
            if execution.is_waiting and execution.can_suspend and not self._wakes_soon(execution):
                due[execution] = checks + 1
        foreign = with_foreign_waits(due.keys()) if due else set()
        for execution, checks in due.items():
            if execution not in foreign:
                execution.suspend()
            elif checks < CHECKS_MAX:
                self._waiting[execution] = now_s, checks

    def _wakes_soon(self, execution: Execution) -> bool:
        return execution.journal.timer_s < self._after_s * (1 + execution.journal.seen / DOUBLING_ENTRIES)
