"""The list of planted bugs, by the names that `--plant` takes.

A simulator that never finds anything proves nothing. Each of these bugs is a mistake that real
implementations have made, and tests/raft/testing/test_planted_bugs.py checks that the simulator finds
each. No production code can reach them.
"""

from __future__ import annotations

from raft.core.raft import Raft
from raft.testing.core_bug import CoreBug
from raft.testing.planted_bugs import ack_policy as acks
from raft.testing.planted_bugs import elections_and_reads as elections
from raft.testing.planted_bugs import log_and_snapshots as log
from raft.testing.planted_bugs import lost_data, membership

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
