"""A member that lost durable data promises nothing until it has everything again (raft/core/recovery.py)."""

from copy import deepcopy

import pytest

from raft.core.errors import ChangeRefusal, ChangeRefused, TransferFailed
from raft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    PreVote,
    PreVoteReply,
    RecoveryGoal,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raft.core.ready import HoldVotes, MessagesLost, Role
from raft.core.types import NO_NODE, EntryKind, HardState, SnapshotMeta
from tests.raft.core.helpers.group import Group, adds, adds_learners, removes
from tests.raft.core.helpers.node import ELECTION_TICKS, MemoryLog, Node, terms_log, voters
from tests.raft.core.helpers.one_node import append, heartbeat, the


def recovering(*terms: int, term: int = 0, vote: int = 0, commit: int = 0) -> Node:
    """Member 1 of three, with the rest of its log."""
    state = HardState(term or max(terms, default=0), vote, commit)
    return Node(1, voters(1, 2, 3), MemoryLog(terms_log(*terms)), state, recovering=True)


def group_with_loss(count: int = 2, size: int = 3) -> Group:
    """Member 1 leads. The last member is back without its last entries, and nobody knows that yet."""
    group = Group(size)
    group.elect(1)
    for payload in (b"a", b"b", b"c"):
        group[1].core.propose([payload])
        group.run()
    lose(group, size, count)
    return group


def lose(group: Group, member: int, count: int) -> None:
    group[member].crash()
    group[member].lose(count)
    group[member].restart()


def without(*members: int):
    """Drop all messages from and to these members."""
    return lambda message: not {message.sender, message.to} & set(members)


# What a recovering member does not do


def test_it_grants_no_vote_and_no_pre_vote():
    node = recovering(1, 1)
    assert node.step(PreVote(2, 1, 2, 9, 1)) == [PreVoteReply(1, 2, 1, False)]
    assert node.step(RequestVote(2, 1, 2, 9, 1)) == [RequestVoteReply(1, 2, 2, False)]
    assert node.step(RequestVote(2, 1, 3, 9, 1, forced=True)) == [RequestVoteReply(1, 2, 3, False)]
    assert node.hard_state == HardState(3, 0, 0)


def test_it_does_not_repeat_a_vote_either():
    """It compared the first request with a log that it no longer has."""
    node = recovering(1, 1, term=4, vote=2)
    assert node.step(RequestVote(2, 1, 4, 9, 1)) == [RequestVoteReply(1, 2, 4, False)]


def test_it_keeps_the_term_that_it_promised():
    node = recovering(1, 1, term=4, vote=2)
    (answer,) = node.step(AppendEntries(3, 1, 3, 2, 1, (), 2))
    assert isinstance(answer, HeartbeatReply) and answer.term == 4
    assert node.step(RequestVote(3, 1, 3, 9, 1)) == [RequestVoteReply(1, 3, 4, False)]
    assert node.core.commit_index == 0


def test_it_does_not_campaign():
    node = recovering(1, 1)
    assert node.tick(5 * ELECTION_TICKS) == []
    node.core.campaign()
    assert node.settle() == [] and node.core.role is Role.FOLLOWER and node.core.term == 1


def test_it_refuses_a_transfer_of_leadership():
    node = recovering(1, 1)
    node.step(Heartbeat(2, 1, 1, 0))
    assert node.step(TimeoutNow(2, 1, 1)) == []
    assert node.core.role is Role.FOLLOWER


def test_it_ignores_the_commit_index_in_heartbeats():
    """The lost entries had replaced the old entries 2 and 3, which are back now. The leader only knows that
    the new ones were acknowledged. If the member believed its commit index, it would apply the old ones."""
    node = recovering(1, 1, 1)
    node.step(Heartbeat(2, 1, 5, 3))
    assert node.core.commit_index == 0 and not node.applied
    node.step(AppendEntries(2, 1, 5, 1, 1, (), 3))
    assert node.core.commit_index == 1


# What does not count


def test_without_it_there_is_no_majority_for_a_commit_a_read_or_the_quorum_check():
    group = group_with_loss()
    group.cut(2)
    group.tick(1, only=[1])
    committed = group[1].core.commit_index
    group[1].core.propose([b"d"])
    group[1].core.read_index()
    group.run()
    leadership = group[1].core._leading()
    assert group[3].disk.last_index == group[1].disk.last_index == leadership.progress[3].match_index
    assert leadership.progress[3].counted_index == 0
    assert group[1].core.commit_index == committed and not group[1].reads
    assert leadership.heard() == {1, 2}
    group.tick(2 * ELECTION_TICKS, only=[1])
    assert not group[1].leads


