"""A lease that renews itself: `async with client.lease(10) as lease`.

The client counts the TTL from the moment it sent the last successful renewal; the servers start counting
later. The client thus considers the lease lost before another client can take over, even if it cannot reach a
server, its process was paused, or its machine was suspended.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from types import TracebackType
from typing import ClassVar, Final

from kvstore.client import connection as wire
from kvstore.client.arguments import build, check_seconds
from kvstore.client.connection import LEASE_KEEP_ALIVE_STREAM, REQUIRE_LEADER, Connection, Deadline
from kvstore.client.errors import (
    AuthenticationFailed,
    ClientError,
    Fault,
    RequestRefused,
    Unavailable,
    unavailable_if_unmet,
)
from kvstore.client.failover import Failover
from kvstore.lock_leases import KEPT_ALIVE_LEASES, LOCK_LEASES, new_lease
from kvstore.pb import rpc_pb2
from kvstore.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from quorumlog.cancellation import despite_cancellation, shield

logger = logging.getLogger(__name__)

RENEWALS_PER_TTL: Final = 3
"""The same renewal rate as in etcd's clients."""

HEDGE_DELAYS_PER_TTL: Final = 10
"""If a renewal gets no response within 1/N of the TTL, another member is tried, so that a paused member does
not cause the lease to expire."""

RETRY_BACKOFF_S: Final = 0.2
"""The backoff after a failed renewal."""

