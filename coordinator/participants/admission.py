"""Decides when participants are called: none holds up another, and whoever fails is left alone for a while.

A call needs a slot. Slots can be used up in three places: in this process, at the *address* (scheme, host and
port), or on the *route* (the path there). What fails gets a pause: the address if it cannot be reached, the
route if it answers wrongly or not in time. After a pause a single call tries it. If that fails, the next
pause is longer; with each answer, one call more may run at a time.

A route has at most as many calls under way as its address has free slots, and an address at most as many as
this process has free ones. So whoever is slow leaves room for others. After a pause, the line goes on only as
fast as this process keeps up (`coordinator.participants.pace`). But each newcomer lets one more go on. So the
line gets shorter, however busy this process is.

A transaction whose call gets no slot waits in the line of that route. Admission remembers only its id: no
task and no payload waits. When its turn comes, `call_up` is called, and the transaction asks again.

Other executors call the same participants. Twice a second they tell what they see (`hear`): each gets its
share of the slots, and respects the pauses of the others.

    a slot            belongs to whoever asked for it, until `Slot.release`
    a place in line   belongs to a transaction. It ends when the transaction is called up, or when it asks
                      `admit` for other calls or for none
"""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from coordinator.participants.connections import calls_max
from coordinator.participants.pace import Pace
from coordinator.participants.protocol import Answer
from coordinator.participants.target import host_and_port, parse_url
from coordinator.transaction import Result

CONCURRENT_CALLS_MAX: Final = 64
"""For each address."""
FIRST_CALLS: Final = 8
"""How many calls at a time a new route gets. Small services have four or eight workers, and more calls would
only wait there until they time out."""

FAILURES_BEFORE_PAUSE: Final = 5
FIRST_PAUSE_S: Final = 1.0
PAUSE_S_MAX: Final = 30.0
FORGOTTEN_S: Final = 360.0
"""When nobody has called a failing participant for this long after its pause, nobody needs it any more. A
transaction waits for up to 5 minutes before it repeats a failed call."""

LONG_LINE: Final = 500
"""If more transactions wait, the next one should not expect its turn soon."""

ROUTES_MAX: Final = 4096
"""The number of routes to remember: those that were called last."""
SERVED_AT_ONCE: Final = 16
"""How many lines get a look when a slot becomes free that their own route does not need."""

_ANSWERS: Final = (Result.DONE, Result.REFUSED, Result.ONGOING)
_FAILURES: Final = (Result.TIMEOUT, Result.UNREACHABLE, Result.BAD_ANSWER)
_ID: Final = re.compile(r"(?<=/)([0-9]+|(?=[^/]*[0-9][^/]*[0-9])[^/]{8,})(?=/|$)")
"""A part of a path that looks like an id: a number, or a longer text with two digits or more."""


@dataclass(frozen=True, slots=True)
class Participant:
    """The state of the calls to an address, or to a route that fails or has a line."""

    address: str
    """An address such as http://pay.example:80, followed by the path if it is a route."""
    is_open: bool
    """Whether it gets calls. If not, it has a pause after failures."""
    running: int
    limit: int
    """The limit of concurrent calls."""
    failures: int
    """Failures in a row."""
    waiting: int = 0
    """Transactions that wait for a slot."""
    reason: str = ""
    """The latest failure, if it got a pause and no call has succeeded since."""
    failing_since_unix_ms: int = 0
    """When the first of these failures was; 0 if it does not fail."""
    paused_until_unix_ms: int = 0
    """The end of its last pause, after which one call tries it; 0 if it does not fail."""


class _Clocks(NamedTuple):
    now: Callable[[], float]
    unix_ms: Callable[[], int]
    jitter: Callable[[], float]


