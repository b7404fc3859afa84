"""The order in which the waiting calls of one route start, in the coordinator and in the library.

    the route is    the next call is
    --------------  ----------------------------------------------------------------------------------------
    down            a probe, when the circuit breaker allows one. Probes go round the route's URLs, and round
                    each URL's calls. A call that is `OVERDUE_S` past its due time may also start without a
                    probe: oldest first, and one every `OVERDUE_INTERVAL_S`. That bounds every wait
    up again        one that waited for the URL that worked last, since the other URLs may still be down.
                    After those, the oldest

That URL also gets the probes, until one of its calls fails.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from heapq import heapify, heappop, heappush, nsmallest
from itertools import count, islice
from math import inf
from typing import Final, NamedTuple

OVERDUE_S: Final = 300.0
OVERDUE_INTERVAL_S: Final = 0.5
"""A service that is down thus gets at most two overdue calls a second from a process."""
TIMER_S_MIN: Final = 0.001
"""The shortest sleep until the next turn. A timer may fire early, and must then not spin."""


class _Round[Member: Hashable]:
    """A round robin. The latest newcomer may go first, but two never do so in a row.

    So a call that has failed once by chance need not wait for all that keep failing for their data, and a
    stream of new calls takes at most every second turn.
    """

    def __init__(self) -> None:
        self.members = OrderedDict[Member, None]()
        self._newcomer: Member | None = None
        self._admits_newcomer = False

    def add(self, member: Member, *, is_new: bool) -> None:
        if is_new and member not in self.members:
            self._newcomer = member
        self.members[member] = None

    def remove(self, member: Member) -> None:
        del self.members[member]
        if member == self._newcomer:
            self._newcomer = None

    @property
    def first(self) -> Member:
        return next(iter(self.members))

    @property
    def upcoming(self) -> Member:
        """The member that has the next turn."""
        return self._newcomer if self._admits_newcomer and self._newcomer is not None else self.first

    def advance(self) -> Member:
        """Return the member that has the turn, and move it to the end."""
        member = self.upcoming
        self._admits_newcomer = member == self.first
        self.remove(member)
        self.members[member] = None
        return member


class _Waiting[Call](NamedTuple):
    due_s: float
    arrival: int
    url: str
    call: Call


class Turns[Call: Hashable]:
    """The calls that wait for one route. The caller removes a chosen call with `leave` when it starts it."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._waiting: dict[Call, _Waiting[Call]] = {}
        self._by_age: list[_Waiting[Call]] = []
        """A heap. It may also have outdated entries, which are not in `_waiting`."""
        self._arrivals = count()
        self._urls = _Round[str]()
        self._calls: dict[str, _Round[Call]] = {}
        self._working_url = ""
        self._recovered_s = -inf
        self._next_overdue_s = -inf

    def __len__(self) -> int:
        return len(self._waiting)

    def join(self, call: Call, url: str, due_s: float, *, is_new: bool) -> None:
        """Add a call. One that is waiting already keeps its place. A new one was never retried."""
        if known := self._waiting.get(call):
            if known.url != url:
                self.leave(call)
            elif known.due_s == due_s:
                return
        self._urls.add(url, is_new=is_new)
        if url not in self._calls:
            self._calls[url] = _Round()
        self._calls[url].add(call, is_new=is_new)
        waiting = self._waiting[call] = _Waiting(due_s, next(self._arrivals), url, call)
        heappush(self._by_age, waiting)
        self._compact()

    def leave(self, call: Call) -> None:
        if waiting := self._waiting.pop(call, None):
            calls = self._calls[waiting.url]
            calls.remove(call)
            if not calls.members:
                del self._calls[waiting.url]
                self._urls.remove(waiting.url)
            self._compact()

    def has_url(self, url: str) -> bool:
        return url in self._calls

    def url_of(self, call: Call) -> str:
        return self._waiting[call].url

    def record_success(self, url: str, *, ends_outage: bool) -> None:
        self._working_url = url
        if ends_outage:
            self._recovered_s = self._now()

    def record_failure(self, url: str) -> None:
        if url == self._working_url:
            self._working_url = ""

    def choose_next(self, urgent: Call | None = None) -> Call:
        """Return the next call of a route that is up. An `urgent` one yields only to a URL that works."""
        calls = self._calls.get(self._working_url)
        # Calls that became due after the outage would starve those of other URLs.
        if calls and urgent not in calls.members and self._waiting[calls.first].due_s <= self._recovered_s:
            return calls.first
        return self._oldest().call if urgent is None else urgent

    def choose_probe(self) -> Call:
        return (self._calls.get(self._working_url) or self._calls[self._urls.advance()]).advance()

    def overdue_in_s(self) -> float:
        """Return how long it takes until `choose_overdue` may be called; 0 if it may be now."""
        if not self._waiting:
            return inf
        return max(0.0, max(self._oldest().due_s + OVERDUE_S, self._next_overdue_s) - self._now())

    def choose_overdue(self) -> Call:
        self._next_overdue_s = self._now() + OVERDUE_INTERVAL_S
        return self._oldest().call

    def surplus(self, kept: int) -> set[Call]:
        """Return the calls whose turn is far away: all but the next `kept` for each way of choosing one."""
        near = {waiting.call for waiting in nsmallest(kept, self._waiting.values())}
        urls = [self._urls.upcoming, *islice(self._urls.members, kept)]
        near.update(self._calls[url].upcoming for url in urls)
        if calls := self._calls.get(self._working_url):
            near.update(islice(calls.members, kept))
        return self._waiting.keys() - near

    def _oldest(self) -> _Waiting[Call]:
        while self._waiting.get(self._by_age[0].call) is not self._by_age[0]:
            heappop(self._by_age)
        return self._by_age[0]

    def _compact(self) -> None:
        if len(self._by_age) > 2 * len(self._waiting):
            self._by_age = [*self._waiting.values()]
            heapify(self._by_age)
