"""Snapshots for followers that need entries which the log no longer has (paper section 7).

The bytes of a snapshot travel outside the core, so here a snapshot is only its last position. After
it, the log, the commit index, the state and the configuration must fit together (known bugs 17, 20, 22 and
45).
"""

import pytest

from raft.core.errors import Compacted, InvariantViolation
from raft.core.messages import AppendEntries, AppendEntriesReply, HeartbeatReply, RequestVoteReply
from raft.core.progress import Flow
from raft.core.ready import MessagesLost, Role, SnapshotFinished, StateRestored
from raft.core.types import HardState, LogIndex, SnapshotMeta, Term
from tests.raft.core.helpers.node import ELECTION_TICKS, FixedTimeout, MemoryLog, Node, terms_log, voters
from tests.raft.core.helpers.one_node import append, heartbeat, leader, of_kind, the

MEMBERS = voters(1, 2, 3)


def snapshot(index: LogIndex, term: Term) -> SnapshotMeta:
    return SnapshotMeta(index, term, MEMBERS)


def follower(*terms: Term, term: Term = 0, commit: LogIndex = 0) -> Node:
    return Node(
        1,
        MEMBERS,
        disk=MemoryLog(terms_log(*terms)),
        hard_state=HardState(max(term, *terms, 0), 0, commit),
        options={"pre_vote": False, "check_quorum": False},
        random=FixedTimeout(),
    )


def compacted_leader(first_kept: LogIndex, length: int) -> Node:
    """Node 1 leads term 2. Its log has the entries [first_kept, length] of term 1, and then its empty
    entry."""
    entries = terms_log(*[1] * length)[first_kept - 1 :]
    node = Node(
        1,
        MEMBERS,
        disk=MemoryLog(entries, before=(first_kept - 1, 1)),
        hard_state=HardState(1, 0, length),
        options={"pre_vote": False, "check_quorum": False},
        random=FixedTimeout(),
    )
    node.core.campaign()
    node.settle()
    node.step(RequestVoteReply(2, 1, 2, granted=True))
    assert node.leads
    return node


def flow(node: Node, peer: int) -> Flow:
    assert node.core.leadership is not None
    return node.core.leadership.progress[peer].flow


def refusal(peer: int, reject_index: LogIndex, hint: LogIndex, term: Term = 2) -> AppendEntriesReply:
    return AppendEntriesReply(
        peer, 1, term, rejected=True, reject_index=reject_index, hint_index=hint, hint_term=1 if hint else 0
    )


def wants(node: Node) -> list[int]:
    """Take Readys until there is nothing to do; return the members that need a snapshot."""
    wanted: list[int] = []
    while node.raw.has_ready():
        wanted += node.take_ready().snapshots_wanted
    return wanted


# The leader


def test_a_follower_whose_next_entry_is_gone_is_sent_a_snapshot_once() -> None:
    node = compacted_leader(first_kept=11, length=20)
    node.core.step(refusal(2, 20, 3))
    assert wants(node) == [2]
    assert flow(node, 2) is Flow.SNAPSHOT
    # Proposals, heartbeats and late answers neither ask for it again nor send anything else.
    node.core.propose([b"x"])
    node.core.step(HeartbeatReply(2, 1, 2))
    node.core.step(refusal(2, 20, 3))
    node.report(MessagesLost(2))
    sent = []
    while node.raw.has_ready():
        ready = node.take_ready()
        sent += ready.messages
        assert not ready.snapshots_wanted
    assert [m for m in of_kind(AppendEntries, sent) if m.to == 2] == []


def test_a_follower_that_lacks_nothing_older_is_sent_entries() -> None:
    """It needs no more than the term of the last entry before the log, which is still known."""
    node = compacted_leader(first_kept=11, length=20)
    sent = node.step(refusal(2, 20, 10))
    assert [m.prev_index for m in of_kind(AppendEntries, sent) if m.to == 2] == [10]
    assert flow(node, 2) is Flow.PROBE