def test_it_does_not_count_as_heard_for_a_membership_change():
    group = group_with_loss()
    group.tick(2 * ELECTION_TICKS, only=[1])
    lose(group, 3, 1)
    group.cut(2)
    group.tick(1, only=[1])
    # The leader and member 3 would be no majority, since 3 does not count.
    with pytest.raises(ChangeRefused) as caught:
        group[1].raw.propose_change(removes(2))
    assert caught.value.refusal is ChangeRefusal.QUORUM_AT_RISK


def test_an_acknowledgement_from_before_the_loss_commits_nothing():
    """It arrives when the leader knows of the loss: the entry is on one disk only."""
    group = Group(3)
    group.elect(1)
    group.cut(2)
    group[1].core.propose([b"a"])
    group.collect()
    (append,) = (m for m in group.network if isinstance(m, AppendEntries) and m.to == 3)
    late = group[3].step(append)
    group.network.clear()
    lose(group, 3, 1)
    group.tick(1, only=[1])
    goal = group[1].core._leading().progress[3].goal_index
    assert [m.match_index for m in late if isinstance(m, AppendEntriesReply)] == [2] and goal == 3
    group[1].step(*late)
    assert group[1].core.commit_index == 1
    assert group[1].core._leading().progress[3].recovering_run


# How recovery ends


def test_an_entry_of_the_leaders_term_is_no_proof_of_recovery():
    """It still has entry 2, of the leader's term and committed. It had acknowledged 3 and 4, and the leader
    has counted that. If it counted as recovered now, it would elect member 2, which has neither."""
    group = Group(3)
    group.elect(1)
    group[1].core.propose([b"a"])
    group.run()
    for payload in (b"b", b"c"):
        group[1].core.propose([payload])
        group.run(without(2))
    assert group[1].core.commit_index == 4 and group[2].disk.last_index == 2
    lose(group, 3, 2)
    # The leader says that 2 is committed, and dies.
    group[3].step(AppendEntries(1, 3, 1, 2, 1, (), 2), Heartbeat(1, 3, 1, 2))
    assert group[3].core.commit_index == 2 and group[3].core.is_recovering
    group.cut(1)
    group.campaign(2)
    group.campaign(3)
    assert group.leaders == [1]


def test_it_counts_again_once_it_has_everything():
    group = group_with_loss()
    group.tick(2, only=[1])
    node = group[3]
    assert not node.core.is_recovering and not node.recovering
    leadership = group[1].core._leading()
    assert leadership.progress[3].counted_index == group[1].disk.last_index == 5
    assert group[1].disk.list[-1].kind == EntryKind.NOOP
    group.cut(2)
    group[1].core.propose([b"d"])
    group.run()
    assert group[1].core.commit_index == 6
    group.cut(1)
    group.cuts.discard(2)
    group.campaign(2)
    assert group.elect(3).leads


def test_a_restart_before_the_end_is_durable_starts_recovery_again():
    group = group_with_loss()
    node = group[3]
    group.tick(1, only=[1])
    assert not node.recovering
    node.recovering = True  # as if the write that notes the end had not completed
    node.restart()
    assert node.core.is_recovering and node.core.status().is_recovering
    group.tick(2, only=[1])
    assert not node.core.is_recovering and group[1].core._leading().progress[3].counted_index == 6


def test_acknowledgements_count_only_when_the_end_is_durable():
    group = group_with_loss()
    node = group[3]
    # The goal is committed and durable here. Only the note that it has recovered is not written yet.
    group[1].core.tick()
    network = group[1].settle()
    while network:
        message = network.pop(0)
        group[message.to].core.step(message)
        if message.to != 3:
            network += group[message.to].settle()
            continue
        while node.raw.has_ready():
            network += node.take_ready().messages
        while node.writes and not any(append.ends_recovery for append in node.writes):
            network += node.sync()
    assert node.core.is_recovering and node.recovering
    assert group[1].core._leading().progress[3].counted_index == 0
    node.crash()
    node.restart()
    assert node.core.is_recovering


