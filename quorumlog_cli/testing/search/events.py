"""Numbers a run's fault injection points, and records the traffic that `without_faults` hides.

How often a client renews a lease or probes a node depends on timing, not on the test, so only the first
renewal of each lease is counted, and probes never are.

Requests that are sent while a `without_faults` block is open are *hidden*: no faults are injected at them.
Watch events and calls to participants arrive at unpredictable times, so they are hidden only if their watch
or transaction began inside the block. Hiding them by arrival time would make the search nondeterministic.
"""

from collections import Counter
from typing import Final, NamedTuple
from weakref import WeakSet

from quorumlog_cli.testing.connections import Sent
from quorumlog_cli.testing.requests import Call, Request
from quorumlog_cli.testing.responses import Response
from quorumlog_cli.testing.search.cases import ATTACHED, Event, Source, identifying_keys, is_searched

EVENTS_MAX: Final = 10_000
"""A memory limit, since each event keeps its request. No time budget could cover more events anyway."""


class Hidden(NamedTuple):
    """A request that `without_faults` excluded from fault injection."""

    request: Request
    may_be_app_write: bool
    """True for a write that follows the test's setup, and may come from the application, not the block."""


class Events:
    """The points in one run at which a fault can be injected, and the requests that were hidden."""

    def __init__(self) -> None:
        self.recorded: list[Event] = []
        self.pauses = 0
        """The number of open `without_faults` blocks."""
        self._hidden: list[Hidden] = []
        self._hidden_renewals: dict[frozenset[int], Hidden] = {}
        self._hidden_watches: WeakSet[Sent] = WeakSet()
        self._renewed: set[int] = set()
        self._attached_at: dict[int, int] = {}
        """The revision at which each lease got its first key."""
        self._searched_gids: set[str] = set()
        self._counts: Counter[tuple[Source, str, bytes]] = Counter()

    @property
    def hidden(self) -> list[Hidden]:
        renewals = [item for leases, item in self._hidden_renewals.items() if not leases <= self._renewed]
        return [*self._hidden, *renewals]

    def resume(self) -> None:
        self.pauses -= 1
        if not self.pauses:
            self._hidden_watches.clear()

    def on_request(self, sent: Sent, *, is_from_block: bool) -> Event | None:
        """Return a request's injection point, if any. `is_from_block` is true if `without_faults` sent it."""
        request = sent.request
        if request.operation == "lease_keep_alive":
            return self._on_renewal(request)
        if not is_searched(request):
            return None
        if not self.pauses:
            return self._count(request, "request")
        if request.operation == "watch":
            self._hidden_watches.add(sent)
        if len(self._hidden) < EVENTS_MAX:
            is_after_setup = any(source == "request" for source, _, _ in self._counts)
            self._hidden.append(
                Hidden(request, is_after_setup and bool(request.written_keys) and not is_from_block)
            )
        return None

    def on_response(self, response: Response) -> None:
        """Record the revision at which a lease first has a key attached."""
        request = response.request
        if response.revision and (response.written_keys or request.operation in ("lock", "campaign")):
            for lease in request.leases:
                self._attached_at.setdefault(lease, response.revision)

    def on_watch_event(self, watch: Sent) -> Event | None:
        """Return the injection point for a watch response with events, or None if the watch is hidden."""
        return None if watch in self._hidden_watches else self._count(watch.request, "watch event")

    def on_transaction(self, gid: str) -> None:
        """Enable fault injection for a transaction, unless a `without_faults` block is open."""
        if not self.pauses:
            self._searched_gids.add(gid)

    def on_call(self, call: Call) -> Event | None:
        """Return the injection point for a call to a participant, or None if its transaction is hidden."""
        self.on_transaction(call.gid)
        if call.gid in self._searched_gids:
            return self._count(call, "call")
        if len(self._hidden) < EVENTS_MAX:
            self._hidden.append(Hidden(call, may_be_app_write=False))
        return None

    def note(self, event: Event) -> None:
        if len(self.recorded) < EVENTS_MAX:
            self.recorded.append(event)

    def _on_renewal(self, request: Request) -> Event | None:
        if self.pauses:
            self._hidden_renewals[frozenset(request.leases)] = Hidden(request, may_be_app_write=False)
        elif not request.leases <= self._renewed:
            self._renewed |= request.leases
            event = self._count(request, "renewal")
            for number, lease in enumerate(sorted(self._attached_at, key=self._attached_at.__getitem__), 1):
                if lease in request.leases:
                    return event._replace(numbers={**event.numbers, ATTACHED: number})
            return event
        return None

    def _count(self, request: Request, source: Source) -> Event:
        names = {key: (source, request.operation, key) for key in identifying_keys(request)}
        self._counts.update(names.values())
        return Event(request, {key: self._counts[name] for key, name in names.items()}, source=source)