_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A clock that keeps running while the machine is suspended. Event loop clocks do not."""

SUSPEND_S_MIN: Final = 0.01
"""The threshold for detecting a suspend. A smaller clock difference is just the delay between readings."""

REVOKE_S_MAX: Final = 4.0
"""How long leaving the block waits for the lease to be revoked: longer than a failover. After that the
program continues, and the client keeps retrying in the background."""


def suspended_s() -> float:
    """Return how long the machine has been suspended since it booted."""
    while True:
        now_s = time.monotonic()
        offset_s = time.clock_gettime(_BOOT_CLOCK) - now_s
        if time.monotonic() - now_s < SUSPEND_S_MIN / 2:  # retry if paused between the readings
            return offset_s


class LeaseLost(RequestRefused):
    """The lease expired, was revoked or may expire at any moment, or its lock's key was deleted. Work that
    depends on it must stop."""

    fault: ClassVar[Fault] = "cluster"

    def __init__(self, lease_id: int) -> None:
        super().__init__(f"the lease {lease_id:x} is lost", code="NOT_FOUND")

    def __str__(self) -> str:
        return (
            f"{self.message}: it was not renewed in time, it was revoked, the lock's key was deleted, "
            "or the client was closed"
        )


class Lease:
    """A lease that is granted on entering the `async with` block, renewed in the background, and revoked on
    leaving.

    If the lease is lost, the block is cancelled and `async with` raises LeaseLost.
    """

    def __init__(self, calls: Failover, ttl_s: int) -> None:
        check_seconds("ttl_s", ttl_s)
        self._calls = calls
        self.ttl_s = ttl_s
        """The lease's TTL. The server may grant a longer one than was requested."""
        self.id = 0
        """The lease id, for `put(..., lease=lease.id)`."""
        self.is_revoked_if_lost = False
        """Whether to revoke a lost lease as soon as a server responds, so that no client waits for its keys.
        If the client has died, the next leader may revoke it (`kvstore.lock_leases`). By default, the servers
        keep a lost lease for a while after an outage, and its keys can be put again under another lease
        before they disappear."""
        self.is_abandoned = False
        """If True, the client never revokes the lease, since other work may still rely on it."""
        self.verify: Callable[[], Awaitable[object]] | None = None
        """A check run when a recovered cluster first renews the lease, since the cluster may have lost writes
        that the holder relies on. If it returns false, the lease counts as lost."""
        self.verifies_each_renewal = False
        """If True, `verify` is also called after each renewal. A call that fails or hangs is ignored."""
        self._verification_task: asyncio.Task[None] | None = None

    @property
    def is_held(self) -> bool:
        """Whether the lease definitely still exists. This is accurate immediately after a process pause or a
        suspend, and can be read from any thread."""
        return self._remaining_s() > 0

    def _remaining_s(self) -> float:
        end_s = self._expiry.when()
        assert end_s is not None
        missed_s = suspended_s() - self._suspended_s
        return max(0.0, end_s - self._now_s() - (missed_s if missed_s > SUSPEND_S_MIN else 0.0))

    async def __aenter__(self) -> Lease:
        self._now_s = asyncio.get_running_loop().time
        sent_s = await self._grant()
        if self._now_s() - sent_s > self.ttl_s / 2:  # a failover used up most of the TTL
            sent_s, self._suspended_s = self._now_s(), suspended_s()
            renewal = await self._calls.read(wire.LEASE_KEEP_ALIVE, rpc_pb2.LeaseKeepAliveRequest(ID=self.id))
            if not renewal.TTL:
                sent_s = await self._grant()
        self._expiry = asyncio.timeout_at(sent_s + self.ttl_s)
        await self._expiry.__aenter__()
        self._renewal_task = asyncio.create_task(self._renew())
        return self

    async def _grant(self) -> float:
        """Grant a new lease and return the time from which its TTL counts."""
        sent_s, self._suspended_s = self._now_s(), suspended_s()
        lease_id = new_lease(LOCK_LEASES if self.is_revoked_if_lost else KEPT_ALIVE_LEASES)
        request = build(rpc_pb2.LeaseGrantRequest, TTL=self.ttl_s, ID=lease_id)
        with unavailable_if_unmet("no lease was obtained"):
            response, _ = await self._calls.write(wire.LEASE_GRANT, request)
        self.id, self.ttl_s = response.ID, response.TTL
        self._cluster_id = response.header.cluster_id
        return sent_s

    async def __aexit__(
        self,
        exception_type: type[BaseException] | None,
        exception: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        tasks = [task for task in (self._renewal_task, self._verification_task) if task is not None]
        for task in tasks:
            task.cancel()

        async def leave() -> None:
            await asyncio.wait(tasks)
            await self._revoke()

        try:
            await self._expiry.__aexit__(exception_type, exception, traceback)
        except TimeoutError:
            raise LeaseLost(self.id) from exception
        finally:
            await despite_cancellation(leave)

    async def _renew(self) -> None:
        request = rpc_pb2.LeaseKeepAliveRequest(ID=self.id)
        calls, silence_s = self._calls, self.ttl_s / HEDGE_DELAYS_PER_TTL
        if calls.has_password:
            # Renew immediately: only a stream that has already renewed survives a password change.
            async with aclosing(RenewalStreams(request)) as streams:
                await self._keep_alive(partial(calls.hedged_read, streams.renew, self.ttl_s, silence_s), 0)
        else:
            renew = partial(calls.read, wire.LEASE_KEEP_ALIVE, request, self.ttl_s, silence_s=silence_s)
            await self._keep_alive(renew, self._renewal_delay_s())

    async def _keep_alive(
        self, renew: Callable[[], Awaitable[rpc_pb2.LeaseKeepAliveResponse]], delay_s: float
    ) -> None:
        """Call `renew` after `delay_s`, and then regularly until the lease is lost."""
        while self._remaining_s():
            await asyncio.sleep(delay_s)
            sent_s, sent_suspended_s = self._now_s(), suspended_s()
            try:
                response = await renew()
                if response.header.cluster_id != self._cluster_id and self.verify and not await self.verify():
                    break
                self._cluster_id = response.header.cluster_id
            except ClientError as error:
                logger.info("failed to renew lease %x, will retry: %s", self.id, error)
                delay_s = RETRY_BACKOFF_S
                continue
            if not response.TTL or not self._remaining_s():
                break  # a late response does not count: another client may hold the lock by now
            self._expiry.reschedule(sent_s + response.TTL)
            self._suspended_s = sent_suspended_s
            delay_s = self._renewal_delay_s()
            is_verifying = self._verification_task is not None and not self._verification_task.done()
            if self.verify and self.verifies_each_renewal and not is_verifying:
                self._verification_task = asyncio.create_task(self._run_verification(self.verify))
        self._mark_lost()

    async def _run_verification(self, verify: Callable[[], Awaitable[object]]) -> None:
        try:
            if not await verify():
                self._mark_lost()
        except ClientError as error:
            logger.info("failed to check the keys of lease %x: %s", self.id, error)

    def _mark_lost(self) -> None:
        if not self._expiry.expired():
            self._expiry.reschedule(self._now_s())

    def _renewal_delay_s(self) -> float:
        """Return the time until the next renewal. It counts from when the last request was sent, so that a
        late response does not delay the next one."""
        return max(0.0, self._remaining_s() - self.ttl_s * (1 - 1 / RENEWALS_PER_TTL))

    async def _revoke(self) -> None:
        if self.is_abandoned:
            return
        request = rpc_pb2.LeaseRevokeRequest(ID=self.id)
        if self._expiry.expired():
            if self.is_revoked_if_lost:
                self._calls.write_in_background(wire.LEASE_REVOKE, request)
            return
        try:
            await self._calls.write(wire.LEASE_REVOKE, request, min(self.ttl_s, REVOKE_S_MAX))
        except RequestRefused:
            return  # it no longer exists
        except ClientError as error:
            logger.info("failed to revoke lease %x, will retry: %s", self.id, error)
            self._calls.write_in_background(wire.LEASE_REVOKE, request)


class RenewalStreams:
    """The open streams on which a client with a password renews one lease: at most one to each endpoint.

    After a password change, the client cannot open new streams. The server lets an existing stream keep
    renewing its lease, so that a lock lasts until its holder is done.
    """

    def __init__(self, request: LeaseKeepAliveRequest) -> None:
        self._request = request
        self._streams: dict[Connection, _Stream] = {}

    async def renew(self, connection: Connection, deadline: Deadline) -> LeaseKeepAliveResponse:
        """Renew the lease at one endpoint. Raises ClientError. Cancelling this leaves the stream open."""
        if is_new := connection not in self._streams:
            self._streams[connection] = _Stream(connection, self._request, deadline.left_s)
        connection.suspect()  # the watchdog cannot detect that an open stream is awaiting a response
        try:
            async with asyncio.timeout(deadline.left_s):
                response = await self._streams[connection].renew()
            connection.record_response(response)
            return response
        except TimeoutError:
            message, code = f"no answer within {deadline.limit_s:g} s", "DEADLINE_EXCEEDED"
        except ClientError as error:
            del self._streams[connection]
            if isinstance(error, Unavailable) and not is_new:  # the member may have restarted long ago
                return await self.renew(connection, deadline)
            if not isinstance(error, AuthenticationFailed) or not self._streams:
                raise
            message, code = error.message, error.code  # the stream to another endpoint may still work
        raise Unavailable(message, code=code, endpoint=connection.endpoint)

    async def aclose(self) -> None:
        while self._streams:
            await self._streams.popitem()[1].aclose()


class _Stream:
    """A stream of renewals to one endpoint. At most one is in flight, so that a late response is never
    mistaken for the response to a later renewal."""

    def __init__(self, connection: Connection, request: LeaseKeepAliveRequest, first_s: float) -> None:
        self._request = request
        self._renewal_requested = asyncio.Event()
        self._responses = connection.subscribe(
            LEASE_KEEP_ALIVE_STREAM, request, first_s, REQUIRE_LEADER, self._later_requests()
        )
        self._pending_read: asyncio.Future[LeaseKeepAliveResponse] | None = None

    async def renew(self) -> LeaseKeepAliveResponse:
        if self._pending_read is not None:
            await shield(self._pending_read)
            self._renewal_requested.set()
        self._pending_read = asyncio.ensure_future(anext(self._responses))
        return await shield(self._pending_read)

    async def _later_requests(self) -> AsyncGenerator[LeaseKeepAliveRequest]:
        while await self._renewal_requested.wait():
            self._renewal_requested.clear()
            yield self._request

    async def aclose(self) -> None:
        if self._pending_read is not None:
            self._pending_read.cancel()
            await asyncio.gather(self._pending_read, return_exceptions=True)
        await self._responses.aclose()
