"""Planted bugs of joint consensus, and of where a member finds its configuration."""

from typing import Any

from raft.core.changes import leave_joint
from raft.core.config import Config
from raft.core.configurations import Configurations
from raft.core.leader import Leadership
from raft.core.raft import Raft
from raft.core.reconfiguration import Reconfiguration
from raft.core.types import LogIndex, Membership, StoredLog


class _CountsNewVoters(Leadership):
    __slots__ = ()

    def quorum_commit_index(self) -> LogIndex:
        membership, self.membership = self.membership, Membership(self.membership.voters)
        index = super().quorum_commit_index()
        self.membership = membership
        return index


class CommitsByNewVoters(Raft):
    """Commits in a joint configuration without a majority of the outgoing voters."""

    def become_leader(self) -> None:
        super().become_leader()
        assert self.leadership is not None
        self.leadership.__class__ = _CountsNewVoters


class ElectsByNewVoters(Raft):
    """Wins an election in a joint configuration without a majority of the outgoing voters."""

    def _count_votes(self) -> None:
        granted = {member for member, is_granted in self._votes.items() if is_granted}
        if Membership(self._membership.voters).has_quorum(granted):
            self._votes = dict.fromkeys(self._membership.members, True)
        super()._count_votes()


class ForgetsConfigurations(Raft):
    """Restarts in the initial configuration, whatever its log says."""

    def __init__(self, config: Config, *, log: StoredLog, membership: Membership, **others: Any) -> None:
        super().__init__(config, log=log, membership=membership, **others)
        self.configurations = Configurations(membership, [], log.first_index, self.log.commit_index)
        self._membership = membership


class SnapshotHasNewestMembers(Raft):
    """Sends the newest configuration with a snapshot, not the one at its index."""

    def membership_at(self, index: LogIndex) -> Membership:
        return self.configurations.newest.membership


class _SkipsJoint(Reconfiguration):
    __slots__ = ()

    def append(self, membership: Membership, leadership: Leadership) -> LogIndex:
        return super().append(leave_joint(membership) if membership.is_joint else membership, leadership)


class ChangesAllAtOnce(Raft):
    """Replaces any number of voters in one step, without a joint configuration."""

    def become_leader(self) -> None:
        super().become_leader()
        self.reconfiguration.__class__ = _SkipsJoint
