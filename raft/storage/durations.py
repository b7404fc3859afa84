"""A histogram of durations that is very cheap to add to."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from typing import Final

BOUNDS_S: Final = tuple(0.001 * 2**power for power in range(14))
"""Inclusive upper bounds in seconds, the same as in etcd's disk latency histograms."""

_LATEST: Final = 4


class Durations:
    """A histogram of durations. Only one thread may add to it. Others may read concurrently, and may miss the
    newest value."""

    __slots__ = ("_latest_s", "counts", "total_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        """For each bound the number of durations up to it and above the bound before. The last counts all
        longer ones."""
        self.total_s = 0.0
        self._latest_s: deque[float] = deque(maxlen=_LATEST)

    def add(self, duration_s: float) -> None:
        self.counts[bisect_left(BOUNDS_S, duration_s)] += 1
        self.total_s += duration_s
        self._latest_s.append(duration_s)

    @property
    def lately_s(self) -> float:
        """The shortest of the last few durations, so that a single slow one does not count. 0 if there were
        too few."""
        latest_s = tuple(self._latest_s)
        return min(latest_s) if len(latest_s) == _LATEST else 0.0
