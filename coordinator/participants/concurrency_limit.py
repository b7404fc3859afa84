"""An adaptive limit on the concurrent calls to one address or route.

The limit follows latency, because an overloaded service responds slowly long before its calls time out.

    the response took                                        the limit
    -------------------------------------------------------  --------------------------------------
    at most 1/4 of the timeout, or 1.5 times the baseline    rises by one, up to the maximum
    otherwise, more than 1/2 of the timeout                  falls by one, down to `INITIAL_LIMIT`

The baseline is the lowest latency since the last moment with no call in flight. It lets a service that is
slow even without load reach the maximum.

When the circuit breaker opens, the limit drops to one. Every fast response then adds one, so the limit
doubles with each round of calls, as in TCP's slow start.
"""

from __future__ import annotations

from math import inf
from typing import Final

INITIAL_LIMIT: Final = 8
"""The limit of a new route. Small services have four or eight workers; more calls would only queue there
until they time out."""


class ConcurrencyLimit:
    """Counts the calls in flight, and decides whether another one may start.

    Calls that started before the last `restart` are stale. They still count towards the maximum, but not
    towards the current limit, so they cannot block the probe of a half-open circuit breaker.
    """

    def __init__(self, initial: int, maximum: int) -> None:
        self.value = initial
        """The current limit, for all executors together."""
        self._maximum = maximum
        self.executors = 1
        """The number of executors that share the limit equally, including this one."""
        self.in_flight = 0
        self._stale = 0
        """How many of the calls in flight are stale."""
        self.generation = 0
        """The number of restarts so far."""
        self._baseline_s = inf

    @property
    def share(self) -> int:
        """This executor's share of the limit; at least one."""
        return self.value // self.executors or 1

    def has_capacity(self) -> bool:
        if self._stale and self.in_flight >= (self._maximum // self.executors or 1):
            return False
        return self.in_flight - self._stale < self.share

    def acquire(self) -> int:
        """Count a call as in flight. Return the generation to pass to `release`."""
        if not self.in_flight:
            self._baseline_s = inf
        self.in_flight += 1
        return self.generation

    def release(self, generation: int) -> bool:
        """Count a call as finished. Return False if it is stale: its result must then be ignored."""
        self.in_flight -= 1
        if generation != self.generation:
            self._stale -= 1
        return generation == self.generation

    def adapt(self, latency_s: float, timeout_s: float) -> None:
        """Adjust the limit to the latency of a response."""
        self._baseline_s = min(self._baseline_s, latency_s)
        if latency_s <= timeout_s / 4 or latency_s <= 1.5 * self._baseline_s:
            self.value += self.value < self._maximum
        elif latency_s > timeout_s / 2:
            self.value = max(self.value - 1, min(self.value, INITIAL_LIMIT))

    def restart(self) -> None:
        """Drop the limit to one, and mark all calls in flight as stale."""
        self.generation += 1
        self._stale = self.in_flight
        self.value = 1
        self._baseline_s = inf
