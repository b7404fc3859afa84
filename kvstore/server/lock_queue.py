"""The wait queue of a lock or an election: its candidates, in order of arrival.

A candidate here is a client, not a Raft candidate. Locks and elections work alike: each candidate puts a key
under a name, with a lease, and the oldest key wins. That is how etcd's clients do it, so they interoperate
with these services.

A candidate waits only for the one before it, and checks again when that key is gone. So releasing a lock with
a thousand candidates wakes one of them, not a thundering herd. A candidate also wakes when its own key is
deleted with its lease.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from kvstore.commands import CommandKind
from kvstore.errors import ApiError, Code, Fault
from kvstore.mvcc.change_feed import AppliedGroup
from kvstore.mvcc.keys import key_of_event, unpack_header
from kvstore.mvcc.ranges import fill_kv
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvstore.replica import propose_own
from kvstore.server.calls import Call
from kvstore.server.context import ApiContext
from kvstore.server.lease import LeaseService
from kvstore.store import Store
from raft import RaftError

logger = logging.getLogger(__name__)

SESSION_TTL_S: Final = 60
"""The time to live of the lease for a candidate that has none of its own, as in etcd."""

EXPIRED: Final = Fault(Code.UNKNOWN, "mutex: session is expired")


class Candidate(NamedTuple):
    key: bytes
    revision: int
    """The create revision of the key: the fencing token."""
    lease_id: int
    joined: int
    """The revision at which this call has put the key. Another call with the same lease may put it again."""


class Candidates:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._leases = LeaseService(context)
        self.waits = Waits(context.store)
        self._leaving: set[asyncio.Task[None]] = set()

    async def join(self, name: bytes, lease_id: int, value: bytes, call: Call) -> Candidate:
        """Become a candidate, with `value`. An existing candidate with this lease keeps its position in the
        queue. If the call is cancelled meanwhile, the key is removed again."""
        if not lease_id:
            lease_id = (await self._leases.grant(LeaseGrantRequest(TTL=SESSION_TTL_S), call)).ID
        joining = asyncio.create_task(self._put(prefix_of(name) + b"%x" % lease_id, lease_id, value, call))
        try:
            return await asyncio.shield(joining)
        except asyncio.CancelledError:
            self._leave_soon(joining)
            raise

    async def _put(self, key: bytes, lease_id: int, value: bytes, call: Call) -> Candidate:
        put = PutRequest(key=key, value=value, lease=lease_id, prev_kv=True)
        done = await self.change(TxnRequest(success=[RequestOp(request_put=put)]), call)
        joined = done.header.revision
        before = done.responses[0].response_put.prev_kv
        return Candidate(key, before.create_revision or joined, lease_id, joined)

    async def change(self, txn: TxnRequest, call: Call) -> TxnResponse:
        """Execute a transaction that writes. Raises ApiError."""
        done = await self._context.propose(CommandKind.TXN, call, txn, data=txn.SerializeToString())
        assert isinstance(done, TxnResponse)
        return done

    async def wait_for_turn(self, name: bytes, candidate: Candidate, call: Call) -> int:
        """Wait until the candidate is first in the queue, and return the revision at which it was. If the
        call is cancelled meanwhile, the candidate leaves the queue. Raises ApiError, also if its lease has
        expired."""
        request = RangeRequest(
            max_create_revision=candidate.revision,
            sort_target=RangeRequest.CREATE,
            sort_order=RangeRequest.DESCEND,
            limit=2,
        )
        try:
            while True:
                await self._context.read_barrier(call)
                newest, revision = await self._range(name, request)
                if not newest or newest[0].key != candidate.key:
                    raise EXPIRED.error()
                if len(newest) == 1:
                    return revision
                with self.waits.on(*(kv.key for kv in newest)) as changed:
                    if all(map(self._is_there, newest)):
                        await changed.wait()
        except BaseException:
            self._leave_soon(candidate)
            raise

    async def first(self, name: bytes) -> tuple[KeyValue | None, int]:
        """Return the first candidate as this member knows it, and the revision."""
        request = RangeRequest(sort_target=RangeRequest.CREATE, sort_order=RangeRequest.ASCEND, limit=1)
        found, revision = await self._range(name, request)
        return (found[0] if found else None), revision

    async def _range(self, name: bytes, request: RangeRequest) -> tuple[list[KeyValue], int]:
        request.key, request.range_end = prefix_of(name), name + b"0"  # "0" follows "/"
        found = await self._context.store.range(request)
        kvs = [KeyValue() for _ in found.items]
        for kv, (key, stored) in zip(kvs, found.items, strict=True):
            fill_kv(kv, key, stored)
        return kvs, found.revision

    def _is_there(self, kv: KeyValue) -> bool:
        stored = self._context.store.get_nowait(kv.key)
        return stored is not None and unpack_header(stored)[0] == kv.create_revision

    def _leave_soon(self, candidate: Candidate | asyncio.Task[Candidate]) -> None:
        """Delete the key of a cancelled call in the background. If that fails, the key expires with its
        lease."""
        task = asyncio.create_task(self._leave(candidate))
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)

    async def _leave(self, candidate: Candidate | asyncio.Task[Candidate]) -> None:
        try:
            if isinstance(candidate, asyncio.Task):
                candidate = await candidate
            # The client may be back with the same lease, perhaps at another member, and may have the lock.
            is_own = Compare(key=candidate.key, target=Compare.MOD, mod_revision=candidate.joined)
            delete = RequestOp(request_delete_range=DeleteRangeRequest(key=candidate.key))
            txn = TxnRequest(compare=[is_own], success=[delete])
            timeout_s = self._context.settings.request_timeout_s
            await propose_own(self._context.replica, CommandKind.TXN, txn, timeout_s=timeout_s)
        except (RaftError, ApiError) as error:
            logger.info("a cancelled lock or election waiter stays queued until its lease expires: %s", error)


def prefix_of(name: bytes) -> bytes:
    """Return what the keys of all candidates begin with."""
    return name + b"/"


class Waits:
    """Wakes those who wait for a change of certain keys, or of any candidate below a prefix."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waiting: dict[bytes, set[asyncio.Event]] = {}
        """By key or prefix."""
        self._unfollow: Callable[[], None] | None = None

    @contextmanager
    def on(self, *names: bytes) -> Iterator[asyncio.Event]:
        """Return an event that is set when one of them changes from now on. Spurious wake-ups are
        possible."""
        changed = asyncio.Event()
        if self._unfollow is None:
            self._unfollow = self._store.feed.follow_groups(self._receive)
        for name in names:
            self._waiting.setdefault(name, set()).add(changed)
        try:
            yield changed
        finally:
            for name in names:
                self._waiting[name].discard(changed)
                if not self._waiting[name]:
                    del self._waiting[name]
            if not self._waiting:
                self._unfollow()
                self._unfollow = None

    def _receive(self, group: AppliedGroup | None) -> None:
        if group is None or group.range_tombstones:
            names: Iterable[bytes] = tuple(self._waiting)
        else:
            keys = [key_of_event(event) for _, event in group.events()]
            names = {name for key in keys for name in (key, key[: key.rfind(b"/") + 1])}
        for name in names:
            for changed in self._waiting.get(name, ()):
                changed.set()
