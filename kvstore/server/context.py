"""What all services share: the way of a request from its bytes to its answer or error.

`answer` parses it and calls its handler. The handler has `ApiContext` admit it, and then propose it or wait
until it may be read.

Puts that arrive together go into the log as one command, and so do txns. Then each member writes, sends and
applies one entry instead of hundreds, which is most of what a put costs. A batch is open for one turn of the
event loop: what arrives in it joins, and nothing waits for more to come. Each put or txn keeps a revision of
its own, and a txn its conditions.
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Final, Protocol, TypeVar

from google.protobuf.message import DecodeError, Message

from kvstore.commands import FIRST_KINDS_MAX, PREFIXES, CommandKind
from kvstore.errors import (
    INTERNAL,
    INVALID_AUTH_TOKEN,
    LEARNER_UNSUPPORTED,
    NO_LEADER,
    REQUEST_TOO_LARGE,
    SERVER_STOPPED,
    TIMEOUT,
    UNPARSABLE,
    ApiError,
    applied_fault,
    from_raft,
)
from kvstore.mvcc.answer_limits import AnswerMemory, AnswerShare
from kvstore.mvcc.txn import PUTS_AT_ONCE, PlainOutcome, encode_batch, is_plain
from kvstore.pb.rpc_pb2 import PutRequest, ResponseHeader, TxnRequest
from kvstore.replica import Replica
from kvstore.server import command_kinds
from kvstore.server.ack_metadata import (
    ACK_KEY,
    LEADER_ACKED,
    check_leader_ack,
    check_possible,
    leader_trailers,
    parse_ack_options,
    policy_unmet,
    revision_of,
    trailers_of,
)
from kvstore.server.calls import AnyMethod, BidiMethod, Call, DirectCall, Method, Reply, StreamMethod
from kvstore.server.room import Room
from kvstore.storage.errors import StateError
from kvstore.store import Store, is_plain_put
from kvstore.watch.hub import WatchHub
from raft import AckedResult, PolicyUnmet, RaftError

logger = logging.getLogger(__name__)

MIB = 1024 * 1024

T = TypeVar("T")


class _HasHeader(Protocol):
    @property
    def header(self) -> ResponseHeader: ...


Answer = TypeVar("Answer", bound=_HasHeader)

DEADLINE_SHARE = 0.9
"""The part of a client's deadline that a wait may use. The answer must come before the deadline, so that the
client reads "request timed out" from us, with whether a write may have been applied, and not just its own
DeadlineExceeded."""

DEADLINE_MARGIN_S = 0.15
"""At least this much of the deadline is left, if half of it allows that. The log checks deadlines once a
tick, so a wait may last two ticks too long."""

REQUEST_BYTES_MAX: Final = 16 * 1024
"""The largest put or txn that joins a batch. A larger one has little to gain."""
BATCH_BYTES_MAX: Final = 256 * 1024
"""The size limit of a batch. It keeps entries small compared to what the log sends and writes at once."""
OVERHEAD_BYTES_MAX: Final = 4
"""What a batch adds to each request."""
TIMEOUT_SPREAD_MAX: Final = 0.05
"""How much the timeouts of a batch may differ, as a share: the whole batch ends at the same moment."""


@dataclass(frozen=True, slots=True)
class ApiSettings:
    max_request_bytes: int = MIB * 3 // 2
    """A request that goes into the log (etcd: 1.5 MiB)."""
    max_txn_ops: int = 128
    """Comparisons or operations in a branch of a txn, children included (etcd: 128)."""
    election_timeout_s: float = 1.0
    allows_leader_ack: bool = False
    """Allow requests that only the leader has acknowledged. Such writes may be lost."""
    strict_reconfig_check: bool = True
    """Refuse a change of the membership after which the running members would be no majority."""
    has_peer_tls: bool = False
    """All members use TLS among themselves: their URLs are shown, and given, with https."""

    progress_interval_s: float = 600.0
    """How often watches without news hear that they have everything, if they want to (etcd: 10 minutes)."""

    quota_backend_bytes: int = 0
    """For the status of this member (kvstore.tasks.space); 0: none."""
    release: str = ""
    """The version of the program, for the status of this member."""

    @property
    def reply_bytes_max(self) -> int:
        """The events in one reply to a watch, if its client can put together several (as in etcd)."""
        return self.max_request_bytes + 512 * 1024

    @property
    def request_timeout_s(self) -> float:
        """How long a request may wait for the log: etcd's rule, long enough for an election."""
        return 5.0 + 2 * self.election_timeout_s


async def answer(method: Method, call: Call) -> bytes:
    """Parse, handle, serialize. Raises only ApiError and CancelledError.

    Every server calls this, so an exception in a handler always means the same.
    """
    request = _parse(method, call.request_bytes)
    try:
        reply = await method.handler(request, call)
        return reply if isinstance(reply, bytes) else reply.SerializeToString()
    except ApiError:
        raise
    except Exception as error:
        raise as_api_error(method.path, error) from error


