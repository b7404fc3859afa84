"""Leases: keys that expire unless a client keeps renewing their lease.

A lease lives at least for its time to live (TTL) after each renewal. Then its keys are deleted, all in one
revision. All lease state is replicated through the log, so members agree on it, and a new leader continues
where the previous one left off. The commands are:

    grant, renew, revoke    client requests
    time                    advances the lease clock; no other command does
    expire                  revokes leases, except those that have not expired at this point in the log

Time
    The lease clock is a number in the state. A leader measures how far the clock is behind real time,
    and proposes its next value (kvstore.tasks.lease_expiry). The command is a compare-and-swap: it names the
    value that it advances from, and has no effect if the clock has already moved. The clock therefore never
    runs faster than real time, no matter which member proposes.

    It advances by at most `ADVANCE_MS_MAX` at a time. So it stops while there is no leader or no majority, or
    while a process or disk hangs: clients could not renew their leases during that time either.

Expiry
    A renewal happens at an unknown time between two advances of the clock. So the lease is credited with the
    whole interval: it expires at clock + `ADVANCE_MS_MAX` + TTL, which is never early. An expired lease can
    still be renewed until it is revoked.

Attached keys
    Each key has its lease id in its header. The `leased` records are an index from leases to keys. It may
    have stale entries for keys that are no longer attached, for example after a large delete. So readers of
    the index check each key's header.

    A lease may have a million keys. Revoking such a lease writes a range tombstone, and the rest of the work
    follows in the background (kvstore.mvcc.deletes). Meanwhile a lease with the same id may be granted: a
    key's revision shows which of the two it is attached to.
"""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from itertools import chain, islice
from struct import Struct
from typing import Final, NamedTuple

from kvstore.errors import INVALID_COMMAND, LEASE_EXISTS, LEASE_NOT_FOUND, LEASE_TTL_TOO_LARGE
from kvstore.mvcc import deletes
from kvstore.mvcc.keys import (
    LATEST,
    LEASE_ID,
    META_LEASE,
    META_LEASE_CLOCK,
    META_NUMBER,
    Span,
    lease_meta,
    leased_meta,
    unpack_header,
)
from kvstore.mvcc.view import Overlay, View
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.results import Renewed
from kvstore.slices import Sliced

ADVANCE_MS_MAX: Final = 600
"""The largest step of the lease clock. Not configurable: all members must agree on it."""

TTL_S_MAX: Final = 9_000_000_000
"""As in etcd."""

SLICE_KEYS: Final = 128
"""The number of leased keys processed between yield points."""

TTL_EXPONENT_MAX: Final = 23
"""Exponent of the last finite TTL histogram bucket, as in etcd: 2**23 s is 97 days."""

_LEASE: Final = Struct(">qq")
LEASE_BYTES: Final = _LEASE.size

STALE_ENTRIES_MAX = 1024
"""How many entries the heap may hold, beyond two per lease, before it is rebuilt."""


class Lease(NamedTuple):
    ttl_s: int
    end_ms: int
    """The expiry time, on the lease clock."""

    def packed(self) -> bytes:
        return _LEASE.pack(*self)

    @classmethod
    def unpacked(cls, data: bytes) -> Lease:
        return cls(*_LEASE.unpack(data))

    @classmethod
    def started(cls, ttl_s: int, clock_ms: int) -> Lease:
        """Return a lease that is granted or renewed when the lease clock is at `clock_ms`."""
        return cls(ttl_s, clock_ms + ADVANCE_MS_MAX + ttl_s * 1000)

    def is_expired(self, clock_ms: int) -> bool:
        return self.end_ms <= clock_ms

    def left_ms(self, clock_ms: int) -> int:
        """Return the guaranteed remaining time."""
        return max(self.end_ms - ADVANCE_MS_MAX - clock_ms, 0)


class LeaseCounts:
    """Lease counters since this process started, for metrics only."""

    def __init__(self) -> None:
        self.granted = 0
        self.renewed = 0
        self.revoked = 0
        """The number of revoked leases, including those that have expired."""
        self.expired = 0
        self.granted_s = 0
        """Sum of the TTLs of all granted leases."""
        self.granted_by_ttl = [0] * (TTL_EXPONENT_MAX + 2)
        """A histogram of TTLs: bucket n counts those in (2**(n-1), 2**n] s, and the last bucket all longer
        ones."""

    def grant(self, ttl_s: int) -> None:
        self.granted += 1
        self.granted_s += ttl_s
        self.granted_by_ttl[min((ttl_s - 1).bit_length(), TTL_EXPONENT_MAX + 1)] += 1


def apply(state: Overlay, command: LeaseCommand, counts: LeaseCounts) -> Sliced[int | Renewed]:
    """Apply a lease command and return its result, usually the revision. Raises ApiError."""
    kind = command.WhichOneof("command")
    if kind == "grant":
        _grant(state, command.grant.id, command.grant.ttl_s)
        counts.grant(command.grant.ttl_s)
    elif kind == "renew":
        ttls_s = tuple(_renew(state, lease_id) for lease_id in command.renew.ids)
        counts.renewed += len(ttls_s) - ttls_s.count(0)
        return Renewed(state.base_revision, ttls_s)
    elif kind == "revoke":
        if state.get(lease_meta(command.revoke)) is None:
            raise LEASE_NOT_FOUND.error()
        yield from _delete_lease(state, command.revoke)
        counts.revoked += 1
        return state.revision
    elif kind == "time":
        _advance_clock(state, command.time.from_ms, command.time.to_ms)
    elif kind == "expire":
        for lease_id in command.expire.ids:
            lease = _get_lease(state, lease_id)
            if lease is not None and lease.is_expired(clock_ms(state)):
                yield from _delete_lease(state, lease_id)
                state.end_command()  # each expired lease gets its own revision
                counts.revoked += 1
                counts.expired += 1
    else:
        raise INVALID_COMMAND.error()
    return state.base_revision


