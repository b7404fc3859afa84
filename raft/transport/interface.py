"""The interface between the runtime and a transport: the transport's methods, and its callbacks.

A transport may lose and delay messages; Raft tolerates both. It must not deliver a message twice: a
duplicated Propose would become two entries. So nothing is ever retransmitted, and what was in flight when a
stream broke is lost. Only heartbeats and their replies may arrive twice, or ahead of earlier messages.

All methods are called, and call back, on the event loop's thread.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Final, Protocol

from raft.core.errors import RaftError
from raft.core.membership_codec import MEMBERS_MAX, REMOVED_MAX
from raft.core.messages import Message
from raft.core.types import NO_NODE, Labels, NodeId
from raft.transport.codec import ADDRESS_CHARS_MAX, ADDRESSES_MAX
from raft.transport.outsiders import Outsiders

_MIB: Final = 1024 * 1024

SNAPSHOT_CHUNK_BYTES_MAX: Final = 80 * _MIB
"""The largest chunk of a snapshot that a member accepts."""

SNAPSHOT_POSITION_BYTES_MAX: Final = 16 * _MIB
"""A chunk's position may be a key, which can be as large as a request."""

PIPE_FRAME_BYTES_MAX: Final = SNAPSHOT_CHUNK_BYTES_MAX + SNAPSHOT_POSITION_BYTES_MAX + 4 * _MIB
"""The largest chunk with its position, and some headroom. Like the two limits above this is a constant of the
protocol and not a setting: every member must accept what any other can send."""

URL_CHARS_MAX: Final = len("http://") + ADDRESS_CHARS_MAX + len("/")

APPLICATION_BYTES_MAX: Final = 64 * 1024
"""Limit for what the application adds to a description."""


class Transport(Protocol):
    """The network between members, as the runtime uses it. Implement this to replace gRPC."""

    @property
    def stats(self) -> TransportStats: ...

    async def start(self, handler: TransportHandler) -> None:
        """Listen and dial. Raises ListenError. Called once."""

    def send(self, messages: Sequence[Message]) -> None:
        """Queue each message for its `to`. Never blocks and never raises. Messages that cannot be sent are
        dropped and counted, and later reported by on_unsent or on_unreachable, but not during this call."""

    def set_peers(self, peers: Sequence[Peer], removed: Collection[NodeId]) -> None:
        """Set the other members, and the ids that are told that they were removed. Call this whenever either
        has changed.

        New peers are dialled. A peer with changed addresses is dialled again; messages that waited for it are
        lost and reported. All streams and pipes of former peers end."""

    def connected(self) -> frozenset[NodeId]:
        """Return the peers, listed or not, to which there is a stream now."""

    def open_pipe(self, node_id: NodeId) -> AbstractAsyncContextManager[Pipe]:
        """Dial `node_id` and perform the same handshake as for messages, with the same refusals. The pipe
        ends with the block, which then waits a few seconds at most for the other end, so that the last frames
        arrive. An error in the block breaks the pipe. Raises PipeBroken, also if the member is unknown, or if
        too many pipes from this member are open there."""

    async def stop(self) -> None:
        """Stop listening, end every stream and pipe, and leave no task behind. May be called without
        `start`."""


class TransportHandler(Protocol):
    """The runtime's callbacks, as a transport calls them. Programs that wrap a transport may implement this
    too, so the names must stay."""

    def on_messages(self, messages: Sequence[Message]) -> None:
        """Take messages for this member. Those of one sender are in the order in which it sent them, except
        for heartbeats and their replies. This may call the transport's `send` and `set_peers`."""

    def on_unsent(self, messages: Sequence[Message]) -> None:
        """Handle messages that were definitely not sent. Only Propose and ChangeRequest are reported, so
        that they can be retried immediately. Otherwise a retry would not be safe before a higher term."""

    def on_unreachable(self, node_id: NodeId) -> None:
        """Messages to `node_id` may have been lost, although the core considers them sent."""

    def on_refused(self, node_id: NodeId) -> None:
        """The process of `node_id` is most likely gone: the stream to it has ended, its port refuses
        connections, and it has no stream to this member. This is no proof, since a firewall may refuse in its
        place. Called once for each end of a stream, after all messages of it that have arrived."""

    def on_fatal(self, error: RaftError) -> None:
        """Stop the node because of a fatal error."""

    def on_greeted(self, node_id: NodeId, incarnation: int) -> None:
        """A handshake with `node_id` has succeeded, no matter who dialled. `incarnation` is that of its data
        directory. Called for each new stream and pipe, also of unlisted peers."""

    def describe_cluster(self) -> ClusterDescription | None:
        """Return what this member knows about its cluster, for a new member that wants to join, or None if it
        knows nothing yet. The call is unauthenticated and can come at any time, so this must be cheap."""

    async def serve_pipe(self, node_id: NodeId, pipe: Pipe) -> None:
        """Serve a pipe that `node_id` has opened to this member. The pipe ends when this returns. If it
        raises or is cancelled, the other end gets PipeBroken. It is cancelled when the other end is gone."""


