"""Counts latencies in bounded memory, with a known error.

A list of all latencies grows with the run, and sampling misses the rare slow ones, which matter most. Like
HdrHistogram (Gil Tene), but in a few lines, this histogram rounds each value to its leading bits and counts
the rounded values.

Values are whole microseconds. Each value below 2**SUB_BITS has its own counter, and is exact. Above that,
each power of two is split into 2**(SUB_BITS - 1) counters of equal width. A value therefore differs from its
counter's bounds by less than one part in 2**(SUB_BITS - 1), or 0.2 %. A quantile is its counter's *upper*
bound, capped at the largest value seen, so it is never too small and at most 0.2 % too large.
Minimum, maximum, count and sum are exact.
"""

from array import array
from collections.abc import Mapping
from typing import Any

SUB_BITS = 10
VALUE_BITS = 36
VALUE_MAX_US = (1 << VALUE_BITS) - 1
"""Nineteen hours. Larger values are clamped to this limit, but `max_us` is still exact."""

_HALF = 1 << (SUB_BITS - 1)
COUNTERS = _HALF * (VALUE_BITS - SUB_BITS + 2)
"""14,336 counters of 8 bytes: 112 KiB per histogram, however many values it counts."""


PERCENTILES: Mapping[str, float] = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999}


class Histogram:
    __slots__ = ("_counters", "count", "max_us", "min_us", "sum_us")

    def __init__(self) -> None:
        self._counters = array("Q", [0]) * COUNTERS
        self.count = 0
        self.sum_us = 0
        self.min_us = 0
        self.max_us = 0

    def record(self, value_us: int) -> None:
        """Count one value. A negative value, from a clock that stepped back, counts as 0."""
        value_us = max(0, value_us)
        self._counters[_index(value_us)] += 1
        self.sum_us += value_us
        self.min_us = value_us if not self.count else min(self.min_us, value_us)
        self.max_us = max(self.max_us, value_us)
        self.count += 1

    def add(self, other: Histogram) -> None:
        if not other.count:
            return
        for index, count in enumerate(other._counters):
            if count:
                self._counters[index] += count
        self.min_us = other.min_us if not self.count else min(self.min_us, other.min_us)
        self.max_us = max(self.max_us, other.max_us)
        self.sum_us += other.sum_us
        self.count += other.count

    def quantile(self, fraction: float) -> int:
        """Return the nearest-rank quantile for `fraction` in microseconds, or 0 if the histogram is empty.
        See the module docstring for the error bound."""
        if not self.count:
            return 0
        rank = max(1, min(self.count, -int(-fraction * self.count // 1)))
        cumulative = 0
        for index, count in enumerate(self._counters):
            cumulative += count
            if cumulative >= rank:
                return max(self.min_us, min(_upper_bound(index), self.max_us))
        raise AssertionError("the counters hold fewer values than were counted")

    @property
    def mean_us(self) -> float:
        return self.sum_us / self.count if self.count else 0.0

    def summary(self) -> dict[str, Any]:
        """Return the object that JSON reports contain as `latency_us`."""
        return {
            "count": self.count,
            "mean": round(self.mean_us, 1),
            "min": self.min_us,
            **{name: self.quantile(fraction) for name, fraction in PERCENTILES.items()},
            "max": self.max_us,
        }


def _index(value_us: int) -> int:
    value_us = min(value_us, VALUE_MAX_US)
    shift = max(0, value_us.bit_length() - SUB_BITS)
    return shift * _HALF + (value_us >> shift)


def _upper_bound(index: int) -> int:
    """Return the largest value that maps to the counter at `index`."""
    if index < 2 * _HALF:
        return index
    shift = index // _HALF - 1
    return ((index - shift * _HALF + 1) << shift) - 1
