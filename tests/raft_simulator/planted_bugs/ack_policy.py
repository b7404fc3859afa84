"""Planted bugs of the ack policy."""

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from raft.core.acks.policy import AckView, policy_index
from raft.core.acks.tracker import AckTracker, AckWatch
from raft.core.acks.types import AckSettings
from raft.core.leader import Leadership
from raft.core.ready import Ready
from raft.core.types import NO_NODE, LogIndex, Membership
from raft.runtime.driver import Driver
from raft.runtime.node import Node
from raft.semisync.plugin import SemiSync
from raft.semisync.verdict import Verdict
from raft.semisync.waits import AckWaits
from raft.testing.faults.parts import PARTS, without_parts
from raft.testing.faults.profile import AckFaults, MembershipSettings, Profile
from tests.raft_simulator.planted_bugs.lost_data import disks_lose_much
from tests.raft_simulator.planted_bugs.membership import members_change_often


class _OtherWatch(AckTracker):
    planted: type[AckWatch]

    def _ensure_watch(self, leadership: Leadership) -> AckWatch:
        watch = super()._ensure_watch(leadership)
        watch.__class__ = self.planted
        return watch


class _HoldsUpEverything(AckWatch):
    def gated_index(self, majority_index: LogIndex, commit_index: LogIndex) -> LogIndex:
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
    def gated_index(self, majority_index: LogIndex, commit_index: LogIndex) -> LogIndex:
        if not self._configurations.newest.membership.ack.gates_commits:
            return max(majority_index, commit_index)
        return super().gated_index(majority_index, commit_index)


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
        heard = self._leader_report
        super()._follow_leader()
        self._leader_report = heard


class _LiftsWhenAppended(SemiSync):
    def on_ready(self, ready: Ready) -> None:
        super().on_ready(ready)
        if ready.membership is not None:
            self.waits.policy_committed(ready.membership.effective.ack, 0)


class LiftedByWhatIsAppended(Node):
    """Answers writes by a state of the policy that is only appended, and may be rolled back."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.semisync.__class__ = _LiftsWhenAppended
        return driver


class _WaitsForNobody(AckWaits):
    def policy_committed(self, settings: AckSettings, index: LogIndex) -> None:
        super().policy_committed(settings, index)
        self.is_on = False


class PolicyForThoseWhoAsk(Node):
    """Lets only those writes wait whose callers ask for it, though the policy is for all."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.semisync.waits.__class__ = _WaitsForNobody
        return driver


class _DegradesAlone(AckWaits):
    def overdue(self, sequences: Sequence[int]) -> None:
        super().overdue(sequences)
        for sequence in sequences:
            waiter = self._waiters.get(sequence)
            if waiter is not None:
                self._complete_all(self._thresholds_for(waiter.group_key), [(waiter, Verdict.LIFTED)])


class DegradesAlone(Node):
    """Answers each write when its time is over, without waiting for the entry that allows it (as MySQL's
    rpl_semi_sync_source_timeout)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.semisync.waits.__class__ = _DegradesAlone
        return driver


def policies_are_set(profile: Profile, random: Random) -> Profile:
    """The policy changes often, and members are sometimes missing."""
    return replace(
        profile,
        voters=random.choice((3, 3, 5)),
        acks=AckFaults(change_ticks=random.choice((30.0, 80.0))),
        partition_ticks=random.choice((15.0, 30.0)),
        partition_length_ticks=random.choice((10.0, 30.0)),
        think_ticks_max=min(profile.think_ticks_max, 1.0),
        read_share=0.2,
        membership=MembershipSettings(),
    )


def policies_ask_for_few(profile: Profile, random: Random) -> Profile:
    """The policy asks for less than a majority."""
    acks = AckFaults(change_ticks=5.0, is_permanent=True, replicas=1)
    return replace(policies_are_set(profile, random), voters=5, acks=acks)


def policies_and_lasting_faults(profile: Profile, random: Random) -> Profile:
    """A member that the policy asks for is missing forever, and leaders come and go."""
    return replace(
        policies_are_set(profile, random),
        acks=AckFaults(change_ticks=5.0, is_permanent=True),
        environment=replace(profile.environment, lasting=("down", "cut_off", "paused")),
        timeout_ticks=20.0,
    )


def policies_and_members_change(profile: Profile, random: Random) -> Profile:
    """Joint configurations last while a policy is on."""
    profile = members_change_often(profile, random)
    membership = replace(profile.membership, change_ticks=6.0, explicit=0.8)
    acks = AckFaults(change_ticks=2.0, is_permanent=True)
    return replace(profile, membership=membership, acks=acks, crash_ticks=0.0, cut_after_event=0.0, clients=4)


def policies_and_lost_data(profile: Profile, random: Random) -> Profile:
    return replace(
        disks_lose_much(profile, random),
        acks=AckFaults(change_ticks=5.0, is_permanent=True),
        clients=6,
        think_ticks_max=0.3,
        read_share=0.1,
    )


def policies_are_missed(profile: Profile, random: Random) -> Profile:
    """There is a leader most of the time, many clients write, and some member is cut off."""
    profile = policies_are_set(without_parts(profile, PARTS), random)
    return replace(
        profile,
        voters=3,
        core=replace(profile.core, pre_vote=True, check_quorum=True),
        acks=AckFaults(change_ticks=10.0),
        clients=6,
        timeout_ticks=60.0,
        read_share=0.0,
        compare_share=0.0,
    )