def test_after_a_snapshot_the_follower_is_probed_and_continues_from_its_index() -> None:
    node = compacted_leader(first_kept=11, length=20)
    node.core.step(refusal(2, 20, 3))
    assert wants(node) == [2]
    node.report(SnapshotFinished(2))
    # The leader does not know yet whether it succeeded, and probes for the follower's position.
    assert wants(node) == [2]
    sent = node.step(AppendEntriesReply(2, 1, 2, rejected=False, match_index=15))
    assert [m.prev_index for m in of_kind(AppendEntries, sent) if m.to == 2] == [15]
    assert flow(node, 2) is Flow.REPLICATE


def test_a_follower_is_probed_at_the_index_that_it_reported() -> None:
    """Its acknowledgement may be lost. The log has everything after that position, so no other snapshot is
    needed."""
    node = compacted_leader(first_kept=11, length=20)
    node.core.step(refusal(2, 20, 3))
    assert wants(node) == [2]
    node.report(SnapshotFinished(2, 15))
    ready = node.take_ready()
    assert [m.prev_index for m in of_kind(AppendEntries, list(ready.messages)) if m.to == 2] == [15]
    assert not ready.snapshots_wanted and not wants(node)
    assert flow(node, 2) is Flow.PROBE
    # If that was wrong, the follower's answer to the probe corrects it.
    node.core.step(refusal(2, 15, 3))
    assert wants(node) == [2]
    # The leader never probes after the end of its log.
    node.report(SnapshotFinished(2, 500))
    ready = node.take_ready()
    assert [m.prev_index for m in of_kind(AppendEntries, list(ready.messages)) if m.to == 2] == [21]


def test_an_answer_within_the_log_ends_the_wait_for_a_snapshot() -> None:
    """etcd PR 10308: the follower may have got a snapshot from another member."""
    node = compacted_leader(first_kept=11, length=20)
    node.core.step(refusal(2, 20, 3))
    wants(node)
    node.step(AppendEntriesReply(2, 1, 2, rejected=False, match_index=9))
    assert flow(node, 2) is Flow.SNAPSHOT
    node.step(AppendEntriesReply(2, 1, 2, rejected=False, match_index=10))
    assert flow(node, 2) is Flow.REPLICATE


def test_a_report_for_a_member_that_needs_no_snapshot_changes_nothing() -> None:
    node = leader()
    node.step(AppendEntriesReply(2, 1, node.core.term, rejected=False, match_index=node.core.last_index))
    node.report(SnapshotFinished(2))
    node.report(SnapshotFinished(9))
    assert flow(node, 2) is Flow.REPLICATE
    assert not node.raw.has_ready()
    Node(1, MEMBERS).report(SnapshotFinished(2))


# The follower


def test_a_snapshot_replaces_a_log_that_ends_before_it() -> None:
    node = follower(1, 1, 1, commit=2)
    node.step(heartbeat(2, 1, 3))
    assert node.core.offer_snapshot(snapshot(10, 2))
    ready = node.take_ready()
    assert ready.append is not None and ready.append.snapshot == snapshot(10, 2)
    assert ready.append.must_sync and not ready.apply
    # It is acknowledged only when it is durable.
    assert of_kind(AppendEntriesReply, ready.messages) == []
    assert the(AppendEntriesReply, list(node.sync())).match_index == 10
    core = node.core
    assert (core.commit_index, core.applied_index, core.last_index, core.log.first_index) == (10, 10, 10, 11)
    node.step(append(2, 1, 3, (10, 2), 3, commit=11))
    assert [entry.index for entry in node.applied] == [11]


def test_a_snapshot_replaces_a_conflicting_log_durable_or_not() -> None:
    """A deposed leader's entries are at and after the snapshot's index, durable or not (known bug 45)."""
    node = follower(1, 1, 2, 2, 2, commit=2)
    node.core.step(append(2, 1, 2, (5, 2), 2, 2))
    node.take_ready()
    assert node.core.offer_snapshot(snapshot(4, 3))
    assert (node.core.term, node.core.last_index) == (3, 4)
    with pytest.raises(Compacted):
        node.core.log.term(3)
    node.settle()
    assert node.core.log.term(4) == 3
    assert node.disk.list == []


