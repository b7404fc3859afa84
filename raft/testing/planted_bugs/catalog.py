"""The list of planted bugs, by the names that `--plant` takes.

A simulator that never finds anything proves nothing. Each of these bugs is a mistake that real
implementations have made, and tests/raft/testing/test_planted_bugs.py checks that the simulator finds
each. No production code can reach them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TypeAlias

from raft.core.raft import Raft
from raft.runtime.node import Node
from raft.semisync.tracker import AckTracker
from raft.testing.faults.profile import Profile, grows_from_one
from raft.testing.nodes.core_node import CoreNode
from raft.testing.planted_bugs import ack_policy as acks
from raft.testing.planted_bugs import elections_and_reads as elections
from raft.testing.planted_bugs import log_and_snapshots as log
from raft.testing.planted_bugs import lost_data, membership, runtime

Conditions: TypeAlias = Callable[[Profile, Random], Profile]
"""Changes a seed's profile so that the run often meets what a rare bug needs."""


def _one_line(described: type) -> str:
    return " ".join((described.__doc__ or "").split())


@dataclass(frozen=True, slots=True)
class CoreBug:
    """A bug in the core, in the ack tracker, or in how a CoreNode uses the log and the state machine."""

    name: str
    raft: type[Raft]
    direct: frozenset[str] = frozenset()
    """Invariants that check for the bug directly. Without them the simulator must still find the bug by
    its consequences, since nobody has written an invariant for the next unknown bug."""
    node: type[CoreNode] = CoreNode
    traps: tuple[int, ...] = ()
    """Numbers in tests/raft/known-bugs.md."""
    conditions: Conditions | None = None
    tracker: type[AckTracker] = AckTracker

    @property
    def about(self) -> str:
        if self.tracker is not AckTracker:
            return _one_line(self.tracker)
        return _one_line(self.raft if self.node is CoreNode else self.node)


@dataclass(frozen=True, slots=True)
class RuntimeBug:
    """A bug in the runtime, of which one part is replaced. The fields are those of CoreBug."""

    name: str
    node_class: type[Node]
    direct: frozenset[str] = frozenset()
    traps: tuple[int, ...] = ()
    conditions: Conditions | None = None

    @property
    def about(self) -> str:
        return _one_line(self.node_class)