async def answer_stream(method: StreamMethod, call: Call) -> AsyncGenerator[bytes, None]:
    """Do the same for a stream. Each reply is made when it is asked for. The caller must close the
    generator."""
    async with aclosing(
        _replies(method, method.handler(_parse(method, call.request_bytes), call))
    ) as replies:
        async for reply in replies:
            yield reply


async def answer_bidi(
    method: BidiMethod, requests: AsyncIterator[bytes], call: Call
) -> AsyncGenerator[bytes, None]:
    """Do the same for a stream of requests. The caller must close the generator."""

    async def parsed() -> AsyncGenerator[Message, None]:
        async for request in requests:
            yield _parse(method, request)

    async with aclosing(_replies(method, method.handler(parsed(), call))) as replies:
        async for reply in replies:
            yield reply


async def _replies(method: AnyMethod, handled: AsyncGenerator[Reply, None]) -> AsyncGenerator[bytes, None]:
    try:
        async with aclosing(handled) as replies:
            async for reply in replies:
                yield reply if isinstance(reply, bytes) else reply.SerializeToString()
    except ApiError:
        raise
    except Exception as error:
        raise as_api_error(method.path, error) from error


def _parse(method: AnyMethod, request: bytes) -> Message:
    try:
        return method.request_type.FromString(request)
    except DecodeError:
        raise UNPARSABLE.error() from None


def as_api_error(where: str, error: Exception) -> ApiError:
    """Return what a client is told about an exception that nobody foresaw `where`, and log that one."""
    if isinstance(error, RaftError):
        return from_raft(error, leader_known=False)  # the node has not started yet, or is ending
    if isinstance(error, StateError):
        # Logged where it happened. This member is ending; another can serve.
        return SERVER_STOPPED.error(applied="unknown")
    # Type and frames, not the text: an exception's text may quote a key.
    frames = "".join(traceback.format_tb(error.__traceback__))
    logger.error("%s: unexpected %s\n%s", where, type(error).__name__, frames)
    return INTERNAL.error(applied="unknown")


