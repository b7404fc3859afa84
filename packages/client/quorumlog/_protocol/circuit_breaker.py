"""The circuit breaker of one address or route: it stops calls to a participant that keeps failing.

    closed      calls pass, up to the concurrency limit. Five consecutive failures open the breaker
    open        no call passes until the backoff has elapsed
    half-open   a single call, the probe, passes. If it succeeds, the breaker closes. If it fails, the
                breaker opens again with twice the backoff

Half-open needs no state of its own: opening the breaker drops the concurrency limit to one.

The coordinator applies this to all its calls, and workers and relays to their retries (`quorumlog.outages`).
`turns.py` chooses the probe, and lets overdue calls bypass the breaker.
"""

import re
from collections.abc import Callable
from math import inf
from typing import Final

INITIAL_LIMIT: Final = 8
"""The limit of a new route. Small services have four or eight workers; more calls would only queue there
until they time out."""

FAILURE_THRESHOLD: Final = 5
"""The number of consecutive failures that opens the breaker."""
INITIAL_BACKOFF_S: Final = 1.0
BACKOFF_S_MAX: Final = 30.0

BYPASS: Final = -1
"""The generation of a call that bypasses the circuit breaker. It is stale from the start, so it neither takes
the probe's slot nor postpones the next probe by failing."""

_ID: Final = re.compile(r"(?<=/)([0-9]+|(?=[^/]*[0-9][^/]*[0-9])[^/]{8,})(?=/|$)")
"""A path segment that looks like an id: a number, or at least eight characters with two digits or more."""


def without_ids(path: str) -> str:
    """Return the path of a route, such as /orders/*/ship. All URLs of a route share one circuit breaker."""
    return _ID.sub("*", path)


class ConcurrencyLimit:
    """Counts the calls in flight, and decides whether another one may start.

    Calls that started before the last `restart` are stale. They still count towards the maximum, but not
    towards the current limit, so they cannot block the probe of a half-open circuit breaker.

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
        self._baseline_s = inf

    @property
    def share(self) -> int:
        """This executor's share of the limit; at least one."""
        return self.value // self.executors or 1

    @property
    def is_at_maximum(self) -> bool:
        return self.in_flight >= (self._maximum // self.executors or 1)

    def has_capacity(self) -> bool:
        if self._stale and self.is_at_maximum:
            return False
        return self.in_flight - self._stale < self.share

    def acquire(self) -> int:
        """Count a call as in flight. Return the generation to pass to `release`."""
        if not self.in_flight:
            self._baseline_s = inf
        self.in_flight += 1
        return self.generation

    def bypass(self) -> int:
        """Like `acquire`, for a call that bypasses the circuit breaker."""
        self.in_flight += 1
        self._stale += 1
        return BYPASS

    def release(self, generation: int) -> bool:
        """Count a call as finished. Return False if it is stale: its result must then be ignored."""
        self.in_flight -= 1
        if generation != self.generation:
            self._stale -= 1
        return generation == self.generation

    def adapt(self, latency_s: float, timeout_s: float) -> None:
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


class CircuitBreaker:
    """Tracks call results, and feeds them to the concurrency limit of the same address or route."""

    def __init__(
        self, now: Callable[[], float], jitter: Callable[[], float], limit: ConcurrencyLimit
    ) -> None:
        """`now` returns monotonic seconds, and `jitter` a random number in [0, 1)."""
        self._now, self._jitter = now, jitter
        self._limit = limit
        self.has_opened = False
        """Whether the breaker was ever open. If not, callers can skip reading the clock."""
        self._failures = 0
        self._open_until = 0.0
        self._next_backoff_s = INITIAL_BACKOFF_S
        self._reason = ""
        """The error that last opened the breaker; empty while it is closed."""

    def open_for_s(self) -> float:
        """Return how much longer the breaker stays open; 0 if it is closed or half-open."""
        return max(0.0, self._open_until - self._now())

    @property
    def is_closed(self) -> bool:
        return not self._reason

    def record_success(self, latency_s: float, timeout_s: float) -> None:
        """Record a valid response, which may also be a refusal."""
        self._failures = 0
        self._reason = ""
        self._next_backoff_s = INITIAL_BACKOFF_S
        self._limit.adapt(latency_s, timeout_s)

    def record_failure(self, reason: str) -> None:
        self._failures += 1
        was_probe = self._limit.value == 1
        if self._failures >= FAILURE_THRESHOLD or was_probe:
            self._open(reason, self._next_backoff_s * (1 - self._jitter() / 2))
            self._next_backoff_s = min(2 * self._next_backoff_s, BACKOFF_S_MAX)

    def end_backoff(self) -> None:
        """Let an open breaker become half-open now."""
        self._open_until = min(self._open_until, self._now())

    def _open(self, reason: str, backoff_s: float) -> None:
        self.has_opened = True
        self._open_until = self._now() + backoff_s
        self._reason = reason
        self._limit.restart()
