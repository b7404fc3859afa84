"""The status of a node, collected from its parts."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from raft.core.placement import LeaderReason
from raft.core.ready import Role
from raft.core.types import LogIndex, NodeId, Term
from raft.runtime.driver import Driver
from raft.runtime.parts import Parts


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A point-in-time copy of a node's state, for monitoring and tests."""

    node_id: NodeId
    cluster_id: int
    role: Role
    leader: NodeId
    """NO_NODE if none is known."""
    term: Term
    commit_index: LogIndex
    applied_index: LogIndex
    flushed_index: LogIndex
    """The highest index known to be durable in the state machine. 0 from startup until the first flush."""
    first_index: LogIndex
    last_index: LogIndex
    connected: frozenset[NodeId]
    """Members with an open stream."""
    is_log_stalled: bool = False
    """Whether the disk hangs: a write of the log, or a flush that blocks applying, is overdue."""
    is_recovering: bool = False
    """Whether this member lost durable data. It cannot vote until it has caught up with a leader."""
    missing: tuple[str, ...] = ()
    """Names of the initial members that this one has not been in contact with. A new cluster bootstraps only
    when all its members have been in contact."""
    log_sync_s: float = 0.0
    """The lowest recent log sync latency."""
    member_delays_s: Mapping[NodeId, float] = field(default_factory=dict)
    """On the leader, each other member's lowest recent latency to persist a write."""
    unreached: Mapping[NodeId, str] = field(default_factory=dict)
    """Currently unreachable members, each with the reason."""
    outpaced: frozenset[NodeId] = frozenset()
    """On the leader, members that need repeated snapshots because the log is compacted before they
    catch up."""
    leader_reason: LeaderReason = LeaderReason.UNKNOWN
    """Why the leader was elected."""
    stable_index: LogIndex = 0
    """The last locally durable index."""
    mismatched: frozenset[NodeId] = frozenset()
    """With a JsonMachine: the members whose state differed from this one's when they were last compared."""
    state_problem: str = ""
    """With a JsonMachine: why this member does not serve, or cannot save its state. Empty if all is well."""
    snapshot_index: LogIndex = 0
    """The index of the last snapshot that this node has installed since it started; 0 if there is none."""


def status_of(parts: Parts, driver: Driver) -> NodeStatus:
    status, transport = parts.core.view.status(), parts.transport
    components, snapshots = driver.components, driver.snapshots
    timed = components.write_sampler.times.members if status.leader == status.node_id else {}
    return NodeStatus(
        node_id=status.node_id,
        cluster_id=parts.directory.identity.cluster_id,
        role=status.role,
        leader=status.leader,
        term=status.term,
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        flushed_index=driver.applier.flushed_index,
        first_index=status.first_index,
        last_index=status.last_index,
        stable_index=status.stable_index,
        connected=transport.connected(),
        is_log_stalled=components.stall_detector.is_stalled,
        is_recovering=status.is_recovering,
        leader_reason=parts.core.view.leader_reason,
        missing=driver.first_vote.missing,
        log_sync_s=parts.log.syncs.recent_min_s,
        member_delays_s={peer: times.recent_min_s for peer, times in timed.items() if peer != status.node_id},
        unreached=dict(transport.stats.unreached),
        outpaced=snapshots.outpaced & transport.connected() if snapshots else frozenset(),
        mismatched=frozenset(components.state_check.mismatched),
        state_problem=components.state_check.problem or "",
        snapshot_index=snapshots.installer.installed_index if snapshots else 0,
    )
