"""etcdserverpb.Lease: LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive, LeaseLeases.

Any member can serve any call. The rules are in kvstore.mvcc.leases.
"""

import asyncio
import math
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Final, NamedTuple

from kvstore.commands import CommandKind
from kvstore.errors import LEASE_EXISTS, LEASE_NOT_FOUND, LEASE_TTL_TOO_LARGE, ApiError, from_raft
from kvstore.lock_leases import LOCK_LEASES
from kvstore.mvcc.leases import TTL_S_MAX
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant, Leases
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
from kvstore.replica import Replica, propose_internal
from kvstore.results import Renewed
from kvstore.server.requests.calls import AnyMethod, BidiMethod, Call, Method, Reply
from kvstore.server.requests.context import ApiContext
from kvstore.server.requests.dispatch import as_api_error
from raft import RaftError

RENEWALS_MAX: Final = 1024
"""The maximum renewals in flight per stream. A client may renew thousands of leases on a single stream."""

BATCH_LEASES_MAX: Final = 1000
"""The maximum leases renewed by one command. Applying such a command takes a few milliseconds."""

UNBATCHED_RENEWALS_MAX: Final = 4
"""While at most this many renewals are in flight, a new renewal is proposed without waiting for a batch."""

LINGER_S: Final = 0.001
"""The pause after a batch while many renewals are in flight. More are likely to follow, and a replication
round costs far more than an extra renewal in it."""

LEADER_DELAY_S: Final = 0.005
"""How long the leader may delay a large batch, so that it shares a replication round with other members'."""

BATCH_WAIT_S_MAX: Final = 0.5
"""The maximum time that renewals wait for the previous command: a fraction of the shortest lease."""


class LeaseService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._ttl_s_min = math.ceil(1.5 * context.settings.election_timeout_s)
        """The minimum TTL, as in etcd. A shorter lease could not outlive a leader change."""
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
        if not await self._leases_enabled(call):
            raise LEASE_NOT_FOUND.error()
        command = LeaseCommand(revoke=request.ID)
        revision = await context.propose_idempotent(CommandKind.LEASE, call, command, LEASE_NOT_FOUND)
        return context.with_header(LeaseRevokeResponse(), revision)

    async def keep_alive(
        self, requests: AsyncIterator[LeaseKeepAliveRequest], call: Call
    ) -> AsyncGenerator[Reply]:
        """Renew leases and respond in request order, until the client half-closes the stream."""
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
                    item[1].exception()  # mark it as retrieved, or asyncio logs it

    async def _read_renewals(
        self,
        requests: AsyncIterator[LeaseKeepAliveRequest],
        in_flight: asyncio.Queue[tuple[int, asyncio.Future[Renewal]] | None],
        call: Call,
    ) -> None:
        """Start each renewal as it arrives and queue it in `in_flight`. Queue None after the last one."""
        try:
            async for request in requests:
                if await self._leases_enabled(call):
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

    async def _leases_enabled(self, call: Call) -> bool:
        """Return whether the log may contain lease commands. If leases exist but those commands are not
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


class Renewal(NamedTuple):
    revision: int
    """The revision of the store when the lease was renewed."""
    ttl_s: int
    """The lease's TTL, or 0 if it does not exist."""


class Renewals:
    """Batches lease renewals into log commands. All methods run on the event loop's thread.

    While few renewals are in flight, they are proposed like writes: those from one event loop iteration are
    proposed together in the next. They overtake the writes queued on this member, so that overload rarely
    makes a lease expire.

    Once many are in flight, new renewals accumulate until the previous command completes, and the next
    command carries them all, so a hundred thousand leases need few entries. Since leases last for seconds,
    such a batch may also wait a few milliseconds for more renewals, including other members'. If a command is
    lost on its way to the leader, the next is sent after `BATCH_WAIT_S_MAX`, so that other clients keep their
    leases.
    """

    def __init__(self, replica: Replica, timeout_s: Callable[[], float]) -> None:
        self._replica = replica
        self._timeout_s = timeout_s
        self._waiting: list[tuple[int, asyncio.Future[Renewal]]] = []
        """The queued renewals. Bounded by how many each client's stream may have in flight."""
        self._is_idle = True
        """Whether no batch is scheduled or being waited for, so that a new renewal must start one."""
        self._next_batch: asyncio.TimerHandle | None = None
        """Set while the next command waits for the one in flight."""
        self._in_flight: set[asyncio.Task[None]] = set()
        """The commands in flight. Each completes within `timeout_s`, so there are few."""
        self._renewals_in_flight = 0

    def begin(self, lease_id: int) -> asyncio.Future[Renewal]:
        """Renew a lease. The future may raise ApiError."""
        future: asyncio.Future[Renewal] = asyncio.get_running_loop().create_future()
        self._waiting.append((lease_id, future))
        if self._is_idle:
            self._begin_batch()
        return future

    def _begin_batch(self) -> None:
        self._next_batch, self._is_idle = None, not self._waiting
        if self._waiting:
            task = asyncio.create_task(self._run_batch())
            self._in_flight.add(task)
            task.add_done_callback(self._in_flight.discard)

    async def _run_batch(self) -> None:
        """Renew the queued leases. Under load, the next batch waits until this one completes or is late."""
        batch = [entry for entry in self._waiting[:BATCH_LEASES_MAX] if not entry[1].done()]
        del self._waiting[:BATCH_LEASES_MAX]
        if not batch or self._renewals_in_flight + len(batch) <= UNBATCHED_RENEWALS_MAX:
            self._begin_batch()
            if batch:
                await self._renew(batch, delay_s=0.0)
            return
        timer = self._next_batch = asyncio.get_running_loop().call_later(BATCH_WAIT_S_MAX, self._begin_batch)
        await self._renew(batch, LEADER_DELAY_S)
        await asyncio.sleep(LINGER_S)
        if self._next_batch is timer:
            timer.cancel()
            self._begin_batch()

    async def _renew(self, batch: list[tuple[int, asyncio.Future[Renewal]]], delay_s: float) -> None:
        """Renew a batch of leases with one command, and resolve their futures."""
        self._renewals_in_flight += len(batch)
        try:
            renewed = await self._propose([lease_id for lease_id, _ in batch], delay_s)
        except Exception as error:
            failure = error if isinstance(error, ApiError) else as_api_error("lease renewal", error)
            for _, future in batch:
                if not future.done():  # its client may have disconnected
                    future.set_exception(_copy(failure))
            return
        finally:
            self._renewals_in_flight -= len(batch)
        for (_, future), ttl_s in zip(batch, renewed.ttls_s, strict=True):
            if not future.done():
                future.set_result(Renewal(renewed.revision, ttl_s))

    async def _propose(self, lease_ids: list[int], delay_s: float) -> Renewed:
        command = LeaseCommand(renew=Leases(ids=lease_ids))
        try:
            result = await propose_internal(
                self._replica,
                CommandKind.LEASE,
                command,
                timeout_s=self._timeout_s(),
                patience_s=delay_s,
                is_urgent=True,
            )
        except RaftError as error:
            raise from_raft(error, leader_known=bool(self._replica.leader)) from error
        assert isinstance(result, Renewed)
        return result


def _copy(error: ApiError) -> ApiError:
    """Copy an error, so that each client gets a separate traceback."""
    return ApiError(error.code, error.message, applied=error.applied, retryable=error.retryable)