def clock_ms(view: View) -> int:
    payload = view.get(META_LEASE_CLOCK)
    return 0 if payload is None else int(META_NUMBER.unpack(payload)[0])


def is_nonblocking(command: LeaseCommand) -> bool:
    """Whether a command never deletes keys, and so has no yield points."""
    return command.WhichOneof("command") in ("grant", "renew", "time")


def needs_range_tombstone(view: View, command: LeaseCommand) -> bool:
    """Whether a command may revoke a lease with so many keys that it needs a range tombstone."""
    ended = [command.revoke] if command.revoke else command.expire.ids
    return any(
        next(islice(_indexed_keys(view, lease_id), deletes.LARGE_DELETE_KEYS, None), None) is not None
        for lease_id in ended
    )


def keys_of(view: View, lease_id: int) -> Sliced[list[bytes]]:
    """Return the keys attached to this lease, in order."""
    keys: list[bytes] = []
    for visited, key in enumerate(_indexed_keys(view, lease_id), 1):
        if has_lease(view, key, lease_id):
            keys.append(key)
        if visited % SLICE_KEYS == 0:
            yield
    return keys


def key_bounds(view: View, lease_id: int) -> Span | None:
    """Return a range that includes all keys attached to this lease; None if its key index is empty."""
    prefix = leased_meta(lease_id)
    last = view.last(prefix, prefix[:-1] + b"0")  # "0" follows "/"
    return (
        None if last is None else Span(next(_indexed_keys(view, lease_id)), last[0][len(prefix) :] + b"\x00")
    )


def has_keys_outside(view: View, lease_id: int, start: bytes, end: bytes) -> bool:
    """Return whether a key outside [start, end) is attached to this lease. An empty `end` means unbounded.
    The keys inside are not scanned. Stale index entries, which differ between members, are ignored."""
    below = _indexed_keys(view, lease_id, end=start) if start else ()
    above = _indexed_keys(view, lease_id, end) if end else ()
    return any(has_lease(view, key, lease_id) for key in chain(below, above))


def _indexed_keys(view: View, lease_id: int, start: bytes = b"", end: bytes = b"") -> Iterator[bytes]:
    """Yield the keys of [start, end) in this lease's index, in order, including stale entries. An empty `end`
    means unbounded."""
    index_start = leased_meta(lease_id)
    stop = index_start + end if end else index_start[:-1] + b"0"  # "0" follows "/"
    return (name[len(index_start) :] for name in view.keys(index_start + start, stop))


def has_lease(view: View, key: bytes, lease_id: int) -> bool:
    payload = view.head(LATEST + key)
    return payload is not None and unpack_header(payload)[3] == lease_id


def _get_lease(state: Overlay, lease_id: int) -> Lease | None:
    payload = state.get(lease_meta(lease_id))
    return None if payload is None else Lease.unpacked(payload)


def _grant(state: Overlay, lease_id: int, ttl_s: int) -> None:
    if not lease_id:
        raise LEASE_NOT_FOUND.error()  # as in etcd
    if not 0 < ttl_s <= TTL_S_MAX:
        raise LEASE_TTL_TOO_LARGE.error()
    if state.get(lease_meta(lease_id)) is not None:
        raise LEASE_EXISTS.error()
    _restart_ttl(state, lease_id, ttl_s)


def _renew(state: Overlay, lease_id: int) -> int:
    lease = _get_lease(state, lease_id)
    if lease is None:
        return 0
    _restart_ttl(state, lease_id, lease.ttl_s)
    return lease.ttl_s


def _restart_ttl(state: Overlay, lease_id: int, ttl_s: int) -> None:
    state.set_lease(lease_meta(lease_id), Lease.started(ttl_s, clock_ms(state)).packed())


def _delete_lease(state: Overlay, lease_id: int) -> Sliced[None]:
    """Delete a lease and its keys. If there are many, the rest of the work follows in the background."""
    keys: list[bytes] = []
    for visited, key in enumerate(_indexed_keys(state, lease_id), 1):
        if not has_lease(state, key, lease_id):
            state.detach_from_lease(lease_id, key)
        elif len(keys) < deletes.LARGE_DELETE_KEYS:
            keys.append(key)
        else:
            deletes.delete_leased(state, lease_id, keys[0])
            break
        if visited % SLICE_KEYS == 0:
            yield
    else:
        deletes.delete_keys(state, keys)
    state.set_lease(lease_meta(lease_id), None)


def _advance_clock(state: Overlay, from_ms: int, to_ms: int) -> None:
    if from_ms == clock_ms(state) and from_ms < to_ms <= from_ms + ADVANCE_MS_MAX:
        state.set_lease(META_LEASE_CLOCK, META_NUMBER.pack(to_ms))


class LeaseTable:
    """In-memory mirror of the state's lease records, with an expiry queue.

    Only the leader uses the queue, but every member maintains it, since any member may become leader.
    """

    def __init__(self) -> None:
        self.clock_ms = 0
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
        """Return all lease ids, ordered by expiry time."""
        return sorted(self._leases, key=lambda lease_id: (self._leases[lease_id].end_ms, lease_id))

    def update(self, record: bytes, value: bytes | None) -> None:
        """Update the table from a record of the lease clock or of a lease. `value` is None for a delete."""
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

    def expired(self, count_max: int) -> list[int]:
        """Return at most `count_max` expired leases. With a backlog, take half from the newest and half from
        the oldest, so that new expiries are not stuck behind it and old ones do not starve."""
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
