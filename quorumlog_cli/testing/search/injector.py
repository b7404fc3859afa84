"""The interceptor that monitors the traffic of one run and injects its fault, on the cluster's loop."""

import asyncio
import time
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from kvstore.client import Client, ClientError, LeaseStatus
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.testing import control, verdict
from quorumlog_cli.testing.cluster import LocalCluster
from quorumlog_cli.testing.exchanges import Conversation, Exchange, Interceptor
from quorumlog_cli.testing.requests import OTHER, Call, Forward, Reply, Request, json_fields
from quorumlog_cli.testing.responses import Response
from quorumlog_cli.testing.search.call_faults import CallsInOrder, LateAction, LostAction, LostReply, SlowCall
from quorumlog_cli.testing.search.cases import GRACE_S, NO_COMPACTION, Case, Event, is_searched
from quorumlog_cli.testing.search.events import EVENTS_MAX, Events
from quorumlog_cli.testing.search.fault import Fault
from quorumlog_cli.testing.search.late import ExpiredLease, LateRequest, leases_of_client
from quorumlog_cli.testing.search.partitions import IsolatedLeader, NetworkFault, Partition
from quorumlog_cli.testing.search.search import Options
from quorumlog_cli.testing.search.slow import AbandonedWrite, SlowRequest
from quorumlog_cli.testing.search.timeline import Timeline
from quorumlog_cli.testing.search.transactions import Transactions

SCRATCH_KEY: Final = "~quorumlog-search"
"""A key that is put and deleted to advance the revision, since compaction keeps the latest revision."""

_DISCOVERY_PATHS: Final = ("/Status", "/status", "/MemberList", "/member/list")
"""The path suffixes of the requests that etcd clients use for discovery."""


