"""A low-overhead histogram of durations."""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable
from typing import Final

BOUNDS_S: Final = tuple(0.001 * 2**power for power in range(14))
"""Inclusive upper bounds in seconds, the same as in etcd's disk latency histograms."""

_LATEST: Final = 4


class LatestDurations(deque[float]):
    """A sliding window of the most recent durations, in seconds."""

    def __init__(self, durations_s: Iterable[float] = (), maxlen: int = _LATEST) -> None:
        super().__init__(durations_s, maxlen)  # copy and pickle pass these arguments

    @property
    def recent_min_s(self) -> float:
        """The shortest recent duration, which ignores a single outlier. 0 if there are too few samples."""
        latest_s = tuple(self)
        return min(latest_s) if len(latest_s) == _LATEST else 0.0


class Durations:
    """A histogram of durations. Only one thread may add to it. Others may read concurrently, and may miss the
    newest value."""

    __slots__ = ("_latest_s", "counts", "total_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        """The count per bucket, not cumulative. The last bucket is for durations above all bounds."""
        self.total_s = 0.0
        self._latest_s = LatestDurations()

    def add(self, duration_s: float) -> None:
        self.counts[bisect_left(BOUNDS_S, duration_s)] += 1
        self.total_s += duration_s
        self._latest_s.append(duration_s)

    @property
    def recent_min_s(self) -> float:
        return self._latest_s.recent_min_s
