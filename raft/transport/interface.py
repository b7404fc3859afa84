"""The interface between the runtime and a transport: the transport's methods, and its callbacks.

A transport may lose and delay messages; Raft tolerates both. It must not deliver a message twice: a
duplicated Propose would become two entries. So nothing is ever retransmitted, and what was in flight when a
stream broke is lost. Only heartbeats and their replies may arrive twice, or ahead of earlier messages.

All methods are called, and call back, on the event loop's thread.
"""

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
"""The largest chunk with its position, plus headroom. Like the two limits above, this is a protocol constant,
not a setting: every member must accept whatever another can send."""

URL_CHARS_MAX: Final = len("http://") + ADDRESS_CHARS_MAX + len("/")

APPLICATION_BYTES_MAX: Final = 64 * 1024
"""Size limit for the application data in a ClusterDescription."""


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
        """Set the peers, and the removed ids whose connections are refused as such. Call this whenever either
        changes.

        New peers are dialled. A peer whose addresses changed is redialled, and its queued messages are
        dropped and reported. All streams and pipes of former peers are closed."""

    def connected(self) -> frozenset[NodeId]:
        """Return the peers, listed or not, that have an open stream."""

    def open_pipe(self, node_id: NodeId) -> AbstractAsyncContextManager[Pipe]:
        """Dial `node_id`, with the same handshake and refusals as for messages. Leaving the block closes the
        pipe, and waits up to a few seconds for the other end so that the last frames arrive. An exception in
        the block breaks the pipe. Raises PipeBroken, including when the member is unknown or already has too
        many pipes from this member."""

    async def stop(self) -> None:
        """Stop listening, end every stream and pipe, and leave no task behind. May be called without
        `start`."""


class TransportHandler(Protocol):
    """The runtime's callbacks, as a transport calls them. Programs that wrap a transport may implement this
    too, so the names must stay."""

    def on_messages(self, messages: Sequence[Message]) -> None:
        """Handle incoming messages. Each sender's messages arrive in order, except for heartbeats and their
        replies. May call the transport's `send` and `set_peers`."""

    def on_unsent(self, messages: Sequence[Message]) -> None:
        """Handle messages that were definitely not sent. Only Propose and ChangeRequest are reported, so
        that they can be retried immediately. Otherwise a retry would not be safe before a higher term."""

    def on_unreachable(self, node_id: NodeId) -> None:
        """Messages to `node_id` may have been lost, although the core considers them sent."""

    def on_refused(self, node_id: NodeId) -> None:
        """The process of `node_id` has most likely exited: both streams have closed, and its port refuses
        connections. This is not proof, since a firewall may also refuse them. Called once per closed stream,
        after all messages received from that peer have been delivered."""

    def on_fatal(self, error: RaftError) -> None:
        """Stop the node because of a fatal error."""

    def on_greeted(self, node_id: NodeId, incarnation: int) -> None:
        """A handshake with `node_id` succeeded, in either direction. `incarnation` identifies its data
        directory. Called for each new stream and pipe, including those of unlisted peers."""

    def describe_cluster(self) -> ClusterDescription | None:
        """Return what this member knows about its cluster, for a new member that wants to join, or None if it
        knows nothing yet. The call is unauthenticated and can come at any time, so this must be cheap."""

    async def serve_pipe(self, node_id: NodeId, pipe: Pipe) -> None:
        """Serve a pipe that `node_id` has opened to this member. The pipe ends when this returns. If it
        raises or is cancelled, the other end gets PipeBroken. It is cancelled when the other end is gone."""


class Pipe(Protocol):
    """An ordered, bidirectional frame channel to one member, for data too large for messages. It has a
    dedicated connection, so it never delays messages. A frame has 1 to PIPE_FRAME_BYTES_MAX bytes. If the
    receiver is slow, `send` blocks.

    Frames that arrived before the pipe closed or broke can still be received, so a sender can learn why the
    other end closed. One task may send while another receives.
    """

    async def send(self, frame: bytes) -> None:
        """Send a frame, and return when the next can be buffered. Raises PipeBroken. After a normal close by
        the other end, frames are silently dropped until its last frames have been received, and only then
        does this raise. Cancelling this breaks the pipe."""

    async def receive(self) -> bytes | None:
        """Return the next frame, or None if the other end has ended normally. Raises PipeBroken. Cancelling
        this loses no frame."""


@dataclass(slots=True)
class TransportStats:
    """Monotonic counters since startup, and the peers that are currently unreachable."""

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
    """Currently unreachable peers, each with the reason. A peer that has only just stopped responding is not
    listed yet."""
    outsiders: Outsiders = field(default_factory=Outsiders, compare=False)
    """Copies of members, and members of other clusters or incompatible releases, seen in handshakes."""