class Pipe(Protocol):
    """Transfers frames to and from one other member, in order, until it ends or breaks. It is for data that
    is too large for messages, and has a connection of its own, so that messages never wait for it. A frame
    has 1 to PIPE_FRAME_BYTES_MAX bytes. If the receiver is slow, `send` waits.

    Frames that arrived before the other end has ended, or before the pipe broke, can still be received. So a
    sender learns why the other end has ended. One task may send while another receives.
    """

    async def send(self, frame: bytes) -> None:
        """Send a frame, and return when there is room for the next. Raises PipeBroken. If the other end has
        ended normally, that happens only after its last frames were received; until then, sent frames are
        dropped. Cancelling this breaks the pipe."""

    async def receive(self) -> bytes | None:
        """Return the next frame, or None if the other end has ended normally. Raises PipeBroken. Cancelling
        this loses no frame."""


@dataclass(slots=True)
class TransportStats:
    """Counters since the start, which never decrease, and the peers that are currently unreachable."""

    connects: int = 0
    disconnects: int = 0
    refused_after_stream: int = 0
    """Calls of on_refused: a stream had ended, and the peer's port refused connections."""
    refusals_received: int = 0
    refusals_sent: int = 0
    frames_sent: int = 0
    messages_sent: int = 0
    bytes_sent: int = 0
    messages_received: int = 0
    bytes_received: int = 0
    dropped_no_stream: int = 0
    """Messages for a member to which there was no stream."""
    dropped_overflow: int = 0
    """Messages beyond the limits of a member's queue."""
    dropped_disconnect: int = 0
    """Messages that were waiting or being sent when a stream broke."""
    dropped_misaddressed: int = 0
    """Received messages whose sender or receiver contradicts the stream's handshake."""
    dropped_unknown: int = 0
    """Received messages of a kind that this version does not know."""
    malformed_frames: int = 0
    unreached: dict[NodeId, str] = field(default_factory=dict)
    """Peers that get no messages from this member now, each with the reason. One that has only just stopped
    responding is not among them yet."""
    outsiders: Outsiders = field(default_factory=Outsiders, compare=False)
    """Copies of members, and members of other clusters or incompatible releases, that this one has met."""


@dataclass(frozen=True, slots=True)
class Peer:
    """Another member, as a transport knows it."""

    node_id: NodeId
    name: str
    addresses: tuple[str, ...]
    """Each is host:port. They are tried round-robin."""

    def __post_init__(self) -> None:
        if not self.addresses:
            raise ValueError(f"no address of member {self.node_id:x}")

    def __str__(self) -> str:
        return f"{self.name or 'member'} ({self.node_id:x})"