class _Gate:
    """Limits the calls to one address or route, and pauses them after failures.

    Calls that began before a pause say nothing about the time after it. They still count towards the maximum,
    but do not take the place of the call that ends the pause.
    """

    def __init__(self, clocks: _Clocks, limit: int, limit_max: int) -> None:
        self._clocks = clocks
        self.limit = limit
        self._limit_max = limit_max
        self.running = 0
        self._outdated = 0
        """How many of these calls began before the last pause."""
        self.period = 0
        """The number of pauses so far."""
        self.failures = 0
        """Failures in a row."""
        self._failing_since_unix_ms = 0
        self._paused_until = 0.0
        self._paused_until_unix_ms = 0
        self._next_pause_s = FIRST_PAUSE_S
        self._reason = ""
        self._quickest_s = inf
        """The quickest answer since no call was under way."""
        self.sharers = 1
        """How many executors call it now."""
        self._is_hearsay = False
        """Whether only others have seen it fail."""

    def paused_for_s(self) -> float:
        return max(0.0, self._paused_until - self._clocks.now())

    def has_room(self) -> bool:
        if self._outdated and self.running >= self._share(self._limit_max):
            return False
        return self.running - self._outdated < (self.limit // self.sharers or 1)

    def _share(self, limit: int) -> int:
        return max(1, limit // self.sharers)

    @property
    def is_failing(self) -> bool:
        """Whether it got a pause, and no call has succeeded since."""
        is_known = bool(self._reason) and not self._is_hearsay
        return is_known and self._clocks.now() < self._paused_until + FORGOTTEN_S

    def describe(self, address: str, waiting: int) -> Participant:
        limit = self._share(self.limit)
        known = (address, not self.paused_for_s(), self.running, limit, self.failures, waiting)
        if not self.is_failing:
            return Participant(*known)
        return Participant(*known, self._reason, self._failing_since_unix_ms, self._paused_until_unix_ms)

    def begin(self) -> int:
        """Count a call. Return the period that `end` needs."""
        if not self.running:
            self._quickest_s = inf
        self.running += 1
        return self.period

    def end(self, period: int) -> bool:
        """End the count of a call. Return whether its result says anything about the participant now."""
        self.running -= 1
        if period != self.period:
            self._outdated -= 1
        return period == self.period

    def answered(self, took_s: float, timeout_s: float) -> None:
        """Learn of an answer. The limit follows the time that it took: a service that has too many calls
        answers late, long before the first call times out."""
        self.failures = 0
        self._reason = ""
        self._is_hearsay = False
        self._next_pause_s = FIRST_PAUSE_S
        self._quickest_s = min(self._quickest_s, took_s)
        if took_s <= timeout_s / 4 or took_s <= 1.5 * self._quickest_s:
            self.limit += self.limit < self._limit_max
        elif took_s > timeout_s / 2:
            self.limit = max(self.limit - 1, min(self.limit, FIRST_CALLS))

    def failed(self, reason: str, retry_after_s: float = 0.0) -> None:
        """Learn of a failure. `retry_after_s`: the pause for which the participant asks."""
        if not self.failures:
            self._failing_since_unix_ms = self._clocks.unix_ms()
        self._is_hearsay = False
        self.failures += 1
        if retry_after_s:
            self._pause(reason, retry_after_s)
        elif self.failures >= FAILURES_BEFORE_PAUSE or self.limit == 1:
            self._pause(reason, self._next_pause_s * (1 - self._clocks.jitter() / 2))
            self._next_pause_s = min(2 * self._next_pause_s, PAUSE_S_MAX)

    def inherit(self, known: Participant) -> None:
        """Continue the pause that another node began. Its clock may differ, so this has a limit."""
        self.failures, self._failing_since_unix_ms = known.failures, known.failing_since_unix_ms
        left_s = (known.paused_until_unix_ms - self._clocks.unix_ms()) / 1000
        self._pause(known.reason, min(max(left_s, 0.0), PAUSE_S_MAX))

    def hear(self, told: Participant | None) -> bool:
        """Learn that another executor sees it fail; None if none does. Return whether that ends a pause."""
        if told is None:
            was_hearsay, self._is_hearsay = self._is_hearsay, False
            if was_hearsay:
                self.failures, self._reason, self.limit = 0, "", FIRST_CALLS
                self.end_pause()
            return was_hearsay
        if self._is_hearsay or not self._reason:
            self.inherit(told)
            self._is_hearsay = True
        return False

    def _pause(self, reason: str, pause_s: float) -> None:
        self._paused_until = self._clocks.now() + pause_s
        self._paused_until_unix_ms = self._clocks.unix_ms() + round(pause_s * 1000)
        self._reason = reason
        self.period += 1
        self._outdated = self.running
        self.limit = 1
        self._quickest_s = inf

    def end_pause(self) -> None:
        self._paused_until = min(self._paused_until, self._clocks.now())


class _Address:
    def __init__(self, gate: _Gate) -> None:
        self.gate = gate
        self.routes: dict[str, _Route] = {}


class _Route:
    def __init__(self, name: str, address: _Address, gate: _Gate) -> None:
        self.name = name
        self.address = address
        self.gate = gate
        self.line: dict[str, None] = {}
        """The transactions that wait, in the order of their arrival."""
        self.decisions: dict[str, None] = {}
        """The waiting transactions that come first."""
        self.called_up: dict[str, Slot] = {}
        """Slots for transactions whose turn has come, until they ask for them."""
        self.alarm: asyncio.TimerHandle | None = None
        """Set while the line waits for the end of a pause."""
        self.was_paused = False
        """Whether the line has had to wait for the end of a pause, and was not empty since."""
        self.newcomers = 0
        """How many have joined the line since that pause, less those who went on in exchange."""

    @property
    def is_idle(self) -> bool:
        return not (self.gate.running or self.line)

    @property
    def is_busy(self) -> bool:
        """Whether there is a line that only waits for calls to end."""
        return bool(self.line) and not (self.gate.period or self.address.gate.period)

    def paused_for_s(self) -> float:
        gate, address = self.gate, self.address.gate
        if not (gate.period or address.period):
            return 0.0  # neither has had a pause yet
        return max(gate.paused_for_s(), address.paused_for_s())


class Slot:
    """The right to make one call, until `release`."""

    __slots__ = ("_owner", "_periods", "_route")

    def __init__(self, owner: Admission, route: _Route) -> None:
        self._owner: Admission | None = owner
        self._route = route
        self._periods = (route.address.gate.begin(), route.gate.begin())

    def release(self, answer: Answer | None = None, timeout_s: float = 0.0) -> None:
        """Give the slot back, with the answer to the call and its time-out; None if it was not made, or was
        given up. Only the first release counts."""
        owner, self._owner = self._owner, None
        if owner is None:
            return
        route = self._route
        address = route.address.gate
        address_counts, route_counts = address.end(self._periods[0]), route.gate.end(self._periods[1])
        if answer is not None:
            has_failed = answer.result in _FAILURES
            if has_failed and not answer.was_sent:
                if address_counts:
                    address.failed(answer.detail)
            elif has_failed or answer.result in _ANSWERS:
                if address_counts:
                    address.answered(0.0, timeout_s)
                if route_counts and has_failed:
                    route.gate.failed(answer.detail, answer.retry_after_s)
                elif route_counts:
                    route.gate.answered(answer.duration_ms / 1000, timeout_s)
        owner.ended(route)


class Admission:
    """Hands out the slots of all participants."""

    def __init__(
        self,
        *,
        now: Callable[[], float] = time.monotonic,
        unix_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        jitter: Callable[[], float] = random.random,
        slots: int | None = None,
    ) -> None:
        """`now` returns seconds, and `jitter` numbers in [0, 1). `slots`: how many calls may be under way at
        a time; by default as many as this process can have connections."""
        self._clocks = _Clocks(now, unix_ms, jitter)
        self._free = calls_max() if slots is None else slots
        self._addresses: dict[str, _Address] = {}
        self._routes: dict[str, _Route] = {}
        """The routes, in the order of their last requests."""
        self._places: dict[str, dict[_Route, None]] = {}
        """The routes at which each transaction waits, or was called up."""
        self._short: dict[_Route, None] = {}
        """Routes whose line waits for slots that calls to others have."""
        self._returning: dict[_Route, None] = {}
        """Routes whose line waits for the next interval of the pace."""
        self._pace = Pace(now, self._serve_returning)
        self.call_up: Callable[[str], None] = lambda gid: None
        """Called with the id of a transaction when it should ask again."""

    def admit(self, gid: str, urls: Sequence[str], *, are_decisions: bool = False) -> list[Slot | None]:
        """Return a slot for each of these calls that may begin now. The transaction waits in line for the
        others, and for nothing else from now on.

        `are_decisions`: they end what the participant holds for this transaction, such as locks. Other calls
        may fail until that has happened, so these come first in line.
        """
        places = self._places.pop(gid, {})
        waits: dict[_Route, None] = {}
        slots: list[Slot | None] = []
        for url in urls:
            route = self._route(url)
            slot = None if route in waits else self._enter(gid, route)
            if slot is None:
                waits[route] = None
            slots.append(slot)
        if waits:
            self._places[gid] = waits
        for route in waits:
            route.newcomers += gid not in route.line
            route.line.setdefault(gid)
            if are_decisions:
                route.decisions.setdefault(gid)
            self._serve(route)
        for route in places:
            if route not in waits:
                self._leave(gid, route)
        return slots

    def admit_one(self, gid: str, url: str) -> Slot | None:
        """Do as `admit` for a single call, with short ways for the usual cases."""
        route, places = self._route(url), self._places.get(gid)
        if places is None:
            if route.is_busy:
                self._places[gid] = {route: None}
                route.line[gid] = None
                return None
            if not (route.line or route.paused_for_s()) and self._has_room(route):
                return self._take(route)
        elif len(places) == 1 and gid in route.called_up:
            del self._places[gid]
            return route.called_up.pop(gid)
        return self.admit(gid, [url])[0]

    def inherit(self, participants: Iterable[Participant]) -> None:
        """Learn from an earlier executor which participants fail, unless that was long ago."""
        recent_unix_ms = self._clocks.unix_ms() - FORGOTTEN_S * 1000
        for known in participants:
            if known.failing_since_unix_ms and known.paused_until_unix_ms > recent_unix_ms:
                route = self._route(known.address)
                (route if route.name == known.address else route.address).gate.inherit(known)

    def hear(self, others: Iterable[Iterable[Participant]]) -> None:
        """Learn what each of the other executors sees of the participants now."""
        callers: Counter[str] = Counter()
        failing: dict[str, Participant] = {}
        for told in others:
            callers.update(each.address for each in told if each.running or each.waiting)
            failing.update((each.address, each) for each in told if each.failing_since_unix_ms)
        for name in failing:
            self._route(name)
        for base, address in self._addresses.items():
            sharers = 1 + callers[base]
            has_more_room, address.gate.sharers = sharers < address.gate.sharers, sharers
            is_open_again = address.gate.hear(failing.get(base))
            for route in address.routes.values():
                route.gate.sharers = sharers
                if route.gate.hear(failing.get(route.name)) or is_open_again or has_more_room:
                    self._serve(route)

    def leave_all(self) -> list[str]:
        """Forget all places in line. Return the transactions that had one."""
        left = list(self._places)
        for gid in left:
            self.admit(gid, ())
        return left

    def __contains__(self, gid: str) -> bool:
        """Return whether a transaction waits for a slot, or has one waiting for it."""
        return gid in self._places

    @property
    def waiting(self) -> int:
        """The number of transactions that wait for a slot, or have one waiting for them."""
        return len(self._places)

    def paused_for_s(self, url: str) -> float:
        """Return how long a route gets no calls; 0 if it has no pause."""
        return self._route(url).paused_for_s()

    def end_pause(self, url: str) -> None:
        """Let a call try a participant now: somebody says that it works again."""
        route = self._route(url)
        route.gate.end_pause()
        route.address.gate.end_pause()
        self._serve(route)

    def participants(self) -> Iterator[Participant]:
        """Yield the state of the calls to each address, and to each route that fails or has a line."""
        for name, address in self._addresses.items():
            yield address.gate.describe(name, sum(len(route.line) for route in address.routes.values()))
            for route in address.routes.values():
                if route.line or route.gate.is_failing:
                    yield route.gate.describe(route.name, len(route.line))

    def ended(self, route: _Route) -> None:
        """Learn that a slot is free again."""
        self._free += 1
        self._serve(route)
        if self._short:
            self._serve_short()

    def _route(self, url: str) -> _Route:
        base, name = _names(url)
        route = self._routes.pop(name, None)
        if route is None:
            address = self._addresses.get(base)
            if address is None:
                address = _Address(_Gate(self._clocks, CONCURRENT_CALLS_MAX, CONCURRENT_CALLS_MAX))
                self._addresses[base] = address
            route = _Route(name, address, _Gate(self._clocks, FIRST_CALLS, CONCURRENT_CALLS_MAX // 2))
            address.routes[name] = route
        self._routes[name] = route
        if len(self._routes) > ROUTES_MAX:
            self._forget(next((each for each in self._routes.values() if each.is_idle), route))
        return route

    def _forget(self, route: _Route) -> None:
        del self._routes[route.name], route.address.routes[route.name]
        if not route.address.routes:
            del self._addresses[address_of(route.name)]

    def _enter(self, gid: str, route: _Route) -> Slot | None:
        """Return a slot if it is this transaction's turn."""
        if slot := route.called_up.pop(gid, None):
            return slot
        others = route.line and len(route.line) - (gid in route.line)
        if others or route.paused_for_s() or not self._has_room(route):
            return None
        return self._take(route)

    def _take(self, route: _Route) -> Slot:
        self._free -= 1
        return Slot(self, route)

    def _leave(self, gid: str, route: _Route) -> None:
        route.line.pop(gid, None)
        route.decisions.pop(gid, None)
        if slot := route.called_up.pop(gid, None):
            slot.release()

    def _has_room(self, route: _Route) -> bool:
        return route.gate.has_room() and route.address.gate.has_room() and not self._is_short(route)

    def _is_short(self, route: _Route) -> bool:
        """Return whether a further call would take room that is left for others."""
        address = route.address.gate
        return route.gate.running >= CONCURRENT_CALLS_MAX - address.running or address.running >= self._free

    def _serve(self, route: _Route) -> None:
        """Call up those at the head of the line for whom there is room."""
        while route.line:
            if pause_s := route.paused_for_s():
                route.was_paused, route.newcomers = True, 0
                if route.alarm is None:
                    route.alarm = asyncio.get_running_loop().call_later(pause_s, self._reopen, route)
                return
            if not self._has_room(route):
                if self._is_short(route) or not route.address.gate.has_room():
                    self._short[route] = None
                return
            if route.newcomers:
                route.newcomers -= 1
            elif route.was_paused and not self._pace.take():
                self._returning[route] = None
                return
            gid = next(iter(route.decisions or route.line))
            del route.line[gid]
            route.decisions.pop(gid, None)
            route.called_up[gid] = self._take(route)
            self.call_up(gid)
        route.was_paused, route.newcomers = False, 0

    def _serve_short(self) -> None:
        for _ in range(min(len(self._short), SERVED_AT_ONCE)):
            route = next(iter(self._short))
            del self._short[route]
            self._serve(route)

    def _serve_returning(self) -> None:
        returning = [*self._returning]
        self._returning.clear()
        for route in returning[1:] + returning[:1]:  # another one comes first each time
            self._serve(route)

    def _reopen(self, route: _Route) -> None:
        route.alarm = None
        self._serve(route)


def called_by(url: str, participants: Collection[Participant]) -> list[Participant]:
    """Return what `Admission.participants` said about the address and the route of `url`."""
    names = _names(url)
    return [each for each in participants if each.address in names]


def address_of(url: str) -> str:
    """Return the name of the address of `url`, as `Participant.address` has it."""
    return _names(url)[0]


def route_of(url: str) -> str:
    """Return the name of the route of `url`, as `Participant.address` has it."""
    return _names(url)[1]


@lru_cache(maxsize=4096)
def _names(url: str) -> tuple[str, str]:
    """Return the names of the address and of the route. Parts of the path that look like ids become a star:
    the requests for two orders go to the same route."""
    try:
        target = parse_url(url)
    except ValueError:  # its call will say what is wrong with it
        return "", ""
    address = f"{target.scheme}://{host_and_port(target.host, target.port)}"
    return address, address + _ID.sub("*", urlsplit(target.url).path)
