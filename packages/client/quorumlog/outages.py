"""The circuit breakers of a worker or a relay: a service that is down gets probes, and not a retry per call.

They follow the coordinator's rule (`_protocol/circuit_breaker.py`), with four additions. These keep calls
that fail for their own data from holding up others:

* Only retries are held. A first attempt always passes, and its success closes the breaker.
* The failures that open a breaker must come from different calls.
* While the service responds with an error such as 500, only calls with `ERRORS_MIN` failures are held.
* The probe is the call that has failed least often, and the newest of those.
"""

import time
from collections.abc import Callable, Hashable
from enum import Enum, auto
from functools import lru_cache, partial
from typing import Final, NamedTuple

from ._protocol.answers import UNCLEAR
from ._protocol.backoff import backoff_s
from ._protocol.circuit_breaker import INITIAL_LIMIT, CircuitBreaker, ConcurrencyLimit, without_ids
from ._protocol.unavailability import UNAVAILABLE_STATUSES

ERRORS_MIN: Final = 6
RETRIES_MAX: Final = 32
"""The highest limit on a route's concurrent retries."""
ROUTES_MAX: Final = 4_096
"""The most failing routes to track. The oldest is forgotten."""


class Health(Enum):
    """What the result of a call says about its service."""

    UP = auto()
    FAILING = auto()
    """It responded with an error, which may be due to the call's data."""
    DOWN = auto()


def health_of(status: int, verdict: str) -> Health:
    """Classify an HTTP response by its status and its `Reply.verdict`."""
    if verdict in ("SUCCESS", "FAILURE", "ONGOING", UNCLEAR):
        return Health.UP
    return Health.DOWN if status in UNAVAILABLE_STATUSES else Health.FAILING


class Permit(NamedTuple):
    """A retry that is in flight."""

    generation: int
    began_s: float


class Route:
    """The circuit breaker of URLs that differ only in their ids and queries."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.limit = ConcurrencyLimit(INITIAL_LIMIT, RETRIES_MAX)
        self.breaker = CircuitBreaker(now, partial(backoff_s, 0, first_s=1, max_s=1, jitter=1), self.limit)
        self._is_down = False
        self._failed: set[Hashable] = set()
        """The calls that have failed since the last success, until they open the breaker."""

    def needs_probe(self, failures: int) -> bool:
        """Return whether a call that has failed this often may start only as a probe."""
        return not self.breaker.is_closed and (self._is_down or failures >= ERRORS_MIN)

    def holds(self, failures: int) -> bool:
        """Return whether such a call must wait, since no probe may start now."""
        return self.needs_probe(failures) and bool(self.breaker.open_for_s() or not self.limit.has_capacity())

    def acquire(self) -> Permit:
        return Permit(self.limit.acquire(), self._now())

    def release(self, permit: Permit, health: Health | None, call: Hashable, timeout_s: float) -> None:
        """Record the result of a retry, or None if it has none. A `call` of None counts as a new one."""
        is_current = self.limit.release(permit.generation)
        if health is Health.UP:
            self.record_success(self._now() - permit.began_s, timeout_s)
        elif health and is_current and not (self.breaker.is_closed and call in self._failed):
            if call is not None and self.breaker.is_closed:
                self._failed.add(call)
            self._is_down = health is Health.DOWN
            self.breaker.record_failure(health.name)

    def record_success(self, latency_s: float = 0.0, timeout_s: float = 0.0) -> None:
        self._failed.clear()
        self.breaker.record_success(latency_s, timeout_s)
        self.limit.value = max(self.limit.value, 2)  # at 1, the next failure would count as that of a probe
        self.breaker.end_backoff()


class Routes[Kind: Route]:
    """The routes on which calls have failed."""

    def __init__(
        self, kind: Callable[[Callable[[], float]], Kind], now: Callable[[], float] | None = None
    ) -> None:
        self._new = partial(kind, now or time.monotonic)
        self._routes: dict[str, Kind] = {}

    def find(self, url: str) -> Kind | None:
        return self._routes.get(_route_name(url)) if self._routes else None

    def get(self, url: str) -> Kind:
        if (route := self.find(url)) is None:
            route = self._routes[_route_name(url)] = self._new()
            if len(self._routes) > ROUTES_MAX:
                del self._routes[next(iter(self._routes))]
        return route


@lru_cache(ROUTES_MAX)
def _route_name(url: str) -> str:
    scheme, _, rest = url.partition("?")[0].partition("://")
    return f"{scheme}://{without_ids(rest)}"
