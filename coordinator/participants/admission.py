"""Admission control for calls to participants: a slow or failing participant must not delay the others.

A call needs a slot at three levels: this process, the address, and the route (`target.py`). Every address and
every route has a circuit breaker and a concurrency limit (`quorumlog._protocol.circuit_breaker`).
A failure to connect counts against the address. A timeout or a bad response counts against the route.

The levels act as bulkheads, so that a slow route or address leaves capacity for the others. A route may start
a call only while its calls in flight are fewer than the free slots of its address. The same rule applies
between an address and this process. The caller owns a slot until it calls `Slot.release`.

A transaction that gets no slot joins the wait queue of the route, which holds only ids, not tasks or
payloads. When the transaction is dequeued, a slot is reserved for it and `on_dequeue` is called, after which
it calls `admit` again. It can also leave the queue by calling `admit` with other URLs, or with none.

A queue is served in order of arrival. Once a breaker has blocked it, `quorumlog._protocol.turns` chooses
instead, until the queue is empty.

When a breaker closes, its backlog drains only as fast as this process can keep up (`Throttle`). Each new
arrival lets one more transaction bypass the throttle, so the queue shrinks even if the process is busy.

Other executors call the same participants, and report their state twice a second (`receive_reports`). The
executors that call an address share its limits equally, and each respects the others' open breakers.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Final

from coordinator.participants.connections import calls_max
from coordinator.participants.protocol import Answer
from coordinator.participants.reported_breaker import FAILURE_EXPIRY_S, Clocks, ReportedBreaker
from coordinator.participants.reports import Participant
from coordinator.participants.target import address_and_route, address_of
from coordinator.transaction import Result
from quorumlog._protocol.circuit_breaker import BYPASS, INITIAL_LIMIT, ConcurrencyLimit
from quorumlog._protocol.turns import OVERDUE_INTERVAL_S, TIMER_S_MIN, Turns

THROTTLE_INTERVAL_S: Final = 0.01
LOOP_LAG_S_MAX: Final = 0.0003
"""If one iteration of the event loop takes longer than this, the loop counts as saturated."""

CONCURRENT_CALLS_MAX: Final = 64
"""The most calls in flight to one address. A single route gets at most half of them."""

LONG_QUEUE: Final = 500
"""With more queued transactions than this, a new one should not expect a slot soon."""

ROUTES_MAX: Final = 4096
"""The most routes to track. The least recently used idle route is evicted."""
QUEUES_SERVED_MAX: Final = 16
"""When a slot is released, at most this many queues of other routes are checked, to bound the work."""

_VALID_RESPONSES: Final = (Result.DONE, Result.REFUSED, Result.ONGOING)
_FAILURES: Final = (Result.TIMEOUT, Result.UNREACHABLE, Result.BAD_ANSWER)


class Throttle:
    """Grants a number of permits per interval, adjusted by additive increase and multiplicative decrease:
    one more while the event loop keeps up, half as many when it lags, and never fewer than one.

    When a participant recovers, hundreds of transactions may be in its wait queue. If each resumed as soon as
    the participant had a slot for it, they would take the CPU away from all other transactions.
    """

    def __init__(self, now: Callable[[], float], on_refill: Callable[[], None]) -> None:
        """`on_refill` is called at the start of an interval if a permit was requested in the previous
        interval."""
        self._now = now
        self._on_refill = on_refill
        self._limit = self._left = 1
        self._has_demand = False
        self._is_running = False

    def take(self) -> bool:
        """Take a permit. Return False if this interval has none left."""
        self._has_demand = True
        if not self._is_running:
            self._is_running = True
            self._limit = self._left = 1
            self._schedule_refill()
        self._left -= 1
        return self._left >= 0

    def _schedule_refill(self) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(THROTTLE_INTERVAL_S, lambda: loop.call_soon(self._refill, self._now()))

    def _refill(self, scheduled_s: float) -> None:
        self._is_running = self._has_demand
        if not self._has_demand:
            return
        keeps_up = self._now() - scheduled_s <= LOOP_LAG_S_MAX
        self._limit = self._left = self._limit + 1 if keeps_up else max(1, self._limit // 2)
        self._has_demand = False
        self._schedule_refill()
        self._on_refill()


class _Address:
    def __init__(self, clocks: Clocks) -> None:
        self.limit = ConcurrencyLimit(CONCURRENT_CALLS_MAX, CONCURRENT_CALLS_MAX)
        self.breaker = ReportedBreaker(clocks, self.limit)
        self.routes: dict[str, _Route] = {}
        self.failures = self.failed_unix_ms = self.answered_unix_ms = 0
        """Of the calls to all routes: the consecutive failures, and the last failure and valid response."""
        self._unix_ms = clocks.unix_ms

    def record_call(self, has_failed: bool) -> None:
        if has_failed:
            self.failures, self.failed_unix_ms = self.failures + 1, self._unix_ms()
        else:
            self.failures, self.answered_unix_ms = 0, self._unix_ms()


class _Route:
    def __init__(self, name: str, address: _Address, clocks: Clocks) -> None:
        self.name = name
        self.address = address
        self.limit = ConcurrencyLimit(INITIAL_LIMIT, CONCURRENT_CALLS_MAX // 2)
        self.breaker = ReportedBreaker(clocks, self.limit)
        self.queue: dict[str, str] = {}
        """The waiting transactions, in order of arrival, with the URL that each waits for."""
        self.turns = Turns[str](clocks.now)
        """The same transactions while `has_backlog`, and otherwise empty."""
        self.decisions: dict[str, None] = {}
        """The queued transactions that have priority (`are_decisions` in `Admission.admit`)."""
        self.has_probed_decision = False
        self.reserved: dict[str, Slot] = {}
        """Slots held for dequeued transactions, until they ask again."""
        self.timer: asyncio.TimerHandle | None = None
        """Fires when an open breaker becomes half-open, or an overdue call may start."""
        self.has_backlog = False
        """Whether the queue was blocked by an open breaker, and has not been empty since."""
        self.credits = 0
        """How many transactions may bypass the throttle: one per arrival since the breaker was open."""

    @property
    def is_idle(self) -> bool:
        return not (self.limit.in_flight or self.queue)

    @property
    def is_saturated(self) -> bool:
        """Whether transactions are queued purely for lack of slots, as no breaker has ever opened."""
        return bool(self.queue) and not (self.breaker.has_opened or self.address.breaker.has_opened)

    @property
    def is_down(self) -> bool:
        return not (self.breaker.is_closed and self.address.breaker.is_closed)

    def choose(self) -> str:
        """Return the transaction that gets the next slot, or makes the next probe."""
        if not self.has_backlog:
            return next(iter(self.decisions or self.queue))
        decision = next(iter(self.decisions), None) if len(self.decisions) < len(self.queue) else None
        if not self.is_down:
            return self.turns.choose_next(decision)
        # Decisions get only every second probe, since their own URL may be the one that is down.
        self.has_probed_decision = decision is not None and not self.has_probed_decision
        return decision if decision and self.has_probed_decision else self.turns.choose_probe()

    def remove(self, gid: str) -> None:
        self.queue.pop(gid, None)
        self.decisions.pop(gid, None)
        if self.has_backlog:
            self.turns.leave(gid)

    def open_for_s(self) -> float:
        """Return how much longer the breaker of the route or of its address stays open."""
        breaker, address_breaker = self.breaker, self.address.breaker
        if not (breaker.has_opened or address_breaker.has_opened):
            return 0.0
        return max(breaker.open_for_s(), address_breaker.open_for_s())


class Slot:
    """A permit for one call, held until `release`."""

    __slots__ = ("_generations", "_owner", "_route", "url")

    def __init__(self, owner: Admission, route: _Route, url: str, is_overdue: bool) -> None:
        self._owner: Admission | None = owner
        self._route = route
        self.url = url
        if is_overdue:
            self._generations = (route.address.limit.bypass(), route.limit.bypass())
        else:
            self._generations = (route.address.limit.acquire(), route.limit.acquire())

    def release(self, answer: Answer | None = None, timeout_s: float = 0.0) -> None:
        """Return the slot, and record the call's answer and timeout. `answer` is None if the call was not
        made, or was abandoned. Releasing a slot again has no effect."""
        owner, self._owner = self._owner, None
        if owner is None:
            return
        route = self._route
        address = route.address
        counts_for_address = address.limit.release(self._generations[0])
        counts_for_route = route.limit.release(self._generations[1])
        if answer is not None:
            # An unclear response may be caused by one customer's data, which must not block other customers.
            has_failed = answer.result in _FAILURES and not answer.is_unclear
            if answer.result is not Result.FORBIDDEN:
                address.record_call(has_failed)
            if has_failed and not answer.was_sent:
                if counts_for_address:
                    address.breaker.record_failure(answer.detail)
            elif answer.result in _FAILURES or answer.result in _VALID_RESPONSES:
                if route.breaker.has_opened or address.breaker.has_opened:
                    if has_failed:
                        route.turns.record_failure(self.url)
                    else:
                        route.turns.record_success(self.url, ends_outage=route.is_down)
                    if self._generations[1] == BYPASS:
                        counts_for_address, counts_for_route = True, not has_failed
                if counts_for_address:  # it accepted the connection; latency counts against the route only
                    address.breaker.record_success(0.0, timeout_s)
                if counts_for_route and has_failed:
                    route.breaker.record_failure(answer.detail)
                elif counts_for_route:
                    route.breaker.record_success(answer.duration_ms / 1000, timeout_s)
        owner.slot_released(route)


class Admission:
    """Hands out the slots of all participants, and queues the transactions that get none."""

    def __init__(
        self,
        *,
        now: Callable[[], float] = time.monotonic,
        unix_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        jitter: Callable[[], float] = random.random,
        slots: int | None = None,
    ) -> None:
        """`now` returns seconds, and `jitter` a number in [0, 1). `slots` limits this process's calls in
        flight, and defaults to the size of its connection pool."""
        self._clocks = Clocks(now, unix_ms, jitter)
        self._free = calls_max() if slots is None else slots
        self._addresses: dict[str, _Address] = {}
        self._routes: dict[str, _Route] = {}
        """The routes, least recently used first."""
        self._queued_at: dict[str, dict[_Route, float | None]] = {}
        """For each transaction, the routes where it is queued or has a reserved slot. Behind a backlog, each
        has the time since which the transaction has had a call waiting there."""
        self._starved: dict[_Route, None] = {}
        """Routes whose queue waits for slots that calls to other routes hold."""
        self._throttled: dict[_Route, None] = {}
        """Routes whose queue waits for the next interval of the throttle."""
        self._throttle = Throttle(now, self._serve_throttled)
        self.on_dequeue: Callable[[str], None] = lambda gid: None
        """Called with the id of a transaction when a slot is reserved for it. It must then call `admit`."""

    def admit(
        self,
        gid: str,
        urls: Sequence[str],
        *,
        are_decisions: bool = False,
        late_s: Mapping[str, float] | None = None,
    ) -> list[Slot | None]:
        """Return a slot for each call that may start now, and None for the others. The transaction is queued
        for those others, and leaves every other queue.

        `are_decisions` marks commit or rollback calls, which release resources such as locks at the
        participant. They are dequeued first, because other calls may fail until those resources are free.

        The transaction waits with the first of its calls for each route, so list the oldest first. `late_s`
        has the URLs of retries, with the time since each became due.
        """
        previous = self._queued_at.pop(gid, {})
        waits: dict[_Route, str] = {}
        slots: list[Slot | None] = []
        for url in urls:
            route = self._route(url)
            slot = None if route in waits else self._try_acquire(gid, route, url)
            if slot is None:
                waits.setdefault(route, url)
            slots.append(slot)
        if waits:
            self._queued_at[gid] = {route: previous.get(route) for route in waits}
        for route, url in waits.items():
            route.credits += gid not in route.queue
            route.queue[gid] = url
            if route.has_backlog or route.is_down:
                self._join_backlog(gid, route, (late_s or {}).get(url))
            if are_decisions:
                route.decisions.setdefault(gid)
            self._serve(route)
        for route in previous:
            if route not in waits:
                self._leave(gid, route)
        return slots

    def admit_one(self, gid: str, url: str) -> Slot | None:
        """Return a slot for a single call, or queue the transaction. This is the fast path of `admit`."""
        route, queued_at = self._route(url), self._queued_at.get(gid)
        if queued_at is None:
            if route.is_saturated:
                self._queued_at[gid] = {route: None}
                route.queue[gid] = url
                return None
            if not (route.queue or route.open_for_s()) and self._has_capacity(route):
                return self._take(route, url)
        elif len(queued_at) == 1 and gid in route.reserved:
            del self._queued_at[gid]
            return route.reserved.pop(gid)
        return self.admit(gid, [url])[0]

    def inherit(self, participants: Iterable[Participant]) -> None:
        """Adopt the open breakers of a departed executor, unless its failures have expired."""
        recent_unix_ms = self._clocks.unix_ms() - FAILURE_EXPIRY_S * 1000
        for participant in participants:
            if participant.paused_until_unix_ms > recent_unix_ms:
                route = self._route(participant.address)
                (route if route.name == participant.address else route.address).breaker.adopt(participant)
                route.address.answered_unix_ms = max(
                    route.address.answered_unix_ms, participant.answered_unix_ms
                )

    def receive_reports(self, others: Iterable[Iterable[Participant]]) -> None:
        """Apply the latest report of each other executor: divide the limits, and follow their breakers."""
        callers: Counter[str] = Counter()
        failing: dict[str, Participant] = {}
        recovered: Counter[str] = Counter()
        for entries in others:
            recovered |= Counter({each.address: each.recovered_unix_ms for each in entries})  # the latest
            callers.update(each.address for each in entries if each.is_in_use)
            failing.update((each.address, each) for each in entries if each.failing_since_unix_ms)
        for name in failing:
            self._route(name)
        for name, address in self._addresses.items():
            executors = 1 + callers[name]
            has_more_capacity, address.limit.executors = executors < address.limit.executors, executors
            has_closed = address.breaker.receive_report(failing.get(name), recovered[name])
            for route in address.routes.values():
                route.limit.executors = executors
                is_freed = route.breaker.receive_report(failing.get(route.name), recovered[route.name])
                if is_freed or has_closed or has_more_capacity:
                    self._serve(route)

    def clear_queues(self) -> list[str]:
        """Empty all wait queues, and release reserved slots. Return the transactions that were waiting."""
        left = list(self._queued_at)
        for gid in left:
            self.admit(gid, ())
        return left

    def __contains__(self, gid: str) -> bool:
        return gid in self._queued_at

    @property
    def waiting(self) -> int:
        """The number of transactions that are queued, or have a reserved slot."""
        return len(self._queued_at)

    def breaker_open_for_s(self, url: str) -> float:
        """Return how much longer an open circuit breaker blocks calls to `url`; 0 if none does."""
        return self._route(url).open_for_s()

    def end_backoff(self, url: str) -> None:
        """Make the open circuit breakers for `url` half-open now, because an operator asked for a retry."""
        route = self._route(url)
        route.breaker.end_backoff()
        route.address.breaker.end_backoff()
        self._serve(route)

    def participants(self) -> Iterator[Participant]:
        """Yield the state of each address, and of each route that is failing, has just recovered or has a
        queue."""
        for name, address in self._addresses.items():
            own = address.breaker.describe(name, sum(len(route.queue) for route in address.routes.values()))
            failures, answered = max(own.failures, address.failures), address.answered_unix_ms
            yield replace(
                own, failures=failures, answered_unix_ms=answered, failed_unix_ms=address.failed_unix_ms
            )
            for route in address.routes.values():
                if route.queue or route.breaker.is_failing or route.breaker.has_just_recovered:
                    yield replace(
                        route.breaker.describe(route.name, len(route.queue)), answered_unix_ms=answered
                    )

    def slot_released(self, route: _Route) -> None:
        """Pass a released slot on to a queued transaction. Called by `Slot.release`."""
        self._free += 1
        self._serve(route)
        if self._starved:
            self._serve_starved()

    def _route(self, url: str) -> _Route:
        address_name, name = address_and_route(url)
        route = self._routes.pop(name, None)
        if route is None:
            address = self._addresses.get(address_name)
            if address is None:
                address = self._addresses[address_name] = _Address(self._clocks)
            route = address.routes[name] = _Route(name, address, self._clocks)
        self._routes[name] = route
        if len(self._routes) > ROUTES_MAX:
            self._evict(next((each for each in self._routes.values() if each.is_idle), route))
        return route

    def _evict(self, route: _Route) -> None:
        del self._routes[route.name], route.address.routes[route.name]
        if not route.address.routes:
            del self._addresses[address_of(route.name)]

    def _try_acquire(self, gid: str, route: _Route, url: str) -> Slot | None:
        """Return the slot reserved for this transaction, or a free one if no other transaction is queued."""
        if slot := route.reserved.pop(gid, None):
            slot.url = url
            return slot
        others = route.queue and len(route.queue) - (gid in route.queue)
        if others or route.open_for_s() or not self._has_capacity(route):
            return None
        return self._take(route, url)

    def _take(self, route: _Route, url: str, is_overdue: bool = False) -> Slot:
        self._free -= 1
        return Slot(self, route, url, is_overdue)

    def _begin_backlog(self, route: _Route) -> None:
        route.has_backlog = True
        for gid, url in route.queue.items():
            route.turns.join(gid, url, self._clocks.now(), is_new=False)

    def _join_backlog(self, gid: str, route: _Route, late_s: float | None) -> None:
        """Let a queued transaction wait for its turn. `late_s` is None unless its call is a retry."""
        if not route.has_backlog:
            self._begin_backlog(route)
        now_s, since_s = self._clocks.now(), self._queued_at[gid][route]
        since_s = self._queued_at[gid][route] = now_s if since_s is None else since_s
        due_s = since_s if late_s is None else now_s - late_s
        url = route.queue[gid]
        # The first attempts for one URL keep their order of arrival.
        route.turns.join(gid, url, due_s, is_new=late_s is None and not route.turns.has_url(url))

    def _leave(self, gid: str, route: _Route) -> None:
        route.remove(gid)
        if slot := route.reserved.pop(gid, None):
            slot.release()

    def _has_capacity(self, route: _Route) -> bool:
        return (
            route.limit.has_capacity()
            and route.address.limit.has_capacity()
            and not self._is_at_bulkhead(route)
        )

    def _is_at_bulkhead(self, route: _Route) -> bool:
        """Return whether another call would take a slot that must stay free for other routes or addresses."""
        at_address = route.address.limit.in_flight
        return route.limit.in_flight >= CONCURRENT_CALLS_MAX - at_address or at_address >= self._free

    def _serve(self, route: _Route) -> None:
        """Dequeue transactions while there are slots for them."""
        while route.queue:
            if open_s := route.open_for_s():
                route.credits = 0
                self._serve_overdue(route, open_s)
                return
            if not self._has_capacity(route):
                if self._is_at_bulkhead(route) or not route.address.limit.has_capacity():
                    self._starved[route] = None
                if route.has_backlog and route.is_down:  # the probe may hang
                    self._serve_overdue(route, inf)
                return
            if route.credits:
                route.credits -= 1
            elif route.has_backlog and not self._throttle.take():
                self._throttled[route] = None
                return
            self._dequeue(route.choose(), route)
        route.has_backlog, route.credits = False, 0

    def _serve_overdue(self, route: _Route, open_s: float) -> None:
        """Let an overdue call bypass the breaker, which stays open for `open_s`, and set the timer."""
        if not route.has_backlog:
            self._begin_backlog(route)
        is_full = (
            route.limit.is_at_maximum or route.address.limit.is_at_maximum or self._is_at_bulkhead(route)
        )
        if not (is_full or route.turns.overdue_in_s()):
            self._dequeue(route.turns.choose_overdue(), route, is_overdue=True)
        if route.timer is not None:
            route.timer.cancel()
        if (pause_s := min(open_s, route.turns.overdue_in_s() or OVERDUE_INTERVAL_S)) < inf:
            route.timer = asyncio.get_running_loop().call_later(max(pause_s, TIMER_S_MIN), self._serve, route)

    def _dequeue(self, gid: str, route: _Route, *, is_overdue: bool = False) -> None:
        route.reserved[gid] = self._take(route, route.queue[gid], is_overdue)
        route.remove(gid)
        self.on_dequeue(gid)

    def _serve_starved(self) -> None:
        for _ in range(min(len(self._starved), QUEUES_SERVED_MAX)):
            route = next(iter(self._starved))
            del self._starved[route]
            self._serve(route)

    def _serve_throttled(self) -> None:
        routes = [*self._throttled]
        self._throttled.clear()
        for route in routes[1:] + routes[:1]:  # round-robin
            self._serve(route)