class ApiContext:
    """What handlers work with: a replica, its store, and the settings."""

    def __init__(self, store: Store, replica: Replica, settings: ApiSettings | None = None) -> None:
        self.store = store
        self.replica = replica
        self.settings = settings or ApiSettings()
        self.publishing = asyncio.Lock()
        """Held while what this member publishes changes (kvstore.tasks.publication)."""
        self._answers = AnswerMemory()
        self.write_batches = WriteBatches(replica, self.settings.max_request_bytes)
        self.watches = WatchHub(store, self.settings.reply_bytes_max, lambda: bool(replica.leader))
        """The watches of all clients. Parts of this process follow `store.feed` instead."""
        self.shortages: Mapping[int, int] = {}
        """Members without space for new writes, and why (kvstore.server.room.Shortage)."""
        self.room = Room(store, lambda: len(replica.members))

    def fill_header(self, header: ResponseHeader, revision: int = 0) -> None:
        """Complete the header of a top-level answer. `revision` 0 leaves it as it is.

        The term must be this member's true one: Patroni refuses a member whose term goes back.
        """
        replica = self.replica
        header.cluster_id = replica.cluster_id
        header.member_id = replica.node_id
        header.raft_term = replica.term
        if revision:
            header.revision = revision

    def with_header(self, answer: Answer, revision: int = 0) -> Answer:
        """Complete the header of `answer`, and return it."""
        self.fill_header(answer.header, revision)
        return answer

    def admit(self, call: Call, *, for_learners: bool = False) -> None:
        """Refuse at once what this member cannot serve. A learner refuses nearly everything. While no leader
        is known, any member refuses everything if the client asks for that (`hasleader`). There are no users,
        so no token is valid; etcd's clients go on without it when they are told."""
        if not for_learners and self.replica.is_learner:
            raise LEARNER_UNSUPPORTED.error()
        if call.metadata("hasleader") == "true" and not self.replica.leader:
            raise NO_LEADER.error()
        if call.metadata("token") is not None:
            raise INVALID_AUTH_TOKEN.error()

    def share_for(self, call: Call) -> AnswerShare:
        """Return the object that counts the memory of the answer to a read."""
        return AnswerShare(self._answers, call.when_sent)

    async def propose(
        self, kind: CommandKind, call: Call, request: Message | None = None, *, data: bytes | None = None
    ) -> Any:
        """Have the request applied and return the store's result. Raises ApiError. `data`: goes into the log
        instead of the request's own bytes. While the disks have little room, what adds to them is counted,
        and refused if it may not fit: that takes `request`.

        If the request's metadata or the cluster's ack policy ask for acknowledgements, the answer has
        trailers that tell how that went. If `request` is simple enough, the client may ask for the leader's
        acknowledgement alone. Then this returns LEADER_ACKED, and there is no result.
        """
        if data is None:
            data = call.request_bytes
        if len(data) > self.settings.max_request_bytes:
            raise REQUEST_TOO_LARGE.error()
        if self.room.is_plenty:
            return await self._propose(kind, call, request, data)
        needed_bytes = await self.room.needed_bytes(request, len(data))
        with self.room.taken(needed_bytes, self.settings.request_timeout_s):
            return await self._propose(kind, call, request, data)

    async def _propose(self, kind: CommandKind, call: Call, request: Message | None, data: bytes) -> Any:
        if kind > FIRST_KINDS_MAX:
            await self.allow(kind, call)
        asked = call.metadata_under(ACK_KEY)
        options = parse_ack_options(asked) if asked else None
        replica = self.replica
        timeout_s = self.timeout_s(call)
        try:
            if options is None:
                proposed: asyncio.Future[AckedResult] = asyncio.get_running_loop().create_future()
                if not isinstance(request, (PutRequest, TxnRequest)) or not self.write_batches.join(
                    request, data, timeout_s, proposed
                ):
                    proposed = replica.propose_acked_nowait(PREFIXES[kind] + data, timeout_s=timeout_s)
            elif options.is_leader:
                check_leader_ack(request, is_allowed=self.settings.allows_leader_ack)
                acked = await replica.propose_leader_acked(PREFIXES[kind] + data, timeout_s=timeout_s)
                call.set_trailers(leader_trailers(acked))
                return LEADER_ACKED
            else:
                check_possible(options.request, replica.acks)
                proposed = replica.propose_acked_nowait(
                    PREFIXES[kind] + data, timeout_s=timeout_s, ack=options.request
                )
            done = await proposed
        except asyncio.CancelledError:
            self.write_batches.forget_cancelled()
            raise
        except RaftError as error:
            raise self.api_error(error) from error
        if options is not None or done.state is not None:
            # `done` tells what the write met when it was applied: there may be a policy since it came in.
            call.set_trailers(trailers_of(done))
        return done.result

    async def allow(self, kind: CommandKind, call: Call) -> None:
        """Return when the log may hold commands of `kind`. Raises ApiError."""
        try:
            await command_kinds.allow(self, kind, partial(self.timeout_s, call))
        except RaftError as error:
            raise self.api_error(error) from error

    def api_error(self, error: RaftError) -> ApiError:
        """Return what a client is told about a request that the log has not carried out."""
        if isinstance(error, PolicyUnmet):
            return policy_unmet(error, revision_of(error.result))
        return from_raft(error, leader_known=bool(self.replica.leader))

    write_error = api_error
    """The name in earlier releases."""

    async def read_barrier(self, call: Call) -> None:
        """Wait until the state here includes everything committed before this call: then reads are
        linearizable. Raises ApiError."""
        try:
            await self.replica.read_barrier(timeout_s=self.timeout_s(call))
        except RaftError as error:
            raise self.api_error(error) from error

    async def wait_applied(
        self,
        work: Awaitable[T],
        call: Call,
        *,
        unfinished: str = "the write is applied, and what follows from it is not done yet",
    ) -> T:
        """Wait for work that follows from an applied write; return its result. Raises ApiError, with the text
        `unfinished` if the client's deadline comes first."""
        left = call.time_left_s()
        try:
            async with asyncio.timeout(None if left is None else max(left, 0) * DEADLINE_SHARE):
                return await work
        except TimeoutError:
            raise applied_fault(unfinished) from None

    def timeout_s(self, call: Call | DirectCall) -> float:
        """Return how long this request may wait for the log, which `raft` enforces (Proposals.expire). Raises
        ApiError if no time is left."""
        longest = self.settings.request_timeout_s
        left = call.time_left_s()
        if left is None:
            return longest
        if left <= 0:
            raise TIMEOUT.error()
        return min(longest, left * DEADLINE_SHARE, max(left - DEADLINE_MARGIN_S, left / 2))


class Waiter(Protocol):
    """Gets the result of a put or txn. The methods are those of asyncio.Future."""

    def done(self) -> bool:
        """Whether nobody waits any more."""
        ...

    def set_result(self, result: AckedResult, /) -> None: ...

    def set_exception(self, exception: Exception, /) -> None: ...