@dataclass(frozen=True, slots=True)
class Peer:
    """Another member, as a transport knows it."""

    node_id: NodeId
    name: str
    addresses: tuple[str, ...]
    """Each is host:port. They are tried round-robin."""

    def __post_init__(self) -> None:
        if not self.addresses:
            raise ValueError(f"member {self.node_id:x} has no address")

    def __str__(self) -> str:
        return f"{self.name or 'member'} ({self.node_id:x})"


@dataclass(frozen=True, slots=True)
class ClusterDescription:
    """The information that a new member needs to join. Construction raises ValueError if it is invalid, so an
    invalid description is never sent or accepted."""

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
    state_bytes: int = field(default=0, compare=False)
    """The size of the answering member's state on disk (`Node.report_state_bytes`); 0 if it is not known."""

    def __post_init__(self) -> None:
        _check_members(self.members)
        _check_members(self.initial)
        if len(self.removed) > REMOVED_MAX:
            raise ValueError(f"{len(self.removed)} removed ids; the limit is {REMOVED_MAX}")
        if NO_NODE in self.removed:
            raise ValueError("0 is not a node id")
        if not {member.node_id for member in self.members}.isdisjoint(self.removed):
            raise ValueError("a current member is also listed as removed")
        if len(self.application) > APPLICATION_BYTES_MAX:
            raise ValueError(
                f"{len(self.application)} bytes of application data; the limit is {APPLICATION_BYTES_MAX}"
            )


@dataclass(frozen=True, slots=True)
class DescribedMember:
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
    """The labels that the member will set for itself, or None to keep inherited labels."""
    token_digest: int = 0
    """A hash of its cluster token; 0 if it has none."""


def _check_members(members: Sequence[DescribedMember]) -> None:
    if len(members) > MEMBERS_MAX:
        raise ValueError(f"{len(members)} members; the limit is {MEMBERS_MAX}")
    ids = {member.node_id for member in members}
    if NO_NODE in ids:
        raise ValueError("0 is not a node id")
    if len(ids) < len(members):
        raise ValueError("a member is named twice")
    for member in members:
        if len(member.peer_urls) > ADDRESSES_MAX:
            raise ValueError(
                f"member {member.node_id:x} has {len(member.peer_urls)} URLs; the limit is {ADDRESSES_MAX}"
            )
        if any(len(url) > URL_CHARS_MAX for url in member.peer_urls):
            raise ValueError(f"a URL of member {member.node_id:x} has more than {URL_CHARS_MAX} characters")


class IdentityRefused(RaftError):
    """A peer reports that this process is not the member it claims to be. Fatal.

    Either the data directory was wiped or replaced, losing this member's votes so that it could vote twice in
    a term, or a second process is running with a copy of the directory.
    """


class OtherDisk(IdentityRefused):
    """A peer has recorded a different data directory for this member. Fatal."""

    suggests_replacement = True


class CopyOfMember(IdentityRefused):
    """This process runs with a copy of a member's data directory, and that member has answered at its
    address. Fatal. The directory records it, so that later starts fail too, until the member list names this
    process's address."""


class SecondCluster(IdentityRefused):
    """This member's cluster was bootstrapped twice, and a member of the other instance has made contact.
    Fatal. The local data directory may hold writes that the other cluster lacks."""


class ListenError(RaftError):
    """The node cannot listen on an address. The message says which one and why."""

    address_in_use: str | None = None
    """The address, if another process listens there."""


class PipeBroken(RaftError):
    """A pipe failed to open, broke, or was aborted by the other end. The last frames may not have arrived."""


class DescribeFailed(RaftError):
    """A member did not describe its cluster."""


class ClusterUnreachable(DescribeFailed):
    """There was no response from the address. Try another member, or try again later."""

    retryable = True


class ClusterNotReady(DescribeFailed):
    """A member answered that it does not know its cluster yet. Try again, or ask another one."""

    retryable = True


class MemberEmpty(ClusterNotReady):
    """The member has no identity yet. It would bootstrap a cluster with these ids."""

    def __init__(self, text: str, cluster_id: int = 0, node_id: NodeId = NO_NODE) -> None:
        super().__init__(text)
        self.cluster_id = cluster_id
        self.node_id = node_id


class JoinRefused(ClusterNotReady):
    """The leader has refused to add an empty member, possibly only temporarily. The message says why."""


class NotQuorumlog(DescribeFailed):
    """No compatible member responds at the address: either the address is wrong, or the versions are
    incompatible."""
