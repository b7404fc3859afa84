"""The state of each participant, as the executors report it to each other in their heartbeats."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final

from coordinator.participants.target import address_and_route, address_of

PARTICIPANTS_MAX: Final = 100
"""The most participants in one report. Those with problems come first."""
LATE_ANSWER_MS: Final = 10_000
"""An answer this soon after a route's first failure does not show that its service works. The call may have
been in flight, and the executors' clocks differ."""


@dataclass(frozen=True, slots=True)
class Participant:
    """The state of the calls to an address, or to a route that is failing or has a wait queue.

    The names of these fields are part of the stored heartbeat.
    """

    address: str
    """An address such as http://pay.example:80, followed by the path if it is a route."""
    is_open: bool
    """Whether the participant is open for calls. So this is False while its circuit breaker is open."""
    running: int
    limit: int
    """The executor's share of the concurrency limit."""
    failures: int
    waiting: int = 0
    """Transactions in the wait queue."""
    reason: str = ""
    """The last error, if the circuit breaker has opened and no call has succeeded since."""
    failing_since_unix_ms: int = 0
    """The time of the first of these failures; 0 if the participant is not failing."""
    paused_until_unix_ms: int = 0
    """When the circuit breaker becomes half-open; 0 if the participant is not failing."""
    recovered_unix_ms: int = 0
    """When a call of this executor last closed the circuit breaker; 0 if none has."""
    answered_unix_ms: int = 0
    failed_unix_ms: int = 0
    """When a call to any route of the address last got a valid response, and when one last failed."""
    is_service_down: bool = False
    """For a route: whether others of its address fail too, and none answers. Set by `Reports.combined`."""

    @property
    def is_in_use(self) -> bool:
        """Whether the executor has calls in flight or queued, and therefore claims a share of the limit."""
        return bool(self.running or self.waiting)


_FIELDS: Final = frozenset(Participant.__dataclass_fields__)
"""The fields that this version knows. A later version may report others."""


def matching(url: str, participants: Collection[Participant]) -> list[Participant]:
    """Return the entries of `participants` for the address and the route of `url`."""
    names = address_and_route(url)
    return [each for each in participants if each.address in names]


def report(participants: Iterable[Participant]) -> list[Participant]:
    """Return the most urgent participants, which an executor publishes in its heartbeat."""
    return sorted(participants, key=_urgency)[:PARTICIPANTS_MAX]


def _urgency(participant: Participant) -> tuple[float, int]:
    """Sort key: the participants that have been failing longest, then those with the longest queues."""
    return participant.failing_since_unix_ms or inf, -participant.waiting


class Reports:
    """The latest report of each executor, and the outages that departed ones have seen."""

    def __init__(self) -> None:
        self._reports: dict[int, tuple[Participant, ...]] = {}
        self._departed: dict[str, Participant] = {}
        """The outages that the remaining executors adopt, until their reports have them."""
        self._reported_since: set[int] = set()
        """The executors that have reported since the departure. Only their next report is certainly newer."""

    def receive(self, executor: int, entries: Iterable[Mapping[str, Any]]) -> None:
        if executor in self._reported_since:
            self._departed.clear()
        self._reported_since.add(executor)
        self._reports[executor] = tuple(
            Participant(**{name: value for name, value in fields.items() if name in _FIELDS})
            for fields in entries
        )

    def keep(self, executors: Set[int]) -> list[Participant]:
        """Keep only the reports of these executors, and return the outages in the dropped reports."""
        dropped = (each for number in self._reports.keys() - executors for each in self._reports.pop(number))
        outages = [replace(each, running=0, waiting=0) for each in dropped if each.failing_since_unix_ms]
        self._departed |= {each.address: each for each in outages}
        self._reported_since.clear()
        return outages

    def others(self, executor: int) -> list[tuple[Participant, ...]]:
        return [entries for number, entries in self._reports.items() if number != executor]

    def combined(self) -> tuple[Participant, ...]:
        """Return the state of each participant, merged over all executors."""
        by_address: dict[str, Participant] = {}
        for entries in (*self._reports.values(), self._departed.values()):
            for entry in entries:
                known = by_address.get(entry.address)
                by_address[entry.address] = entry if known is None else _merged(known, entry)
        answered: dict[str, int] = {}
        for name, entry in by_address.items():
            address = address_of(name)
            answered[address] = max(answered.get(address, 0), entry.answered_unix_ms)
        down = []
        for name, entry in [*by_address.items()]:
            if name != (address := address_of(name)):
                if not (entry.failing_since_unix_ms or entry.waiting):  # only reported as recovered
                    del by_address[name]
                elif (
                    entry.failing_since_unix_ms
                    and entry.failing_since_unix_ms + LATE_ANSWER_MS > answered[address]
                ):
                    down.append(name)
        routes_down = Counter(map(address_of, down))
        for name in down:
            by_address[name] = replace(by_address[name], is_service_down=routes_down[address_of(name)] > 1)
        return tuple(sorted(by_address.values(), key=_urgency))


def by_service(participants: Iterable[Participant]) -> list[Participant]:
    """Return the participants for people to read: the routes of a service that is down become its address."""
    by_address: dict[str, Participant] = {}
    for entry in participants:
        if entry.is_service_down:  # its address counts its calls and its queue
            name = address_of(entry.address)
            entry = replace(entry, address=name, running=0, waiting=0)
        known = by_address.get(entry.address)
        by_address[entry.address] = entry if known is None else _merged(known, entry)
    return [*by_address.values()]


def _merged(one: Participant, other: Participant) -> Participant:
    """Merge the entries of two executors. The reason comes from the one that saw failures first."""
    first = min(one, other, key=_urgency)
    # An idle executor reports the share that it would get if it started calling. It holds none of the limit.
    shares = sum(each.limit for each in (one, other) if each.is_in_use)
    answered_unix_ms = max(one.answered_unix_ms, other.answered_unix_ms)
    # An executor that has made no call since another one got an answer knows only of old failures.
    current = (
        each
        for each in (one, other)
        if each.failing_since_unix_ms or not 0 < each.failed_unix_ms < answered_unix_ms
    )
    return replace(
        first,
        is_open=one.is_open or other.is_open,
        running=one.running + other.running,
        limit=shares or max(one.limit, other.limit),
        failures=max((each.failures for each in current), default=0),
        answered_unix_ms=answered_unix_ms,
        failed_unix_ms=max(one.failed_unix_ms, other.failed_unix_ms),
        waiting=one.waiting + other.waiting,
        paused_until_unix_ms=max(one.paused_until_unix_ms, other.paused_until_unix_ms),
    )
