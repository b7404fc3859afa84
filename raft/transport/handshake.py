"""The handshake that opens a stream or a pipe: each side identifies itself, and may refuse the other.

A member's identity is checked at the beginning of a stream, and never again: what the handshake says holds
for the whole stream. These are the refusals, in the order in which they are checked:

    protocol version    The two speak different versions of the peer protocol. The sender keeps
                        dialling, and logs this once.
    cluster id          The peer's address belongs to another cluster. Likewise.
    wrong receiver      The address belongs to another member of this cluster. Likewise. Fatal to a
                        receiver that has founded the cluster a second time: see `check_founding`.
    removed             The sender was a member, and its removal is committed. Fatal to the sender.
    unknown sender      Not in the receiver's configuration, and not acceptable as an unlisted peer
                        (unlisted_peers.py): it gives no address, or there are too many. It dials forever.
    superseded          Each process has a random run id. A run id that was replaced by another one and
                        then dials again belongs to a process that runs beside its successor: two copies
                        of one data directory. Fatal to the older process.
    incarnation         The sender's data directory is not the one that the receiver has seen under
                        this id: its disk was wiped or replaced, and its votes are lost. Fatal to the
                        sender, since it could vote twice in a term (trap 11).
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable
from typing import TypeAlias

import ngrpc
from raft.core.errors import MemberRemoved
from raft.core.types import NodeId
from raft.pb import peer_pb2 as pb
from raft.transport import codec
from raft.transport.codec import HandshakeReply
from raft.transport.interface import IdentityRefused, Peer, SecondCluster, TransportStats
from raft.transport.options import LocalMember, TransportOptions
from raft.transport.unlisted_peers import UnlistedPeers

RUN_IDS_KEPT_MAX = 1024
"""The most run ids of earlier processes that are remembered per member. Each restart adds one."""

Call: TypeAlias = ngrpc.ClientCall
Context: TypeAlias = ngrpc.ServerContext

_SSL_SOURCE_LOCATION = re.compile(r"\.? \(_ssl\.c:[0-9]+\)$")
"""The source location that Python appends to OpenSSL's error messages."""

_OTHER_CLUSTER = ": they were bootstrapped with different members, tokens or backups"

OTHER_DISK = "its data directory is not the one known under its id"

_FATAL_REFUSALS = frozenset({pb.REFUSAL_INCARNATION, pb.REFUSAL_SUPERSEDED})

CheckPeer = Callable[[NodeId, int], bool]
"""check_peer(node_id, incarnation) returns whether this is the known incarnation of the member. It remembers
a new one durably. Raises StorageError.

It is also called for unlisted peers, whose ids anybody may invent. What it remembers about ids of non-members
should not be durable, or should be limited separately, so that it cannot displace a member."""


class StartMemory:
    """What members remember about each other's starts (raft/storage/starts.py). This base class remembers
    nothing."""

    own = 0
    """The id of this member's current start."""

    def last_start_of(self, node_id: NodeId) -> int:
        """Return the last known start of another member, or 0."""
        return 0

    def peer_remembers(self, start: int) -> None:
        """Handle `start`, the last start id of this member that a peer has seen, or 0 if it has seen none.
        Any resulting change of state is durable on return. Raises StorageError."""

    def remember(self, node_id: NodeId, start: int) -> None:
        """Persist the current start id of a peer. The peer has already been sent the id that this one
        replaces. Raises StorageError."""


class StreamFailed(Exception):
    """A stream could not be opened, or has ended. The text is for the log."""


class OtherDisk(StreamFailed):
    """The peer has a different data directory from the one known under its id."""


class Unreachable(StreamFailed):
    """The peer did not respond. This is normal for a moment when a cluster starts."""


