"""Admits writes while the disks of all members have room for them.

What a request may write is known before it is proposed. Whatever is in the log is applied by every member,
whether or not its disk has space.

    a byte of a put         goes into our log, twice into LevelDB's, which stores each value in two records,
                            and twice into a table, before LevelDB's log is removed
    `ignore_value`          writes a whole value again, for a request of a few bytes
    a delete in a txn, or   writes the tombstones of its keys at once, at most twice the size of the keys. Any
    with `prev_kv`          other delete needs no space worth mentioning (kvstore.mvcc.deletes)

An admitted request keeps its space reserved until it is applied. Other members admit requests at the same
time, so each may use an equal share of the room. kvstore.tasks.space measures it.

A request that does not fit waits while garbage is being collected, so writers slow down to the collector's
pace, and while it lacks only what requests in flight have reserved. It also waits briefly if it lacks only
what recent writes *may* have taken, until that is measured.

An ordinary request fits until a member is short of space. One that may write far more can be refused before
that, while smaller ones go on. Such a refusal is remembered, so that it is reported like a shortage.
"""

from __future__ import annotations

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
"""The disk space that a byte of a request takes: once in our log, and four times in LevelDB's files."""
DISK_BYTES_PER_STATE_BYTE: Final = 2.5
"""The same for a byte that a batch writes into LevelDB: it contains each value twice already."""

FREE_DELETE_BYTES: Final = 1024 * 1024
"""A delete whose tombstones take at most this much is never refused: the disk reserve covers them."""

MEASUREMENT_WAIT_S: Final = 1.0
"""How long it may take to measure a disk again, and to publish the result."""
POLL_S: Final = 0.05
WAITING_REQUESTS_MAX: Final = 1024
"""Further requests get `too many requests` at once. Each that waits holds its memory, and polls."""
REFUSAL_REPORTED_S: Final = 60.0
"""How long a refused request is reported at most: long enough for a monitor to notice. Its client may never
send it again."""


class Shortage(IntEnum):
    """Why a member has no space. Published: never renumber."""

    NONE = 0
    DISK = 1
    QUOTA = 2
    NO_START = 3
    LARGE_REQUEST = 4
    """Its disk had no room for a request that this member has refused. Unlike the others, this is not
    published, and refuses no other write."""


_REASONS: Final[Mapping[int, str]] = {
    Shortage.DISK: "its disk is nearly full",
    Shortage.QUOTA: "its state has reached --quota-backend-bytes",
    Shortage.NO_START: "its disk is full, and it only serves reads until somebody frees space there",
    Shortage.LARGE_REQUEST: "its disk is nearly full, and has no room for a large request",
}


def reason(shortage: int) -> str:
    """Return the published number in words. A later release may know more reasons."""
    return _REASONS.get(shortage, "see its log")


class Limit(NamedTuple):
    """The room on a member's disk, as measured at some moment."""

    room_bytes: int
    written_bytes: int
    """`Store.written_bytes` at that moment."""
    is_collecting: bool = False
    """Whether the room is nearly used up, but garbage collection is about to free more."""

    def left_bytes(self, written_bytes: int) -> float:
        """Return what is left of it now. All members apply the same writes."""
        return self.room_bytes - DISK_BYTES_PER_STATE_BYTE * (written_bytes - self.written_bytes)