CORE_BUGS = {
    bug.name: bug
    for bug in (
        CoreBug(
            "commit-old-term-by-count",
            log.CommitOldTermByCount,
            direct=frozenset({"leader_commits_own_term"}),
            traps=(1,),
        ),
        CoreBug(
            "vote-not-durable", elections.VoteNotDurable, direct=frozenset({"vote_is_durable"}), traps=(11,)
        ),
        CoreBug("truncate-on-any-append", log.TruncateOnAnyAppend, traps=(4,)),
        CoreBug(
            "reply-before-sync",
            log.ReplyBeforeSync,
            direct=frozenset({"acknowledged_entries_are_durable", "vote_is_durable"}),
            traps=(14,),
        ),
        CoreBug("stale-read", elections.StaleRead, traps=(39,)),
        CoreBug(
            "older-snapshot-rolls-back",
            log.OlderSnapshotRollsBack,
            direct=frozenset({"commit_never_falls", "restore_goes_forward"}),
            traps=(45,),
        ),
        CoreBug(
            "snapshot-keeps-conflict",
            log.SnapshotKeepsConflict,
            direct=frozenset({"log_has_no_holes"}),
            traps=(45,),
        ),
        CoreBug(
            "snapshot-drops-acknowledged",
            log.SnapshotDropsAcknowledged,
            direct=frozenset({"commit_is_within_log"}),
            traps=(45,),
        ),
        CoreBug(
            "compacts-what-is-applied",
            Raft,
            node=log.CompactsWhatIsApplied,
            direct=frozenset({"dropped_is_flushed"}),
            traps=(18,),
        ),
        CoreBug(
            "mark-before-state",
            Raft,
            node=log.MarkBeforeState,
            direct=frozenset({"dropped_is_flushed"}),
            traps=(19,),
        ),
        CoreBug("repeats-what-was-skipped", Raft, node=log.RepeatsWhatWasSkipped, traps=(46,)),
        CoreBug(
            "snapshot-of-newest",
            Raft,
            node=log.SnapshotOfNewest,
            direct=frozenset({"snapshot_is_committed", "state_follows_the_log"}),
            traps=(22,),
        ),
        CoreBug(
            "changes-one-server-at-once",
            membership.ChangesOneServerAtOnce,
            direct=frozenset({"one_change_at_a_time"}),
            traps=(41,),
        ),
        CoreBug(
            "counts-learners",
            membership.CountsLearners,
            direct=frozenset({"votes_only_from_voters"}),
            traps=(27,),
        ),
        CoreBug(
            "loses-joint-at-restart",
            membership.LosesJointAtRestart,
            direct=frozenset({"configuration_survives_restart", "newest_configuration_counts"}),
            traps=(21,),
        ),
        CoreBug(
            "keeps-replaced-configuration",
            membership.KeepsReplacedConfiguration,
            direct=frozenset({"newest_configuration_counts"}),
            traps=(42,),
        ),
        CoreBug(
            "removed-leader-counts-itself",
            membership.RemovedLeaderCountsItself,
            direct=frozenset({"commit_by_configuration", "majority_keeps_committed"}),
            traps=(43,),
        ),
        CoreBug(
            "counts-votes-twice",
            elections.CountsVotesTwice,
            direct=frozenset({"votes_only_from_voters"}),
            traps=(28,),
        ),
        CoreBug(
            "forgets-vote-on-step-down",
            elections.ForgetsVoteOnStepDown,
            direct=frozenset({"one_vote_a_term", "stored_term_never_falls"}),
            traps=(12,),
        ),
        CoreBug("compares-length-only", elections.ComparesLengthOnly, traps=(7,)),
        CoreBug("heartbeat-tells-raw-commit", elections.HeartbeatTellsRawCommit, traps=(6,)),
        CoreBug("reads-before-own-commit", elections.ReadsBeforeOwnCommit, traps=(36,)),
        CoreBug(
            "reads-by-old-replies",
            elections.ReadsByOldReplies,
            traps=(37,),
            conditions=elections.replies_are_late,
        ),
        CoreBug("window-stays-full", elections.WindowStaysFull, traps=(33,)),
        CoreBug(
            "ignores-lower-terms",
            elections.IgnoresLowerTerms,
            traps=(23,),
            conditions=elections.terms_rise_apart,
        ),
        CoreBug(
            "leads-without-quorum",
            elections.LeadsWithoutQuorum,
            traps=(25,),
            conditions=elections.somebody_stays_deaf,
        ),
        CoreBug(
            "any-request-puts-election-off",
            elections.AnyRequestResetsTimer,
            traps=(26,),
            conditions=elections.somebody_stays_deaf,
        ),
        CoreBug(
            "votes-by-priority", elections.VotesByPriority, conditions=elections.priorities_and_a_dead_member
        ),
        CoreBug(
            "votes-while-recovering",
            lost_data.VotesWhileRecovering,
            direct=frozenset({"recovering_grants_nothing"}),
            conditions=lost_data.disks_lose_much,
        ),
        CoreBug(
            "recovers-by-any-commit", lost_data.RecoversByAnyCommit, conditions=lost_data.disks_lose_much
        ),
        CoreBug("counts-the-recovering", lost_data.CountsTheRecovering, conditions=lost_data.disks_lose_much),
        CoreBug("keeps-the-old-match", lost_data.KeepsTheOldMatch, conditions=lost_data.disks_lose_much),
        CoreBug(
            "forgets-that-it-is-recovering",
            Raft,
            node=lost_data.ForgetsThatItIsRecovering,
            direct=frozenset({"recovering_grants_nothing"}),
            conditions=lost_data.disks_lose_much,
        ),
        # No client sees what these do: the policy asks for more than consensus does.
        CoreBug(
            "gate-forgets-control-entries",
            Raft,
            tracker=acks.GateForgetsControlEntries,
            conditions=acks.policies_and_lasting_faults,
        ),
        CoreBug(
            "gate-above-the-majority",
            Raft,
            tracker=acks.GateAboveTheMajority,
            conditions=acks.policies_ask_for_few,
        ),
        CoreBug(
            "degrades-before-the-commit",
            Raft,
            tracker=acks.DegradesBeforeTheCommit,
            direct=frozenset({"policy_is_met"}),
            conditions=acks.policies_are_set,
        ),
        CoreBug(
            "counts-who-goes",
            Raft,
            tracker=acks.CountsWhoGoes,
            direct=frozenset({"policy_is_met"}),
            conditions=acks.policies_and_members_change,
        ),
        CoreBug(
            "policy-counts-the-recovering",
            Raft,
            tracker=acks.PolicyCountsTheRecovering,
            direct=frozenset({"policy_is_met"}),
            conditions=acks.policies_and_lost_data,
        ),
        CoreBug(
            "leader-is-its-own-replica",
            Raft,
            tracker=acks.LeaderIsItsOwnReplica,
            direct=frozenset({"policy_is_met"}),
            conditions=acks.policies_are_set,
        ),
        CoreBug(
            "believes-an-old-leader",
            Raft,
            tracker=acks.BelievesAnOldLeader,
            direct=frozenset({"acks_are_of_this_leader"}),
            conditions=acks.policies_are_set,
        ),
    )
}
"""By name, as `--plant` takes it."""

