"""The state of each participant, as the executors report it to each other in their heartbeats."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final

from coordinator.participants.target import address_and_route

PARTICIPANTS_MAX: Final = 100
"""The most participants in one report. Those with problems come first."""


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
    """The latest report of each executor."""

    def __init__(self) -> None:
        self._reports: dict[int, tuple[Participant, ...]] = {}

    def receive(self, executor: int, entries: Iterable[Mapping[str, Any]]) -> None:
        self._reports[executor] = tuple(
            Participant(**{name: value for name, value in fields.items() if name in _FIELDS})
            for fields in entries
        )

    def keep(self, executors: Set[int]) -> Iterator[Participant]:
        """Keep only the reports of these executors, and yield the entries of the dropped reports."""
        for number in self._reports.keys() - executors:
            yield from self._reports.pop(number)

    def others(self, executor: int) -> list[tuple[Participant, ...]]:
        return [entries for number, entries in self._reports.items() if number != executor]

    def combined(self) -> tuple[Participant, ...]:
        """Return the state of each participant, merged over all executors."""
        by_address: dict[str, Participant] = {}
        for entries in self._reports.values():
            for entry in entries:
                known = by_address.get(entry.address)
                by_address[entry.address] = entry if known is None else _merged(known, entry)
        return tuple(sorted(by_address.values(), key=_urgency))


def _merged(one: Participant, other: Participant) -> Participant:
    """Merge the entries of two executors. The reason comes from the one that saw failures first."""
    first = min(one, other, key=_urgency)
    # An idle executor reports the share that it would get if it started calling. It holds none of the limit.
    shares = sum(each.limit for each in (one, other) if each.is_in_use)
    return replace(
        first,
        is_open=one.is_open or other.is_open,
        running=one.running + other.running,
        limit=shares or max(one.limit, other.limit),
        failures=max(one.failures, other.failures),
        waiting=one.waiting + other.waiting,
        paused_until_unix_ms=max(one.paused_until_unix_ms, other.paused_until_unix_ms),
    )
