"""Point-in-time copies of the core's state, for monitoring and tests."""

from collections.abc import Sequence
from dataclasses import dataclass

from raft.core.ready import Role
from raft.core.types import LogIndex, NodeId, Term


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The leader's view of one member."""

    node_id: NodeId
    flow: str
    """`probe`, `replicate` or `snapshot`: see progress.py."""
    match_index: LogIndex
    next_index: LogIndex
    is_active: bool
    is_recovering: bool = False
    """Whether the member lost durable data, so that it has no vote and its acknowledgements do not count."""
    applied_index: LogIndex = 0
    """As last reported; 0 if it was not asked."""
    is_heard: bool = False
    """Whether it answered within the last one to two election timeouts."""
    heard_ago_ticks: int | None = None
    """Ticks since its last answer; None if there was none in this term."""


@dataclass(frozen=True, slots=True)
class Status:
    """The state of one member, as `Raft.status` returns it."""

    node_id: NodeId
    role: Role
    leader: NodeId
    term: Term
    voted_for: NodeId
    commit_index: LogIndex
    applied_index: LogIndex
    first_index: LogIndex
    last_index: LogIndex
    stable_index: LogIndex
    """Last index that is durable here."""
    peers: Sequence[PeerStatus]
    """Empty unless this member leads."""
    transfer_target: NodeId
    """The target of the current leadership transfer, or NO_NODE."""
    is_recovering: bool = False
    """Whether this member lost durable data, and has not recovered all of it."""
