"""Virtual time: a heap of future actions. Nothing waits, and no real clock is read."""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

type Time = int
"""Virtual time in microticks."""

TICK: Time = 1000
"""Microticks in one tick of a core. Only the ratio of delays to ticks matters."""


class VirtualClock:
    """Runs actions in time order, and breaks ties by scheduling order.

    The tie-break makes a run deterministic: actions are never compared with each other.
    """

    __slots__ = ("_heap", "_sequence", "now")

    def __init__(self) -> None:
        self.now: Time = 0
        self._heap: list[tuple[Time, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0

    def __len__(self) -> int:
        """Return how many actions are scheduled."""
        return len(self._heap)

    def call_later(self, delay: Time, action: Callable[..., None], *args: Any) -> None:
        """Run `action(*args)` after `delay` microticks. Actions cannot be cancelled, so an action that may be
        stale must check for that itself (a node compares its `generation`)."""
        if delay < 0:
            raise ValueError(f"negative delay {delay}")
        self._sequence += 1
        heappush(self._heap, (self.now + delay, self._sequence, action, args))

    def step(self) -> bool:
        """Run the next action. Return False if there is none."""
        if not self._heap:
            return False
        self.now, _, action, args = heappop(self._heap)
        action(*args)
        return True
