"""The circuit breakers of a worker or a relay: a service that is down gets probes, and not a retry per call.

They follow the coordinator's rules (`_protocol/circuit_breaker.py` and `turns.py` there), with three
additions. These keep calls that fail for their own data from holding up others:

* Only retries are held. A first attempt always passes, and its success closes the breaker.
* The failures that open a breaker must come from different calls.
* While the service responds with an error such as 500, only calls with `ERRORS_MIN` failures are held.
"""

import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from enum import Enum, auto
from functools import lru_cache, partial
from math import inf
from typing import Any, Final, NamedTuple

from ._protocol.answers import UNCLEAR
from ._protocol.backoff import backoff_s
from ._protocol.circuit_breaker import INITIAL_LIMIT, CircuitBreaker, ConcurrencyLimit, without_ids
from ._protocol.turns import Turns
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

    url: str
    generation: int
    began_s: float
    is_probe: bool = False


class Route[Call: Hashable]:
    """The circuit breaker of URLs that differ only in their ids and queries, and its waiting retries."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.limit = ConcurrencyLimit(INITIAL_LIMIT, RETRIES_MAX)
        self.breaker = CircuitBreaker(now, partial(backoff_s, 0, first_s=1, max_s=1, jitter=1), self.limit)
        self.turns = Turns[Call](now)
        self._with_few_failures = OrderedDict[Call, None]()
        """The waiting calls with fewer than `ERRORS_MIN` failures."""
        self._is_down = False
        self._failed: set[Hashable] = set()
        """The calls that have failed since the last success, until they open the breaker."""

    def needs_probe(self, failures: int) -> bool:
        """Return whether the breaker holds a call that has failed this often."""
        return not self.breaker.is_closed and (self._is_down or failures >= ERRORS_MIN)

    def join(self, call: Call, url: str, due_s: float, failures: int) -> None:
        """Let a call wait until `take` returns it."""
        self.turns.join(call, url, due_s, is_new=failures <= 1)
        if failures < ERRORS_MIN:
            self._with_few_failures[call] = None
        else:
            self._with_few_failures.pop(call, None)

    def leave(self, call: Call) -> None:
        self.turns.leave(call)
        self._with_few_failures.pop(call, None)

    def take(self) -> tuple[Call, Permit] | None:
        """Return a waiting call that may start now, with its permit."""
        has_capacity = bool(self.turns) and self.limit.has_capacity()
        if has_capacity and self.breaker.is_closed:
            return self._start(self.turns.choose_next(), self.limit.acquire())
        if has_capacity and self._has_held_calls and not self.breaker.open_for_s():
            return self._start(self.turns.choose_probe(), self.limit.acquire(), is_probe=True)
        if not self.overdue_in_s():
            return self._start(self.turns.choose_overdue(), self.limit.bypass())
        if has_capacity and self._with_few_failures and not self._is_down:
            return self._start(next(iter(self._with_few_failures)), self.limit.acquire())
        return None

    def overdue_in_s(self) -> float:
        """Return how long it takes until a call may bypass the breaker, unless a result comes first."""
        return inf if self.breaker.is_closed or self.limit.is_at_maximum else self.turns.overdue_in_s()

    @property
    def _has_held_calls(self) -> bool:
        return len(self.turns) > (0 if self._is_down else len(self._with_few_failures))

    def _start(self, call: Call, generation: int, *, is_probe: bool = False) -> tuple[Call, Permit]:
        permit = Permit(self.turns.url_of(call), generation, self._now(), is_probe)
        self.leave(call)
        return call, permit

    def acquire(self, url: str) -> Permit:
        """Return the permit for a retry that need not wait."""
        return Permit(url, self.limit.acquire(), self._now())

    def release(self, permit: Permit, health: Health | None, call: Hashable, timeout_s: float) -> None:
        """Record the result of a retry, or None if it has none. A `call` of None counts as a new one."""
        is_current, is_closed = self.limit.release(permit.generation), self.breaker.is_closed
        if health is Health.UP:
            self.record_success(permit.url, self._now() - permit.began_s, timeout_s)
        elif health:
            self.turns.record_failure(permit.url)
            if is_current and not (is_closed and call in self._failed):
                if call is not None and is_closed:
                    self._failed.add(call)
                # The failures of calls that are not held must not postpone the probes of those that are.
                if is_closed or permit.is_probe or not self._has_held_calls:
                    self.breaker.record_failure(health.name)
                self._is_down = health is Health.DOWN

    def record_success(self, url: str, latency_s: float = 0.0, timeout_s: float = 0.0) -> None:
        self._failed.clear()
        self.turns.record_success(url, ends_outage=not self.breaker.is_closed)
        self.breaker.record_success(latency_s, timeout_s)
        self.limit.value = max(self.limit.value, 2)  # at 1, the next failure would count as that of a probe
        self.breaker.end_backoff()


class Routes[Kind: Route[Any]]:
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