class _Batch:
    def __init__(self, kind: CommandKind, timeout_s: float, free_bytes: int) -> None:
        self.kind = kind
        self.requests: list[bytes] = []
        self.waiting: list[Waiter] = []
        self.timeout_s = timeout_s
        self.free_bytes = free_bytes

    @property
    def is_awaited(self) -> bool:
        return not all(waiter.done() for waiter in self.waiting)

    def command(self) -> bytes:
        """Return what goes into the log. A lone request goes as it came."""
        if len(self.requests) > 1:
            return encode_batch(self.kind, self.requests)
        lone_kind = CommandKind.PUT if self.kind == CommandKind.PUTS else CommandKind.TXN
        return PREFIXES[lone_kind] + self.requests[0]

    def succeed(self, done: AckedResult) -> None:
        """Give each request its result. `done` is that of the command."""
        result, *rest = done
        for waiter, own in zip(self.waiting, _results(result), strict=False):
            if waiter.done():  # its client may have gone
                continue
            if isinstance(own, Exception):
                waiter.set_exception(own)
            else:
                waiter.set_result(AckedResult(own, *rest))  # type: ignore[arg-type]

    def fail(self, error: Exception) -> None:
        # What is applied has a revision, whatever the ack policy.
        results = _results(error.result) if isinstance(error, PolicyUnmet) else count()
        for waiter, own in zip(self.waiting, results, strict=False):
            if not waiter.done():
                waiter.set_exception(_with_result(error, own) if isinstance(error, PolicyUnmet) else error)


class WriteBatches:
    """All methods on the event loop's thread."""

    def __init__(self, replica: Replica, max_request_bytes: int) -> None:
        """`max_request_bytes`: the log takes commands of this size, and little more."""
        self._replica = replica
        self._bytes_max = min(BATCH_BYTES_MAX, max_request_bytes)
        self._open: dict[CommandKind, _Batch] = {}
        self._proposed: dict[asyncio.Future[AckedResult], _Batch] = {}

    def join(self, request: PutRequest | TxnRequest, data: bytes, timeout_s: float, waiter: Waiter) -> bool:
        """Add a request to the batch of this turn. Return False if this one must go alone.

        `data`: the serialized `request`. `waiter` gets what `propose_acked` returns or raises.
        """
        needed_bytes = len(data) + OVERHEAD_BYTES_MAX
        if len(data) > REQUEST_BYTES_MAX or needed_bytes > self._bytes_max:
            return False
        kind = CommandKind.PUTS if isinstance(request, PutRequest) else CommandKind.TXNS
        batch = self._open.get(kind)
        # Without a leader, a request waits here and must be forgotten with its client: that is easier alone.
        if batch is None and (kind not in self._replica.command_kinds or not self._replica.leader):
            return False
        if not _can_share(request):
            return False
        if batch is None or needed_bytes > batch.free_bytes:
            batch = self._open[kind] = _Batch(kind, timeout_s, self._bytes_max)
            asyncio.get_running_loop().call_soon(self._propose, batch)
        elif abs(timeout_s - batch.timeout_s) > TIMEOUT_SPREAD_MAX * batch.timeout_s:
            return False
        batch.free_bytes -= needed_bytes
        batch.requests.append(data)
        batch.waiting.append(waiter)
        return True

    def forget_cancelled(self) -> None:
        """A client has gone. Withdraw the batches that nobody awaits any more, as far as that is possible."""
        for proposed, batch in self._proposed.items():
            if not batch.is_awaited:
                proposed.cancel()

    def _propose(self, batch: _Batch) -> None:
        if self._open.get(batch.kind) is batch:  # otherwise it was full, and others have joined the next one
            del self._open[batch.kind]
        if not batch.is_awaited:
            return
        try:
            proposed = self._replica.propose_acked_nowait(batch.command(), timeout_s=batch.timeout_s)
        except Exception as error:
            batch.fail(error)
            return
        self._proposed[proposed] = batch
        proposed.add_done_callback(self._ended)

    def _ended(self, proposed: asyncio.Future[AckedResult]) -> None:
        batch = self._proposed.pop(proposed)
        try:
            done = proposed.result()
        except asyncio.CancelledError:
            return
        except Exception as error:
            batch.fail(error)
        else:
            batch.succeed(done)


def _can_share(request: PutRequest | TxnRequest) -> bool:
    if isinstance(request, PutRequest):
        return is_plain_put(request)
    return len(request.success) <= PUTS_AT_ONCE and is_plain(request)


def _results(result: object) -> Iterable[object]:
    """Return the result of each request, in order. `result` is that of their command."""
    if isinstance(result, int):
        return count(result)  # the revision of the first put
    if isinstance(result, list):
        return [each.response() if isinstance(each, PlainOutcome) else each for each in result]
    return [result]


def _with_result(error: PolicyUnmet, result: object) -> PolicyUnmet:
    """Return the error of a batch as it concerns one of its requests."""
    own = PolicyUnmet.__new__(PolicyUnmet, *error.args)
    own.__dict__.update(error.__dict__, result=result)
    return own
