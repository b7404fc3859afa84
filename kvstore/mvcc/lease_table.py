"""The leases of a store, in memory: which exist, and which have expired.

It mirrors the records of the state. Only the leader needs to know what is due, but any member may become the
leader at any time.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from itertools import islice

from kvstore.mvcc.keys import LEASE_ID, META_LEASE, META_LEASE_CLOCK, META_NUMBER
from kvstore.mvcc.leases import Lease

UNUSED_ENDS_MAX = 1024
"""The heap may have this many ends of revoked leases before it is cleared."""


class LeaseTable:
    def __init__(self) -> None:
        self.clock_ms = 0
        """What the clock of the leases shows."""
        self._leases: dict[int, Lease] = {}
        self._ends: list[tuple[int, int]] = []
        """A heap of ends, each with its lease. A renewed lease stays where it was, so a renewal costs nothing
        here. Its new end comes in when the old one is reached."""
        self._queued: dict[int, int] = {}
        """For each lease, the end in `_ends` that counts."""
        self._over: dict[int, None] = {}
        """Leases whose time is over, the first one first."""

    def __len__(self) -> int:
        return len(self._leases)

    def get(self, lease_id: int) -> Lease | None:
        return self._leases.get(lease_id)

    def ids(self) -> list[int]:
        """Return all leases. The one with the least time left comes first."""
        return sorted(self._leases, key=lambda lease_id: (self._leases[lease_id].end_ms, lease_id))

    def take(self, record: bytes, value: bytes | None) -> None:
        """Take over a record of the state: the clock, or a lease. `value`: None if it is deleted."""
        if record == META_LEASE_CLOCK:
            self.clock_ms = 0 if value is None else META_NUMBER.unpack(value)[0]
            return
        (lease_id,) = LEASE_ID.unpack_from(record, len(META_LEASE))
        self._over.pop(lease_id, None)
        if value is None:
            self._leases.pop(lease_id, None)
            if len(self._ends) > 2 * len(self._leases) + UNUSED_ENDS_MAX:
                self._clear_ends()
            return
        lease = self._leases[lease_id] = Lease.unpacked(value)
        if lease_id not in self._queued or lease.end_ms < self._queued[lease_id]:
            self._queue(lease_id, lease.end_ms)

    def over(self, count_max: int) -> list[int]:
        """Return leases whose time is over, at most `count_max`."""
        while self._ends and self._ends[0][0] <= self.clock_ms:
            end_ms, lease_id = heappop(self._ends)
            if self._queued.get(lease_id) != end_ms:
                continue
            del self._queued[lease_id]
            lease = self._leases.get(lease_id)
            if lease is None:
                continue
            if lease.end_ms <= self.clock_ms:
                self._over[lease_id] = None
            else:
                self._queue(lease_id, lease.end_ms)
        return list(islice(self._over, count_max))

    def _clear_ends(self) -> None:
        self._queued = {
            lease_id: lease.end_ms for lease_id, lease in self._leases.items() if lease_id not in self._over
        }
        self._ends = [(end_ms, lease_id) for lease_id, end_ms in self._queued.items()]
        heapify(self._ends)

    def _queue(self, lease_id: int, end_ms: int) -> None:
        self._queued[lease_id] = end_ms
        heappush(self._ends, (end_ms, lease_id))
