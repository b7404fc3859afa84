"""The settings of a node: its identity, its addresses, and every limit of the runtime."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import ceil

from raft.common.origin import ORIGIN_BYTES
from raft.core.config import Config
from raft.core.entry_codec import ENTRY_DATA_BYTES_MAX
from raft.core.errors import ConfigError
from raft.core.types import NO_NODE, NodeId
from raft.storage.directory import InitialMember
from raft.storage.log_store import LogOptions
from raft.transport.address import address_of, without_tls_scheme
from raft.transport.options import TransportOptions

MIB = 1024 * 1024

_ANY_ID = 1
"""Placeholder during validation for an id that is stored only in the data directory."""

TARGET_VOTERS_MIN = 3
"""With fewer voters, the survivors could not commit the removal of a dead voter."""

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


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The settings of one node. Construction raises ConfigError, which lists everything that is invalid.

    Identity and addresses:
        data_dir: The directory for the log and the node's identity, created if it does not exist. `node_id`,
            `cluster_id` and `members` are stored there, so they are needed only at the first start.
        node_id: This node's id, a key of `members`. Fixed for the life of the data directory.
        cluster_id: Must be the same on every member and unique on the network. Peers with a different cluster
            id are rejected. By default it is derived from the ids and URLs of `members`.
        cluster_token: A token for joining with raft.bootstrap. The leader admits a new member that presents
            this token, the token of the initial members, or no token. It rejects any other token.
        members: The initial members by id, with their names and URLs (http://host:port); see `members_at`.
            They are stored when the data directory is created, and later starts must pass the same ids. This
            node must be included unless it joined later. Changed URLs are tried in addition to the stored
            ones, so a member can move to another address.
        founds_by_majority: Whether a majority of `members` can bootstrap the cluster, without waiting for
            all. Unsafe: members with wiped disks could then bootstrap it again, and acknowledged writes would
            be lost (raft.runtime.membership.first_vote).
        detects_second_cluster: Whether to stop with SecondCluster if an unknown peer with this cluster id
            expects a different member or data directory at this address. Intended for initial members that
            started without data. Without TLS, anyone who can reach the peer port can trigger this.
        name: This member's display name. Defaults to its name in `members`.
        peer_urls: Where the other members reach this one. By default the URLs in `members`, or else those
            that the cluster has stored.
        listen_peer_urls: The URLs on which to listen for peers. Defaults to this member's peer URLs.
        learners_max: The maximum number of learners.
        target_voters: The desired number of voters, at least 3. While there are more voters, the leader
            permanently removes dead ones (raft.runtime.membership.dead_voters). 0 disables removal.
        dead_voter_timeout_s: How long the leader must go without hearing from a voter to consider it dead.
            Values below five election timeouts are raised to that minimum.
        transport: Settings of the gRPC transport, including TLS.

    Timing:
        tick_interval_s: The length of a tick, Raft's unit of time. Deadlines are checked once per tick.
        heartbeat_ticks: The leader's heartbeat interval; 100 ms by default.
        election_timeout_ticks: The minimum election timeout. The actual timeout is chosen at random between
            this value and twice this value; 1 to 2 s by default.
        follower_commit: Whether a follower may commit entries that both it and the leader have on disk, if
            the two form a quorum. This saves one round trip for proposals made on a follower. It must be
            enabled on both members.
        turn_budget_s: How long the node processes messages, or applies entries, before it yields to the event
            loop.
        stop_drain_s: How long `stop` waits for proposals in flight.

    Limits on requests:
        command_bytes_max: The size limit of one command. A larger one raises ProposalTooLarge.
        proposals_waiting_max, proposals_waiting_bytes_max: The maximum number and total size of pending
            proposals. `propose` raises Overloaded if either is exceeded.
        proposal_batch_max, proposal_batch_bytes_max: The maximum number and total size of the proposals that
            are appended or forwarded in one batch. An oversized proposal gets a batch of its own.
        proposal_window_bytes_min: The minimum size of the flow control window for proposals in flight. The
            window grows with the amount that the cluster recently committed (raft.runtime.proposals.window).
        orders_proposals: Whether this node's successful proposals are applied in call order. If False, a lost
            proposal is retried even after later ones have been sent, which suits independent clients.
        reads_waiting_max: The maximum number of pending `read_barrier` calls. Further calls raise Overloaded.

    Writes that only the leader acknowledges (raft.semisync.leader_acks):
        allows_leader_ack: Whether `propose_leader_acked` is allowed. It acknowledges writes before a majority
            has them, so they can be lost if the leader fails.
        unreplicated_entries_max, unreplicated_bytes_max, unreplicated_ms_max: Limits on the number, total
            size and age of such writes that have not reached a majority. New writes are rejected while any
            limit is exceeded, which bounds the data that one leader change can lose.

    The log:
        log_bytes_max: How much of the log to retain for lagging members. A member that is further behind gets
            a snapshot. Only whole segments are deleted, so the log may exceed this by one segment. While a
            member catches up from a snapshot, the limit is twice this value plus the snapshot's size.
        log_bytes_min: If nonzero, a lower retention limit that applies while all members are connected and
            none needs older entries. It is ignored if there is only one voter.
        log_segment_bytes: The largest size of a log file. Files are preallocated, and grow with the log.
        high_water_interval_s: How often the log's length is recorded in a separate file, so that the loss of
            its tail is detected.
        log_stall_exit_s: The node stops if a log write hangs for this long. It always waits at least three
            election timeouts, so that another member can take over. raft.runtime.log_stalls explains how the
            time is counted in ticks, and when a hung state machine flush also counts.

    Snapshots:
        snapshot_bytes_per_s_max: The rate limit for sending a snapshot to one member. The sender also pauses
            so that it is busy at most half of the time, which leaves time for other requests.
        snapshot_stall_s: A transfer fails if no chunk can be sent or received for this long.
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
        try:
            self._store_urls()
        except ValueError as error:
            raise ConfigError([str(error)]) from None
        problems = []
        if NO_NODE in self.members:
            problems.append("0 is not a node id")
        elif self.members and self.node_id == NO_NODE:
            problems.append("node_id is missing: set it to the id of this member")
        elif self.members and self.node_id not in self.members and not self.peer_urls:
            known = ", ".join(map(repr, self.members))
            problems.append(
                f"node_id {self.node_id!r} is not among the members {known}, and no peer_urls are given"
            )
        if self.target_voters and self.target_voters < TARGET_VOTERS_MIN:
            problems.append(f"target_voters must be 0, or at least {TARGET_VOTERS_MIN}")
        if not self.data_dir:
            problems.append("data_dir is empty")
        urls = [*self.listen_peer_urls, *self.peer_urls]
        for member in self.members.values():
            value: object = member.peer_urls
            if isinstance(value, str):
                problems.append(f"peer_urls of member {member.name} must be a tuple: ({value!r},)")
            elif not member.peer_urls:
                problems.append(f"member {member.name} has no peer URL")
            else:
                urls += member.peer_urls
        for url in urls:
            try:
                address_of(url)
            except ValueError as error:
                problems.append(str(error))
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
                problems.append(f"{name} must be positive")
        for name in _AT_LEAST_ONE:
            if getattr(self, name) < 1:
                problems.append(f"{name} must be at least 1")
        if self.log_bytes_min < 0:
            problems.append("log_bytes_min must not be negative")
        if self.command_bytes_max + ORIGIN_BYTES > ENTRY_DATA_BYTES_MAX:
            problems.append(f"command_bytes_max must be at most {ENTRY_DATA_BYTES_MAX - ORIGIN_BYTES}")
        try:
            self.log_options()
            if not problems:
                self.core_config(run_id=0)
        except ConfigError as error:
            problems.extend(error.faults)
        if problems:
            raise ConfigError(problems)

    def stored_urls(self, urls: Iterable[str]) -> tuple[str, ...]:
        """Internal: return peer URLs as they are stored. Raises ValueError for https without TLS."""
        if isinstance(urls, str):  # the caller reports this mistake
            return urls  # type: ignore[return-value]
        return tuple(without_tls_scheme(url, has_tls=self.transport.tls is not None) for url in urls)

    def _store_urls(self) -> None:
        members = {
            i: each._replace(peer_urls=self.stored_urls(each.peer_urls)) for i, each in self.members.items()
        }
        object.__setattr__(self, "members", members)
        for name in ("peer_urls", "listen_peer_urls"):
            object.__setattr__(self, name, self.stored_urls(getattr(self, name)))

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
        return max(self.election_timeout_ticks, LOG_STALL_TICKS_MIN)

    @property
    def log_stall_exit_ticks(self) -> int:
        return max(ceil(self.log_stall_exit_s / self.tick_interval_s), 3 * self.log_stall_ticks)

    def log_options(self) -> LogOptions:
        """Return the log's settings. Raises ConfigError."""
        return LogOptions(segment_bytes=self.log_segment_bytes)

    def core_config(self, run_id: int) -> Config:
        """Return the core's settings. Raises ConfigError."""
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
