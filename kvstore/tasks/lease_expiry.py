"""Expires leases. Each member runs this task, but it is active only on the leader.

kvstore.mvcc.leases defines the rules. This module uses real time to decide how far the leader may advance the
lease clock.

Mass expiry
    Expired leases are revoked in rounds, and each round waits until the previous one is applied, which leaves
    room for other writes. The lease clock keeps advancing, and each round includes the most recently expired
    leases (`LeaseTable.expired`). If network latency dominates a round, later rounds grow (`next_window`).

Locks after an outage
    The lease clock stops during an outage, since a client that does not track its lease's TTL keeps working.
    Clients that hold locks do track it (`kvstore.lock_leases`). They measure the TTL from when they sent the
    last acknowledged renewal, and ignore responses that arrive after it has elapsed.

    A new leader knows how long the cluster was unavailable: no write sent in the last `Node.quiet_s` seconds
    before its election had been acknowledged by then. If that period exceeds the TTL of a lock's lease, its
    client already considers the lease lost, so the leader revokes it immediately. Leases granted in the
    leader's own term are exempt, since their clients did not go through the outage.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from kvstore.commands import CommandKind
from kvstore.errors import ApiError
from kvstore.lock_leases import LOCK_LEASES
from kvstore.mvcc.keys import split_stored
from kvstore.mvcc.leases import ADVANCE_MS_MAX
from kvstore.pb.command_pb2 import LeaseCommand, Leases, LeaseTime
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.replica import propose_internal
from kvstore.server.requests.command_kinds import members_without_support
from raft import AcksMissing, RaftError

if TYPE_CHECKING:
    from kvstore.server.requests.context import ApiContext

logger = logging.getLogger(__name__)

INTERVAL_S: Final = 0.5
"""Interval between lease clock advances. Each is a log entry, even on an idle cluster."""
INTERVAL_S_MIN: Final = 0.05
"""Slow commits shorten the interval down to this (`Stopwatch`)."""

BATCH_LEASES_MAX: Final = 64
"""Maximum leases revoked per command. Other writes wait while it is applied."""
WINDOW_COMMANDS_MAX: Final = 16
"""Maximum commands per round. Bounds the wait if leases with many keys follow small ones."""
ROUND_COMMITS_MAX: Final = 1.5
"""Target limit on a round's duration, as a multiple of the commit latency of a trivial command."""

DRIFT_MAX: Final = 0.005
"""The fraction by which a client's clock may run slower than ours. NTP changes the rate of each by less than
a thousandth."""


class Stopwatch:
    """Measures how far the lease clock is behind real time. The caller supplies the time.

    A renewal credits a lease with an extra ADVANCE_MS_MAX, but the next advance of the clock usually uses
    only part of that. The advance after it may use the remainder to make up for commit latency. The clock
    thus keeps up with real time as long as one interval plus two commits take less than ADVANCE_MS_MAX.
    """

    def __init__(self) -> None:
        self._clock_ms = -1
        self._since_s = 0.0

    def elapsed_ms(self, clock_ms: int, now_s: float) -> int:
        """Return how far the lease clock may advance from its current value, `clock_ms`. `now_s` is a
        monotonic time."""
        if clock_ms != self._clock_ms:
            since_s = now_s
            if 0 <= self._clock_ms < clock_ms:
                advance_s = (clock_ms - self._clock_ms) / 1000
                since_s = min(now_s, max(self._since_s, now_s - ADVANCE_MS_MAX / 1000) + advance_s)
            self._clock_ms, self._since_s = clock_ms, since_s
        return max(0, min(int((now_s - self._since_s) * 1000), ADVANCE_MS_MAX))

    def reset(self) -> None:
        self._clock_ms = -1