def test_a_goal_counts_only_from_the_leader_and_for_this_run():
    node = recovering(1, 1)
    run = node.config.run_id
    node.step(Heartbeat(2, 1, 1, 0))
    node.step(RecoveryGoal(2, 1, 1, run + 1, 1), RecoveryGoal(3, 1, 1, run, 1))
    node.step(AppendEntries(2, 1, 1, 2, 1, (), 2))
    assert node.core.is_recovering
    node.step(RecoveryGoal(2, 1, 1, run, 3))
    assert node.core.is_recovering
    node.step(RecoveryGoal(2, 1, 1, run, 2))
    assert not node.core.is_recovering


def test_a_late_goal_without_a_run_does_not_set_a_member_back():
    node = Node(1, voters(1, 2, 3), MemoryLog(terms_log(1, 1)), HardState(1, 0, 2))
    node.step(Heartbeat(2, 1, 1, 2))
    node.core.step(RecoveryGoal(2, 1, 1, 0, 1))
    assert not node.raw.has_ready()


def test_a_window_of_late_refusals_is_not_taken_for_an_older_disk():
    group = Group(3)
    group.elect(1)
    group[1].core.propose([b"a", b"b"])
    group.run()
    group.cut(3)
    group[1].core.propose([b"x"] * 20)
    group.run()
    match = group[1].core._leading().progress[3].match_index
    late = [
        AppendEntriesReply(3, 1, 1, True, reject_index=match + ahead, hint_index=match - 1, hint_term=1)
        for ahead in range(1, 20)
    ]
    assert not [sent for sent in group[1].step(*late) if isinstance(sent, RecoveryGoal)]


def test_a_late_message_of_a_finished_recovery_changes_nothing():
    group = group_with_loss()
    group.tick(2, only=[1])
    progress = group[1].core._leading().progress[3]
    run, last = progress.recovered_run, group[1].disk.last_index
    assert run == group[3].config.run_id
    group[1].step(
        HeartbeatReply(3, 1, 1, recovering=run),
        AppendEntriesReply(3, 1, 1, False, match_index=2, recovering=run),
        AppendEntriesReply(3, 1, 1, True, reject_index=last, hint_index=2, hint_term=1, recovering=run),
    )
    assert not progress.recovering_run and progress.counted_index == last == group[1].disk.last_index


def test_a_later_leader_sets_a_goal_of_its_own():
    group = group_with_loss()
    group[1].raw.transfer_leadership(2)
    group.run(without(3))
    assert group.leaders == [2] and group[3].core.is_recovering
    group.tick(3, only=[2])
    assert not group[3].core.is_recovering
    assert [entry.term for entry in group[3].disk.list] == [entry.term for entry in group[2].disk.list]


def test_the_goal_is_appended_after_a_failed_transfer():
    group = group_with_loss()
    core = group[1].core
    group[1].raw.transfer_leadership(2)
    group.network.clear()
    group.cut(2)
    group.tick(1, only=[1])
    assert core._leading().recovering.goal_index == core.last_index + 1
    group.heal()
    group.tick(2 * ELECTION_TICKS, only=[1])
    leader = group[group.leaders[0]]
    group.tick(3, only=[leader.node_id])
    assert not group[3].core.is_recovering


def test_it_is_not_chosen_as_a_successor():
    group = group_with_loss()
    group.cut(2)
    group.tick(1, only=[1])
    core = group[1].core
    with pytest.raises(TransferFailed, match="recovering"):
        group[1].raw.transfer_leadership(3)
    assert core.transfers.best_successor(core.leadership) == 2
    two = group_with_loss(size=2)
    two.tick(1, only=[1])
    assert two[1].core.transfers.best_successor(two[1].core.leadership) == NO_NODE


def test_it_recovers_by_a_snapshot_once_that_is_installed():
    group = group_with_loss(count=3)
    group[1].compact(4)
    group[2].compact(4)
    node = group[3]
    run = node.config.run_id
    node.step(Heartbeat(1, 3, 1, 4), RecoveryGoal(1, 3, 1, run, 4))
    meta = SnapshotMeta(4, 1, voters(1, 2, 3))
    assert node.offer(meta, group[1].applied[:4])
    while node.raw.has_ready():
        node.take_ready()
    assert node.core.is_recovering and not any(append.ends_recovery for append in node.writes)
    node.settle()
    assert not node.core.is_recovering and node.core.applied_index == 4


