"""The list of planted bugs, by the names that `--plant` takes.

A simulator that never finds anything proves nothing. Each of these bugs is a mistake that real
implementations have made, and tests/raft/testing/test_planted_bugs.py checks that the simulator finds
each. No production code can reach them.
"""

from raft.testing.faults.profile import with_growth_from_one
from raft.testing.planted_bug import PlantedBug
from tests.raft_simulator.planted_bugs import ack_policy as acks
from tests.raft_simulator.planted_bugs import elections_and_reads as elections
from tests.raft_simulator.planted_bugs import joint_consensus as joint
from tests.raft_simulator.planted_bugs import log_and_snapshots as log
from tests.raft_simulator.planted_bugs import lost_data, membership, proposals

PLANTED_BUGS = {
    bug.name: bug
    for bug in (
        PlantedBug(
            "commit-old-term-by-count",
            log.CommitOldTermByCount,
            direct=frozenset({"leader_commits_own_term"}),
            traps=(1,),
            conditions=elections.leaders_change_often,
        ),
        PlantedBug(
            "vote-not-durable",
            raw_node=elections.VoteNotDurable,
            direct=frozenset({"vote_is_durable"}),
            traps=(11,),
        ),
        PlantedBug("truncate-on-any-append", log.TruncateOnAnyAppend, traps=(4,)),
        PlantedBug(
            "reply-before-sync",
            raw_node=log.ReplyBeforeSync,
            direct=frozenset({"acknowledged_entries_are_durable", "vote_is_durable"}),
            traps=(14,),
        ),
        PlantedBug("stale-read", elections.StaleRead, traps=(39,), conditions=elections.replies_are_late),
        PlantedBug(
            "older-snapshot-rolls-back",
            log.OlderSnapshotRollsBack,
            direct=frozenset({"commit_never_falls", "restore_goes_forward"}),
            traps=(45,),
        ),
        PlantedBug(
            "snapshot-keeps-conflict",
            log.SnapshotKeepsConflict,
            direct=frozenset({"log_has_no_holes"}),
            traps=(45,),
            conditions=log.snapshots_overtake_messages,
        ),
        PlantedBug(
            "snapshot-drops-acknowledged",
            log.SnapshotDropsAcknowledged,
            direct=frozenset({"commit_is_within_log"}),
            traps=(45,),
            conditions=log.snapshots_overtake_messages,
        ),
        PlantedBug(
            "replies-before-write",
            node=log.RepliesBeforeWrite,
            direct=frozenset({"acknowledged_entries_are_durable", "vote_is_durable"}),
            traps=(14,),
        ),
        PlantedBug(
            "compacts-what-is-applied",
            node=log.CompactsWhatIsApplied,
            direct=frozenset({"dropped_is_flushed"}),
            traps=(18,),
        ),
        PlantedBug(
            "mark-before-state",
            node=log.MarkBeforeState,
            direct=frozenset({"dropped_is_flushed"}),
            traps=(19,),
        ),
        PlantedBug("writes-the-last-of-many", node=log.WritesTheLastOfMany, traps=(14,)),
        PlantedBug(
            "repeats-what-was-skipped",
            node=proposals.RepeatsWhatWasSkipped,
            traps=(46,),
            conditions=proposals.many_are_skipped,
        ),
        PlantedBug("repeats-the-unanswered", node=proposals.RepeatsTheUnanswered, traps=(46,)),
        PlantedBug(
            "sheds-what-is-in-flight",
            node=proposals.ShedsWhatIsInFlight,
            traps=(46,),
            conditions=proposals.links_are_overloaded,
        ),
        PlantedBug(
            "snapshot-of-newest",
            node=log.SnapshotOfNewest,
            direct=frozenset({"snapshot_is_committed", "state_follows_the_log"}),
            traps=(22,),
        ),
        PlantedBug(
            "changes-one-server-at-once",
            membership.ChangesOneServerAtOnce,
            direct=frozenset({"one_change_at_a_time"}),
            traps=(41,),
        ),
        PlantedBug(
            "counts-learners",
            membership.CountsLearners,
            direct=frozenset({"votes_only_from_voters"}),
            traps=(27,),
            conditions=membership.members_change_often,
        ),
        PlantedBug(
            "loses-joint-at-restart",
            membership.LosesJointAtRestart,
            direct=frozenset({"configuration_survives_restart", "newest_configuration_counts"}),
            traps=(21,),
            conditions=membership.members_change_often,
        ),
        PlantedBug(
            "keeps-replaced-configuration",
            membership.KeepsReplacedConfiguration,
            direct=frozenset({"newest_configuration_counts"}),
            traps=(42,),
            conditions=membership.changes_are_replaced,
        ),
        PlantedBug(
            "removed-leader-counts-itself",
            membership.RemovedLeaderCountsItself,
            direct=frozenset({"commit_by_configuration", "majority_keeps_committed"}),
            traps=(43,),
            conditions=membership.members_change_often,
        ),
        PlantedBug(
            "commits-by-new-voters", joint.CommitsByNewVoters, conditions=membership.members_change_often
        ),
        PlantedBug("elects-by-new-voters", joint.ElectsByNewVoters),
        PlantedBug("forgets-configurations", joint.ForgetsConfigurations),
        PlantedBug("snapshot-has-newest-members", joint.SnapshotHasNewestMembers),
        PlantedBug("changes-all-at-once", joint.ChangesAllAtOnce),
        PlantedBug(
            "counts-votes-twice",
            elections.CountsVotesTwice,
            direct=frozenset({"votes_only_from_voters"}),
            traps=(28,),
        ),
        PlantedBug(
            "forgets-vote-on-step-down",
            elections.ForgetsVoteOnStepDown,
            direct=frozenset({"one_vote_a_term", "stored_term_never_falls"}),
            traps=(12,),
        ),
        PlantedBug(
            "compares-length-only",
            elections.ComparesLengthOnly,
            traps=(7,),
            conditions=elections.leaders_change_often,
        ),
        PlantedBug("heartbeat-tells-raw-commit", elections.HeartbeatTellsRawCommit, traps=(6,)),
        PlantedBug(
            "reads-before-own-commit",
            elections.ReadsBeforeOwnCommit,
            traps=(36,),
            conditions=elections.leaders_change_often,
        ),
        PlantedBug(
            "reads-by-old-replies",
            elections.ReadsByOldReplies,
            traps=(37,),
            conditions=elections.replies_are_late,
        ),
        PlantedBug("window-stays-full", elections.WindowStaysFull, traps=(33,)),
        PlantedBug(
            "ignores-lower-terms",
            elections.IgnoresLowerTerms,
            traps=(23,),
            conditions=elections.terms_rise_apart,
        ),
        PlantedBug(
            "leads-without-quorum",
            elections.LeadsWithoutQuorum,
            traps=(25,),
            conditions=elections.somebody_stays_deaf,
        ),
        PlantedBug(
            "any-request-puts-election-off",
            elections.AnyRequestResetsTimer,
            traps=(26,),
            conditions=elections.somebody_stays_deaf,
        ),
        PlantedBug(
            "votes-by-priority", elections.VotesByPriority, conditions=elections.priorities_and_a_dead_member
        ),
        PlantedBug("reads-before-applied", node=elections.ReadsBeforeApplied, traps=(36,)),
        PlantedBug(
            "leads-with-a-hung-disk",
            node=elections.LeadsWithHungDisk,
            traps=(31,),
            conditions=elections.a_disk_hangs,
        ),
        PlantedBug(
            "votes-while-recovering",
            lost_data.VotesWhileRecovering,
            direct=frozenset({"recovering_grants_nothing"}),
            conditions=lost_data.disks_lose_much,
        ),
        PlantedBug(
            "recovers-by-any-commit", lost_data.RecoversByAnyCommit, conditions=lost_data.disks_lose_much
        ),
        PlantedBug(
            "counts-the-recovering", lost_data.CountsTheRecovering, conditions=lost_data.disks_lose_much
        ),
        PlantedBug("keeps-the-old-match", lost_data.KeepsTheOldMatch, conditions=lost_data.disks_lose_much),
        PlantedBug(
            "forgets-that-it-is-recovering",
            node=lost_data.ForgetsThatItIsRecovering,
            direct=frozenset({"recovering_grants_nothing"}),
            conditions=lost_data.disks_lose_much,
        ),
        PlantedBug(
            "believes-its-disk",
            node=lost_data.BelievesItsDisk,
            direct=frozenset({"recovering_grants_nothing"}),
            conditions=lost_data.disks_are_old,
        ),
        PlantedBug(
            "founds-by-majority",
            node=lost_data.FoundsByMajority,
            direct=frozenset({"one_vote_a_term"}),
            conditions=lost_data.disks_are_emptied_early,
        ),
        PlantedBug("founds-anew", node=lost_data.FoundsAnew, conditions=with_growth_from_one),
        PlantedBug(
            "takes-any-history", node=lost_data.TakesAnyHistory, conditions=lost_data.short_logs_grow_from_one
        ),
        PlantedBug(
            "lifted-by-what-is-appended",
            node=acks.LiftedByWhatIsAppended,
            conditions=acks.policies_are_missed,
        ),
        PlantedBug(
            "policy-for-those-who-ask", node=acks.PolicyForThoseWhoAsk, conditions=acks.policies_are_missed
        ),
        PlantedBug("degrades-alone", node=acks.DegradesAlone, conditions=acks.policies_are_missed),
        # No client sees what these do: the policy asks for more than consensus does.
        PlantedBug(
            "gate-forgets-control-entries",
            tracker=acks.GateForgetsControlEntries,
            conditions=acks.policies_and_lasting_faults,
        ),
        PlantedBug(
            "gate-above-the-majority",
            tracker=acks.GateAboveTheMajority,
            conditions=acks.policies_ask_for_few,
        ),
        PlantedBug(
            "degrades-before-the-commit",
            tracker=acks.DegradesBeforeTheCommit,
            direct=frozenset({"policy_is_met"}),
            conditions=acks.policies_are_set,
        ),
        PlantedBug(
            "counts-who-goes",
            tracker=acks.CountsWhoGoes,
            direct=frozenset({"policy_is_met"}),
            conditions=acks.policies_and_members_change,
        ),
        PlantedBug(
            "policy-counts-the-recovering",
            tracker=acks.PolicyCountsTheRecovering,
            direct=frozenset({"policy_is_met"}),
            conditions=acks.policies_and_lost_data,
        ),
        PlantedBug(
            "leader-is-its-own-replica",
            tracker=acks.LeaderIsItsOwnReplica,
            direct=frozenset({"policy_is_met"}),
            conditions=acks.policies_are_set,
        ),
        PlantedBug(
            "believes-an-old-leader",
            tracker=acks.BelievesAnOldLeader,
            direct=frozenset({"acks_are_of_this_leader"}),
            conditions=acks.policies_are_set,
        ),
    )
}
"""By name, as `--plant` takes it."""
