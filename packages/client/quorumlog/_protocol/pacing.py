"""Pacing of write batches: how long a batch waits for the previous one.

Waiting makes batches larger, which saves CPU time. But while the previous batch is merely crossing the
network, waiting gains nothing and costs a round trip. As in delay-based congestion control, the duration of a
*round*, from sending a batch until its response, is therefore split in two:

    base time        the duration of a round without load
    queueing delay   the remainder, which grows when a CPU along the path is the bottleneck

If the base time is long and dominates the round, batches are *pipelined*: they are spaced by half the
queueing delay, so they grow with the load. Otherwise a batch waits until the previous one completes or is
overdue.

A faster round lowers the base time immediately. The base time rises only if all recent rounds took longer
than the CPU cost of their writes explains, so that sustained load is not mistaken for network latency.

These estimates affect only performance. A caller that needs two writes ordered awaits the first.
"""

from collections import deque
from math import inf
from typing import Final, NamedTuple

IN_FLIGHT_BATCHES_MAX: Final = 16
"""Twice the depth of a steady pipeline, so that only a stall reaches the limit."""
BATCHES_PER_ROUND_MAX: Final = 8
"""With eight batches per round, a write waits a sixteenth of a round on average. More would gain little."""
INTERVAL_S_MIN: Final = 0.004
"""The approximate fixed CPU cost of a round on a cluster of slow machines."""
PIPELINED_ROUND_S_MIN: Final = 2 * INTERVAL_S_MIN
"""The shortest round that has room for a second batch."""
WORK_PER_WRITE_S: Final = 0.002
"""The approximate CPU time per write on a slow machine."""
LIGHT_LOAD_WRITES_MAX: Final = 32
"""With more writes in flight, any delay is attributed to load, as a throttled machine may be far slower."""
RECENT_ROUNDS: Final = 8
"""The queueing delay is the median over this many rounds, which dampens outliers."""


class Round(NamedTuple):
    """A batch in flight."""

    sent_s: float
    writes: int
    work_s: float
    """The part of the round's duration attributable to in-flight writes, including this batch's."""


class Pacer:
    """Measures the rounds of one sender. Call `begin` and `end` for each batch."""

    def __init__(self) -> None:
        self.in_flight_batches = 0
        self._in_flight_writes = 0
        self._last_sent_s = -inf
        self._base_s = self._queueing_s = 0.0
        self._recent: deque[tuple[float, float]] = deque(maxlen=RECENT_ROUNDS)
        """The duration and the `work_s` of each recent round."""

    @property
    def is_pipelining(self) -> bool:
        return self._base_s >= max(PIPELINED_ROUND_S_MIN, self._queueing_s)

    def wait_s(self, now_s: float) -> float:
        """Return how much longer the next batch may wait for the last, or infinity at the in-flight limit."""
        if self.in_flight_batches >= IN_FLIGHT_BATCHES_MAX:
            return inf
        if self.is_pipelining:
            interval_s = max(self._queueing_s / 2, INTERVAL_S_MIN, self._base_s / BATCHES_PER_ROUND_MAX)
        else:  # wait until the previous batch is overdue
            usual_s = max(self._base_s + self._queueing_s, INTERVAL_S_MIN)
            interval_s = 2 * usual_s + self._in_flight_writes * WORK_PER_WRITE_S
        return round(max(self._last_sent_s + interval_s - now_s, 0.0), 3)  # timers count milliseconds

    def begin(self, now_s: float, writes: int) -> Round:
        self.in_flight_batches += 1
        self._in_flight_writes += writes
        self._last_sent_s = now_s
        is_light = self._in_flight_writes <= LIGHT_LOAD_WRITES_MAX
        return Round(now_s, writes, self._in_flight_writes * WORK_PER_WRITE_S if is_light else inf)

    def end(self, now_s: float, ended: Round, *, was_replicated: bool) -> None:
        """Record that a batch completed. Its duration counts only if it `was_replicated`, since an error may
        arrive immediately or after a timeout."""
        self.in_flight_batches -= 1
        self._in_flight_writes -= ended.writes
        if was_replicated:
            self._recent.append((now_s - ended.sent_s, ended.work_s))
            durations_s = sorted(took_s for took_s, _ in self._recent)
            unexplained_s = min(took_s - work_s for took_s, work_s in self._recent)
            self._base_s = min(max(self._base_s, unexplained_s), durations_s[0])
            self._queueing_s = durations_s[(len(durations_s) - 1) // 2] - self._base_s
