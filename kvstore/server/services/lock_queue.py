"""The wait queue of a lock or an election: its candidates, in order of arrival.

A candidate here is a client, not a Raft candidate. Locks and elections work alike: each candidate puts a key
under a name, with a lease, and the oldest key wins. etcd's clients use the same scheme, so they interoperate
with these services.

A candidate waits only for its predecessor, and checks again when that key is deleted. Releasing a lock with a
thousand candidates therefore wakes just one, not a thundering herd. A candidate also wakes when its own key
is deleted with its lease.

A failed or cancelled call must not leave its key in the queue. However, calls with the same lease share a
key, and one of them may hold the lock. Each call puts the key once, so the key's version is the number of
calls. The key is deleted only if all of them have failed on this member. This rule overlooks calls that
failed on another member, for example one that stopped before the client retried here. So, as in etcd,
cancelling a key's latest call also deletes the key, if it is not first and has no other local waiter.

The txn that puts a key also counts the queue, so acquiring a free lock takes one write. A waiter only watches
this member's local state, since no later key can overtake its own. It checks with the leader once it reaches
the front, because its own key may have been deleted by then.

Under an ack policy (semi-sync), a candidate wins only after the deletion of the earlier keys has met the
policy. Otherwise, a failover to a second site could restore the previous holder.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from kvstore.commands import CommandKind
from kvstore.errors import TIMEOUT, ApiError, Applied, Code, Fault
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
from kvstore.replica import ack_wait_s, propose_internal
from kvstore.server.requests.ack_metadata import not_acquired
from kvstore.server.requests.calls import Call
from kvstore.server.requests.context import ApiContext
from kvstore.server.services.lease import LeaseService
from kvstore.store import Store
from raft import AcksMissing, PolicyUnmet, ProposalTooLarge, RaftError, Stopping

logger = logging.getLogger(__name__)

SESSION_TTL_S: Final = 60
"""The TTL of the lease granted to a candidate that supplies none, as in etcd."""

OUTCOME_S_MAX: Final = 60.0
"""How long this member keeps waiting for the outcome of a put after its call times out."""
BACKOFF_S: Final = 0.25
FAILED_KEYS_MAX: Final = 10_000
"""The maximum number of keys whose failed calls are tracked. An evicted key stays in its queue."""

EXPIRED: Final = Fault(Code.UNKNOWN, "mutex: session is expired")
_STALE_KEY_LOG: Final = "the key of a failed lock or election call may stay queued until its lease ends: %s"


@dataclass(frozen=True, slots=True)
class Candidate:
    """A client's place in a queue."""

    key: bytes
    revision: int
    """The create revision of the key: the fencing token."""
    lease_id: int
    put_revision: int = field(compare=False)
    """The revision at which this call put the key. Calls that share a key have equal candidates."""
    was_alone: bool = field(compare=False)
    """Whether the queue had no other key at that revision."""