def test_recovery_by_a_snapshot_in_a_group():
    group = group_with_loss(count=3)
    group[1].compact(4)
    group[2].compact(4)
    group.tick(4, only=[1])
    assert not group[3].core.is_recovering
    assert group[3].core.applied_index == group[1].core.applied_index


def test_a_learner_that_is_recovering_is_not_promoted():
    group = Group(3, spares=1)
    group.elect(1)
    group.change(1, adds_learners(4))
    group.tick(2 * ELECTION_TICKS, only=[1])
    lose(group, 4, 1)
    group.cut(2, 3)
    group.tick(1, only=[1])
    assert not group[1].core._leading().is_caught_up(4)
    group.heal()
    group.tick(2 * ELECTION_TICKS, only=[1])
    group.change(group.leaders[0], adds(4))
    assert 4 in group[1].core.membership.effective.voters


def test_a_member_that_is_recovering_can_be_removed():
    group = group_with_loss()
    group.change(1, removes(3))
    group.tick(2, only=[1])
    assert group[1].core.membership.committed.voters == {1, 2}
    assert not group[1].core.membership.committed.is_joint


def test_a_cluster_of_two_cannot_recover():
    """The other member has everything, but cannot commit the goal, and nobody is elected without the vote of
    the recovering one (ADR 0014)."""
    group = group_with_loss(size=2)
    commit_index = group[1].core.commit_index
    group.tick(5 * ELECTION_TICKS)
    assert group[2].core.is_recovering and group[2].core.last_index > commit_index
    assert group[1].core.commit_index == commit_index and group.leaders == []


# Members that are rolled back while they run


def test_a_leader_that_was_rolled_back_steps_down():
    group = Group(3)
    group.elect(1)
    group[1].core.recovery.disk_rolled_back()
    assert not group[1].leads and group[1].core.is_recovering
    group.elect(2)
    group.tick(3)
    assert not group[1].core.is_recovering
    assert group[2].core._leading().progress[1].match_index == group[2].core.last_index


def test_it_may_be_rolled_back_again_in_the_same_run():
    """It uses another run id each time: the leader takes the old one for a late message."""
    group = Group(3)
    group.elect(2)
    for _ in range(3):
        group[1].core.recovery.disk_rolled_back()
        group.tick(3)
        assert not group[1].core.is_recovering
        assert not group[2].core._leading().is_recovering(1)


def test_it_recovers_each_time_that_the_same_image_of_its_memory_is_restored():
    group = Group(3)
    group.elect(1)
    image = deepcopy(group[3])
    for _ in range(2):
        group[1].core.propose([b"a"])
        group.run()
        group.nodes[3] = deepcopy(image)
        group[1].report(MessagesLost(3))
        group.tick(5, only=[1])
        assert not group[3].core.is_recovering and group[3].disk.list == group[1].disk.list


def test_promises_that_were_not_sent_yet_are_dropped():
    node = Node(1, voters(1, 2, 3))
    node.core.step(RequestVote(2, 1, 1, 0, 0))
    node.core.recovery.disk_rolled_back()
    assert node.settle() == []


# At a start, the driver finds out whether the disk was rolled back


def test_candidates_are_answered_when_held_votes_are_released():
    node = Node(1, voters(1, 2, 3))
    node.report(HoldVotes(True))
    assert node.step(PreVote(2, 1, 1, 0, 0), RequestVote(3, 1, 1, 0, 0)) == []
    node.report(HoldVotes(False))
    assert set(node.settle()) == {PreVoteReply(1, 2, 1, False), RequestVoteReply(1, 3, 1, True)}


def test_a_member_that_holds_its_votes_does_not_campaign():
    node = Node(1, voters(1, 2, 3))
    node.report(HoldVotes(True))
    assert node.tick(5 * ELECTION_TICKS) == []
    node.report(HoldVotes(False))
    assert node.tick(2 * ELECTION_TICKS)


