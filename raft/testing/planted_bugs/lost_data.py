"""Planted bugs of members that lost durable data."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from raft.core.leader import Leadership
from raft.core.messages import AppendEntries, PreVote, RecoveryGoal, RequestVote
from raft.core.progress import Progress
from raft.core.raft import Raft
from raft.core.recovery import RecoveringPeers
from raft.core.types import LogIndex
from raft.testing.faults.profile import MembershipSettings, Profile, disks_lose_data
from raft.testing.nodes.core_node import CoreNode


class VotesWhileRecovering(Raft):
    """Votes after losing the end of its log, by comparing the rest with the candidate's."""

    def _step_vote_request(self, message: RequestVote | PreVote) -> None:
        run, self.recovery.run = self.recovery.run, 0
        super()._step_vote_request(message)
        self.recovery.run = run


class RecoversByAnyCommit(Raft):
    """Has recovered once any entry of its leader's term is committed here, though it acknowledged more."""

    def _step_append(self, message: AppendEntries) -> None:
        super()._step_append(message)
        if self.is_recovering and self.term_at(self.commit_index) == self.term:
            goal = RecoveryGoal(self.leader, self.node_id, self.term, self.recovery.run, self.commit_index)
            self.recovery.handle_goal(goal)


class _CountsEverybody(Leadership):
    __slots__ = ()

    def quorum_commit_index(self) -> LogIndex:
        matches = {member: self.progress[member].match_index for member in self._members}
        index = self.membership.quorum_index(matches)
        if index > self._log.commit_index and self._log.term(index) == self.term:
            return index
        return self._log.commit_index


class CountsTheRecovering(Raft):
    """Commits by the acknowledgements of a member without a vote, though nobody else could then be
    elected."""

    def become_leader(self) -> None:
        super().become_leader()
        self._leading().__class__ = _CountsEverybody


class _ForgetsNothing(RecoveringPeers):
    __slots__ = ()

    def observe(self, progress: Progress, run_id: int) -> None:
        flow = (progress.match_index, progress.next_index, progress.flow, progress.paused)
        super().observe(progress, run_id)
        progress.match_index, progress.next_index, progress.flow, progress.paused = flow


class KeepsTheOldMatch(Raft):
    """Goes on from what a member acknowledged before it lost that, and takes its refusals for late ones
    (etcd's Progress never lowers Match)."""

    def become_leader(self) -> None:
        super().become_leader()
        self._leading().recovering.__class__ = _ForgetsNothing


class ForgetsThatItIsRecovering(CoreNode):
    """Recovers only in the life that finds the loss, and counts as healthy in the next one."""

    def is_recovering(self) -> bool:
        return bool(self.store.report.loss)


def disks_lose_much(profile: Profile, random: Random) -> Profile:
    """Disks lose synced data, and members go down one after the other."""
    return replace(
        disks_lose_data(profile, random),
        voters=random.choice((3, 3, 5)),
        membership=MembershipSettings(),
        lose_data=0.9,
        crash_ticks=random.choice((10.0, 20.0)),
        down_ticks_max=random.choice((1.0, 8.0)),
        partition_ticks=random.choice((0.0, 15.0)),
        crash_in_write=0.0,
    )
