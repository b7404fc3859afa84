"""Admission control by disk space: a write is proposed only if it fits on the disks of all members.

Every member must apply whatever is in the log, even if its disk is full. So the disk usage of a request is
estimated before it is proposed:

* Each byte of a put is written five times: once to the Raft log, twice to LevelDB's log (each value is stored
  in two records), and twice to a table before LevelDB's log is removed.
* A put with `ignore_value` rewrites the whole value, although the request is only a few bytes.
* A delete in a txn or with `prev_kv` writes its tombstones immediately, which take up to twice the size of
  the keys. Any other delete needs negligible space (kvstore.mvcc.deletes).

An admitted request reserves that space until it is applied. Other members admit requests concurrently, so
each may use an equal share of the headroom, which kvstore.tasks.space measures.

A request that does not fit waits if space is likely to become available. That is the case while garbage is
being collected, which throttles writers to the collector's pace, and while requests in flight have reserved
the missing space. It also waits briefly for the next measurement, since recent writes are overestimated.

Ordinary requests fit until a member reports a shortage. A very large request can be rejected earlier, while
smaller ones are still admitted. Such a rejection is recorded and reported like a shortage.
"""

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import IntEnum
from typing import Final, NamedTuple

from google.protobuf.message import Message

from kvstore.errors import NO_SPACE, TOO_MANY_REQUESTS, ApiError
from kvstore.mvcc.txn import copies_or_deletes, extra_bytes
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.store import Store
from kvstore.validation import may_put

DISK_BYTES_PER_BYTE: Final = 5
"""The disk space used per request byte: once in the Raft log, and four times in LevelDB's files."""
DISK_BYTES_PER_STATE_BYTE: Final = 2.5
"""The disk space used per byte of a LevelDB write batch, which already contains each value twice."""

FREE_DELETE_BYTES: Final = 1024 * 1024
"""A delete whose tombstones fit in this size is never rejected: the disk reserve covers them."""

MEASUREMENT_WAIT_S: Final = 1.0
"""The time allowed for measuring a disk again and publishing the result."""
POLL_S: Final = 0.05
WAITING_REQUESTS_MAX: Final = 1024
"""Further requests fail fast with `too many requests`, since each waiting request holds memory and polls."""
REFUSAL_REPORTED_S: Final = 60.0
"""A rejection is reported for at most this long, which is enough for a monitor to notice. It has to expire
because the client may never resend the request."""


class Shortage(IntEnum):
    """The reason that a member is out of space. The values are published, so never renumber them."""

    NONE = 0
    DISK = 1
    QUOTA = 2
    NO_START = 3
    """The disk is too full for the member to start normally, so it only serves reads."""
    LARGE_REQUEST = 4
    """This member rejected a request that was too large for that disk. Unlike the other shortages, it is not
    published and blocks no other write."""


_REASONS: Final[Mapping[int, str]] = {
    Shortage.DISK: "its disk is nearly full",
    Shortage.QUOTA: "its state has reached --quota-backend-bytes",
    Shortage.NO_START: "its disk is full, and it only serves reads until space is freed",
    Shortage.LARGE_REQUEST: "its disk is nearly full and has no room for a large request",
}


def describe_shortage(shortage: int) -> str:
    """Describe a `Shortage`, given as a number because a later release may publish unknown ones."""
    return _REASONS.get(shortage, "see its log")


class DiskLimit(NamedTuple):
    """The headroom on a member's disk at the time of a measurement."""

    headroom_bytes: int
    written_bytes: int
    """`Store.written_bytes` at that moment."""
    is_collecting: bool = False
    """Whether the headroom is nearly used up, but garbage collection is about to free more."""

    def remaining_bytes(self, written_bytes: int) -> float:
        """Estimate the current headroom from the bytes written since. All members apply the same writes."""
        return self.headroom_bytes - DISK_BYTES_PER_STATE_BYTE * (written_bytes - self.written_bytes)


