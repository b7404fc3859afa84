"""Notes the requests of one run, and injects its fault. It runs on the cluster's event loop."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Coroutine
from typing import Any, Final
from weakref import WeakKeyDictionary

from kvstore.client import Client
from quorumlog_cli.testing import control
from quorumlog_cli.testing.cluster import LocalCluster
from quorumlog_cli.testing.exchanges import Conversation, Exchange, Interceptor
from quorumlog_cli.testing.requests import OTHER, Request
from quorumlog_cli.testing.search.cases import GRACE_S, Case, Event, is_searched, keys_of
from quorumlog_cli.testing.search.late import LateRequest, leases_of_client

EVENTS_MAX: Final = 10_000
"""No budget reaches further, and each event keeps its request in memory."""

_READS: Final = ("/Status", "/status", "/MemberList", "/member/list")
"""How the paths end with which etcd's clients discover a cluster."""


class Injector(Interceptor):
    def __init__(self, cluster: LocalCluster, store: Client, case: Case | None) -> None:
        """`store` bypasses the client links."""
        self.cluster = cluster
        self._store = store
        self._case = case
        self.events: list[Event] = []
        self.injected_at: Event | None = None
        self.has_lasting_effects = False
        """Whether emptying the store would not be enough for another run."""
        self.is_armed = False
        """Whether the test function is running. Its fixtures meet no faults."""
        self._counts: Counter[tuple[str, bytes]] = Counter()
        self._named_leases: WeakKeyDictionary[Conversation, set[int]] = WeakKeyDictionary()
        self._has_granted_lease = False
        self._unanswerable: dict[Exchange, Event] = {}
        self._late: LateRequest | None = None
        self._lasting: asyncio.Task[None] | None = None
        """Ends a fault that lasts for some time."""

    async def end(self) -> None:
        """Cut the fault short."""
        self.is_armed = False
        self._unanswerable.clear()
        if self._lasting is not None:
            self._lasting.cancel()
            await self.wait_for_fault()
            if not self._lasting.cancelled():
                self._lasting.result()
            elif self._late is None:  # the test's teardown needs a leader
                await control.wait_until_caught_up(self.cluster._members())

    async def wait_for_fault(self) -> None:
        if self._lasting is not None:
            await asyncio.wait([self._lasting])

    async def before_request(self, exchange: Exchange) -> None:
        request = exchange.request
        self.has_lasting_effects |= _outlasts_keys(request)
        named = self._named_leases.setdefault(exchange.conversation, set())
        if request.is_grpc:
            named |= request.leases
        if self._late is not None:
            self._late.before_request(exchange)
        if not self.is_armed or self.exemptions or not is_searched(request):
            return
        keys = keys_of(request)
        self._counts.update((request.operation, key) for key in keys)
        event = Event(request, {key: self._counts[request.operation, key] for key in keys})
        if self._case is None:
            leases = await leases_of_client(self._store, named)
            if leases is not None:
                event = event._replace(lease_ttl_s=sum(lease.ttl_s for lease in leases))
            elif self._has_granted_lease:
                event = event._replace(lease_ttl_s=None)
        if len(self.events) < EVENTS_MAX:
            self.events.append(event)
        if self._case is not None and self._case.is_at(event):
            await self._inject(event, exchange)

    async def before_response(self, exchange: Exchange) -> None:
        if event := self._unanswerable.pop(exchange, None):
            self.injected_at = event
            exchange.conversation.reset()
        self._has_granted_lease |= exchange.request.operation == "lease_grant"
        if self._late is not None:
            await self._late.before_response(exchange)

    async def _inject(self, event: Event, exchange: Exchange) -> None:
        assert self._case is not None
        self.cluster._note(f"{self._case.kind} at {event.request}")
        match self._case.kind:
            case "lost response":
                self._unanswerable[exchange] = event
            case "lost request":
                self.injected_at = event
                exchange.conversation.reset()
            case "late request":
                leases = await leases_of_client(self._store, self._named_leases[exchange.conversation])
                if leases and self.is_armed:
                    self._late = LateRequest(self._store, exchange, leases)
                    self._start(event, self._late.run())
            case "isolated leader":
                is_isolated = asyncio.Event()
                self._start(event, self._isolate_leader(is_isolated))
                await is_isolated.wait()

    def _start(self, event: Event, fault: Coroutine[Any, Any, None]) -> None:
        self.injected_at = event
        self._lasting = asyncio.create_task(fault)

    async def _isolate_leader(self, is_isolated: asyncio.Event) -> None:
        cluster = self.cluster
        members = cluster._members()
        try:
            leader = await control.confirmed_leader(members, control.TIMEOUT_S)
            # This blocks the loop for a moment. In a thread, it could outlast a cancellation.
            cluster.isolate(cluster.nodes[members.index(leader)])
            is_isolated.set()
            await control.confirmed_leader(members, control.TIMEOUT_S)
            await asyncio.sleep(GRACE_S)
        finally:
            is_isolated.set()
            cluster._heal_peer_links()
        await control.wait_until_caught_up(members)


def _outlasts_keys(request: Request) -> bool:
    """Return whether a request may change more than keys and leases, or reads the history from its start."""
    if request.operation == OTHER:
        return not (request.is_probe or request.method == "GET" or request.path.endswith(_READS))
    if request.operation == "watch":
        return bool(request.message.create_request.start_revision == 1)
    return request.operation == "compact"
