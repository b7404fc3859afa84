"""Predicts when a member runs out of space, on its disk or under its quota.

Free space follows a sawtooth: writes use it up, and compaction and garbage collection reclaim it. To cancel
this out, the forecast compares the peak free space of each of the last four days. The growth rate is the
smallest of the three day-to-day decreases, which ignores a bulk load of up to a day and drops to zero as soon
as space is freed. The time left is the last day's minimum free space divided by that rate, because the limit
is first reached at the bottom of the sawtooth.

The same calculation over the last four hours catches a sudden increase. Its result is used only if it is less
than half a day, so that a day's busy hours are not mistaken for its average.

Samples are kept only in memory, so after a restart there is no forecast until four periods have passed.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from prometheus_client.core import Metric

SPACE_LEFT_METRIC: Final = "quorumlog_space_left_seconds"
DISK: Final = "disk"
QUOTA: Final = "quota"
"""The values of the `limit` label."""

SAMPLE_INTERVAL_S: Final = 120
PERIODS: Final = 4
HOUR_S: Final = 3600
DAY_S: Final = 24 * HOUR_S
HORIZONS_S: Final = {HOUR_S: DAY_S / 2, DAY_S: math.inf}
"""Maps each period length to how far its growth is extrapolated."""


class SpaceForecast:
    """Samples the free space under each limit, and estimates when it will run out."""

    def __init__(self) -> None:
        self._free_bytes_samples: dict[str, deque[int]] = {}

    async def run(self, measure: Callable[[], Awaitable[Mapping[str, int]]]) -> None:
        """Take samples until cancelled. `measure` returns the bytes that are left under each limit, and may
        raise OSError."""
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            with suppress(OSError):  # kvstore.tasks.space logs it
                self.add(await measure())

    def add(self, free_bytes_by_limit: Mapping[str, int]) -> None:
        for limit, free_bytes in free_bytes_by_limit.items():
            samples = self._free_bytes_samples.setdefault(
                limit, deque(maxlen=PERIODS * DAY_S // SAMPLE_INTERVAL_S)
            )
            samples.append(free_bytes)

    def left_s(self) -> dict[str, float]:
        """Return the time until each limit is reached, omitting limits that are not being approached."""
        estimates = {limit: _left_s(list(samples)) for limit, samples in self._free_bytes_samples.items()}
        return {limit: left_s for limit, left_s in estimates.items() if left_s < math.inf}

    def metric(self) -> Metric:
        from prometheus_client.core import GaugeMetricFamily  # imported late: it takes 2 MB of memory

        text = "Estimated time until this member's disk or quota is full. Absent if usage is not growing."
        family = GaugeMetricFamily(SPACE_LEFT_METRIC, text, labels=["limit"])
        for limit, left_s in self.left_s().items():
            family.add_metric([limit], round(left_s))
        return family


def _left_s(samples: Sequence[int]) -> float:
    estimates = ((_extrapolate(samples, period_s), horizon_s) for period_s, horizon_s in HORIZONS_S.items())
    return min((left_s for left_s, horizon_s in estimates if left_s < horizon_s), default=math.inf)


def _extrapolate(samples: Sequence[int], period_s: int) -> float:
    count = period_s // SAMPLE_INTERVAL_S
    begin = len(samples) - PERIODS * count
    if begin < 0:
        return math.inf
    periods = [samples[start : start + count] for start in range(begin, len(samples), count)]
    growth_bytes = min(earlier - later for earlier, later in pairwise(map(max, periods)))
    return max(0, min(periods[-1])) / growth_bytes * period_s if growth_bytes > 0 else math.inf