def next_window(window: int, round_s: float, commit_s: float) -> int:
    """Return the number of commands for the next round, given that `window` commands took `round_s`.
    As in delay-based congestion control, the window grows only while the commands add little latency."""
    if round_s < ROUND_COMMITS_MAX * commit_s:
        return min(2 * window, WINDOW_COMMANDS_MAX)
    return max(window // 2, 1)


@contextmanager
def _suppress_outages() -> Iterator[None]:
    try:
        yield
    except AcksMissing:
        pass  # this may last for hours, and the ack policy's state is already logged
    except (RaftError, ApiError) as error:
        logger.info("lease expiry is paused: %s", error)


class LeaseExpiry:
    """The task that advances the lease clock and revokes expired leases, until cancelled."""

    def __init__(
        self,
        context: ApiContext,
        *,
        now_s: Callable[[], float],
        sleep: Callable[[float], Awaitable[object]],
    ) -> None:
        """Measure time with `now_s` and `sleep`, which must use one monotonic clock."""
        self._context = context
        self._now_s = now_s
        self._sleep = sleep
        self._stopwatch = Stopwatch()
        self._commit_s = 0.0
        """How long the last advance of the clock took."""
        self._term = 0
        """The last term in which this member has checked for lost locks."""

    async def run(self) -> None:
        """Advance the lease clock and revoke expired leases, until cancelled."""
        advanced = asyncio.Event()
        tasks = [asyncio.create_task(loop(advanced)) for loop in (self._clock_loop, self._revocation_loop)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def _clock_loop(self, advanced: asyncio.Event) -> None:
        interval_s = INTERVAL_S
        while True:
            await self._sleep(interval_s)
            interval_s = INTERVAL_S
            with _suppress_outages():
                if await self._prepare() and await self._advance_clock():
                    advanced.set()
                    spare_s = ADVANCE_MS_MAX / 1000 - 2 * self._commit_s
                    interval_s = max(INTERVAL_S_MIN, min(INTERVAL_S, spare_s))

    async def _revocation_loop(self, advanced: asyncio.Event) -> None:
        while await advanced.wait():
            advanced.clear()
            with _suppress_outages():
                await self._revoke_expired()

    async def _prepare(self) -> bool:
        """Prepare for a clock advance. Return whether this member should expire leases now."""
        replica, leases = self._context.replica, self._context.store.leases
        if replica.leader != replica.node_id:
            self._stopwatch.reset()
            return False
        if not leases:
            # Keep the stopwatch running. Otherwise the next lease to be granted would expire late.
            self._stopwatch.elapsed_ms(leases.clock_ms, self._now_s())
            return False
        if CommandKind.LEASE not in replica.command_kinds:
            # The leases were restored from a backup.
            if not members_without_support(self._context, CommandKind.LEASE):
                await replica.allow_command_kind(CommandKind.LEASE, timeout_s=self._timeout_s)
            return False
        if replica.term != self._term:
            await self._revoke_lost_locks()
        return True

    async def _advance_clock(self) -> bool:
        """Advance the lease clock. Return False if no time has passed, as on a new leader."""
        leases = self._context.store.leases
        from_ms, start_s = leases.clock_ms, self._now_s()
        elapsed_ms = self._stopwatch.elapsed_ms(from_ms, start_s)
        if elapsed_ms:
            await self._propose(LeaseCommand(time=LeaseTime(from_ms=from_ms, to_ms=from_ms + elapsed_ms)))
            self._stopwatch.elapsed_ms(leases.clock_ms, self._now_s())
            self._commit_s = self._now_s() - start_s
        return bool(elapsed_ms)

    async def _revoke_expired(self) -> None:
        replica, window, commit_s = self._context.replica, 1, self._commit_s
        # While a command is in flight, this member may be deposed, and its state replaced.
        while replica.leader == replica.node_id:
            expired = self._context.store.leases.expired(window * BATCH_LEASES_MAX)
            if not expired:
                break
            start_s = self._now_s()
            parts = (expired[i : i + BATCH_LEASES_MAX] for i in range(0, len(expired), BATCH_LEASES_MAX))
            await asyncio.gather(*(self._propose(LeaseCommand(expire=Leases(ids=ids))) for ids in parts))
            commit_s = min(commit_s, self._commit_s)  # a later advance may have waited for a round
            window = next_window(window, self._now_s() - start_s, commit_s)

    async def _revoke_lost_locks(self) -> None:
        """Revoke the lock leases that their clients already considered lost when this member was elected."""
        replica, store = self._context.replica, self._context.store
        term, quiet_s = replica.term, replica.quiet_s
        await replica.read_barrier(timeout_s=self._timeout_s)
        if replica.term != term:
            return  # another leader may have renewed leases since this member's election
        newest_term, revision = store.newest_term
        if newest_term < term:
            revision = store.revision  # no command of this term has been applied yet
        lost = [
            lease_id
            for lease_id in store.leases.ids()
            if lease_id in LOCK_LEASES
            and (lease := store.leases.get(lease_id)) is not None
            and lease.ttl_s * (1 + DRIFT_MAX) <= quiet_s
        ]
        for first in range(0, len(lost), BATCH_LEASES_MAX):
            revocations = (
                self._revoke_if_older(lease, revision) for lease in lost[first : first + BATCH_LEASES_MAX]
            )
            await asyncio.gather(*revocations)
        self._term = term

    async def _revoke_if_older(self, lease_id: int, revision: int) -> None:
        """Revoke a lease if it had keys at `revision`."""
        store = self._context.store
        headers = [RangeRequest(key=key, keys_only=True) for key in await store.leased_keys(lease_id)]
        items = [item for request in headers for item in (await store.range(request)).items]
        if any(split_stored(stored)[0] <= revision for _, stored in items):
            with suppress(ApiError):  # its client is alive, and revoked it first
                await self._propose(LeaseCommand(revoke=lease_id))

    @property
    def _timeout_s(self) -> float:
        return self._context.settings.request_timeout_s

    async def _propose(self, command: LeaseCommand) -> None:
        await propose_internal(self._context.replica, CommandKind.LEASE, command, timeout_s=self._timeout_s)
