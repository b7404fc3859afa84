"""The coordinator's logical clock, which all nodes share and which stops while the cluster is down.

Timeouts and backoffs need a time that all nodes agree on. Wall clocks jump and drift, and after a full outage
every transaction would time out at once. Instead, while there is work, the primary executor stores its time
with each heartbeat. Every node extrapolates from the last value it saw, for a few seconds at most. The clock
thus stops when there is no quorum or no work.

During an outage, some nodes extrapolate further than others. A node that ends up ahead pauses its clock until
the stored clock catches up. Otherwise every transaction that it takes over would time out early.

A partitioned or lagging node has a stale value, so its clock may be far behind. The node detects this with
`SteadyClock`, which keeps running during an outage, and catches up with the store before it sets a deadline.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

EXTRAPOLATION_MS_MAX: Final = 5_000
"""How far the clock extrapolates without a new stored value. This tolerates a few late heartbeats."""
LEAD_MS_MAX: Final = 500
"""How far a node's clock may stay ahead of the stored clock after an outage. This allows for the time that a
stored value takes to reach the node."""
FRESH_AGE_MS_MAX: Final = 1_000
"""The maximum age of the stored value on an up-to-date node, as long as the cluster has work."""
PAUSE_MS_MIN: Final = 100
"""A smaller change in the offset from the steady clock counts as jitter, not as a pause."""

TOLERANCE_MS: Final = 1_000
"""Clocks that differ by less than this count as equal, since a reading takes time to arrive."""
LIVE_INTERVAL_MS_MIN: Final = 200
LIVE_JITTER_MS_MAX: Final = 100
"""Steady clock readings are *live* if they arrive at the same rate at which the primary took them. A node
that is catching up on the log receives old readings in a much faster burst."""
POLL_MS: Final = 500
"""The longest wait between deadline checks while the steady time is uncertain."""


class Clock:
    """A monotonic clock that counts the milliseconds of cluster activity since the first transaction."""

    def __init__(self, monotonic_s: Callable[[], float]) -> None:
        self.monotonic_s = monotonic_s
        self.steady = SteadyClock(monotonic_s)
        """The clock for waits that an outage must not extend."""
        self.last_stored = 0
        """The last clock value read from the store. Although the nodes' clocks differ slightly, this is a
        lower bound for the clock of any node that later sees a write from this node."""
        self._base = self._floor = 0
        self._observed_s = monotonic_s()
        self._stored_stopped_ms = 0
        """How far the last stored value was behind the steady clock of the node that wrote it."""
        self._written_steady_ms: int | None = None
        """The steady time at which the last value was written, if a steady reading arrived with it."""

    def now(self) -> int:
        silence_ms = int((self.monotonic_s() - self._observed_s) * 1000)  # inlined: called 8 times per saga
        now = self._base + (silence_ms if silence_ms < EXTRAPOLATION_MS_MAX else EXTRAPOLATION_MS_MAX)
        return now if now > self._floor else self._floor

    def deadline_start(self) -> int:
        """Return the time from which to count a new deadline. It is later than `now` if the last stored value
        reached this node late, since the other nodes have been extrapolating from that value for longer."""
        return max(self.now(), self.last_stored + min(self._age_ms(), EXTRAPOLATION_MS_MAX))

    @property
    def is_current(self) -> bool:
        """Whether the last value is known to be recent. If not, the cluster is idle or this node lags."""
        return self.steady.is_synchronized and self._age_ms() < FRESH_AGE_MS_MAX

    def _age_ms(self) -> int:
        written_ms = self._written_steady_ms
        return self.silence_ms() if written_ms is None else self.steady.now() - written_ms

    @property
    def is_ahead(self) -> bool:
        """Whether the clock is paused until the stored clock catches up."""
        return self._floor > self._base + self.silence_ms()

    def silence_ms(self) -> int:
        return int((self.monotonic_s() - self._observed_s) * 1000)

    def stopped_ms(self, since: int, since_steady_ms: int) -> int:
        """Return how long this clock has been stopped since an earlier moment, given as the time on this
        clock (`since`) and on the steady clock (`since_steady_ms`). The result is negative if this node has
        extrapolated further than the node that recorded those times."""
        elapsed_ms = self.steady.at_least() - since_steady_ms
        return max(elapsed_ms - (self.now() - since), -EXTRAPOLATION_MS_MAX)

    def observe(self, value: int, age_ms: int = 0) -> None:
        """Synchronize with a value that was written to the store `age_ms` ago, without going backwards."""
        extrapolated, age_ms = self._base + min(self.silence_ms(), EXTRAPOLATION_MS_MAX), max(age_ms, 0)
        self.last_stored, self._base = value, max(value, extrapolated - min(age_ms, EXTRAPOLATION_MS_MAX))
        self._observed_s, self._written_steady_ms = self.monotonic_s() - age_ms / 1000, None

    def observe_steady(self, steady_ms: int) -> None:
        """Record the steady clock reading that was stored together with the last clock value.

        If the stored clock has fallen further behind the steady clock, the stored clock must have stopped, so
        this node pauses its own clock until the stored one catches up. Otherwise, a value that appears to lag
        was merely delivered late.
        """
        self._written_steady_ms = steady_ms
        previous_ms, self._stored_stopped_ms = self._stored_stopped_ms, steady_ms - self.last_stored
        if self._stored_stopped_ms - previous_ms >= PAUSE_MS_MIN:
            self._floor, self._base = self.now(), min(self._base, self.last_stored + LEAD_MS_MAX)


class Reading(NamedTuple):
    """The steady clock and the wall clock of one node at the same moment."""

    steady_ms: int
    unix_ms: int

    @property
    def skew_ms(self) -> int:
        return self.unix_ms - self.steady_ms


class SteadyClock:
    """The steady clock: elapsed time, shared by all nodes. It keeps running during an outage, and never jumps
    with a wall clock. Delays, the timers of workflows and retention use it.

    It starts at the Unix time of the first transaction, and is equal to Unix time until a wall clock jumps. A
    running node measures it with its monotonic clock. The primary executor stores its reading with each
    heartbeat, and the other nodes follow that.

    At startup, a node has only the stored reading, and estimates its age with the wall clock. No deadline
    expires based on that estimate until the node is *synchronized*, which happens when it receives live
    readings or becomes the primary. A new primary can trust its estimate, because no other executor has kept
    running with a better clock.
    """

    def __init__(self, monotonic_s: Callable[[], float]) -> None:
        self._monotonic_s = monotonic_s
        self._is_started = self.is_synchronized = False
        self._offset = self._min_offset = 0
        """The offsets from the monotonic clock that `now` and `at_least` use, respectively."""
        self._previous: tuple[int, int] | None = None
        """When the last reading arrived, and the offset that it implied."""

    def now(self) -> int:
        """Return the best estimate of the time. Compute deadlines from this."""
        return self._monotonic_ms() + self._offset

    def at_least(self) -> int:
        """Return a time that has certainly been reached. Compare deadlines with this."""
        return self._monotonic_ms() + self._min_offset

    def wait_ms(self, deadline: int) -> int:
        """Return how long to wait before comparing a deadline again."""
        left_ms = max(deadline - self.at_least(), 0)
        return min(left_ms, POLL_MS) if self._offset > self._min_offset else left_ms

    def start(self, unix_ms: int, stored: Reading | None) -> None:
        """Continue from the reading in the store, if there is one. Only the first call has an effect."""
        if not self._is_started:
            self._is_started, stored = True, stored or Reading(unix_ms, unix_ms)
            self._min_offset = stored.steady_ms - self._monotonic_ms()
            self._offset = self._min_offset + max(unix_ms - stored.unix_ms, 0)

    def follow(self, steady_ms: int) -> None:
        """Adjust to a reading just received from the primary. Only live readings can set the clock back."""
        at = self._monotonic_ms()
        offset = steady_ms - at
        (last_at, last_offset), self._previous = self._previous or (at, offset), (at, offset)
        is_live = at - last_at >= LIVE_INTERVAL_MS_MIN and abs(offset - last_offset) <= LIVE_JITTER_MS_MAX
        if is_live and (not self.is_synchronized or offset < self._offset - TOLERANCE_MS):
            self._offset = self._min_offset = offset
            self.is_synchronized = True
        else:
            self._offset, self._min_offset = max(self._offset, offset), max(self._min_offset, offset)

    def lead(self) -> None:
        """Adopt this node's estimate as the cluster's time. Called when this node is the primary."""
        self._min_offset, self.is_synchronized = self._offset, True

    def _monotonic_ms(self) -> int:
        return round(self._monotonic_s() * 1000)