class Candidates:
    """Enqueues candidates, waits for their turn, and removes the keys of failed calls."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._leases = LeaseService(context)
        self.waits = Waits(context.store)
        self._cleanup_tasks: set[asyncio.Task[None]] = set()
        self._failed_calls: Counter[Candidate] = Counter()
        self._waiting_calls: Counter[Candidate] = Counter()

    async def join(self, name: bytes, lease_id: int, value: bytes, call: Call) -> Candidate:
        """Become a candidate, with `value`. An existing candidate with this lease keeps its position in the
        queue. If the call fails or is cancelled, any key that it created is removed."""
        context = self._context
        if not lease_id:
            with _giving_up_if_unmet(applied="no"):
                lease_id = (await self._leases.grant(LeaseGrantRequest(TTL=SESSION_TTL_S), call)).ID
        if not context.replica.leader:
            await context.read_barrier(call)  # so that a call without a leader is guaranteed to put nothing
        put = PutRequest(key=prefix_of(name) + b"%x" % lease_id, value=value, lease=lease_id, prev_kv=True)
        is_new = Compare(key=put.key, target=Compare.VERSION, version=0)
        count = _set_queue_range(name, RangeRequest(count_only=True))
        ops = [RequestOp(request_put=put), RequestOp(request_range=count)]
        # Try to create the key before overwriting it. If a retry fails in the same way as the previous call,
        # it then fails in the first step and leaves that call's key unchanged.
        with _giving_up_if_unmet(applied="no"):
            candidate = await self._try_put(TxnRequest(compare=[is_new], success=ops), call)
        with _giving_up_if_unmet(applied="unknown"):  # an earlier call's key stays, with the new value
            candidate = candidate or await self._try_put(TxnRequest(success=ops), call)
        assert candidate is not None
        return candidate

    async def _try_put(self, txn: TxnRequest, call: Call) -> Candidate | None:
        """Put the key, or return None if the txn's comparison fails. If the call ends first, the write is
        still awaited in the background, so that its key can be removed."""
        context, put = self._context, txn.success[0].request_put
        call_s, outcome_s = context.write_timeout_s(call), context.write_timeout_s() + OUTCOME_S_MAX
        put_task = asyncio.create_task(
            context.propose(CommandKind.TXN, call, txn, data=txn.SerializeToString(), timeout_s=outcome_s)
        )
        try:
            await asyncio.wait([put_task], timeout=call_s)
            if not put_task.done():
                raise TIMEOUT.error(applied="unknown")
            return _parse_candidate(put, put_task.result())
        except BaseException:
            self._spawn_cleanup(self._leave_after_put(put, put_task))
            raise

    async def change(self, txn: TxnRequest, call: Call) -> TxnResponse:
        """Execute a txn that writes. Raises ApiError."""
        response = await self._context.propose(CommandKind.TXN, call, txn, data=txn.SerializeToString())
        assert isinstance(response, TxnResponse)
        return response

    async def wait_for_turn(self, name: bytes, candidate: Candidate, call: Call) -> int:
        """Wait until the candidate is first in the queue, and return that revision. If the call is cancelled,
        the candidate leaves the queue. Raises ApiError, for example if the lease expired."""
        if candidate.was_alone and self._is_queued(candidate):
            return candidate.put_revision
        request = RangeRequest(
            max_create_revision=candidate.revision,
            sort_target=RangeRequest.CREATE,
            sort_order=RangeRequest.DESCEND,
            limit=2,
        )
        newest: list[KeyValue] = []
        self._waiting_calls[candidate] += 1
        try:
            while True:
                newest, revision = await self._range(name, request)
                if not newest or newest[0].key != candidate.key:
                    raise EXPIRED.error()
                if len(newest) == 1:
                    if await self._is_confirmed(candidate, call):
                        return revision
                    continue
                with self.waits.on(*(kv.key for kv in newest)) as changed:
                    if all(map(self._exists, newest)):
                        await changed.wait()
        except BaseException as error:
            is_last_waiter = isinstance(error, asyncio.CancelledError) and self._waiting_calls[candidate] == 1
            self._spawn_cleanup(self._leave(candidate, newest[1] if is_last_waiter and newest[1:] else None))
            raise
        finally:
            self._waiting_calls[candidate] -= 1
            if not self._waiting_calls[candidate]:
                del self._waiting_calls[candidate]

    async def _is_confirmed(self, candidate: Candidate, call: Call) -> bool:
        """Catch up with the leader, and return whether the candidate is still queued. Under an ack policy,
        use a no-op write for this, and return False if it does not meet the policy. Raises ApiError."""
        replica = self._context.replica
        if not ack_wait_s(replica):
            await self._context.read_barrier(call)
            if not ack_wait_s(replica):  # this member may only now have learned of a policy
                return self._is_queued(candidate)
        is_gone = Compare(key=candidate.key, target=Compare.VERSION, version=0)
        try:
            await self.change(_delete_if(candidate.key, is_gone), call)
        except ApiError as error:
            if not isinstance(error.__cause__, PolicyUnmet | AcksMissing):
                raise
            await asyncio.sleep(BACKOFF_S)
            return False
        return self._is_queued(candidate)

    async def first(self, name: bytes) -> tuple[KeyValue | None, int]:
        """Return the first candidate in the local state, and the revision."""
        request = RangeRequest(sort_target=RangeRequest.CREATE, sort_order=RangeRequest.ASCEND, limit=1)
        kvs, revision = await self._range(name, request)
        return (kvs[0] if kvs else None), revision

    async def _range(self, name: bytes, request: RangeRequest) -> tuple[list[KeyValue], int]:
        result = await self._context.store.range(_set_queue_range(name, request))
        kvs = [KeyValue() for _ in result.items]
        for kv, (key, stored) in zip(kvs, result.items, strict=True):
            fill_kv(kv, key, stored)
        return kvs, result.revision

    def _is_queued(self, candidate: Candidate) -> bool:
        return self._exists(KeyValue(key=candidate.key, create_revision=candidate.revision))

    def _exists(self, kv: KeyValue) -> bool:
        stored = self._context.store.get_nowait(kv.key)
        return stored is not None and unpack_header(stored)[0] == kv.create_revision

    def _spawn_cleanup(self, cleanup: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(cleanup)
        self._cleanup_tasks.add(task)
        task.add_done_callback(self._cleanup_tasks.discard)

    async def _leave_after_put(self, put: PutRequest, put_task: asyncio.Task[object]) -> None:
        try:
            response = await put_task
        except ApiError as error:
            if not isinstance(error.__cause__, PolicyUnmet):
                if error.applied != "no":
                    logger.info(_STALE_KEY_LOG, error)
                return
            response = error.__cause__.result
        if candidate := _parse_candidate(put, response):
            await self._leave(candidate)

    async def _leave(self, candidate: Candidate, blocker: KeyValue | None = None) -> None:
        """Record a failed call, and delete its key unless another call also put it. This retries for as long
        as the cluster rejects writes. No new call can join during that time, so retries cannot pile up.

        If `blocker`, the preceding key in the queue, still exists, only a later call prevents the deletion.
        """
        context, failed, key = self._context, self._failed_calls, candidate.key
        failed[candidate] += 1
        txn = _delete_if(
            key,
            Compare(key=key, target=Compare.CREATE, create_revision=candidate.revision),
            Compare(key=key, target=Compare.VERSION, version=failed[candidate]),
        )
        if blocker is not None:
            is_latest = Compare(key=key, target=Compare.MOD, mod_revision=candidate.put_revision)
            is_behind = Compare(
                key=blocker.key, target=Compare.CREATE, create_revision=blocker.create_revision
            )
            txn.failure.add(request_txn=_delete_if(key, is_latest, is_behind))
        if len(failed) > FAILED_KEYS_MAX:
            del failed[next(iter(failed))]
        timeout_s = context.write_timeout_s()
        while True:
            try:
                await propose_internal(context.replica, CommandKind.TXN, txn, timeout_s=timeout_s)
                if not self._is_queued(candidate):
                    del failed[candidate]
                return
            except (Stopping, ProposalTooLarge, ApiError) as error:
                logger.info(_STALE_KEY_LOG, error)
                return
            except RaftError:
                await asyncio.sleep(BACKOFF_S)


@contextmanager
def _giving_up_if_unmet(applied: Applied) -> Iterator[None]:
    """Report a step that missed the ack policy as a failed call. "Committed" would suggest that it won."""
    try:
        yield
    except ApiError as error:
        if isinstance(unmet := error.__cause__, PolicyUnmet):
            raise not_acquired(unmet, applied) from unmet
        raise


def _delete_if(key: bytes, *conditions: Compare) -> TxnRequest:
    return TxnRequest(
        compare=conditions, success=[RequestOp(request_delete_range=DeleteRangeRequest(key=key))]
    )


def _parse_candidate(put: PutRequest, response: object) -> Candidate | None:
    """Return the candidate that `put` created, if any, given the result of its txn."""
    assert isinstance(response, TxnResponse)
    if not response.succeeded:
        return None
    written, counted = response.responses
    put_revision = response.header.revision
    created = written.response_put.prev_kv.create_revision or put_revision
    return Candidate(put.key, created, put.lease, put_revision, was_alone=counted.response_range.count == 1)


def _set_queue_range(name: bytes, request: RangeRequest) -> RangeRequest:
    """Set the range of `request` to the keys of all candidates, and return it."""
    request.key, request.range_end = prefix_of(name), name + b"0"  # "0" follows "/"
    return request


def prefix_of(name: bytes) -> bytes:
    return name + b"/"


class Waits:
    """Notifies waiters of changes to specific keys, or to any candidate under a prefix."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waiting: dict[bytes, set[asyncio.Event]] = {}
        """The waiters' events, by key or prefix."""
        self._unfollow: Callable[[], None] | None = None

    @contextmanager
    def on(self, *names: bytes) -> Iterator[asyncio.Event]:
        """Yield an event that is set when any of `names` changes. Spurious wake-ups are possible."""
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