class Handshaker:
    """Performs the handshake at the beginning of each call that this member makes."""

    def __init__(
        self,
        own: LocalMember,
        options: TransportOptions,
        stats: TransportStats,
        check_peer: CheckPeer,
        starts: StartMemory,
    ) -> None:
        self._own = own
        self._options = options
        self._stats = stats
        self._check_peer = check_peer
        self._starts = starts

    async def shake_hands(self, call: Call, peer: Peer, address: str) -> int:
        """Perform the handshake on a new call to `peer`, and return its incarnation. Raises StreamFailed,
        IdentityRefused, MemberRemoved, or what gRPC or check_peer raise."""
        own = self._own
        hello = codec.Handshake(
            protocol_version=codec.PROTOCOL_VERSION,
            cluster_id=own.cluster_id,
            sender=own.node_id,
            to=peer.node_id,
            incarnation=own.incarnation,
            run_id=own.run_id,
            name=own.name,
            addresses=own.addresses,
            start=self._starts.own,
            receiver_start=self._starts.last_start_of(peer.node_id),
            to_address=address,
            answers_votes=True,
        )
        try:
            async with asyncio.timeout(self._options.handshake_timeout_s):
                await call.write(codec.encode_handshake(hello))
                data = await call.read()
        except TimeoutError:
            raise Unreachable(f"{address}: no answer to the handshake") from None
        if not isinstance(data, bytes):
            raise StreamFailed(f"{address}: {await status_of(call)}")
        try:
            reply = codec.decode_handshake_reply(data)
        except codec.CodecError as error:
            raise StreamFailed(f"{address}: {error}") from error
        if reply.refusal:
            self._stats.refusals_received += 1
            if reply.refusal in _FATAL_REFUSALS:
                raise IdentityRefused(f"{peer} refuses this member: {reply.text}")
            if reply.refusal == pb.REFUSAL_REMOVED:
                raise MemberRemoved(
                    f"this member was removed from the cluster, says {peer}. To have it back, add it as "
                    "a new one, with an empty data directory"
                )
            text = f"{address}: refused: {reply.text}"
            if reply.refusal == pb.REFUSAL_CLUSTER_ID:
                text += _OTHER_CLUSTER
            raise StreamFailed(text)
        if not self._check_peer(peer.node_id, reply.incarnation):
            raise OtherDisk(f"{address}: {OTHER_DISK}; remove the member and add it again")
        self._starts.peer_remembers(reply.receiver_start)
        if reply.start:
            self._starts.remember(peer.node_id, reply.start)
        return reply.incarnation


async def read_handshake(context: Context, timeout_s: float) -> codec.Handshake:
    """Return the handshake with which a call to this member begins. Raises CodecError, TimeoutError."""
    async with asyncio.timeout(timeout_s):
        data = await context.read()
    if not isinstance(data, bytes):
        raise codec.CodecError("the stream ended before a handshake")
    if len(data) > codec.HANDSHAKE_BYTES_MAX:
        # Check before parsing, since anybody may have sent it.
        raise codec.CodecError(
            f"a first frame of {len(data)} bytes; the limit is {codec.HANDSHAKE_BYTES_MAX}"
        )
    frame = codec.decode_frame(data)
    if frame.handshake is None or frame.messages:
        raise codec.CodecError("the first frame must be a handshake alone")
    return frame.handshake


