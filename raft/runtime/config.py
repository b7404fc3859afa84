"""The settings of a node: its identity, its addresses, and every limit of the runtime."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import ceil

from ngrpc.extensions import load
from raft.common.origin import ORIGIN_BYTES
from raft.core.config import Config
from raft.core.entry_codec import ENTRY_DATA_BYTES_MAX
from raft.core.errors import ConfigError
from raft.core.types import NO_NODE, NodeId
from raft.storage import record
from raft.storage.directory import InitialMember
from raft.storage.log_store import LogOptions
from raft.transport.address import address_of
from raft.transport.options import TransportOptions

MIB = 1024 * 1024

_ANY_ID = 1
"""Placeholder during validation for an id that is stored only in the data directory."""

TARGET_VOTERS_MIN = 3
"""Fewer voters cannot commit the removal of a dead one."""

LOG_STALL_TICKS_MIN = 4
"""Twice the number of ticks delivered after a process pause, so that a write that completed during the pause
is not mistaken for a stall."""

_AT_LEAST_ONE = (
    "proposals_waiting_max",
    "proposals_waiting_bytes_max",
    "proposal_batch_max",
    "proposal_batch_bytes_max",
    "proposal_window_bytes_min",
    "reads_waiting_max",
    "unreplicated_entries_max",
    "unreplicated_bytes_max",
    "unreplicated_ms_max",
    "learners_max",
    "command_bytes_max",
    "log_bytes_max",
    "snapshot_bytes_per_s_max",
)

_batches = load("raft._log_batch", version=1) or record


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The settings of one node. Construction raises ConfigError, which lists everything that is invalid.

    Identity and addresses:
        data_dir: The directory for the log and the node's identity, created if it does not exist. It
            remembers the next three settings, so they are needed only at the first start.
        node_id: This node's id, a key of `members`. Fixed for the life of the data directory.
        cluster_id: The same at every member, and different from that of any other cluster on the network:
            members refuse peers with another one. By default it is derived from the ids and URLs of
            `members`.
        cluster_token: For raft.bootstrap: as the leader, admit empty members that name this token. Those that
            name the initial members' token, or none, are admitted too. Others are refused.
        members: The cluster's initial members by id, with names and URLs (http://host:port); see
            `members_at`. Stored when the data directory is created; later the ids must be the same. This
            member is among them, unless it joined later. New URLs are tried besides the stored ones, so that
            machines can move.
        founds_by_majority: Whether a majority of `members` can bootstrap the cluster, without waiting for
            all. Unsafe: members with wiped disks could then bootstrap it again, and acknowledged writes would
            be lost (raft.runtime.membership.first_vote).
        detects_second_cluster: Whether to stop with SecondCluster if an unknown member with this cluster id
            expects another member, or another data directory, at this address. For initial members that
            began empty. Without TLS, whoever reaches the peer port can claim that.
        name: This member's display name. By default the one in `members`.
        peer_urls: Where the other members reach this one. By default the URLs in `members`, or else those
            that the cluster has stored.
        listen_peer_urls: Where to listen for peers. By default at this member's peer URLs.
        learners_max: The most learners that the group may have at a time.
        target_voters: The number of voters wanted, at least 3; or 0 to keep dead voters. While there are
            more, the leader permanently removes those that are dead (raft.runtime.membership.dead_voters).
        dead_voter_timeout_s: A voter is dead once the leader has not heard from it for this long, but not
            before five election timeouts.
        transport: Settings of the gRPC transport, including TLS.

    Timing:
        tick_interval_s: The length of a tick, Raft's unit of time. Deadlines are checked once per tick.
        heartbeat_ticks: The leader's heartbeat interval; 100 ms by default.
        election_timeout_ticks: The shortest election timeout. Each timeout is drawn between this and twice
            this; 1 to 2 s by default.
        follower_commit: Whether a follower commits what it and the leader have on disk, where the two are a
            quorum. That saves a proposal at a follower one round trip. Both members must have it on.
        turn_budget_s: How long the node processes messages, or applies entries, before it yields to the event
            loop.
        stop_drain_s: How long `stop` waits for proposals in flight.

    Limits on requests:
        command_bytes_max: The size limit of one command. A larger one raises ProposalTooLarge.
        proposals_waiting_max, proposals_waiting_bytes_max: The most pending proposals, and their total size.
            Beyond either, `propose` raises Overloaded.
        proposal_batch_max, proposal_batch_bytes_max: The most proposals that are appended, or forwarded to
            the leader, as one batch, and their total size. A larger proposal goes alone.
        proposal_window_bytes_min: This much may always be in flight. Beyond it, proposals wait unless the
            cluster has recently committed as much (raft.runtime.proposals.window).
        orders_proposals: Whether this node's proposals that succeed are applied in the order of the calls.
            If not, a lost proposal is retried even after later ones, which suits independent clients.
        reads_waiting_max: The most pending calls of `read_barrier`. Beyond it, they raise Overloaded.

    Writes that only the leader acknowledges (raft.semisync.leader_acks):
        allows_leader_ack: Whether `propose_leader_acked` is allowed. It acknowledges writes before a majority
            has them, so they can be lost with their leader.
        unreplicated_entries_max, unreplicated_bytes_max, unreplicated_ms_max: Limits on such writes that a
            majority does not have yet: their number, their total size, and the age of the oldest. Beyond any
            of them, more are refused. This bounds what one leader change can lose.

    The log:
        log_bytes_max: How much of the log is kept for members that lag. A member that is further behind gets
            a snapshot. Only whole segments are dropped, so there may be one more. For a member that gets a
            snapshot, up to twice as much is kept, plus the size of the snapshot.
        log_bytes_min: If it is not 0, at most this much of the log is kept while all members are connected
            and none needs more. A sole voter keeps `log_bytes_max` all the same.
        log_segment_bytes: The size of each log file, which is preallocated.
        high_water_interval_s: How often the log's length is recorded in a separate file, so that the loss of
            its tail is detected.
        log_stall_exit_s: The node stops if a write of the log hangs for this long, but not before three
            election timeouts, so that another member can take over. Counted in ticks: see
            raft.runtime.log_stalls, which also says when a flush of the state counts.

    Snapshots:
        snapshot_bytes_per_s_max: The rate limit for sending to one member. The sender also idles as long as
            it works, to leave time for other requests.
        snapshot_stall_s: An attempt fails after this long without receiving a chunk, or without room to send
            one.
        snapshot_keep_s: How long both sides keep an interrupted transfer, so that it can resume.
        snapshot_retry_s: The initial backoff after a failed attempt.
    """

    data_dir: str
    node_id: NodeId = NO_NODE
    cluster_id: int = 0
    cluster_token: str = field(default="", repr=False)
    members: Mapping[NodeId, InitialMember] = field(default_factory=dict)
    founds_by_majority: bool = False
    detects_second_cluster: bool = False
    name: str = ""
    peer_urls: tuple[str, ...] = ()
    listen_peer_urls: tuple[str, ...] = ()
    learners_max: int = 1
    target_voters: int = 0
    dead_voter_timeout_s: float = 10.0
    tick_interval_s: float = 0.05
    heartbeat_ticks: int = 2
    election_timeout_ticks: int = 20
    follower_commit: bool = True
    command_bytes_max: int = 2 * MIB
    proposals_waiting_max: int = 65_536
    proposals_waiting_bytes_max: int = 64 * MIB
    proposal_batch_max: int = 4096
    proposal_batch_bytes_max: int = 1 * MIB
    proposal_window_bytes_min: int = 1 * MIB
    orders_proposals: bool = True
    reads_waiting_max: int = 65_536
    allows_leader_ack: bool = False
    unreplicated_entries_max: int = 1000
    unreplicated_bytes_max: int = MIB
    unreplicated_ms_max: int = 1000
    turn_budget_s: float = 0.005
    high_water_interval_s: float = 0.1
    log_stall_exit_s: float = 20.0
    log_bytes_max: int = 512 * MIB
    log_bytes_min: int = 0
    log_segment_bytes: int = 64 * MIB
    snapshot_bytes_per_s_max: int = 64 * MIB
    snapshot_stall_s: float = 10.0
    snapshot_keep_s: float = 60.0
    snapshot_retry_s: float = 1.0
    stop_drain_s: float = 1.0
    transport: TransportOptions = field(default_factory=TransportOptions)

    def __post_init__(self) -> None:
        if not _are_members(self.members):
            raise ConfigError(["members must map ids to InitialMember, as members_at(*addresses) does"])
        faults = []
        if NO_NODE in self.members:
            faults.append("0 is not a node id")
        elif self.members and self.node_id == NO_NODE:
            faults.append("node_id is missing: it says which of the members this one is")
        elif self.members and self.node_id not in self.members and not self.peer_urls:
            known = ", ".join(map(repr, self.members))
            faults.append(
                f"node_id {self.node_id!r} is not among the members {known}, and no peer_urls are given"
            )
        if self.target_voters and self.target_voters < TARGET_VOTERS_MIN:
            faults.append(f"target_voters must be 0, or at least {TARGET_VOTERS_MIN}")
        if not self.data_dir:
            faults.append("data_dir is empty")
        urls = [*self.listen_peer_urls, *self.peer_urls]
        for member in self.members.values():
            value: object = member.peer_urls
            if isinstance(value, str):
                faults.append(f"peer_urls of member {member.name} must be a tuple: ({value!r},)")
            elif not member.peer_urls:
                faults.append(f"member {member.name} has no peer URL")
            else:
                urls += member.peer_urls
        for url in urls:
            try:
                address_of(url)
            except ValueError as error:
                faults.append(str(error))
        for name in (
            "tick_interval_s",
            "dead_voter_timeout_s",
            "turn_budget_s",
            "high_water_interval_s",
            "log_stall_exit_s",
            "snapshot_stall_s",
            "snapshot_keep_s",
            "snapshot_retry_s",
        ):
            if getattr(self, name) <= 0:
                faults.append(f"{name} must be positive")
        for name in _AT_LEAST_ONE:
            if getattr(self, name) < 1:
                faults.append(f"{name} must be at least 1")
        if self.log_bytes_min < 0:
            faults.append("log_bytes_min must not be negative")
        if self.command_bytes_max + ORIGIN_BYTES > ENTRY_DATA_BYTES_MAX:
            faults.append(f"command_bytes_max must be at most {ENTRY_DATA_BYTES_MAX - ORIGIN_BYTES}")
        try:
            self.log_options()
            if not faults:
                self.core_config(run_id=0)
        except ConfigError as error:
            faults.extend(error.faults)
        if faults:
            raise ConfigError(faults)

    @property
    def own_name(self) -> str:
        own = self.members.get(self.node_id)
        return self.name or (own.name if own is not None else "")

    @property
    def own_peer_urls(self) -> tuple[str, ...]:
        own = self.members.get(self.node_id)
        return self.peer_urls or (own.peer_urls if own is not None else ())

    @property
    def log_stall_ticks(self) -> int:
        """The ticks after which a log write counts as stalled."""
        return max(self.election_timeout_ticks, LOG_STALL_TICKS_MIN)

    @property
    def log_stall_exit_ticks(self) -> int:
        return max(ceil(self.log_stall_exit_s / self.tick_interval_s), 3 * self.log_stall_ticks)

    def log_options(self) -> LogOptions:
        """The log's settings. Raises ConfigError."""
        return LogOptions(segment_bytes=self.log_segment_bytes, encode_batch=_batches.encode_batch)

    def core_config(self, run_id: int) -> Config:
        """The core's settings. Raises ConfigError."""
        return Config(
            node_id=self.node_id or _ANY_ID,
            run_id=run_id,
            election_timeout_ticks=self.election_timeout_ticks,
            heartbeat_ticks=self.heartbeat_ticks,
            command_bytes_max=self.command_bytes_max + ORIGIN_BYTES,
            learners_max=self.learners_max,
            tick_ms=max(round(self.tick_interval_s * 1000), 1),
            delays_commits=True,
            asks_quorum_first=True,
            follower_commit=self.follower_commit,
        )


def _are_members(value: object) -> bool:
    return isinstance(value, Mapping) and all(hasattr(member, "peer_urls") for member in value.values())