class Room:
    """The room for all requests that this member proposes. Used on the event loop's thread."""

    def __init__(
        self, store: Store, count_members: Callable[[], int], on_refusal: Callable[[], None]
    ) -> None:
        """`on_refusal` is called when a request is refused although no member is short: see `has_refused`."""
        self._store = store
        self._on_refusal = on_refusal
        self._refused_bytes = 0
        """What the latest such request needed."""
        self._refused_s = -math.inf
        self._count_members = count_members
        self._reserved_bytes = 0
        self._limits: Sequence[Limit] = ()
        self._is_short = False
        self._waiting = 0
        self.own_bytes = math.inf
        """The room on this member's own disk, as last measured; negative below the reserve."""
        self.is_plenty = True
        """Whether there is so much room on all disks that requests need not reserve any."""

    def update(self, limits: Sequence[Limit], *, is_short: bool) -> None:
        """Set the `limits` of the members that are low on disk space. If `is_short`, nothing may be added at
        all."""
        self._limits = limits
        self._is_short = is_short
        self.is_plenty = not limits and not is_short

    def left_bytes(self) -> float:
        """Return what this member may add to every disk, requests in flight included."""
        self._store.finish_write()  # a delayed batch is not counted yet
        written_bytes = self._store.written_bytes
        left = min(each.left_bytes(written_bytes) for each in self._limits)
        return left / max(self._count_members(), 1)

    def has_refused(self, limit: Limit) -> bool:
        """Return whether a request was refused recently for which `limit` still has no room."""
        is_recent = asyncio.get_running_loop().time() - self._refused_s < REFUSAL_REPORTED_S
        return is_recent and not limit.is_collecting and self._exceeds(self._refused_bytes, limit)

    async def needed_bytes(self, request: Message | None, size_bytes: int) -> int:
        """Return what a `request` of `size_bytes` may add to a disk; 0 if it is never refused."""
        if isinstance(request, LeaseCommand):
            return DISK_BYTES_PER_BYTE * size_bytes if request.HasField("grant") else 0
        if isinstance(request, PutRequest):
            txn, adds = TxnRequest(success=[RequestOp(request_put=request)]), True
        elif isinstance(request, DeleteRangeRequest) and request.prev_kv:
            txn, adds = TxnRequest(success=[RequestOp(request_delete_range=request)]), False
        elif isinstance(request, TxnRequest):
            txn, adds = request, may_put(request)
        else:
            return 0
        extra = 0
        if copies_or_deletes(txn):
            extra = 2 * await self._store.read(lambda view: extra_bytes(view, txn))
        if not adds and extra <= FREE_DELETE_BYTES:
            return 0
        return DISK_BYTES_PER_BYTE * size_bytes + extra

    async def wait(self, needed_bytes: int, timeout_s: float) -> None:
        """Wait for at most `timeout_s` while a request does not fit, but soon may. `taken` then decides.
        Raises TOO_MANY_REQUESTS."""
        if not needed_bytes or not self._may_fit_later(needed_bytes, 0.0):
            return
        if self._waiting >= WAITING_REQUESTS_MAX:
            raise TOO_MANY_REQUESTS.error()
        now_s = asyncio.get_running_loop().time
        idle_since_s, end_s = now_s(), now_s() + timeout_s
        self._waiting += 1
        try:
            while now_s() < end_s and self._may_fit_later(needed_bytes, now_s() - idle_since_s):
                if any(each.is_collecting for each in self._limits) or not self._exceeded(needed_bytes):
                    idle_since_s = now_s()
                await asyncio.sleep(POLL_S)
        finally:
            self._waiting -= 1

    def _may_fit_later(self, needed_bytes: int, waited_s: float) -> bool:
        """Whether a request lacks room, but only on disks that may have more soon. `waited_s`: how long it
        has waited for nothing but a measurement."""
        exceeded = () if self._is_short else self._exceeded(needed_bytes + self._reserved_bytes)
        measured_bytes = needed_bytes * self._count_members() if waited_s < MEASUREMENT_WAIT_S else math.inf
        return bool(exceeded) and all(
            each.is_collecting or measured_bytes <= each.room_bytes for each in self._exceeded(needed_bytes)
        )

    def _exceeded(self, needed_bytes: int) -> Sequence[Limit]:
        """Return the limits of which this member's share is less than `needed_bytes`."""
        self._store.finish_write()
        return [each for each in self._limits if self._exceeds(needed_bytes, each)]

    def _exceeds(self, needed_bytes: int, limit: Limit) -> bool:
        return limit.left_bytes(self._store.written_bytes) < needed_bytes * max(self._count_members(), 1)

    @contextmanager
    def taken(self, needed_bytes: int, timeout_s: float) -> Iterator[None]:
        """Reserve space for a request while it is in flight. It may be applied until `timeout_s` is over,
        even if its caller has gone. Raises NO_SPACE, TOO_MANY_REQUESTS."""
        if needed_bytes:
            if self._is_short:
                raise NO_SPACE.error()
            if self._limits and needed_bytes > self.left_bytes() - self._reserved_bytes:
                if all(each.is_collecting for each in self._exceeded(needed_bytes)):
                    raise TOO_MANY_REQUESTS.error()
                self._refused_bytes, self._refused_s = needed_bytes, asyncio.get_running_loop().time()
                self._on_refusal()
                raise NO_SPACE.error()
        self._reserved_bytes += needed_bytes
        is_over = False
        try:
            yield
            is_over = True
        except ApiError as error:
            is_over = error.applied != "unknown"
            raise
        finally:
            if is_over or not needed_bytes:
                self._release(needed_bytes)
            else:
                asyncio.get_running_loop().call_later(timeout_s, self._release, needed_bytes)

    def _release(self, reserved_bytes: int) -> None:
        self._reserved_bytes -= reserved_bytes