@dataclass(frozen=True, slots=True)
class ClusterDescription:
    """What a new member must know to join. Checked at construction (ValueError), so that an invalid one is
    neither sent nor accepted."""

    cluster_id: int
    members: tuple[DescribedMember, ...]
    """The last committed configuration, or one that can no longer be rolled back."""
    initial: tuple[DescribedMember, ...]
    """The configuration at index 0."""
    removed: tuple[NodeId, ...]
    application: bytes
    """Application-defined data about the cluster, opaque to the library."""
    is_founding: bool = False
    """Whether the answering member is an initial member that has neither a term nor an entry yet."""
    leader: NodeId = field(default=NO_NODE, compare=False)
    """The leader, as far as the answering member knows."""
    applied_index: int = field(default=0, compare=False)
    """The applied index of the answering member."""
    state_bytes: int = field(default=0, compare=False)
    """The size of that member's state on disk (`Node.report_state_bytes`); 0 if it is not known."""

    def __post_init__(self) -> None:
        _check_members(self.members)
        _check_members(self.initial)
        if len(self.removed) > REMOVED_MAX:
            raise ValueError(f"{len(self.removed)} removed ids, at most {REMOVED_MAX}")
        if NO_NODE in self.removed:
            raise ValueError("0 is not a node id")
        if not {member.node_id for member in self.members}.isdisjoint(self.removed):
            raise ValueError("a member that is removed")
        if len(self.application) > APPLICATION_BYTES_MAX:
            raise ValueError(
                f"{len(self.application)} bytes of the application, at most {APPLICATION_BYTES_MAX}"
            )


@dataclass(frozen=True, slots=True)
class DescribedMember:
    """A member in a ClusterDescription."""

    node_id: NodeId
    peer_urls: tuple[str, ...]
    is_learner: bool
    incarnation: int
    """0 if it is not known yet."""


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """An empty member's request to be added to a cluster."""

    cluster_id: int
    name: str
    peer_urls: tuple[str, ...]
    incarnation: int
    """The incarnation of the data directory that it will create."""
    labels: Labels | None = None
    """The labels that it will set for itself; None if it keeps those that it inherits."""
    token_digest: int = 0
    """A hash of its cluster token; 0 if it has none."""


def _check_members(members: Sequence[DescribedMember]) -> None:
    if len(members) > MEMBERS_MAX:
        raise ValueError(f"{len(members)} members, at most {MEMBERS_MAX}")
    ids = {member.node_id for member in members}
    if NO_NODE in ids:
        raise ValueError("0 is not a node id")
    if len(ids) < len(members):
        raise ValueError("a member is named twice")
    for member in members:
        if len(member.peer_urls) > ADDRESSES_MAX:
            raise ValueError(
                f"{len(member.peer_urls)} URLs of member {member.node_id:x}, at most {ADDRESSES_MAX}"
            )
        if any(len(url) > URL_CHARS_MAX for url in member.peer_urls):
            raise ValueError(f"a URL of member {member.node_id:x} has more than {URL_CHARS_MAX} characters")


class IdentityRefused(RaftError):
    """Another member says that this process is not the member that it claims to be. Fatal.

    Either the data directory was wiped or replaced, and with it this member's votes were lost, so that it
    could vote twice in a term. Or a second process runs with a copy of the directory.
    """


class OtherDisk(IdentityRefused):
    """Another member knows this one with a different data directory. Fatal."""

    suggests_replacement = True


class CopyOfMember(IdentityRefused):
    """This process runs with a copy of a member's data directory, and that member has answered at its
    address. Fatal. The directory records it, so that later starts fail too, until the member list names this
    process's address."""


class SecondCluster(IdentityRefused):
    """This member's cluster was founded twice, and it has met a member of the other founding. Fatal. Its
    data directory may hold writes that the other cluster lacks."""


class ListenError(RaftError):
    """The node cannot listen on an address. The message says which one and why."""

    address_in_use: str | None = None
    """The address, if another process listens there."""


class PipeBroken(RaftError):
    """A pipe could not be opened, or broke, or its other end gave up. It is unknown whether the last frames
    arrived."""


class DescribeFailed(RaftError):
    """A member did not describe its cluster."""


class ClusterUnreachable(DescribeFailed):
    """There was no response from the address. Try another member, or try again later."""

    retryable = True


class ClusterNotReady(DescribeFailed):
    """A member answered that it does not know its cluster yet. Try again, or ask another one."""

    retryable = True


class MemberEmpty(ClusterNotReady):
    """The member has no identity yet. It would found a cluster under these ids."""

    def __init__(self, text: str, cluster_id: int = 0, node_id: NodeId = NO_NODE) -> None:
        super().__init__(text)
        self.cluster_id = cluster_id
        self.node_id = node_id


class JoinRefused(ClusterNotReady):
    """The leader has not added an empty member, or not yet. The message says why."""


class NotQuorumlog(DescribeFailed):
    """No member that this version could join answers at the address: the address is wrong, or the versions
    are incompatible."""