class DiskAdmission:
    """Reserves disk space for the requests that this member proposes. Use it on the event loop's thread."""

    def __init__(
        self, store: Store, count_members: Callable[[], int], on_refusal: Callable[[], None]
    ) -> None:
        """Initially no limits apply. `on_refusal` is called when a request is rejected even though no member
        reports a shortage; see `has_recent_refusal`."""
        self._store = store
        self._on_refusal = on_refusal
        self._refused_bytes = 0
        """The space that the last refused request needed."""
        self._refused_s = -math.inf
        self._count_members = count_members
        self._reserved_bytes = 0
        self._limits: Sequence[DiskLimit] = ()
        self._is_short = False
        self._waiting = 0
        self.own_headroom_bytes = math.inf
        """The headroom on this member's own disk, as last measured; negative below the reserve."""
        self.is_unlimited = True
        """Whether all disks have so much headroom that requests need no reservation."""

    def update(self, limits: Sequence[DiskLimit], *, is_short: bool) -> None:
        """Set the `limits` of the members that are low on disk space. If `is_short`, no data may be added."""
        self._limits = limits
        self._is_short = is_short
        self.is_unlimited = not limits and not is_short

    def remaining_bytes(self) -> float:
        """Return this member's share of the smallest headroom, before reservations are deducted."""
        self._store.finish_write()  # a delayed batch is not counted yet
        written_bytes = self._store.written_bytes
        left = min(limit.remaining_bytes(written_bytes) for limit in self._limits)
        return left / max(self._count_members(), 1)

    def has_recent_refusal(self, limit: DiskLimit) -> bool:
        """Return whether a recently rejected request would still exceed `limit`."""
        is_recent = asyncio.get_running_loop().time() - self._refused_s < REFUSAL_REPORTED_S
        return is_recent and not limit.is_collecting and self._exceeds(self._refused_bytes, limit)

    async def needed_bytes(self, request: Message | None, size_bytes: int) -> int:
        """Estimate the disk space that a request of `size_bytes` needs; 0 if it is never rejected."""
        if isinstance(request, LeaseCommand):
            return DISK_BYTES_PER_BYTE * size_bytes if request.HasField("grant") else 0
        if isinstance(request, PutRequest):
            txn, adds_data = TxnRequest(success=[RequestOp(request_put=request)]), True
        elif isinstance(request, DeleteRangeRequest) and request.prev_kv:
            txn, adds_data = TxnRequest(success=[RequestOp(request_delete_range=request)]), False
        elif isinstance(request, TxnRequest):
            txn, adds_data = request, may_put(request)
        else:
            return 0
        extra = 0
        if copies_or_deletes(txn):
            extra = 2 * await self._store.read(lambda view: extra_bytes(view, txn))
        if not adds_data and extra <= FREE_DELETE_BYTES:
            return 0
        return DISK_BYTES_PER_BYTE * size_bytes + extra

    async def wait(self, needed_bytes: int, timeout_s: float) -> None:
        """Wait up to `timeout_s` for enough space, if it is likely to become available soon. Call `reserve`
        afterwards. Raises TOO_MANY_REQUESTS."""
        if not needed_bytes or not self._may_fit_later(needed_bytes, 0.0):
            return
        if self._waiting >= WAITING_REQUESTS_MAX:
            raise TOO_MANY_REQUESTS.error()
        now_s = asyncio.get_running_loop().time
        idle_since_s, end_s = now_s(), now_s() + timeout_s
        self._waiting += 1
        try:
            while now_s() < end_s and self._may_fit_later(needed_bytes, now_s() - idle_since_s):
                if any(limit.is_collecting for limit in self._limits) or not self._over_limits(needed_bytes):
                    idle_since_s = now_s()
                await asyncio.sleep(POLL_S)
        finally:
            self._waiting -= 1

    def _may_fit_later(self, needed_bytes: int, waited_s: float) -> bool:
        """Return whether a request exceeds only limits that may soon rise. `waited_s` is the time it has
        spent waiting solely for a new measurement."""
        exceeded = () if self._is_short else self._over_limits(needed_bytes + self._reserved_bytes)
        measured_bytes = needed_bytes * self._count_members() if waited_s < MEASUREMENT_WAIT_S else math.inf
        return bool(exceeded) and all(
            limit.is_collecting or measured_bytes <= limit.headroom_bytes
            for limit in self._over_limits(needed_bytes)
        )

    def _over_limits(self, needed_bytes: int) -> Sequence[DiskLimit]:
        """Return the limits where this member's share is less than `needed_bytes`."""
        self._store.finish_write()
        return [limit for limit in self._limits if self._exceeds(needed_bytes, limit)]

    def _exceeds(self, needed_bytes: int, limit: DiskLimit) -> bool:
        return limit.remaining_bytes(self._store.written_bytes) < needed_bytes * max(self._count_members(), 1)

    @contextmanager
    def reserve(self, needed_bytes: int, timeout_s: float) -> Iterator[None]:
        """Reserve space for a request while it is in flight. The request may be applied up to `timeout_s`
        later, even if its caller has disconnected. Raises NO_SPACE, TOO_MANY_REQUESTS."""
        if needed_bytes:
            if self._is_short:
                raise NO_SPACE.error()
            if self._limits and needed_bytes > self.remaining_bytes() - self._reserved_bytes:
                if all(limit.is_collecting for limit in self._over_limits(needed_bytes)):
                    raise TOO_MANY_REQUESTS.error()
                self._refused_bytes, self._refused_s = needed_bytes, asyncio.get_running_loop().time()
                self._on_refusal()
                raise NO_SPACE.error()
        self._reserved_bytes += needed_bytes
        is_settled = False
        try:
            yield
            is_settled = True
        except ApiError as error:
            is_settled = error.applied != "unknown"
            raise
        finally:
            if is_settled or not needed_bytes:
                self._release(needed_bytes)
            else:
                asyncio.get_running_loop().call_later(timeout_s, self._release, needed_bytes)

    def _release(self, reserved_bytes: int) -> None:
        self._reserved_bytes -= reserved_bytes
