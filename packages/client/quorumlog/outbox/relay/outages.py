"""Holds back a relay's retries while their destination is down (`quorumlog.outages`).

A held message stays in the table, and is neither claimed nor written. The scanner finds it again.
"""

from collections.abc import Sequence

from ...outages import Health, Permit, Route, Routes
from ..results import AttemptResult, ResultKind
from ..table import WAITING, Message
from .fairness import Candidate


class Outages:
    """The circuit breakers of one relay, and the retries that it has in flight."""

    def __init__(self) -> None:
        self._routes = Routes(Route)
        self._permits: dict[int, tuple[Route, Permit]] = {}

    def holds(self, url: str, failures: int) -> bool:
        """Return whether a message must wait. `failures` is 0 for one that is never held."""
        route = self._routes.find(url) if failures else None
        return route is not None and route.holds(failures)

    def needs_probe(self, candidate: Candidate) -> bool:
        route = self._routes.find(candidate.url) if candidate.failures else None
        return route is not None and route.needs_probe(candidate.failures)

    def admit(self, candidate: Candidate) -> bool:
        """Return whether a candidate may be attempted. If so, call `finish` or `release` afterwards."""
        if self.holds(candidate.url, candidate.failures):
            return False
        if candidate.failures:
            self.begin_retry(candidate.number, candidate.url)
        return True

    def begin_retry(self, number: int, url: str) -> None:
        route = self._routes.get(url)
        self._permits[number] = route, route.acquire()

    def release(self, number: int, health: Health | None = None, *, is_new_call: bool = False) -> None:
        if number in self._permits:
            route, permit = self._permits.pop(number)
            route.release(permit, health, None if is_new_call else number, 0.0)

    def finish(self, message: Message, url: str, results: Sequence[AttemptResult]) -> bool:
        """Record the results of a delivery to a row's `url`. Return whether they have closed its breaker."""
        route = self._routes.find(url)
        if route is None or message.state != WAITING:  # a check-back or a reversal calls another URL
            self.release(message.number)
            return False
        was_open, health = not route.breaker.is_closed, _health(results[0])
        if health is Health.UP:
            route.record_success()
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