class Admission:
    """Decides who may open a stream: knows the peers, the removed ids, and the run ids of each member."""

    def __init__(
        self, own: LocalMember, peers: Iterable[Peer], unlisted: UnlistedPeers, check_peer: CheckPeer
    ) -> None:
        self._own = own
        self._unlisted = unlisted
        self._check_peer = check_peer
        self.peers = {peer.node_id: peer for peer in peers}
        self.removed: frozenset[NodeId] = frozenset()
        self._run_ids: dict[NodeId, int] = {}
        self._replaced: dict[NodeId, dict[int, None]] = {}

    def refusal(self, hello: codec.Handshake) -> HandshakeReply | None:
        """Return the refusal for `hello`, or None if it is accepted. Raises StorageError."""
        own = self._own
        if hello.protocol_version != codec.PROTOCOL_VERSION:
            text = f"this member speaks version {codec.PROTOCOL_VERSION} of the peer protocol"
            return HandshakeReply(pb.REFUSAL_PROTOCOL_VERSION, text)
        if hello.cluster_id != own.cluster_id:
            text = f"this member belongs to cluster {own.cluster_id:x}, not {hello.cluster_id:x}"
            return HandshakeReply(pb.REFUSAL_CLUSTER_ID, text)
        if hello.to != own.node_id:
            text = f"this is member {own.node_id:x}, not {hello.to:x}"
            return HandshakeReply(pb.REFUSAL_WRONG_RECEIVER, text)
        if hello.sender in self.removed:
            return HandshakeReply(pb.REFUSAL_REMOVED, f"{hello.sender:x} was removed from the cluster")
        if hello.sender not in self.peers:
            if hello.sender == own.node_id:
                text = f"{hello.sender:x} is this member, and there can be no other"
                return HandshakeReply(pb.REFUSAL_UNKNOWN_SENDER, text)
            fault = self._unlisted.fault(hello)
            if fault is not None:
                text = f"{hello.sender:x} is not a member of this cluster, {fault}"
                return HandshakeReply(pb.REFUSAL_UNKNOWN_SENDER, text)
        if hello.run_id in self._replaced.get(hello.sender, {}):
            text = "a later process runs with a copy of the same data directory"
            return HandshakeReply(pb.REFUSAL_SUPERSEDED, text)
        if not self._check_peer(hello.sender, hello.incarnation):
            text = (
                f"{OTHER_DISK}. If that still exists, start the member with it; otherwise remove the member "
                "and add it again"
            )
            return HandshakeReply(pb.REFUSAL_INCARNATION, text)
        return None

    def check_founding(self, hello: codec.Handshake) -> None:
        """Raise SecondCluster if `hello` shows that this member's cluster has another history: one stranger
        with its cluster id expects another stranger at its address.

        A stale DNS record or a mistyped URL must not stop a member. With those, one of the ids is known here,
        or another address was dialled.
        """
        own = self._own
        if not own.detects_second_cluster or hello.cluster_id != own.cluster_id:
            return
        if any(i == own.node_id or i in self.peers or i in self.removed for i in (hello.sender, hello.to)):
            return
        if hello.to_address in own.addresses or not self.peers:
            raise SecondCluster(
                f"member {hello.sender:x} of cluster {own.cluster_id:x} expects member {hello.to:x} at this "
                "address. So this member was replaced, and may have founded a second cluster. Its "
                "data is kept, since it may hold writes that the first cluster lacks. What to do: move the "
                "data directory away, and start this member with the addresses of the others"
            )

    def note_run_id(self, sender: NodeId, run_id: int) -> None:
        """Record that `sender` has connected with `run_id`, which supersedes its previous run id."""
        last_run_id = self._run_ids.get(sender)
        self._run_ids[sender] = run_id
        if last_run_id is not None and last_run_id != run_id:
            replaced = self._replaced.setdefault(sender, {})
            replaced[last_run_id] = None
            if len(replaced) > RUN_IDS_KEPT_MAX:
                del replaced[next(iter(replaced))]

    def forget(self, sender: NodeId) -> None:
        """Forget a sender that is no longer a peer, listed or not. Otherwise this would grow forever."""
        self._run_ids.pop(sender, None)
        self._replaced.pop(sender, None)


async def status_of(call: Call) -> str:
    """Return a human-readable description of how `call` ended."""
    return _plain(await call.code(), await call.details())


def reason_of(error: BaseException) -> str:
    """Return a human-readable description of a gRPC error."""
    if isinstance(error, ngrpc.AioRpcError):
        return _SSL_SOURCE_LOCATION.sub("", _plain(error.code(), error.details()))
    return str(error) or type(error).__name__


def _plain(code: ngrpc.StatusCode, details: str | None) -> str:
    """Return the part that matters. Without a connection, that is the last of gRPC's chain of causes
    ("Connection refused")."""
    if code is ngrpc.StatusCode.OK:
        return "it ended the stream"
    if code is ngrpc.StatusCode.INTERNAL and details == "Internal error from Core":
        return "the stream ended while something was being sent"  # gRPC does not report why
    text = details or ""
    if "WRONG_VERSION_NUMBER" in text:
        return "no TLS there"
    if code is ngrpc.StatusCode.UNAVAILABLE:
        text = text.rpartition(": ")[2]
    return text or code.name.lower()
