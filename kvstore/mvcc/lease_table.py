"""The leases of a store, in memory: which exist, and which have expired.

It mirrors the records of the state. Only the leader needs to know what is due, but any member may become the
leader at any time.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from itertools import islice

from kvstore.mvcc.keys import LEASE_ID, META_LEASE, META_LEASE_CLOCK, META_NUMBER
from kvstore.mvcc.leases import Lease

STALE_ENTRIES_MAX = 1024
"""How many entries the heap may hold, beyond two per lease, before it is rebuilt."""


class LeaseTable:
    def __init__(self) -> None:
        self.clock_ms = 0
        """The current value of the lease clock."""
        self._leases: dict[int, Lease] = {}
        self._expiries: list[tuple[int, int]] = []
        """A heap of (expiry time, lease id). A renewal does not touch the heap: the new expiry time is pushed
        when the old one is reached."""
        self._queued: dict[int, int] = {}
        """For each lease, the expiry time of its valid heap entry. Other entries are stale."""
        self._expired: dict[int, None] = {}
        """The expired leases, in order of expiry."""

    def __len__(self) -> int:
        return len(self._leases)

    def get(self, lease_id: int) -> Lease | None:
        return self._leases.get(lease_id)

    def ids(self) -> list[int]:
        """Return all leases. The one with the least time left comes first."""
        return sorted(self._leases, key=lambda lease_id: (self._leases[lease_id].end_ms, lease_id))

    def update(self, record: bytes, value: bytes | None) -> None:
        """Update the table from a record of the lease clock or of a lease. `value`: None if it is deleted."""
        if record == META_LEASE_CLOCK:
            self.clock_ms = 0 if value is None else META_NUMBER.unpack(value)[0]
            return
        (lease_id,) = LEASE_ID.unpack_from(record, len(META_LEASE))
        self._expired.pop(lease_id, None)
        if value is None:
            self._leases.pop(lease_id, None)
            if len(self._expiries) > 2 * len(self._leases) + STALE_ENTRIES_MAX:
                self._rebuild_heap()
            return
        lease = self._leases[lease_id] = Lease.unpacked(value)
        if lease_id not in self._queued or lease.end_ms < self._queued[lease_id]:
            self._queue(lease_id, lease.end_ms)

    def over(self, count_max: int) -> list[int]:
        """Return at most `count_max` expired leases. If there are more, take the newest and the oldest in
        equal parts: so a lease does not wait for a backlog of earlier ones, and none waits forever."""
        while self._expiries and self._expiries[0][0] <= self.clock_ms:
            end_ms, lease_id = heappop(self._expiries)
            if self._queued.get(lease_id) != end_ms:
                continue
            del self._queued[lease_id]
            lease = self._leases.get(lease_id)
            if lease is None:
                continue
            if lease.end_ms <= self.clock_ms:
                self._expired[lease_id] = None
            else:
                self._queue(lease_id, lease.end_ms)
        count = min(count_max, len(self._expired))
        newest = list(islice(reversed(self._expired), count // 2))
        return [*islice(self._expired, count - len(newest)), *reversed(newest)]

    def _rebuild_heap(self) -> None:
        self._queued = {
            lease_id: lease.end_ms
            for lease_id, lease in self._leases.items()
            if lease_id not in self._expired
        }
        self._expiries = [(end_ms, lease_id) for lease_id, end_ms in self._queued.items()]
        heapify(self._expiries)

    def _queue(self, lease_id: int, end_ms: int) -> None:
        self._queued[lease_id] = end_ms
        heappush(self._expiries, (end_ms, lease_id))
