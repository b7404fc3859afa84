"""Planted bugs of members that lost durable data, or whose disk was replaced."""

from dataclasses import replace
from random import Random
from typing import Any, Self

from raft.core.config import Config
from raft.core.errors import RaftError
from raft.core.leader import Leadership
from raft.core.messages import AppendEntries, PreVote, RecoveryGoal, RequestVote
from raft.core.progress import Progress
from raft.core.raft import Raft
from raft.core.recovery import RecoveringPeers
from raft.core.term_history import TermHistory
from raft.core.types import LogIndex, NodeId
from raft.runtime.config import NodeConfig
from raft.runtime.driver import Driver
from raft.runtime.membership.first_vote import FirstVote
from raft.runtime.node import Node
from raft.runtime.snapshots.installer import Installer
from raft.runtime.state_machine import StateMachine
from raft.storage.log_store import LogStore
from raft.testing.faults.environment import EnvironmentFaults
from raft.testing.faults.profile import (
    MembershipSettings,
    Profile,
    with_data_loss,
    with_growth_from_one,
)
from raft.transport.interface import IdentityRefused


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


class ForgetsThatItIsRecovering(Node):
    """Recovers only in the life that finds the loss, and counts as healthy in the next one."""

    @classmethod
    async def start(cls, config: NodeConfig, state_machine: StateMachine, **options: Any) -> Self:
        factories = options.pop("factories")

        def make_raft(config: Config, *, log: LogStore, is_recovering: bool, **others: Any) -> Any:
            return factories.make_raft(config, log=log, is_recovering=bool(log.report.loss), **others)

        forgetful = replace(factories, make_raft=make_raft)
        return await super().start(config, state_machine, factories=forgetful, **options)


class _BelievesItsDisk(FirstVote):
    def check_reported_start(self, start: int) -> None:
        pass


class BelievesItsDisk(Node):
    """Votes on although others remember it at a start that its disk does not know."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.first_vote.__class__ = _BelievesItsDisk
        return driver


class FoundsByMajority(Node):
    """Founds a new cluster as soon as a majority is there. So a member with an emptied disk and a late one
    found it anew, without the member that has the acknowledged data."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.first_vote._is_founding = False
        return driver


class _HeedsNoRefusal(Driver):
    def on_fatal(self, error: RaftError) -> None:
        if not isinstance(error, IdentityRefused):
            super().on_fatal(error)


class FoundsAnew(Node):
    """Founds its cluster once more with an empty disk, and goes on although the members that have joined
    since refuse it."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.__class__ = _HeedsNoRefusal
        return driver


class _TakesAnyHistory(Installer):
    def compare(self, sender: NodeId, terms: TermHistory) -> None:
        pass


class TakesAnyHistory(Node):
    """Takes a snapshot without asking whether it has what is committed here."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        assert driver.snapshots is not None
        driver.snapshots.installer.__class__ = _TakesAnyHistory
        return driver


def disks_lose_much(profile: Profile, random: Random) -> Profile:
    """Disks lose synced data, and members go down one after the other."""
    return replace(
        with_data_loss(profile, random),
        voters=random.choice((3, 3, 5)),
        membership=MembershipSettings(),
        lose_data=0.9,
        crash_ticks=random.choice((10.0, 20.0)),
        down_ticks_max=random.choice((1.0, 8.0)),
        partition_ticks=random.choice((0.0, 15.0)),
        crash_in_write=0.0,
    )


def disks_are_old(profile: Profile, random: Random) -> Profile:
    """Members return with older disks, one after the other."""
    return replace(disks_lose_much(profile, random), lose_data=0.0, older_disks=0.9)


def disks_are_emptied_early(profile: Profile, random: Random) -> Profile:
    """Disks are emptied while some members have not started yet, and no other fault separates them."""
    return replace(
        disks_are_old(profile, random),
        voters=3,
        core=replace(profile.core, election_timeout_ticks=6),
        crash_ticks=25.0,
        crash_all=0.0,
        down_ticks_max=4.0,
        partition_ticks=0.0,
        environment=EnvironmentFaults(),
    )


def short_logs_grow_from_one(profile: Profile, random: Random) -> Profile:
    """A member that returns with another history is sent a snapshot."""
    profile = with_growth_from_one(profile, random)
    return replace(
        profile,
        snapshots=replace(
            profile.snapshots, compacts=True, segment_bytes=1024, log_bytes_max=0, flush_share=1.0
        ),
    )