def test_a_leader_notices_that_a_member_has_less_than_it_acknowledged():
    """The copy was made after the last start, so only the leader can notice."""
    group = group_with_loss(2)
    victim = group[3]
    victim.recovering = False
    victim.restart()
    group[1].report(MessagesLost(3))
    victim.core.step(RecoveryGoal(1, 3, 1, 0, victim.core.last_index))
    assert not victim.core.is_recovering, "it has everything that it acknowledged"
    group.tick(3)
    assert any(isinstance(m, RecoveryGoal) and m.to == 3 and not m.run_id for m in group.heard)
    assert not victim.core.is_recovering and not group[1].core._leading().is_recovering(3)
    assert victim.disk.list == group[1].disk.list


def test_a_recovered_member_gives_no_second_vote_in_its_term():
    """It may have forgotten its vote, and then its leader too."""
    group = Group(3)
    group.campaign(1, without(3))
    group[3].core.recovery.disk_rolled_back()
    group.tick(3)
    group[3].restart()
    assert not group[3].core.is_recovering
    assert group[3].step(RequestVote(2, 3, 1, 0, 0)) == [RequestVoteReply(3, 2, 1, False)]


def test_a_deposed_leaders_goal_is_not_reached_by_its_successors_entries():
    """The member has forgotten term 2, in which it may have acknowledged much more."""
    node = recovering(1, 1, commit=2)
    run_id = node.core.run_id
    node.step(heartbeat(2, 1, 1), RecoveryGoal(2, 1, 1, run_id, 3))
    node.step(append(3, 1, 2, (2, 1), 2, commit=4))
    assert node.core.commit_index == 3 and node.core.is_recovering
    node.step(RecoveryGoal(3, 1, 2, run_id, 5), append(3, 1, 2, (3, 2), 2, 2, commit=5))
    assert not node.core.is_recovering


@pytest.mark.parametrize("snapshot_term", [1, 2, 3])
def test_a_deposed_leaders_goal_is_not_reached_by_another_members_snapshot(snapshot_term):
    """A later leader has committed the snapshot's last entry, which may be of any term (Figure 8)."""
    node = recovering(1, 1, commit=2)
    node.step(heartbeat(2, 1, 2), RecoveryGoal(2, 1, 2, node.core.run_id, 4))
    assert node.offer(SnapshotMeta(4, snapshot_term, voters(1, 2, 3)))
    node.settle()
    assert node.core.applied_index == 4 and node.core.is_recovering


def test_a_recovered_member_tells_its_run_until_it_reaches_a_new_leaders_goal() -> None:
    """Otherwise its acknowledgements could not be distinguished from those before the loss. The leader would
    ignore them until its window was full, and then send nothing more."""
    node = Node(1, voters(1, 2, 3), MemoryLog(terms_log(1, 1)), HardState(1, 0, 2), recovering=True)
    run_id = node.core.run_id
    node.step(heartbeat(2, 1, 1), RecoveryGoal(2, 1, 1, run_id, 3))
    node.step(append(2, 1, 1, (2, 1), 1))
    node.core.step(append(2, 1, 1, (3, 1), commit=3))
    assert node.take_ready().append.ends_recovery
    # Before that is durable, the leader of term 2 hears that it is recovering, and sets a goal of its own.
    assert the(HeartbeatReply, node.step(heartbeat(3, 1, 2))).recovering == run_id
    assert not node.core.is_recovering
    node.step(RecoveryGoal(3, 1, 2, run_id, 6))
    reply = the(AppendEntriesReply, node.step(append(3, 1, 2, (3, 1), 2, 2)))
    assert (reply.match_index, reply.recovering) == (5, run_id)
    node.step(append(3, 1, 2, (5, 2), 2))
    reply = the(AppendEntriesReply, node.step(append(3, 1, 2, (6, 2))))
    assert (reply.match_index, reply.recovering) == (6, 0)


def test_a_leaders_goal_is_forgotten_with_its_term() -> None:
    node = Node(1, voters(1, 2, 3), MemoryLog(terms_log(1, 1)), HardState(1, 0, 2))
    node.step(heartbeat(2, 1, 1), RecoveryGoal(2, 1, 1, 77, 9))
    assert the(AppendEntriesReply, node.step(append(2, 1, 1, (2, 1), 1))).recovering == 77
    assert the(AppendEntriesReply, node.step(append(3, 1, 2, (3, 1), 2))).recovering == 0
    node.step(RecoveryGoal(2, 1, 1, 77, 9))
    assert the(AppendEntriesReply, node.step(append(3, 1, 2, (4, 2), 2))).recovering == 0
