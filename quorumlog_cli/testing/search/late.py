"""The "late request" fault: a request is held until the leases of its client have expired.

A client's leases are the ones that its gRPC connection has referred to. If there are none, or if the client
uses JSON, whose connections do not identify it, all leases are treated as the client's.

The fault makes the leases expire one at a time by holding their renewals. It starts with the lease that has
the oldest key, which is the lock holder's, so the next waiter keeps its lease long enough to take over.

After an expiry, the request is delivered at the worst possible moment: just after another write to one of its
keys. If no such write occurs, it is delivered `GRACE_S` after the last expiry.

The "expired lease" fault holds a renewal instead, until that one lease has expired. The store may keep a
lease for up to a second beyond its TTL, which could mask a bug, so the fault revokes it when the TTL elapses.
"""

import asyncio
import math
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from kvstore.client import Client, ClientError, Compare, Delete, LeaseStatus, RequestRefused, Txn
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.testing.exchanges import Exchange
from quorumlog_cli.testing.responses import Response
from quorumlog_cli.testing.search.cases import GRACE_S
from quorumlog_cli.testing.search.fault import Fault
from quorumlog_cli.testing.search.timeline import Timeline

GRACE_STEPS = 10
"""`GRACE_S` is split into this many sleeps. A no-op write follows each, and blocks if the cluster stalls."""

_NO_OP = Txn().when(Compare("VERSION", "any", "=", 0)).then(Delete("any"))
"""A no-op that goes through the log like any write: it deletes its key only if the key does not exist."""


async def leases_of_client(store: Client, named: Collection[int]) -> list[LeaseStatus] | None:
    """Return the client's leases, in the order in which they are to expire. None if access is denied."""

    async def first_key_revision(lease: LeaseStatus) -> float:
        kvs = [await store.get(key) for key in lease.keys[:1]]
        return min((kv.create_revision for kv in kvs if kv), default=math.inf)

    try:
        alive = await store.lease_list()
        lease_ids = [lease_id for lease_id in alive if lease_id in named] or alive
        leases = [lease for lease_id in lease_ids if (lease := await store.lease_status(lease_id, keys=True))]
        revisions = {lease.id: await first_key_revision(lease) for lease in leases}
    except RequestRefused:
        return None
    except ClientError:  # the test injected a fault of its own
        return []
    return sorted(leases, key=lambda lease: revisions[lease.id])


class LateRequest(Fault):
    def __init__(
        self, store: Client, exchange: Exchange, leases: Sequence[LeaseStatus], timeline: Timeline
    ) -> None:
        self._timeline = timeline
        self._store = store
        self._exchange = exchange
        self._leases = [lease.id for lease in leases]
        self._expiring = self._leases[0]
        self._renewals: list[Exchange] = []
        self._expired: set[int] = set()
        self._is_held = True
        exchange.hold()

    async def run(self) -> None:
        """Return when the request has been delivered. If this is cancelled first, the request is lost."""
        try:
            for lease_id in self._leases:
                self._expiring = lease_id
                await wait_until(self._has_expired, "the lease has expired", math.inf)
                self._release_renewals()
            await self._wait_for_other_writes()
            await self._deliver()
        finally:
            self._release_renewals()
            if self._is_held:
                self._is_held = False
                self._exchange.conversation.splice.abort()

    async def before_request(self, exchange: Exchange) -> None:
        request = exchange.request
        if self._is_held and request.operation == "lease_keep_alive" and self._expiring in request.leases:
            exchange.hold()
            self._renewals.append(exchange)

    async def after_message(self, response: Response) -> None:
        held_keys, other_keys = self._exchange.request.written_keys, response.request.written_keys
        is_overtaken = self._is_held and any(a.overlaps(b) for a in held_keys for b in other_keys)
        if is_overtaken and not await self._lease_exists(self._leases[0]):
            await self._deliver()

    async def _wait_for_other_writes(self) -> None:
        """Wait for at most `GRACE_S`, not counting time during which the cluster's writes stall."""
        for _ in range(GRACE_STEPS):
            if not self._is_held:
                return
            await asyncio.sleep(GRACE_S / GRACE_STEPS)
            with suppress(ClientError):  # the test may have stopped the cluster, or denied access
                await self._store.txn(_NO_OP)

    async def _has_expired(self) -> bool:
        return not self._is_held or not await self._lease_exists(self._expiring)

    async def _lease_exists(self, lease_id: int) -> bool:
        with suppress(ClientError):
            if await self._store.lease_status(lease_id) is None and lease_id not in self._expired:
                self._expired.add(lease_id)
                self._timeline.note(f"the lease {lease_id:x}, whose renewals were held, is gone")
        return lease_id not in self._expired

    async def _deliver(self) -> None:
        if self._is_held:
            self._is_held = False
            self._release_renewals()
            self._timeline.arrival(self._exchange, await self._exchange.deliver())

    def _release_renewals(self) -> None:
        while self._renewals:
            self._renewals.pop().release()


class ExpiredLease(LateRequest):
    """Holds the renewal of one lease until that lease has expired."""

    def __init__(
        self,
        store: Client,
        exchange: Exchange,
        lease: LeaseStatus,
        timeline: Timeline,
        renewed_s: Mapping[int, float],
    ) -> None:
        """Hold a renewal. `renewed_s` maps each lease to the time of its last grant or renewal."""
        super().__init__(store, exchange, [lease], timeline)
        self._ttl_s = lease.ttl_s
        self._renewed_s = renewed_s
        self._is_revoked = False

    async def run(self) -> None:
        try:
            await super().run()
        finally:
            if self._is_revoked or not self._expired:
                self.remark = "expired no lease: it was revoked, or the test ended first"

    async def before_request(self, exchange: Exchange) -> None:
        request = exchange.request
        if request.operation == "lease_revoke" and self._expiring in request.leases and not self._expired:
            self._is_revoked = True
        await super().before_request(exchange)

    async def _has_expired(self) -> bool:
        if time.monotonic() > self._renewed_s.get(self._expiring, math.inf) + self._ttl_s:
            with suppress(ClientError):  # already gone, or access is denied and it expires naturally
                await self._store.lease_revoke(self._expiring)
        return await super()._has_expired()
