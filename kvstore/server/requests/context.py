"""The context that all handlers share: request admission, timeouts, and access to the log.

A handler first admits its request through `ApiContext`. It then either proposes the request as a command, or
waits at the read barrier and reads the store.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Protocol, cast

from google.protobuf.message import Message

from kvstore.auth.tokens import Tokens
from kvstore.commands import FIRST_KINDS_MAX, CommandKind
from kvstore.errors import (
    NO_LEADER,
    REQUEST_TOO_LARGE,
    TIMEOUT,
    ApiError,
    Fault,
    Trailers,
    applied_fault,
    from_raft,
)
from kvstore.mvcc.response_limits import ResponseMemory, ResponseShare
from kvstore.pb.ack_pb2 import Recovery
from kvstore.pb.rpc_pb2 import PutResponse, ResponseHeader
from kvstore.replica import ACK_WAIT_S_MAX, Replica, ack_wait_s
from kvstore.results import LeaderAcked, Result, revision_of
from kvstore.server.requests import alarms, command_kinds
from kvstore.server.requests.access import Access, OptimisticCall
from kvstore.server.requests.ack_metadata import (
    ACK_KEY,
    ack_trailers,
    check_leader_ack,
    check_satisfiable,
    leader_trailers,
    parse_ack_options,
    policy_unmet,
)
from kvstore.server.requests.calls import POLICY_TRAILERS, RETRY_KEY, SLOW_TRAILERS, Call, DirectCall
from kvstore.server.requests.disk_admission import DiskAdmission
from kvstore.server.requests.large_writes import LargeWrites
from kvstore.server.requests.reserved import SPARED_TRAILER, Narrowed, ReservedKeys
from kvstore.server.requests.version import learner_refusal
from kvstore.server.requests.write_batches import REQUEST_BYTES_MAX, Write, WriteBatches, build_command
from kvstore.store import Store
from kvstore.watch.hub import WatchHub
from raft import AckedResult, PolicyUnmet, RaftError

MIB = 1024 * 1024


class _HasHeader(Protocol):
    @property
    def header(self) -> ResponseHeader: ...


DEADLINE_SHARE = 0.9
"""The fraction of a client's deadline that a wait may use. The response must arrive before the deadline, so
that the client gets the server's "request timed out", which indicates whether a write may have been applied,
rather than a local DeadlineExceeded."""

DEADLINE_MARGIN_S = 0.15
"""The minimum gap between the end of a wait and the deadline, though a wait may always use half of the time
left. The log checks deadlines once per tick, so a wait may overrun by two ticks."""

REVISION_POLL_S = 0.05
"""How often a read waiting for a revision checks whether the revision arrived or the leader was lost."""


@dataclass(frozen=True, slots=True)
class ApiSettings:
    max_request_bytes: int = MIB * 3 // 2
    """The size limit for a request that is written to the log (etcd: 1.5 MiB)."""
    max_txn_ops: int = 128
    """The maximum comparisons or operations per txn branch, including nested txns (etcd: 128)."""
    election_timeout_s: float = 1.0
    allows_leader_ack: bool = False
    """Whether writes may be acknowledged by the leader alone. Such writes may be lost."""
    strict_reconfig_check: bool = True
    """Whether to reject a membership change that would leave the running members without a majority."""
    has_peer_tls: bool = False
    """Whether members use TLS between peers. If so, peer URLs use https in requests and responses."""

    progress_interval_s: float = 600.0
    """How often idle watches get a progress notification, if requested (etcd: 10 minutes)."""

    quota_backend_bytes: int = 0
    """The quota reported in this member's status (kvstore.tasks.space); 0 means no quota."""
    release: str = ""
    """The program version reported in this member's status."""
    reserved_prefix: bytes = b""
    """The prefix of keys that clients may change only as a repair (kvstore.server.requests.reserved)."""
    auth_token_ttl_s: float = 300.0
    """How long a token stays valid without being used (etcd: 5 minutes)."""
    auth_allow_anonymous: tuple[str, ...] = ()
    """The requests that need no login: keys of kvstore.server.requests.access_rules.ANONYMOUS."""

    @property
    def reply_bytes_max(self) -> int:
        """The size limit for the events in one watch response if the client accepts fragments, as in etcd."""
        return self.max_request_bytes + 512 * 1024

    @property
    def request_timeout_s(self) -> float:
        """How long a request may wait for the log. etcd's formula allows time for an election."""
        return 5.0 + 2 * self.election_timeout_s


