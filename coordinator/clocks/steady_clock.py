"""The steady clock: elapsed time, shared by all nodes. It keeps running during an outage, and never jumps
with a wall clock. Delays, the timers of workflows and retention use it.

It starts at the Unix time of the first transaction, and is equal to Unix time until a wall clock jumps. A
running node measures it with its monotonic clock. The primary executor stores its reading with each
heartbeat, and the other nodes follow that.

A node that starts has only the stored reading, and its wall clock to estimate how old that is. So it is not
*synchronized*, and lets nothing expire by its estimate, until it has received live readings or becomes the
primary itself. The latter means that no executor has kept running, and then no better clock exists.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

TOLERANCE_MS: Final = 1_000
"""Two clocks that differ by less count as equal: a reading takes time to arrive."""
LIVE_INTERVAL_MS_MIN: Final = 200
LIVE_JITTER_MS_MAX: Final = 100
"""Readings are live if they arrive at the pace at which they were taken. A node that is catching up with the
log receives old ones much faster."""
POLL_MS: Final = 500
"""The longest wait for a deadline while more time may have passed than is certain."""


class Reading(NamedTuple):
    """The steady clock and the wall clock of one node at the same moment."""

    steady_ms: int
    unix_ms: int

    @property
    def skew_ms(self) -> int:
        return self.unix_ms - self.steady_ms


class SteadyClock:
    def __init__(self, monotonic_s: Callable[[], float]) -> None:
        self._monotonic_s = monotonic_s
        self._is_started = self.is_synchronized = False
        self._offset = self._least_offset = 0
        """What to add to the monotonic clock for `now`, and for `at_least`."""
        self._previous: tuple[int, int] | None = None
        """When the last reading arrived, and the offset that it implied."""

    def now(self) -> int:
        """Return the best estimate of the time. Compute deadlines from this."""
        return self._monotonic_ms() + self._offset

    def at_least(self) -> int:
        """Return a time that has certainly been reached. Compare deadlines with this."""
        return self._monotonic_ms() + self._least_offset

    def wait_ms(self, deadline: int) -> int:
        """Return how long to wait before comparing a deadline again."""
        left_ms = max(deadline - self.at_least(), 0)
        return min(left_ms, POLL_MS) if self._offset > self._least_offset else left_ms

    def start(self, unix_ms: int, stored: Reading | None) -> None:
        """Continue from the reading in the store, if there is one. Only the first call has an effect."""
        if not self._is_started:
            self._is_started, stored = True, stored or Reading(unix_ms, unix_ms)
            self._least_offset = stored.steady_ms - self._monotonic_ms()
            self._offset = self._least_offset + max(unix_ms - stored.unix_ms, 0)

    def follow(self, steady_ms: int) -> None:
        """Adjust to a reading of the primary that has just arrived. Only live ones can set the clock back."""
        at = self._monotonic_ms()
        offset = steady_ms - at
        (last_at, last_offset), self._previous = self._previous or (at, offset), (at, offset)
        is_live = at - last_at >= LIVE_INTERVAL_MS_MIN and abs(offset - last_offset) <= LIVE_JITTER_MS_MAX
        if is_live and (not self.is_synchronized or offset < self._offset - TOLERANCE_MS):
            self._offset = self._least_offset = offset
            self.is_synchronized = True
        else:
            self._offset, self._least_offset = max(self._offset, offset), max(self._least_offset, offset)

    def lead(self) -> None:
        """Make this node's estimate the time of the cluster, because it is the primary."""
        self._least_offset, self.is_synchronized = self._offset, True

    def _monotonic_ms(self) -> int:
        return round(self._monotonic_s() * 1000)
