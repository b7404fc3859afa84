"""etcdserverpb.Lease: LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive, LeaseLeases.

Every member answers every call. kvstore.mvcc.leases has the rules.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final

from kvstore.commands import CommandKind
from kvstore.errors import LEASE_EXISTS, LEASE_NOT_FOUND, LEASE_TTL_TOO_LARGE
from kvstore.lock_leases import LOCK_LEASES
from kvstore.mvcc.leases import TTL_S_MAX
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant
from kvstore.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from kvstore.server.requests.calls import AnyMethod, BidiMethod, Call, Method, Reply
from kvstore.server.requests.context import ApiContext
from kvstore.server.services.renewals import Renewal, Renewals

RENEWALS_MAX: Final = 1024
"""How many renewals of one stream may be in flight. A client may renew thousands of leases on a single
stream."""


class LeaseService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._ttl_s_min = math.ceil(1.5 * context.settings.election_timeout_s)
        """The shortest time to live, as in etcd. A shorter lease could not outlive a change of the leader."""
        self._renewals = Renewals(context.replica, context.write_timeout_s)

    def methods(self) -> list[AnyMethod]:
        return [
            Method("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest, self.grant),
            Method("/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest, self.revoke),
            BidiMethod("/etcdserverpb.Lease/LeaseKeepAlive", LeaseKeepAliveRequest, self.keep_alive),
            Method("/etcdserverpb.Lease/LeaseTimeToLive", LeaseTimeToLiveRequest, self.time_to_live),
            Method("/etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest, self.leases),
        ]

    async def grant(self, request: LeaseGrantRequest, call: Call) -> LeaseGrantResponse:
        context = self._context
        context.admit(call)
        if request.TTL > TTL_S_MAX:
            raise LEASE_TTL_TOO_LARGE.error()
        lease_id = request.ID or random.randrange(1, LOCK_LEASES.start)
        ttl_s = max(request.TTL, self._ttl_s_min)
        command = LeaseCommand(grant=LeaseGrant(id=lease_id, ttl_s=ttl_s))
        revision = await context.propose_idempotent(CommandKind.LEASE, call, command, LEASE_EXISTS)
        return context.with_header(LeaseGrantResponse(ID=lease_id, TTL=ttl_s), revision)

    async def revoke(self, request: LeaseRevokeRequest, call: Call) -> LeaseRevokeResponse:
        context = self._context
        context.admit(call)
        if not await self._are_there_leases(call):
            raise LEASE_NOT_FOUND.error()
        command = LeaseCommand(revoke=request.ID)
        revision = await context.propose_idempotent(CommandKind.LEASE, call, command, LEASE_NOT_FOUND)
        return context.with_header(LeaseRevokeResponse(), revision)

    async def keep_alive(
        self, requests: AsyncIterator[LeaseKeepAliveRequest], call: Call
    ) -> AsyncGenerator[Reply, None]:
        """Renew leases, and answer in the order of the requests. Ends when the client ends its requests."""
        self._context.admit(call)
        in_flight: asyncio.Queue[tuple[int, asyncio.Future[Renewal]] | None] = asyncio.Queue(RENEWALS_MAX)
        reader = asyncio.create_task(self._read_renewals(requests, in_flight, call))
        try:
            while (item := await in_flight.get()) is not None:
                lease_id, renewal = item
                revision, ttl_s = await renewal
                yield self._context.with_header(LeaseKeepAliveResponse(ID=lease_id, TTL=ttl_s), revision)
            await reader
        finally:
            reader.cancel()
            while not in_flight.empty():
                if (item := in_flight.get_nowait()) is not None and not item[1].cancel():
                    item[1].exception()  # otherwise asyncio logs that it was never retrieved

    async def _read_renewals(
        self,
        requests: AsyncIterator[LeaseKeepAliveRequest],
        in_flight: asyncio.Queue[tuple[int, asyncio.Future[Renewal]] | None],
        call: Call,
    ) -> None:
        """Begin each renewal as it comes in, and put it into `in_flight`. None follows the last one."""
        try:
            async for request in requests:
                if await self._are_there_leases(call):
                    renewal = self._renewals.begin(request.ID)
                else:
                    renewal = asyncio.get_running_loop().create_future()
                    renewal.set_result(Renewal(self._context.store.revision, 0))
                await in_flight.put((request.ID, renewal))
        finally:
            await in_flight.put(None)

    async def time_to_live(self, request: LeaseTimeToLiveRequest, call: Call) -> LeaseTimeToLiveResponse:
        context, store = self._context, self._context.store
        context.admit(call)
        await context.read_barrier(call)
        response = LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        context.fill_header(response.header, store.revision)
        lease = store.leases.get(request.ID)
        if lease is not None:
            # Whole seconds, not counting the current one, as etcd's clients expect.
            response.TTL = max(lease.left_ms(store.leases.clock_ms) - 1, 0) // 1000
            response.grantedTTL = lease.ttl_s
            if request.keys:
                response.keys.extend(await store.leased_keys(request.ID))
        return response

    async def leases(self, request: LeaseLeasesRequest, call: Call) -> LeaseLeasesResponse:
        context, store = self._context, self._context.store
        context.admit(call)
        await context.read_barrier(call)
        response = LeaseLeasesResponse()
        context.fill_header(response.header, store.revision)
        for lease_id in store.leases.ids():
            response.leases.add(ID=lease_id)
        return response

    async def _are_there_leases(self, call: Call) -> bool:
        """Return whether the log may hold commands about leases. If leases exist but those commands are not
        allowed yet, allow them, or raise ApiError."""
        context = self._context
        if CommandKind.LEASE in context.replica.command_kinds:
            return True
        await context.read_barrier(call)
        if CommandKind.LEASE in context.replica.command_kinds:
            return True
        if not context.store.leases:
            return False
        await context.allow(CommandKind.LEASE, call)  # the leases were restored from a backup
        return True