@contextmanager
def logged_if_applied(log: Callable[[], None]) -> Iterator[None]:
    """Call `log` if the write in the block was applied, even if its client gets an error, as under an unmet
    ack policy."""
    try:
        yield
    except ApiError as error:
        if error.applied == "yes":
            log()
        raise
    log()


class ApiContext:
    """The state shared by handlers: a replica, its store and the settings."""

    def __init__(self, store: Store, replica: Replica, settings: ApiSettings | None = None) -> None:
        self.store = store
        self.replica = replica
        self.settings = settings or ApiSettings()
        self.publishing = asyncio.Lock()
        """Held while updating this member's published record (kvstore.tasks.publication)."""
        self._kind_locks: defaultdict[CommandKind, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._large_writes = LargeWrites(self.settings.request_timeout_s)
        self._response_memory = ResponseMemory()
        self._header_message = PutResponse()
        self._header, self._header_key = b"", (-1, -1)
        self.write_batches = WriteBatches(
            replica, self.settings.max_request_bytes, self.settings.max_txn_ops, self.settings.reserved_prefix
        )
        self.watches = WatchHub(store, self.settings.reply_bytes_max, lambda: bool(replica.leader))
        """The watches of all clients. Consumers in this process follow `store.feed` instead."""
        self.shortages: Mapping[int, int] = {}
        """Members without space for new writes, and why (kvstore.server.requests.disk_admission.Shortage)."""
        self.update_shortages: Callable[[], None] = lambda: None
        """Updates `shortages` and `disk_admission` from the published records, without waiting for the next
        measurement."""
        self.differing: frozenset[int] = frozenset()
        """Members whose state may be wrong (kvstore.tasks.state_comparison)."""
        self.initial_names: dict[int, str] = {}
        """The names of the initial members, by id."""
        self.recovery: Recovery | None = None
        """The record of this cluster's recovery from another cluster (kvstore.server.services.ack_status)."""
        self.restored_from = (0, 0)
        """The cluster id and the revision of the backup that the cluster was restored from, if any."""
        self.activity = 0
        """A counter that increases whenever a request arrives or a response is sent."""
        store.client_activity = lambda: self.activity
        self.last_backup_unix_s = 0.0
        """The start time of the latest backup that this process sent in full; 0 if there is none."""
        self.last_archived_unix_s = 0.0
        """The last time an archiver reported to this member that it was up to date; 0 if never."""
        self.archiver_refused_unix_s = 0.0
        """The last time an archiver told this process that it refuses this cluster; 0 if never."""
        self.disk_admission = DiskAdmission(
            store, lambda: len(replica.members), lambda: self.update_shortages()
        )
        self.reserved = ReservedKeys(self.settings.reserved_prefix)
        tokens = Tokens(self.settings.auth_token_ttl_s)
        self.access = Access(store, replica, self.reserved, tokens, self._before_checked_write)

    def fill_header(self, header: ResponseHeader, revision: int = 0) -> None:
        """Fill in the header of a top-level response. A `revision` of 0 leaves the revision unchanged.

        The term must be this member's actual term: Patroni rejects a member whose term decreases.
        """
        self.activity += 1
        replica = self.replica
        header.cluster_id = replica.cluster_id
        header.member_id = replica.node_id
        header.raft_term = replica.term
        if revision:
            header.revision = revision

    def encoded_header(self, revision: int) -> bytes:
        """Return a serialized header-only response, valid for any response type. Protobuf merges
        concatenated messages, so the other fields may be appended."""
        self.activity += 1
        header_key = revision, self.replica.term
        if header_key != self._header_key:
            header = self._header_message.header
            header.cluster_id, header.member_id = self.replica.cluster_id, self.replica.node_id
            header.revision, header.raft_term = self._header_key = header_key
            self._header = self._header_message.SerializeToString()
        return self._header

    def with_header[Response: _HasHeader](self, response: Response, revision: int = 0) -> Response:
        self.fill_header(response.header, revision)
        return response

    def admits_any_call(self) -> bool:
        """Return whether `admit` has nothing to check. The fast path serves requests only then.

        Every request calls this first. It counts as client activity, which throttles long-running work."""
        self.activity += 1
        return bool(self.replica.leader) and not self.replica.is_learner

    def admits_any_write(self, size_bytes: int) -> bool:
        """Return whether no size limit, alarm, damage or disk shortage affects a write of this size. If so,
        both paths skip these checks; otherwise the general path performs them."""
        return (
            size_bytes <= self.settings.max_request_bytes
            and self.disk_admission.is_unlimited
            and not (self.store.alarms or self.differing or self.store.damage.values)
        )

    def admit(self, call: Call, *, for_learners: bool = False) -> None:
        """Fail fast on a call that this member cannot serve. A learner rejects nearly all calls. While no
        leader is known, every member rejects calls that require one (`hasleader`)."""
        if self.admits_any_call():
            return
        if not for_learners and self.replica.is_learner:
            raise learner_refusal(call)
        if call.metadata("hasleader") == "true" and not self.replica.leader:
            raise NO_LEADER.error()

    def hints(self) -> Trailers:
        """Return the trailers that any response may carry."""
        return SLOW_TRAILERS if self.replica.is_slow else ()

    def read_hints(self) -> Trailers:
        """Return the trailers of the response to a range request."""
        return self.hints() + POLICY_TRAILERS if self.replica.ack_wait_s else self.hints()

    def share_for(self, call: Call) -> ResponseShare:
        """Return a read's share of the memory budget for responses."""
        return ResponseShare(self._response_memory, call.when_sent)

    async def propose(
        self,
        kind: CommandKind,
        call: Call,
        request: Message | None = None,
        *,
        data: bytes | None = None,
        timeout_s: float = 0.0,
        tag: bytes = b"",
    ) -> Result:
        """Propose the request, wait until it is applied, and return the store's result. Raises ApiError.

        The log receives `data`, which defaults to `call.request_bytes`. `request` is its parsed form, used
        only to check alarms, reserved keys and free disk space. `timeout_s` overrides the timeout derived
        from the call's deadline. `tag` assigns the write to a session.

        If the request's metadata or the cluster's ack policy requires acknowledgements, the response trailers
        report them. If `request` is simple enough, the client may request the leader's acknowledgement alone,
        in which case this returns LeaderAcked.
        """
        data = call.request_bytes if data is None else data
        if narrowed := self.reserved.guard(request, call):
            write = partial(self._propose_narrowed, narrowed, call, tag)
        else:
            write = partial(self._admit_and_propose, kind, call, request, request, data, tag, timeout_s)
        if REQUEST_BYTES_MAX < len(data) <= self.settings.max_request_bytes:
            result, trailers = await self._large_writes.run(write, len(data), self._queue_timeout_s(call))
        else:
            result, trailers = await write()
        if isinstance(call, OptimisticCall):  # the handler now has side effects and must not run again
            call.precondition = None
        if trailers := trailers + self.hints():
            call.set_trailers(trailers)
        return result

    async def propose_idempotent(
        self, kind: CommandKind, call: Call, request: Message, already_done: Fault
    ) -> int:
        """Propose a write that the store rejects with `already_done` when repeated, and return the revision.
        On a client's retry, that error counts as success once the ack policy is met."""
        try:
            return revision_of(await self.propose(kind, call, request, data=request.SerializeToString()))
        except ApiError as error:
            if error.message != already_done.message or call.metadata(RETRY_KEY) is None:
                raise
        revision = self.store.revision
        try:
            await self.replica.ack_barrier(timeout_s=self.write_timeout_s(call))
        except PolicyUnmet as error:
            raise policy_unmet(error, revision) from error
        except RaftError as error:
            raise self.api_error(error) from error
        return revision

    async def _propose_narrowed(self, narrowed: Narrowed, call: Call, tag: bytes) -> tuple[Result, Trailers]:
        """Propose a request without the reserved keys that it would delete."""
        reserved, (original, proposed) = self.reserved, narrowed
        has_reserved_keys = bool(await self.store.scan(reserved.prefix, reserved.end, 1))
        data = proposed.SerializeToString()
        spared = ((SPARED_TRAILER, reserved.prefix.decode()),) if has_reserved_keys else ()
        try:
            result, trailers = await self._admit_and_propose(
                narrowed.kind, call, original, proposed, data, tag
            )
        except ApiError as error:
            if isinstance(unmet := error.__cause__, PolicyUnmet):
                unmet.result, was_executed = reserved.result(narrowed, cast(Result, unmet.result))
                error.trailers += spared if was_executed else ()
            raise
        result, was_executed = reserved.result(narrowed, result)
        return result, trailers + (spared if was_executed else ())

    async def _admit_and_propose(
        self,
        kind: CommandKind,
        call: Call,
        original: Message | None,
        proposed: Message | None,
        data: bytes,
        tag: bytes,
        timeout_s: float = 0.0,
    ) -> tuple[Result, Trailers]:
        """Propose a write unless its size, an alarm, damage or a disk shortage forbids it. `original` is the
        client's request, and `proposed` is the request serialized in `data`."""
        if self.admits_any_write(len(data)):
            return await self._propose(kind, call, original, data, tag, timeout_s)
        if len(data) > self.settings.max_request_bytes:
            raise REQUEST_TOO_LARGE.error()
        if self.store.alarms or self.differing:
            await alarms.check_write(self, kind, proposed, call)
        if self.store.damage.values:
            await self.store.check_values(proposed)
        if self.shortages:
            self.update_shortages()  # another member may just have freed its space
        if self.disk_admission.is_unlimited:
            return await self._propose(kind, call, original, data, tag, timeout_s)
        needed_bytes = await self.disk_admission.needed_bytes(proposed, len(data))
        await self.disk_admission.wait(needed_bytes, self._queue_timeout_s(call))
        with self.disk_admission.reserve(needed_bytes, self.settings.request_timeout_s):
            return await self._propose(kind, call, original, data, tag, timeout_s)

    async def _propose(
        self,
        kind: CommandKind,
        call: Call,
        request: Message | None,
        data: bytes,
        tag: bytes,
        timeout_s: float,
    ) -> tuple[Result, Trailers]:
        if kind > FIRST_KINDS_MAX:
            await self.allow(kind, call)
        ack_metadata = call.metadata_under(ACK_KEY)
        options = parse_ack_options(ack_metadata) if ack_metadata else None
        replica = self.replica
        timeout_s = timeout_s or self.write_timeout_s(call, options.request.timeout_ms if options else None)
        precondition = call.precondition if isinstance(call, OptimisticCall) else None
        command = partial(build_command, kind, data, tag, precondition)
        try:
            if options is None:
                if batch_kind := self.write_batches.validate(kind, data):
                    proposed: asyncio.Future[AckedResult] = asyncio.get_running_loop().create_future()
                    write = Write(batch_kind, kind, data, tag, precondition, timeout_s, proposed)
                    self.write_batches.propose(write)
                else:
                    proposed = replica.propose_acked_nowait(command(), timeout_s=timeout_s)
            elif options.is_leader:
                check_leader_ack(request, is_allowed=self.settings.allows_leader_ack)
                acked = await replica.propose_leader_acked(command(), timeout_s=timeout_s)
                return LeaderAcked(), leader_trailers(acked)
            else:
                check_satisfiable(options.request, replica.acks)
                proposed = replica.propose_acked_nowait(command(), timeout_s=timeout_s, ack=options.request)
            ack = await proposed
        except RaftError as error:
            raise self.api_error(error) from error
        # `ack` reflects the policy at apply time: one may have been set since the request arrived.
        return cast(Result, ack.result), () if options is None and ack.state is None else ack_trailers(ack)

    async def allow(self, kind: CommandKind, call: Call) -> None:
        """Wait until the log may contain commands of `kind`. Raises ApiError."""
        try:
            await command_kinds.allow(self, kind, self._kind_locks[kind], partial(self.timeout_s, call))
        except RaftError as error:
            raise self.api_error(error) from error

    def api_error(self, error: RaftError) -> ApiError:
        """Return the client's error for a request that failed in the Raft layer."""
        if isinstance(error, PolicyUnmet):
            return policy_unmet(error, cast(Result, error.result))
        return from_raft(error, leader_known=bool(self.replica.leader))

    async def read_barrier(self, call: Call) -> None:
        """Wait until the local state includes everything committed before this call, which makes reads
        linearizable. Raises ApiError."""
        try:
            await self.replica.read_barrier(timeout_s=self.timeout_s(call))
        except RaftError as error:
            raise self.api_error(error) from error
        self.access.has_caught_up = True

    async def wait_for_revision(self, revision: int, call: Call) -> None:
        """Wait for a revision that another member may already have acknowledged. Return early if a read
        barrier shows that the revision does not exist, or if there is no leader. Raises ApiError."""

        def is_awaited() -> bool:
            return revision > self.store.revision and bool(self.replica.leader)

        if not is_awaited():
            return
        barrier = asyncio.create_task(self.read_barrier(call))
        try:
            while is_awaited():
                if barrier.done():
                    return barrier.result()
                await asyncio.wait([barrier], timeout=REVISION_POLL_S)
        finally:
            barrier.cancel()

    async def _before_checked_write(self, call: Call) -> None:
        self.admit(call)
        await self.read_barrier(call)

    async def wait_applied[T](
        self,
        work: Awaitable[T],
        call: Call,
        *,
        unfinished: str = "the write was applied, but its follow-up work is not done yet",
    ) -> T:
        """Await the follow-up work of an applied write and return its result. Raises ApiError with the text
        `unfinished` if the client's deadline expires first."""
        left = call.time_left_s()
        try:
            async with asyncio.timeout(None if left is None else max(left, 0) * DEADLINE_SHARE):
                return await work
        except TimeoutError:
            raise applied_fault(unfinished) from None

    def write_timeout_s(self, call: Call | DirectCall | None = None, ack_ms: int | None = None) -> float:
        """Like `timeout_s`, but long enough for the ack policy's timeout or the write's own `ack_ms`."""
        wait_s = ack_wait_s(self.replica)
        if ack_ms is not None:
            wait_s = max(wait_s, min(ack_ms / 1000, ACK_WAIT_S_MAX))
        longest = self.settings.request_timeout_s
        if wait_s:  # a new leader waits for the whole timeout again before it degrades the policy
            longest = max(longest, 2 * wait_s + self.settings.election_timeout_s)
        return longest if call is None else self.timeout_s(call, longest)

    def _queue_timeout_s(self, call: Call) -> float:
        """Return how long a write may wait before it is proposed: until shortly before its deadline, or for
        the request timeout if it has none. Raises ApiError if no time is left."""
        return self.timeout_s(call, call.time_left_s() or 0.0)

    def timeout_s(self, call: Call | DirectCall, longest: float = 0.0) -> float:
        """Return how long this request may wait for the log, which `raft` enforces (Proposals.expire). Raises
        ApiError if no time is left."""
        longest = longest or self.settings.request_timeout_s
        left = call.time_left_s()
        if left is None:
            return longest
        if left <= 0:
            raise TIMEOUT.error()
        return min(longest, left * DEADLINE_SHARE, max(left - DEADLINE_MARGIN_S, left / 2))
