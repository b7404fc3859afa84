"""A log of one member that applies at once: a stand-in for a cluster in tests of the API."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from types import MappingProxyType
from typing import Any, NamedTuple

from kvstore.commands import CommandKind, encode_command
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.pb.command_pb2 import FormatCommand, LeaseCommand, PublishRequest
from kvstore.pb.rpc_pb2 import AlarmRequest, CompactionRequest, DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.replica import Waiter
from kvstore.server import ApiContext, ApiSettings, build_methods
from kvstore.server.ports.client_port import ClientPort
from kvstore.server.ports.grpc_server import GrpcServerSettings
from kvstore.slices import run_at_once
from kvstore.store import Store
from kvstore.tasks.lease_expiry import LeaseExpiry
from ngrpc.http_server.messages import Request, Response, text_response
from raft import (
    AckedResult,
    AckPolicy,
    AckRequest,
    AckSettings,
    AckState,
    ChangeRefusal,
    ChangeRefused,
    Command,
    LeaderAck,
    PolicyUnmet,
    QueryFailed,
    WriteFate,
)
from raft.core.acks.policy import AckView
from raft.core.types import Membership
from raft.internal import LeaderReason
from raft.semisync.stats import AckCounters, AckStats

KINDS = {
    TxnRequest: CommandKind.TXN,
    PutRequest: CommandKind.PUT,
    DeleteRangeRequest: CommandKind.DELETE_RANGE,
    CompactionRequest: CommandKind.COMPACT,
    LeaseCommand: CommandKind.LEASE,
    PublishRequest: CommandKind.PUBLISH,
    FormatCommand: CommandKind.FORMAT,
    AuthCommand: CommandKind.AUTH,
    AlarmRequest: CommandKind.ALARM,
}

WITHDRAW_POLL_S = 0.05

GENERAL_PATH = (("x-acknowledged", "no"),)
"""Metadata that has no meaning, but keeps a request off the fast path because it begins like ack options."""


def command_of(request: Any) -> bytes:
    kind = KINDS[type(request)]
    return encode_command(kind, request.SerializeToString())


class LocalStatus(NamedTuple):
    node_id: int = 0xABC
    cluster_id: int = 0xDEF
    leader: int = 0xABC
    term: int = 3
    commit_index: int = 0
    applied_index: int = 0
    connected: frozenset[int] = frozenset()
    is_log_stalled: bool = False
    is_recovering: bool = False
    missing: tuple[str, ...] = ()
    log_sync_s: float = 0.0
    member_delays_s: Mapping[int, float] = MappingProxyType({})
    unreached: Mapping[int, str] = MappingProxyType({})
    outpaced: frozenset[int] = frozenset()
    leader_reason: LeaderReason = LeaderReason.UNKNOWN


class LocalCall:
    """Implements kvstore.server.Call: a request without a deadline that no server received."""

    def __init__(self, request_bytes: bytes = b"", metadata: Sequence[tuple[str, str | bytes]] = ()) -> None:
        self.request_bytes = request_bytes
        self._metadata = metadata
        self.trailers: dict[str, str] = {}
        self.sent_callbacks: list[Callable[[], None]] = []

    def time_left_s(self) -> float | None:
        return None

    def metadata(self, key: str) -> str | None:
        return next((value for name, value in self._metadata if name == key and isinstance(value, str)), None)

    def common_name(self) -> str | None:
        return None

    def metadata_under(self, prefix: str) -> list[tuple[str, str | bytes]]:
        return [pair for pair in self._metadata if pair[0].startswith(prefix)]

    def set_trailers(self, trailers: tuple[tuple[str, str], ...]) -> None:
        self.trailers = dict(trailers)

    def when_sent(self, callback: Callable[[], None]) -> None:
        self.sent_callbacks.append(callback)


@dataclass(frozen=True)
class LocalMember:
    peer_urls: tuple[str, ...]
    incarnation: int = 0
    is_learner: bool = False
    labels: tuple[tuple[str, str], ...] = ()


def _relay(future: asyncio.Future[Any], waiter: Waiter) -> None:
    """Pass the outcome of `future` to `waiter`, or cancel it once nobody waits any more."""

    def poll() -> None:
        nonlocal timer
        if waiter.done():
            future.cancel()
        else:
            timer = future.get_loop().call_later(WITHDRAW_POLL_S, poll)

    def ended(_: object) -> None:
        timer.cancel()
        if future.cancelled():
            return
        error = future.exception()
        if waiter.done():
            return
        if isinstance(error, Exception):
            waiter.set_exception(error)
        else:
            waiter.set_result(future.result())

    timer = future.get_loop().call_later(WITHDRAW_POLL_S, poll)
    future.add_done_callback(ended)


class LocalReplica:
    """Stands in for a raft.Node. If `failure` is set, it is raised instead of doing anything.

    To propose the kinds above FIRST_KINDS_MAX, list them in `command_kinds`.
    """

    def __init__(self, store: Store) -> None:
        self.store = store
        self.leader = LocalStatus().leader
        self.failure: Exception | None = None
        self.barriers = 0
        self.proposed = asyncio.Event()
        self.timeouts_s: list[float] = []
        self.is_learner = False
        self.members: Mapping[int, LocalMember] = {self.node_id: LocalMember(("http://127.0.0.1:1",), 7)}
        self.removed_members: tuple[int, ...] = ()
        self.incarnations: frozenset[int] = frozenset()
        self.command_kinds: tuple[int, ...] = ()
        self.quiet_s = 0.0
        self.stores: dict[int, Store] = {}
        """The states of the other members that answer queries."""
        self.connected: frozenset[int] = frozenset()
        self.is_log_stalled = self.is_recovering = False
        self.missing: tuple[str, ...] = ()
        self.log_sync_s = 0.0
        self.member_delays_s: Mapping[int, float] = {}
        self.unreached: Mapping[int, str] = {}
        self.outpaced: frozenset[int] = frozenset()
        self.acks = AckView(0, 0, Membership(voters=frozenset(self.members)), {})
        self.ack_stats = AckStats(AckCounters(), None, 0, 0, 0, 0, {})
        self.ack_requests: list[AckRequest | None] = []
        self.ack_outcome: AckedResult | PolicyUnmet = AckedResult(None, 0, 3, True, 2, 1, AckState.SYNC)
        """How the next acknowledged writes end, without their result and index."""
        self.meets_policy_late = False
        """Whether a policy becomes known here after a write came in."""
        self.leader_acked: list[bytes] = []
        self.fates: dict[tuple[int, int], WriteFate] = {}
        self.changes: list[tuple[Any, ...]] = []
        """The requested changes, with whether they were strict."""
        self.refusals: list[Exception | None] = []
        """What the next changes raise, in order. None, or an empty list: they are made."""
        self.change_asked = asyncio.Event()
        self.change_gate = asyncio.Event()
        """While it is cleared, changes are requested but not committed."""
        self.change_gate.set()

    node_id = LocalStatus().node_id
    cluster_id = LocalStatus().cluster_id
    term = LocalStatus().term
    is_slow = False

    async def propose(self, command: bytes, /, *, timeout_s: float) -> object:
        self.timeouts_s.append(timeout_s)
        self.proposed.set()
        if self.failure is not None:
            raise self.failure
        index = self.store.applied_index + 1
        [result] = run_at_once(self.store.apply_sliced([Command(index, 3, command)], index))
        if isinstance(result, Exception):
            raise result
        return result

    # Acknowledgements: what the next writes meet is told beforehand.

    @property
    def is_ack_policy_on(self) -> bool:
        return self.acks.settings.policy.is_on

    @property
    def ack_wait_s(self) -> float:
        return self.acks.settings.policy.wait_timeout_ms / 1000 if self.is_ack_policy_on else 0.0

    def propose_nowait(
        self,
        command: bytes,
        /,
        *,
        timeout_s: float,
        patience_s: float = 0.0,
        waits_for_acks: bool = True,
        is_urgent: bool = False,
    ) -> asyncio.Future[object]:
        return asyncio.ensure_future(self.propose(command, timeout_s=timeout_s))

    async def propose_acked(
        self, command: bytes, /, *, timeout_s: float, ack: AckRequest | None = None
    ) -> AckedResult:
        self.ack_requests.append(ack)
        result = await self.propose(command, timeout_s=timeout_s)
        index, told = self.store.applied_index, self.ack_outcome
        if ack is None and not (self.is_ack_policy_on or self.meets_policy_late):
            return AckedResult(result, index, 3, True, 0, 0, None)
        if isinstance(told, AckedResult):
            return told._replace(result=result, index=index)
        raise PolicyUnmet(
            result,
            index,
            acked=told.acked,
            needed=told.needed,
            state=told.state,
            is_known=told.is_known,
        )

    def propose_acked_nowait(
        self, command: bytes, /, *, timeout_s: float, ack: AckRequest | None = None
    ) -> asyncio.Future[AckedResult]:
        return asyncio.ensure_future(self.propose_acked(command, timeout_s=timeout_s, ack=ack))

    def propose_for(self, waiter: Waiter, command: bytes, *, timeout_s: float) -> None:
        if not waiter.done():
            _relay(self.propose_acked_nowait(command, timeout_s=timeout_s), waiter)

    def read_barrier_for(self, waiter: Waiter, *, timeout_s: float) -> None:
        _relay(asyncio.ensure_future(self.read_barrier(timeout_s=timeout_s)), waiter)

    async def ack_barrier(self, *, timeout_s: float, ack: AckRequest | None = None) -> AckedResult:
        return AckedResult(None, 0, 0)

    async def propose_leader_acked(self, command: bytes, /, *, timeout_s: float) -> LeaderAck:
        if self.failure is not None:
            raise self.failure
        self.leader_acked.append(command)
        return LeaderAck(3, 77)

    async def confirm_write(self, term: int, index: int, *, timeout_s: float) -> WriteFate:
        if self.failure is not None:
            raise self.failure
        return self.fates.get((term, index), WriteFate.UNKNOWN)

    async def set_ack_policy(self, policy: AckPolicy, *, before: AckPolicy | None, timeout_s: float) -> None:
        await self._change("ack", policy)
        if before is not None and before != self.acks.settings.policy:
            raise ChangeRefused(ChangeRefusal.ACKS_CHANGED)
        membership = replace(self.acks.membership, ack=AckSettings(policy))
        self.acks = self.acks._replace(membership=membership)

    async def allow_command_kind(self, kind: int, *, timeout_s: float) -> None:
        await self._change("kind", kind)
        self.command_kinds = (*self.command_kinds, kind)

    async def query_member(self, node_id: int, asked: Sequence[bytes], *, timeout_s: float) -> list[bytes]:
        if node_id not in self.stores:
            raise QueryFailed(f"member {node_id:x} has not replied")
        return [self.stores[node_id].answer_query(query) for query in asked]

    async def set_labels(self, node_id: int, labels: Mapping[str, str], *, timeout_s: float) -> None:
        wanted = tuple(sorted(labels.items()))
        await self._change("labels", node_id, wanted)
        self.members = {**self.members, node_id: replace(self.members[node_id], labels=wanted)}

    async def read_barrier(self, *, timeout_s: float) -> None:
        self.timeouts_s.append(timeout_s)
        self.barriers += 1
        if self.failure is not None:
            raise self.failure

    async def _change(self, *what: Any) -> None:
        self.changes.append(what)
        self.change_asked.set()
        if self.refusals and (refusal := self.refusals.pop(0)) is not None:
            raise refusal
        await self.change_gate.wait()

    async def add_member(
        self, node_id: int, peer_urls: tuple[str, ...], *, is_learner: bool, is_strict: bool, timeout_s: float
    ) -> None:
        await self._change("add", node_id, is_strict)
        self.members = {**self.members, node_id: LocalMember(peer_urls, 0, is_learner)}

    async def remove_member(self, node_id: int, *, is_strict: bool, timeout_s: float) -> None:
        await self._change("remove", node_id, is_strict)
        self.members = {i: member for i, member in self.members.items() if i != node_id}

    async def retire_member(self, node_id: int, name: str, *, timeout_s: float) -> None:
        await self._change("retire", node_id, name)

    async def promote_member(self, node_id: int, *, is_strict: bool, timeout_s: float) -> None:
        await self._change("promote", node_id, is_strict)
        self.members = {**self.members, node_id: LocalMember(self.members[node_id].peer_urls)}

    async def update_member(self, node_id: int, peer_urls: tuple[str, ...], *, timeout_s: float) -> None:
        await self._change("update", node_id)
        old = self.members[node_id]
        self.members = {**self.members, node_id: LocalMember(peer_urls, old.incarnation, old.is_learner)}

    async def replace_member(
        self, old_id: int, node_id: int, peer_urls: tuple[str, ...], *, is_strict: bool, timeout_s: float
    ) -> None:
        await self._change("replace", old_id, node_id, is_strict)
        new = LocalMember(peer_urls, 0, self.members[old_id].is_learner)
        self.members = {i: member for i, member in self.members.items() if i != old_id} | {node_id: new}

    async def transfer_leadership(self, target: int, *, timeout_s: float) -> None:
        await self._change("transfer", target)

    def status(self) -> LocalStatus:
        # The first entry of a log is the leader's own, which the store never sees.
        applied = max(self.store.applied_index, 1)
        return LocalStatus(
            leader=self.leader,
            commit_index=applied,
            applied_index=applied,
            connected=self.connected,
            is_log_stalled=self.is_log_stalled,
            is_recovering=self.is_recovering,
            missing=self.missing,
            log_sync_s=self.log_sync_s,
            member_delays_s=self.member_delays_s,
            unreached=self.unreached,
            outpaced=self.outpaced,
        )


async def no_page(request: Request) -> Response:
    return text_response(HTTPStatus.NOT_FOUND, "")


class LocalServer:
    """Our store behind the real gRPC server, on a loop of its own in a thread of its own."""

    def __init__(self, path: str, settings: ApiSettings | None = None) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.store = Store(path)
        self.replica = LocalReplica(self.store)
        self.replica.command_kinds = (CommandKind.LEASE,)
        self.context = ApiContext(self.store, self.replica, settings)
        self.context.access.has_caught_up = True  # this replica never lags
        self.grpc_server = ClientPort(build_methods(self.context), GrpcServerSettings(), no_page)
        self.port = self.run(self._start())

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(60)

    async def _start(self) -> int:
        self.store.start()
        expiry = LeaseExpiry(self.context, now_s=self._loop.time, sleep=asyncio.sleep)
        self._expiry = asyncio.create_task(expiry.run())
        return await self.grpc_server.start("127.0.0.1:0")

    async def _end_expiry(self) -> None:
        self._expiry.cancel()
        await asyncio.wait([self._expiry])

    def stop(self) -> None:
        self.run(self.grpc_server.stop(grace_s=0.1))
        self.run(self._end_expiry())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()
        self.store.close()
