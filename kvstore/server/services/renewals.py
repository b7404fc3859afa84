"""Batches lease renewals into one command of the log.

While few renewals are in flight, they are proposed as writes are: those of one iteration of the event loop
together, in the next one. They overtake the writes that are queued at this member, so that overload seldom
ends a lease.

Once many are in flight, further ones accumulate until the last command has ended, and the next command takes
them all. So a hundred thousand leases cost few entries. Such a batch may also wait a few milliseconds for
further renewals, and for those of other members, since leases last for seconds. A command may be lost on its
way to the leader. Then the next one is sent after `BATCH_WAIT_S_MAX`, so that this costs no other client its
lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.commands import CommandKind
from kvstore.errors import ApiError, from_raft
from kvstore.pb.command_pb2 import LeaseCommand, Leases
from kvstore.replica import Replica, propose_own
from kvstore.results import Renewed
from kvstore.server.requests.dispatch import as_api_error
from raft import RaftError

LEASES_AT_ONCE_MAX: Final = 1000
"""How many leases a command renews. Applying it takes a few milliseconds."""

FEW_RENEWALS: Final = 4
"""While no more than this many are in flight, a renewal waits for no other."""

LINGER_S: Final = 0.001
"""The pause after a batch while many are in flight. More are likely to follow, and a round of replication
costs far more than a renewal in it."""

PATIENCE_S: Final = 0.005
"""How long the leader may hold back such a batch, so that all members share a round."""

BATCH_WAIT_S_MAX: Final = 0.5
"""The longest that renewals wait for the previous command: a fraction of the shortest lease."""


class Renewal(NamedTuple):
    revision: int
    """The revision of the store when the lease was renewed."""
    ttl_s: int
    """0: there is no such lease."""


class Renewals:
    """Batches lease renewals. All methods run on the event loop's thread."""

    def __init__(self, replica: Replica, timeout_s: Callable[[], float]) -> None:
        self._replica = replica
        self._timeout_s = timeout_s
        self._waiting: list[tuple[int, asyncio.Future[Renewal]]] = []
        """The queued renewals. Bounded by how many each client's stream may have in flight."""
        self._is_idle = True
        """Whether a new renewal has no command to join or to wait for."""
        self._next_batch: asyncio.TimerHandle | None = None
        """Set while the next command waits for the one in flight."""
        self._in_flight: set[asyncio.Task[None]] = set()
        """The commands in flight. Each ends after `timeout_s` at most, so there are few."""
        self._renewals_in_flight = 0

    def begin(self, lease_id: int) -> asyncio.Future[Renewal]:
        """Renew a lease. The future may raise ApiError."""
        future: asyncio.Future[Renewal] = asyncio.get_running_loop().create_future()
        self._waiting.append((lease_id, future))
        if self._is_idle:
            self._begin_batch()
        return future

    def _begin_batch(self) -> None:
        """Start the next command, if any renewals are queued."""
        self._next_batch, self._is_idle = None, not self._waiting
        if self._waiting:
            task = asyncio.create_task(self._run_batch())
            self._in_flight.add(task)
            task.add_done_callback(self._in_flight.discard)

    async def _run_batch(self) -> None:
        """Renew the queued leases. If many are in flight, the next batch begins only when this one has ended,
        or is overdue."""
        batch = [each for each in self._waiting[:LEASES_AT_ONCE_MAX] if not each[1].done()]
        del self._waiting[:LEASES_AT_ONCE_MAX]
        if not batch or self._renewals_in_flight + len(batch) <= FEW_RENEWALS:
            self._begin_batch()
            if batch:
                await self._renew(batch, patience_s=0.0)
            return
        timer = self._next_batch = asyncio.get_running_loop().call_later(BATCH_WAIT_S_MAX, self._begin_batch)
        await self._renew(batch, PATIENCE_S)
        await asyncio.sleep(LINGER_S)
        if self._next_batch is timer:
            timer.cancel()
            self._begin_batch()

    async def _renew(self, batch: list[tuple[int, asyncio.Future[Renewal]]], patience_s: float) -> None:
        """Renew a batch of leases with one command, and resolve their futures."""
        self._renewals_in_flight += len(batch)
        try:
            renewed = await self._propose([lease_id for lease_id, _ in batch], patience_s)
        except Exception as error:
            failure = error if isinstance(error, ApiError) else as_api_error("a renewal of leases", error)
            for _, future in batch:
                if not future.done():  # its client may have gone
                    future.set_exception(_copy(failure))
            return
        finally:
            self._renewals_in_flight -= len(batch)
        for (_, future), ttl_s in zip(batch, renewed.ttls_s, strict=True):
            if not future.done():
                future.set_result(Renewal(renewed.revision, ttl_s))

    async def _propose(self, lease_ids: list[int], patience_s: float) -> Renewed:
        command = LeaseCommand(renew=Leases(ids=lease_ids))
        try:
            result = await propose_own(
                self._replica,
                CommandKind.LEASE,
                command,
                timeout_s=self._timeout_s(),
                patience_s=patience_s,
                is_urgent=True,
            )
        except RaftError as error:
            raise from_raft(error, leader_known=bool(self._replica.leader)) from error
        assert isinstance(result, Renewed)
        return result


def _copy(error: ApiError) -> ApiError:
    """Return a copy of an error, so that each client's has a traceback of its own."""
    return ApiError(error.code, error.message, applied=error.applied, retryable=error.retryable)
