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
"""

from __future__ import annotations

import asyncio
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


class Shortage(IntEnum):
    """Why a member has no space. Published: never renumber."""

    NONE = 0
    DISK = 1
    QUOTA = 2
    NO_START = 3


_REASONS: Final[Mapping[int, str]] = {
    Shortage.DISK: "its disk is nearly full",
    Shortage.QUOTA: "its state has reached --quota-backend-bytes",
    Shortage.NO_START: "its disk is full, and it only serves reads until somebody frees space there",
}


def reason(shortage: int) -> str:
    """Return the published number in words. A later release may know more reasons."""
    return _REASONS.get(shortage, "see its log")


class Limit(NamedTuple):
    """The room on a member's disk, as measured at some moment."""

    room_bytes: int
    written_bytes: int
    """`Store.written_bytes` at that moment."""

    def left_bytes(self, written_bytes: int) -> float:
        """Return what is left of it now. All members apply the same writes."""
        return self.room_bytes - DISK_BYTES_PER_STATE_BYTE * (written_bytes - self.written_bytes)


class Room:
    """The room for all requests that this member proposes. Used on the event loop's thread."""

    def __init__(self, store: Store, count_members: Callable[[], int]) -> None:
        self._store = store
        self._count_members = count_members
        self._reserved_bytes = 0
        self._limits: Sequence[Limit] = ()
        self._is_short = False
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

    @contextmanager
    def taken(self, needed_bytes: int, timeout_s: float) -> Iterator[None]:
        """Reserve space for a request while it is in flight. It may be applied until `timeout_s` is over,
        even if its caller has gone. Raises NO_SPACE, TOO_MANY_REQUESTS."""
        if needed_bytes:
            if self._is_short:
                raise NO_SPACE.error()
            if self._limits:
                left = self.left_bytes()
                if needed_bytes > left:
                    raise NO_SPACE.error()
                if needed_bytes > left - self._reserved_bytes:
                    raise TOO_MANY_REQUESTS.error()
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
