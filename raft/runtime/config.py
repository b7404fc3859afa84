"""Settings of a node: who it is, where it listens, and every limit of the runtime."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import ceil

from raft.core.config import Config
from raft.core.entry_codec import ENTRY_DATA_BYTES_MAX
from raft.core.errors import ConfigError
from raft.core.types import NO_NODE, NodeId
from raft.runtime.proposals import ORIGIN_BYTES
from raft.storage.directory import InitialMember
from raft.storage.log_store import LogOptions
from raft.transport.address import address_of
from raft.transport.options import TransportOptions

MIB = 1024 * 1024

_ANY_ID = 1
"""Stands for an id that only the data directory knows, while the other settings are checked."""

LOG_STALL_TICKS_MIN = 4
"""Twice what the core gets at once after a pause, so that a write which returned meanwhile is noticed
first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """Settings of one node. Construction raises ConfigError, which lists all faults at once."""

    data_dir: str
    """Directory of the log and the identity. Created if it does not exist. Once it does, it knows the next
    three settings."""

    node_id: NodeId = NO_NODE
    """This node's id, a key of `members`. Fixed for the life of the data directory."""

    cluster_id: int = 0
    """The same at every member, and different from that of any other cluster on the network: members refuse
    peers with another one. If left out, it is made of the ids and URLs of `members`."""

    members: Mapping[NodeId, InitialMember] = field(default_factory=dict)
    """The members that the cluster began with, by id: name and URLs (http://host:port). Stored when the data
    directory is created; later the ids must be the same. This member is among them, unless it joined. URLs
    that were not given at first are tried besides the known ones, after machines have moved."""

    founds_by_majority: bool = False
    """Whether a new cluster may begin before all of `members` have met. Then members with emptied disks can
    begin it anew, and acknowledged writes are lost (raft.runtime.membership.first_vote)."""

    name: str = ""
    """This member's name, for people. If left out, the one in `members`."""

    peer_urls: tuple[str, ...] = ()
    """Where the other members reach this one. If left out, those in `members`, or else those that the cluster
    knows."""

    listen_peer_urls: tuple[str, ...] = ()
    """Where to listen for peers. If left out, at this member's peer URLs."""

    learners_max: int = 1
    """Learners that the group may have at a time."""

    tick_interval_s: float = 0.05
    """Length of the core's unit of time. Deadlines are checked once a tick."""

    heartbeat_ticks: int = 2
    election_timeout_ticks: int = 20
    """See raft.core.config.Config: 100 ms, and 1 to 2 s."""

    command_bytes_max: int = 2 * MIB
    """One command. A larger one is refused with ProposalTooLarge."""

    proposals_waiting_max: int = 65_536
    """Proposals that callers wait for. With more, `propose` raises Overloaded."""

    proposals_waiting_bytes_max: int = 64 * MIB

    proposal_batch_max: int = 4096
    """Proposals that the core takes, or forwards to the leader, as one batch."""

    proposal_batch_bytes_max: int = 1 * MIB
    """The same in bytes. A larger proposal goes alone."""

    reads_waiting_max: int = 65_536

    allows_leader_ack: bool = False
    """Whether `propose_leader_acked` is allowed: it acknowledges writes before a majority has them, which are
    lost with their leader. See raft.runtime.acks.leader_acks."""

    unreplicated_entries_max: int = 1000
    """Writes of that kind that a majority does not have yet; more are refused. This and the next two settings
    bound what one change of leader can lose."""

    unreplicated_bytes_max: int = MIB

    unreplicated_ms_max: int = 1000
    """How long the oldest of them may not have been replicated."""

    turn_budget_s: float = 0.005
    """After this time with messages, or with applying, the event loop gets its turn."""

    high_water_interval_s: float = 0.1
    """How often the length of the log is recorded in a file of its own, so that a lost end is noticed."""

    log_stall_exit_s: float = 20.0
    """The node ends when a write of the log has not returned for this time, but not before three election
    timeouts, so that others can take over. Counted in ticks: see raft.runtime.log_stalls."""

    log_bytes_max: int = 512 * MIB
    """How much of the log is kept for members that are behind. A member further back gets a snapshot. Only
    whole segments are dropped, so there may be one more. Up to twice as much is kept while a snapshot is
    sent."""

    log_segment_bytes: int = 64 * MIB
    """Size of each file of the log, which is allocated in advance."""

    snapshot_bytes_per_s_max: int = 64 * MIB
    """To one member. The sender also rests as long as it works, to leave time for other requests."""

    snapshot_stall_s: float = 10.0
    """An attempt ends after this time without a piece, or without room to send one."""

    snapshot_keep_s: float = 60.0
    """How long both sides keep what they have after a break, to go on from there."""

    snapshot_retry_s: float = 1.0
    """Pause after an attempt that failed."""

    stop_drain_s: float = 1.0
    """How long `stop` waits for proposals that are on their way."""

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
        if not self.data_dir:
            faults.append("data_dir is empty")
        urls = [*self.listen_peer_urls, *self.peer_urls]
        for member in self.members.values():
            given: object = member.peer_urls
            if isinstance(given, str):
                faults.append(f"peer_urls of member {member.name} must be a tuple: ({given!r},)")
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
            "turn_budget_s",
            "high_water_interval_s",
            "log_stall_exit_s",
            "snapshot_stall_s",
            "snapshot_keep_s",
            "snapshot_retry_s",
        ):
            if getattr(self, name) <= 0:
                faults.append(f"{name} must be positive")
        for name in (
            "proposals_waiting_max",
            "proposals_waiting_bytes_max",
            "proposal_batch_max",
            "proposal_batch_bytes_max",
            "reads_waiting_max",
            "unreplicated_entries_max",
            "unreplicated_bytes_max",
            "unreplicated_ms_max",
            "learners_max",
            "command_bytes_max",
            "log_bytes_max",
            "snapshot_bytes_per_s_max",
        ):
            if getattr(self, name) < 1:
                faults.append(f"{name} must be at least 1")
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
        """How long one write of the log may take. An election timeout, and more than is given at once."""
        return max(self.election_timeout_ticks, LOG_STALL_TICKS_MIN)

    @property
    def log_stall_exit_ticks(self) -> int:
        return max(ceil(self.log_stall_exit_s / self.tick_interval_s), 3 * self.log_stall_ticks)

    def log_options(self) -> LogOptions:
        """The log's settings. Raises ConfigError."""
        return LogOptions(segment_bytes=self.log_segment_bytes)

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
        )


def _are_members(given: object) -> bool:
    return isinstance(given, Mapping) and all(hasattr(each, "peer_urls") for each in given.values())
