"""Holds back a relay's retries while their destination is down (`quorumlog.outages`).

A held message stays in the table, and is neither claimed nor written. Only its number waits in memory. When
that gets a permit, the scanner reads the row again, since another relay may have sent it. If a consumer keeps
the order of its partitions, a partition waits in place of its most overdue retry.
"""

import time
from collections.abc import Sequence
from math import inf
from typing import Final

from ...outages import Health, Permit, Route, Routes
from ..results import AttemptResult, ResultKind
from ..table import WAITING, Message, now_ms
from .fairness import Candidate

WAITING_MAX: Final = 2_000
"""The most messages of one route that wait in memory. Beyond it, those whose turn is far away are forgotten
until the scanner finds them again."""

type Waiter = int | str
"""The number of a message, or the name of a partition."""


class Outages:
    """The circuit breakers of one relay, the retries that wait for them, and those that it has in flight."""

    def __init__(self) -> None:
        self._routes = Routes(Route[Waiter])
        self._with_waiters: dict[Route[Waiter], None] = {}
        self._granted: dict[Waiter, tuple[Route[Waiter], Permit]] = {}
        """The permits of waiters whose turn has come, until their attempt begins."""
        self._in_flight: dict[int, tuple[Route[Waiter], Permit]] = {}

    def has_turn(self, waiter: Waiter, url: str, due_unix_ms: int, failures: int) -> bool:
        """Return whether a due message may be attempted, or else let it wait. `failures` is 0 for one that is
        never held."""
        route = self._routes.find(url) if failures else None
        if route is None or waiter in self._granted:
            return True
        # After an outage, a retry must not overtake the backlog.
        if not (route.needs_probe(failures) or (route.breaker.is_closed and route.turns)):
            route.leave(waiter)
            return True
        due_s = (time.monotonic() - (now_ms() - due_unix_ms) / 1000) // 1  # whole, so that each scan agrees
        route.join(waiter, url, due_s, failures)
        self._with_waiters[route] = None
        if len(route.turns) > WAITING_MAX:
            for surplus in route.turns.surplus(WAITING_MAX // 4):
                route.leave(surplus)
        return False

    def grant_turns(self) -> bool:
        """Give permits to the waiters whose turn has come. Return whether that has emptied the backlog of a
        route that works, of which the table may have more."""
        for route in self._with_waiters:
            self._granted |= {waiter: (route, permit) for waiter, permit in iter(route.take, None)}
        emptied = [route for route in self._with_waiters if not route.turns]
        for route in emptied:
            del self._with_waiters[route]
        return any(route.breaker.is_closed for route in emptied)

    def granted[Kind: Waiter](self, kind: type[Kind]) -> list[Kind]:
        """Return the numbers or partitions that have a permit. Each needs `begin_retry` or `pass_turn`."""
        return [waiter for waiter in self._granted if isinstance(waiter, kind)]

    def pass_turn(self, waiter: Waiter) -> None:
        """Take back the permit of a waiter that has nothing to retry, if it has one."""
        if waiter in self._granted:
            route, permit = self._granted.pop(waiter)
            route.release(permit, None, None, inf)

    def pause_s(self) -> float:
        """Return the time until the next overdue message may start."""
        return min((route.overdue_in_s() for route in self._with_waiters), default=inf)

    def admit(self, candidate: Candidate) -> bool:
        """Return whether a candidate may be attempted. If so, call `finish` or `release` afterwards."""
        number, url = candidate.number, candidate.url
        if not candidate.failures:
            return True
        if may_start := self.has_turn(number, url, candidate.due_unix_ms, candidate.failures):
            self.begin_retry(number, number, url)
        return may_start

    def begin_retry(self, waiter: Waiter, number: int, url: str) -> None:
        if waiter in self._granted:
            self._in_flight[number] = self._granted.pop(waiter)
        else:
            route = self._routes.get(url)
            self._in_flight[number] = route, route.acquire(url)

    def release(self, number: int, health: Health | None = None, *, is_new_call: bool = False) -> None:
        if number in self._in_flight:
            route, permit = self._in_flight.pop(number)
            route.release(
                permit, health, None if is_new_call else number, inf
            )  # `fairness.py` limits the load

    def finish(self, message: Message, url: str, results: Sequence[AttemptResult]) -> bool:
        """Record the results of a delivery to a row's `url`. Return whether they have closed its breaker."""
        route = self._routes.find(url)
        if route is None or message.state != WAITING:  # a check-back or a reversal calls another URL
            self.release(message.number)
            return False
        was_open, health = not route.breaker.is_closed, _health(results[0])
        if health is Health.UP and message.number not in self._in_flight:
            route.record_success(url)
        # A deferred message has no growing backoff of its own, so even a single one may open the breaker.
        self.release(message.number, health, is_new_call=results[0].kind is ResultKind.DEFERRED)
        return was_open and route.breaker.is_closed


def _health(result: AttemptResult) -> Health | None:
    if result.kind in (ResultKind.SUCCEEDED, ResultKind.REFUSED, ResultKind.ONGOING):
        return Health.UP
    if result.is_down or not result.was_sent:
        return Health.DOWN
    if result.kind is ResultKind.DEFERRED:
        return None if result.is_outage else Health.UP  # the former waits for a thread of the consumer
    return Health.FAILING