def test_a_snapshot_that_is_not_newer_than_the_commit_is_thrown_away() -> None:
    """An older snapshot must not roll anything back (openraft #543, etcd PR #1763)."""
    node = follower(1, 1, 1, commit=3)
    node.settle()
    for index in (1, 2, 3):
        assert not node.core.offer_snapshot(snapshot(index, 1))
    assert not node.raw.has_ready() and node.core.last_index == 3


def test_a_snapshot_of_what_was_compacted_here_is_thrown_away() -> None:
    node = Node(1, MEMBERS, disk=MemoryLog([], before=(5, 1)), hard_state=HardState(1, 0, 5))
    for index in (2, 4, 5):
        assert not node.core.offer_snapshot(snapshot(index, 1))
    assert not node.raw.has_ready()


def test_a_log_that_holds_the_snapshots_end_is_kept_and_committed() -> None:
    node = follower(1, 1, 1, 1, commit=1)
    node.settle()
    assert not node.core.offer_snapshot(snapshot(3, 1))
    node.settle()
    assert (node.core.commit_index, node.core.last_index) == (3, 4)
    assert [entry.index for entry in node.applied] == [1, 2, 3]


def test_entries_may_follow_a_snapshot_that_is_not_installed_yet() -> None:
    node = follower(1)
    node.step(heartbeat(2, 1, 2))
    assert node.core.offer_snapshot(snapshot(10, 2))
    node.core.step(append(2, 1, 2, (10, 2), 2, 2, commit=12))
    ready = node.take_ready()
    assert ready.append is not None and len(ready.append.entries) == 2 and not ready.apply
    node.settle()
    assert [entry.index for entry in node.applied] == [11, 12]


def test_a_report_of_an_older_write_does_not_count_for_the_snapshot() -> None:
    """Entries 2 and 3 were on their way to the disk when the snapshot came (known bug 9)."""
    node = follower(1)
    node.core.step(append(2, 1, 1, (1, 1), 1, 1))
    node.take_ready()
    assert node.core.offer_snapshot(snapshot(10, 1))
    node.take_ready()
    node.sync()
    assert node.core.log.is_restoring and node.core.applied_index == 0
    node.settle()
    assert not node.core.log.is_restoring and node.core.applied_index == 10


def test_the_state_machine_finishes_its_entries_before_the_snapshot() -> None:
    node = follower(1, 1, 1, commit=3)
    node.take_ready()
    assert node.applies
    assert node.core.offer_snapshot(snapshot(10, 2))
    node.take_ready()
    node.settle()
    assert node.core.applied_index == 10 and not node.raw.has_ready()


def test_a_candidate_may_be_overtaken_by_a_snapshot() -> None:
    node = follower(1, 1, term=4)
    node.tick(ELECTION_TICKS)
    assert node.core.role is Role.CANDIDATE
    assert node.core.offer_snapshot(snapshot(9, 3))
    node.settle()
    assert node.core.last_index == 9 and node.core.log.last_position == (3, 9)


def test_a_leader_that_needs_a_snapshot_of_its_own_term_is_a_bug() -> None:
    node = leader()
    with pytest.raises(InvariantViolation, match="lacks its own"):
        node.core.offer_snapshot(snapshot(50, node.core.term))


def test_a_leader_that_lacks_a_committed_older_entry_steps_down() -> None:
    """Figure 8 of the paper, with five members. Only node 2 has an entry of term 2. Node 1 leads term 3 and
    has another entry at the same index. Node 2 leads term 4 and commits its own. Node 1 does not know that
    yet, has lost its state, and asks node 3 for a snapshot. This run is legal, but it once ended the
    process."""
    node = leader(size=5, log=(1,), term=2)
    node.settle()
    assert node.core.term == 3 and node.core.last_index == 2
    assert node.core.offer_snapshot(SnapshotMeta(2, 2, voters(1, 2, 3, 4, 5)))
    assert node.core.role is Role.FOLLOWER and node.core.term == 3
    assert node.core.log.last_position == (2, 2) and node.core.commit_index == 2


def test_only_the_requested_snapshot_counts_as_installed() -> None:
    node = follower(1)
    with pytest.raises(InvariantViolation):
        node.core.log.restored(10)
    assert node.core.offer_snapshot(snapshot(10, 2))
    with pytest.raises(InvariantViolation):
        node.core.log.restored(11)


