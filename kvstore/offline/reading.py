"""Serves reads from a member that cannot run normally, by giving the store's API a log that refuses all
writes.

The only voter of a cluster has everything that was ever acknowledged, so its reads are linearizable. Any
other member may have missed something, like a partitioned one: it serves only serializable reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final, NoReturn

from kvstore.errors import DISK_FULL
from raft import AckRequest, Inspection, MemberInfo, NodeId, ReplayedLog
from raft.internal import AckCounters, AckStats, AckView, logged_members, logged_membership

_NOTHING: Final[Mapping[int, Any]] = MappingProxyType({})


def is_only_voter(found: Inspection) -> bool:
    """Return whether the member in a data directory is the only voter of its cluster."""
    assert found.directory is not None, "the data directory is not initialized"
    membership = logged_membership(found)
    return membership.voters | membership.voters_outgoing == {found.directory.identity.node_id}


@dataclass(frozen=True)
class ReadingStatus:
    """Implements kvstore.replica.ReplicaStatus."""

    leader: NodeId
    term: int
    commit_index: int
    applied_index: int
    connected: frozenset[NodeId] = frozenset()
    is_log_stalled: bool = False
    is_recovering: bool = False
    missing: tuple[str, ...] = ()
    log_sync_s: float = 0.0
    member_delays_s: Mapping[int, float] = field(default_factory=lambda: _NOTHING)
    unreached: Mapping[int, str] = field(default_factory=lambda: _NOTHING)
    outpaced: frozenset[NodeId] = frozenset()


class ReadingReplica:
    """Implements kvstore.replica.Replica, and refuses every write."""

    def __init__(self, found: Inspection, replayed: ReplayedLog) -> None:
        """`found`: the member's data directory. `replayed`: the result of replaying its log."""
        assert found.directory is not None, "the data directory is not initialized"
        identity = found.directory.identity
        self.node_id = identity.node_id
        self.cluster_id = identity.cluster_id
        self.term = found.hard_state.term if found.hard_state is not None else 0
        self.leader = self.node_id if is_only_voter(found) and not replayed.has_lost_data else 0
        self.members: Mapping[int, MemberInfo] = logged_members(found)
        self.is_learner = self.node_id in self.members and self.members[self.node_id].is_learner
        membership = logged_membership(found)
        self.removed_members = membership.removed
        self.command_kinds: tuple[int, ...] = ()  # so that no puts are batched
        self.quiet_s = 0.0
        self.acks = AckView(0, 0, membership, {})
        self.ack_stats = AckStats(AckCounters(), None, 0, 0, 0, 0, {})
        self._index = replayed.last_index

    def status(self) -> ReadingStatus:
        return ReadingStatus(self.leader, self.term, self._index, self._index)

    async def read_barrier(self, *, timeout_s: float) -> None:
        if not self.leader:
            raise DISK_FULL.error()

    def propose_acked_nowait(
        self, command: bytes, /, *, timeout_s: float, ack: AckRequest | None = None
    ) -> asyncio.Future[Any]:
        raise DISK_FULL.error()

    async def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise DISK_FULL.error()

    propose = propose_acked = propose_leader_acked = confirm_write = _refuse
    add_member = remove_member = retire_member = promote_member = update_member = replace_member = _refuse
    allow_command_kind = set_ack_policy = set_labels = transfer_leadership = query_member = _refuse
