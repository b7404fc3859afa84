"""Planted bugs of the ack policy."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from raft.core.leader import Leadership
from raft.core.types import NO_NODE, LogIndex, Membership
from raft.semisync.policy import AckView, policy_index
from raft.semisync.tracker import AckTracker, AckWatch
from raft.testing.faults.profile import AckFaults, MembershipSettings, Profile
from raft.testing.planted_bugs.lost_data import disks_lose_much


class _OtherWatch(AckTracker):
    planted: type[AckWatch]

    def _watching(self, leadership: Leadership) -> AckWatch:
        watch = super()._watching(leadership)
        watch.__class__ = self.planted
        return watch


class _HoldsUpEverything(AckWatch):
    def gated(self, majority_index: LogIndex, commit_index: LogIndex) -> LogIndex:
        membership = self._configurations.at(majority_index).membership
        if majority_index <= commit_index or not membership.ack.gates_commits:
            return max(majority_index, commit_index)
        met_index = policy_index(membership.ack.policy.requirement, self.view(membership))
        return max(commit_index, min(majority_index, met_index))


class GateForgetsControlEntries(_OtherWatch):
    """Holds back every entry until the policy is met, even the first one of a new leader, which then can do
    nothing, not even change the policy."""

    planted = _HoldsUpEverything


class _NeedsNoMajority(AckWatch):
    def commit(self) -> None:
        super().commit()
        membership = self._configurations.newest.membership
        met_index = policy_index(membership.ack.policy.requirement, self.view(membership))
        if membership.ack.gates_commits and self._leadership.noop_index <= met_index:
            # Past the core, since no limit makes it do this.
            self._leadership.has_changed |= self._core.log.commit_to(met_index)


class GateAboveTheMajority(_OtherWatch):
    """Commits whatever the policy asks for, even if a majority lacks it (MySQL's semi-synchronous replication
    knows no majority)."""

    planted = _NeedsNoMajority


class _BelievesTheNewest(AckWatch):
    def gated(self, majority_index: LogIndex, commit_index: LogIndex) -> LogIndex:
        if not self._configurations.newest.membership.ack.gates_commits:
            return max(majority_index, commit_index)
        return super().gated(majority_index, commit_index)


class DegradesBeforeTheCommit(_OtherWatch):
    """Stops waiting for acknowledgements when the entry that allows it is appended. That entry may be lost,
    but what was committed by it stays committed (MySQL's source falls back without telling anybody)."""

    planted = _BelievesTheNewest


class _CountsOutgoing(AckWatch):
    def view(self, membership: Membership) -> AckView:
        voters = membership.voters | membership.voters_outgoing
        everyone = replace(
            membership,
            voters=voters,
            voters_outgoing=frozenset(),
            learners_next=frozenset(),
            auto_leave=False,
        )
        return super().view(everyone)


class CountsWhoGoes(_OtherWatch):
    """Counts members that are being removed: what only they have is gone with them."""

    planted = _CountsOutgoing


class _CountsAllMatches(AckWatch):
    def view(self, membership: Membership) -> AckView:
        view = super().view(membership)
        progress = self._leadership.progress
        members = {
            member: acks._replace(persisted_index=progress[member].match_index)
            for member, acks in view.members.items()
        }
        return view._replace(members=members)


class PolicyCountsTheRecovering(_OtherWatch):
    """Counts members that have lost durable data and have no vote."""

    planted = _CountsAllMatches


class _CountsItself(AckWatch):
    def view(self, membership: Membership) -> AckView:
        return super().view(membership)._replace(leader=NO_NODE)


class LeaderIsItsOwnReplica(_OtherWatch):
    """Counts the leader's own disk among the other replicas that the policy asks for."""

    planted = _CountsItself


class BelievesAnOldLeader(AckTracker):
    """Keeps what the former leader said of the members, and judges the new leader's entries by it."""

    def _follow_leader(self) -> None:
        heard = self._heard
        super()._follow_leader()
        self._heard = heard


def policies_are_set(profile: Profile, random: Random) -> Profile:
    """The policy changes often, and members are sometimes missing."""
    return replace(
        profile,
        voters=random.choice((3, 3, 5)),
        acks=AckFaults(change_ticks=random.choice((30.0, 80.0)), interest_ticks=20.0),
        partition_ticks=random.choice((15.0, 30.0)),
        partition_length_ticks=random.choice((10.0, 30.0)),
        think_ticks_max=min(profile.think_ticks_max, 1.0),
        read_share=0.2,
        membership=MembershipSettings(),
    )


def policies_ask_for_few(profile: Profile, random: Random) -> Profile:
    """The policy asks for less than a majority."""
    acks = AckFaults(change_ticks=5.0, for_good=True, replicas=1)
    return replace(policies_are_set(profile, random), voters=5, acks=acks)


def policies_and_lasting_faults(profile: Profile, random: Random) -> Profile:
    """A member that the policy asks for is missing forever, and leaders come and go."""
    return replace(
        policies_are_set(profile, random),
        acks=AckFaults(change_ticks=5.0, for_good=True),
        environment=replace(profile.environment, lasting=("down", "cut_off", "paused")),
        timeout_ticks=20.0,
    )


def policies_and_members_change(profile: Profile, random: Random) -> Profile:
    membership = MembershipSettings(spares=16, change_ticks=6.0, explicit=0.8, lax=0.5, join_ticks_max=1.0)
    return replace(
        policies_are_set(profile, random),
        membership=membership,
        acks=AckFaults(change_ticks=15.0),
        crash_ticks=0.0,
        crash_at_moment=0.0,
    )


def policies_and_lost_data(profile: Profile, random: Random) -> Profile:
    return replace(
        disks_lose_much(profile, random),
        acks=AckFaults(change_ticks=5.0, for_good=True),
        clients=6,
        think_ticks_max=0.3,
        read_share=0.1,
    )