def test_a_crash_before_the_write_leaves_the_old_log() -> None:
    node = follower(1, 1, 1, commit=2)
    node.settle()
    assert node.core.offer_snapshot(snapshot(10, 2))
    node.take_ready()
    node.crash()
    node.restart()
    assert (node.core.last_index, node.core.applied_index) == (3, 2)


# A member that has lost its state


def stateless(applied: LogIndex = 0, commit: LogIndex = 0) -> Node:
    """A follower with entries 11 to 20 of term 1, whose state machine is at `applied`."""
    node = Node(
        1,
        MEMBERS,
        disk=MemoryLog(terms_log(*[1] * 20)[10:], before=(10, 1)),
        hard_state=HardState(1, 0, commit),
        options={
            "pre_vote": False,
            "check_quorum": False,
            "apply_bytes_max": 1,
            "apply_inflight_bytes_max": 200,
        },
        random=FixedTimeout(),
        state_index=applied,
    )
    return node


def test_without_a_state_a_member_acknowledges_and_hands_out_its_log() -> None:
    node = stateless(commit=15)
    ready = node.take_ready()
    assert ready.apply
    assert ready.apply[0].index == 11
    assert node.core.applied_index == 0
    replies = node.step(append(2, 1, 2, (20, 1), 2, commit=20))
    assert the(AppendEntriesReply, replies).match_index == 21


def test_entries_in_a_restored_state_count_as_applied() -> None:
    """Entries that were handed out and are in the snapshot are never reported as applied. If they counted as
    in flight for ever, nothing more would be handed out."""
    node = stateless(commit=20)
    handed: list[LogIndex] = []
    while node.raw.has_ready():
        ready = node.take_ready()
        if ready.apply:
            handed += [entry.index for entry in ready.apply]
    assert handed and handed[-1] < 20, "the limit of entries in flight was not reached"
    assert not node.core.offer_snapshot(snapshot(18, 1)), "the log has it"
    node.report(StateRestored(18))
    assert node.core.applied_index == 18
    handed.clear()
    while node.raw.has_ready():
        ready = node.take_ready()
        assert ready.apply
        handed += [entry.index for entry in ready.apply]
    assert handed == [19, 20]
    node.raw.apply_done(20)


def test_a_restored_state_must_be_committed_and_not_older() -> None:
    node = stateless(commit=15)
    with pytest.raises(InvariantViolation, match="was restored"):
        node.report(StateRestored(16))
    node.report(StateRestored(12))
    with pytest.raises(InvariantViolation, match="was restored"):
        node.report(StateRestored(11))


def test_a_candidates_votes_do_not_count_in_the_configuration_of_a_snapshot() -> None:
    """Member 3 leads term 7, elected by 3, 4 and 5 of five members. It has changed the voters to {1, 2, 6}.
    Its snapshot reaches member 1, a candidate of the same term with the vote of 2: in the new configuration a
    majority."""
    node = Node(
        1,
        voters(1, 2, 3, 4, 5),
        disk=MemoryLog(terms_log(1)),
        hard_state=HardState(6, 0, 0),
        options={"pre_vote": False},
    )
    node.core.campaign()
    node.settle()
    node.step(RequestVoteReply(2, 1, 7, granted=True))
    assert node.core.role is Role.CANDIDATE
    assert node.offer(SnapshotMeta(20, 7, voters(1, 2, 6)))
    node.settle()
    node.step(RequestVoteReply(2, 1, 7, granted=True), RequestVoteReply(4, 1, 7, granted=False))
    assert node.core.role is Role.FOLLOWER
    assert (node.core.term, node.core.voted_for) == (7, 1)


def test_a_pre_candidate_that_gets_a_snapshot_asks_again() -> None:
    node = Node(1, voters(1, 2, 3), disk=MemoryLog(terms_log(1)), hard_state=HardState(1, 0, 0))
    node.core.campaign()
    node.settle()
    assert node.core.role is Role.PRE_CANDIDATE
    assert node.offer(SnapshotMeta(20, 1, voters(1)))
    node.settle()
    assert node.core.role is Role.FOLLOWER
    node.tick(2 * ELECTION_TICKS)
    assert node.leads