class Injector(Interceptor):
    def __init__(
        self,
        cluster: LocalCluster,
        store: Client,
        case: Case | None,
        options: Options,
        stalls_s: Sequence[float],
    ) -> None:
        """Prepare one run. `store` is a client that bypasses the proxies. `stalls_s` lists how long each
        `with without_faults()` should block the test's event loop, to reproduce an earlier run."""
        self.cluster = cluster
        self._store = store
        self._case = case
        self._limit_s = options.timeout_s / 2
        self._hold_s = min(options.hold_s, self._limit_s)
        self._partition_s = min(options.partition_s, self._limit_s)
        self._planned_stalls_s = iter(stalls_s)
        self.stalls_s: list[float] = []
        """The time that each `with without_faults()` on an event loop waited for the fault."""
        self.events = Events()
        self.transactions = Transactions()
        self.plain_requests = 0
        """The number of requests to services outside any transaction. No faults are injected into them."""
        self.injected_at: Event | None = None
        self.skip_reason: str | None = None
        self.fault: Fault | None = None
        self.has_lasting_effects = False
        """Whether the run changed state that emptying the store does not reset."""
        self.is_armed = False
        """Whether the test function is running. No faults are injected into its fixtures."""
        nodes = cluster._members()
        self._coordinator_ports = {node.coordinator_port for node in nodes}
        self._timeline = Timeline(
            {port: node.name for node in nodes for port in (node.client_port, node.coordinator_port)}
        )
        self._first_revision = max(cluster._recorder.start_revision, 1) + 1
        """The first uncompacted revision of this run."""
        self._connection_leases: WeakKeyDictionary[Conversation, set[int]] = WeakKeyDictionary()
        self._has_granted_lease = False
        self._renewed_s: dict[int, float] = {}
        self._responses_to_drop: dict[Exchange, Event] = {}
        self._fault_task: asyncio.Task[None] | None = None
        """The task that runs a long-lasting fault."""
        self._lease_lookup = asyncio.Lock()
        """Locked while a "late request" or "expired lease" fault looks up the leases to expire."""

    async def end(self) -> None:
        """End the fault early, and attach each call's step to its event."""
        self.is_armed = False
        for index, event in enumerate(self.events.recorded):
            if isinstance(event.request, Call):
                self.events.recorded[index] = event._replace(step=self.transactions.get_step(event.request))
        self._responses_to_drop.clear()
        if self._fault_task is not None:
            self._fault_task.cancel()
            await asyncio.wait([self._fault_task])
            if not self._fault_task.cancelled():
                self._fault_task.result()
            elif isinstance(self.fault, NetworkFault):  # the test's teardown needs a leader
                await control.wait_until_caught_up(self.cluster._members())

    async def timeline(self) -> list[str]:
        """Return the timeline so far. The store's changes are omitted if they cannot be read."""
        changes = None
        with suppress(ClientError, TimeoutError):
            revisions = range(self._first_revision, self._first_revision + EVENTS_MAX)
            changes = await verdict.read_changes(self._store, revisions)
        return self._timeline.render(changes or {})

    async def pause(self, *, blocks_loop: bool) -> None:
        if blocks_loop:
            await asyncio.sleep(next(self._planned_stalls_s, 0))
        else:
            # A lease fault is skipped if this block opens during its lease lookup, so wait for the lookup.
            # A caller that blocks its event loop must not wait: its healthy clients would lose their leases.
            async with self._lease_lookup:
                pass
        start_s, waited_s = time.monotonic(), 0.0
        if self.fault is not None:
            self.fault.begin_checks()
        if self._fault_task is not None and not self._fault_task.done():
            await asyncio.wait([self._fault_task])
            waited_s = round(time.monotonic() - start_s, 1)
        if blocks_loop:
            self.stalls_s.append(waited_s)
        self.events.pauses += 1

    async def resume(self) -> None:
        self.events.resume()

    async def before_request(self, exchange: Exchange) -> None:
        request = exchange.request
        self.has_lasting_effects |= _has_lasting_effects(request)
        if exchange.conversation.node_port in self._coordinator_ports:
            for gid in self.transactions.note(json_fields(request.body)):
                if self.is_armed:
                    self.events.on_transaction(gid)
        connection_leases = self._connection_leases.setdefault(exchange.conversation, set())
        if request.is_grpc:
            connection_leases |= request.leases
        if self.fault is not None:
            await self.fault.before_request(exchange)
        if not self.is_armed:
            return
        is_from_block = request.message in list(self.cluster._recorder.exempt.values())
        event = self.events.on_request(exchange.sent, is_from_block=is_from_block)
        if event is not None or is_searched(request):
            self._timeline.request(exchange)
        if event is not None and self._case is None:
            leases = await self._affected_leases(event, exchange)
            if leases is not None:
                event = event._replace(lease_ttl_s=sum(lease.ttl_s for lease in leases))
            elif self._has_granted_lease:
                event = event._replace(lease_ttl_s=None)
        await self._handle_event(event, exchange)

    async def before_response(self, exchange: Exchange) -> None:
        if event := self._responses_to_drop.pop(exchange, None):
            self.injected_at = event
            exchange.conversation.reset()
        self._has_granted_lease |= exchange.request.operation == "lease_grant"

    async def before_message(self, exchange: Exchange, response: Response) -> None:
        if self.is_armed and response.has_events:
            await self._handle_event(self.events.on_watch_event(exchange.sent), exchange)

    async def after_message(self, exchange: Exchange, response: Response) -> None:
        self.events.on_response(response)
        if response.message is not None and response.request.operation in ("lease_grant", "lease_keep_alive"):
            self._renewed_s[response.message.ID] = time.monotonic()
        if self.is_armed and self._case is not None:
            self._timeline.response(exchange, response)
        if self.fault is not None:
            await self.fault.after_message(response)

    async def call(self, call: Call, forward: Forward) -> Reply:
        if not self.is_armed:
            return await forward()
        if not call.gid:
            self.plain_requests += not self.events.pauses
        elif event := self.events.on_call(call):
            self.events.note(event)
            if self._case is not None and self._case.matches(event):
                self._inject_at_call(self._case, event, call)
        forward = partial(self._timeline.call, call, forward)
        return await (forward() if self.fault is None else self.fault.call(call, forward))

    async def _affected_leases(self, event: Event, exchange: Exchange) -> list[LeaseStatus] | None:
        """Return the leases that would expire if this request were held. None if access is denied."""
        if event.source == "request":
            return await leases_of_client(self._store, self._connection_leases[exchange.conversation])
        leases = await leases_of_client(self._store, event.request.leases)
        return leases and [lease for lease in leases if lease.id in event.request.leases]

    async def _handle_event(self, event: Event | None, exchange: Exchange) -> None:
        if event is not None:
            self.events.note(event)
            if self._case is not None and self._case.matches(event):
                await self._inject(self._case, event, exchange)

    def _announce(self, case: Case, event: Event) -> None:
        text = f"{case.fault} at {event.request}"
        self.cluster._note(text)
        self._timeline.note(text)

    def _inject_at_call(self, case: Case, event: Event, call: Call) -> None:
        self._announce(case, event)
        if case.kind == "lost response":
            self.fault = LostReply(call, self._timeline, self._limit_s)
        elif case.delay_s:
            self.fault = CallsInOrder(call, self._timeline, self._limit_s, case.delay_s)
        elif case.kind == "slow call":
            self.fault = SlowCall(call, self._timeline, self._limit_s)
        else:
            fault_type = LateAction if case.kind == "late action" else LostAction
            hold_s = self._hold_s if self.transactions.get_step(call).can_give_up else 0
            self.fault = fault_type(call, self._timeline, self._limit_s, hold_s)
        self._start_fault(event, self.fault.run())

    async def _inject(self, case: Case, event: Event, exchange: Exchange) -> None:
        self._announce(case, event)
        match case.kind:
            case "lost response":
                self._responses_to_drop[exchange] = event
            case "lost request" | "lost renewal":
                self._timeline.note("the connection is closed, and the node does not get the request")
                self.injected_at = event
                exchange.conversation.reset()
            case "broken watch":
                self.injected_at = event
                exchange.conversation.reset()
            case "compacted watch":
                await asyncio.wait([self._start_fault(event, self._compact())])
                if self.is_armed and not self.skip_reason:
                    exchange.conversation.reset()
            case "late request" | "expired lease":
                async with self._lease_lookup:
                    await self._hold_until_expiry(case, event, exchange)
            case "slow request" | "abandoned write":
                fault_type = SlowRequest if case.kind == "slow request" else AbandonedWrite
                self.fault = fault_type(exchange, self._hold_s, self._timeline)
                self._start_fault(event, self.fault.run())
            case "isolated leader":
                await self._start_network_fault(event, IsolatedLeader(self.cluster, self._timeline))
            case "partition" if set(case.side) < {node.name for node in self.cluster.nodes}:
                await self._start_network_fault(
                    event, Partition(self.cluster, self._timeline, case.side, self._partition_s)
                )
            case "partition":
                self.skip_reason = "the cluster has too few nodes for this partition"

    async def _hold_until_expiry(self, case: Case, event: Event, exchange: Exchange) -> None:
        leases = await self._affected_leases(event, exchange)
        if leases and self.is_armed and not self.events.pauses:
            self.fault = (
                LateRequest(self._store, exchange, leases, self._timeline)
                if case.kind == "late request"
                else ExpiredLease(self._store, exchange, leases[0], self._timeline, self._renewed_s)
            )
            self._start_fault(event, self.fault.run())

    async def _start_network_fault(self, event: Event, fault: NetworkFault) -> None:
        self.fault = fault
        self._start_fault(event, fault.run())
        await fault.has_begun.wait()

    def _start_fault(self, event: Event, fault: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self.injected_at = event
        self._fault_task = asyncio.create_task(fault)
        return self._fault_task

    async def _compact(self) -> None:
        """Compact all events so far on every node, since the watch may resume at any of them."""
        self.has_lasting_effects = True
        try:
            await self._store.put(SCRATCH_KEY)
            revision = (await self._store.delete(SCRATCH_KEY)).header.revision
            await self._store.compact(revision)
        except ClientError:
            self.injected_at, self.skip_reason = None, NO_COMPACTION
            return
        self._first_revision = revision + 1
        self._timeline.note(f"the store is compacted up to revision {revision}")
        with suppress(ClusterError, TimeoutError):  # the test may have cut off a node
            await asyncio.wait_for(control.wait_until_caught_up(self.cluster._members()), GRACE_S)


def _has_lasting_effects(request: Request) -> bool:
    """Return whether a request may change more than keys and leases, or reads the history from its start."""
    if request.operation == OTHER:
        return not (request.is_probe or request.method == "GET" or request.path.endswith(_DISCOVERY_PATHS))
    if request.operation == "watch":
        return bool(request.message.create_request.start_revision == 1)
    return request.operation == "compact"