RUNTIME_BUGS = {
    bug.name: bug
    for bug in (
        RuntimeBug(
            "replies-before-write",
            runtime.RepliesBeforeWrite,
            direct=frozenset({"acknowledged_entries_are_durable", "vote_is_durable"}),
            traps=(14,),
        ),
        RuntimeBug(
            "repeats-what-was-skipped",
            runtime.RepeatsWhatWasSkipped,
            traps=(46,),
            conditions=runtime.many_are_skipped,
        ),
        RuntimeBug("repeats-the-unanswered", runtime.RepeatsTheUnanswered, traps=(46,)),
        RuntimeBug(
            "sheds-what-is-in-flight",
            runtime.ShedsWhatIsInFlight,
            traps=(46,),
            conditions=runtime.links_are_overloaded,
        ),
        RuntimeBug("reads-before-applied", runtime.ReadsBeforeApplied, traps=(36,)),
        RuntimeBug(
            "compacts-what-is-applied",
            runtime.CompactsWhatIsApplied,
            direct=frozenset({"dropped_is_flushed"}),
            traps=(18,),
        ),
        RuntimeBug(
            "mark-before-state",
            runtime.MarkBeforeState,
            direct=frozenset({"dropped_is_flushed"}),
            traps=(19,),
        ),
        RuntimeBug("writes-the-last-of-many", runtime.WritesTheLastOfMany, traps=(14,)),
        RuntimeBug(
            "leads-with-a-hung-disk", runtime.LeadsWithHungDisk, traps=(31,), conditions=runtime.a_disk_hangs
        ),
        RuntimeBug(
            "believes-its-disk",
            runtime.BelievesItsDisk,
            direct=frozenset({"recovering_grants_nothing"}),
            conditions=runtime.disks_are_old,
        ),
        RuntimeBug(
            "founds-by-majority",
            runtime.FoundsByMajority,
            direct=frozenset({"one_vote_a_term"}),
            conditions=runtime.disks_are_emptied_early,
        ),
        RuntimeBug("founds-anew", runtime.FoundsAnew, conditions=grows_from_one),
        RuntimeBug("takes-any-history", runtime.TakesAnyHistory, conditions=runtime.short_logs_grow_from_one),
        RuntimeBug(
            "lifted-by-what-is-appended",
            runtime.LiftedByWhatIsAppended,
            conditions=runtime.policies_are_missed,
        ),
        RuntimeBug(
            "policy-for-those-who-ask", runtime.PolicyForThoseWhoAsk, conditions=runtime.policies_are_missed
        ),
        RuntimeBug("degrades-alone", runtime.DegradesAlone, conditions=runtime.policies_are_missed),
    )
}
"""By name, as `--runtime --plant` takes it."""
