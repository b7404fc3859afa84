"""Elections with late grants, disks that hang, and members that lose their vote."""

import pytest

from raft.core.membership_codec import encode_membership
from raft.core.messages import (
    AppendEntriesReply,
    PreVote,
    PreVoteReply,
    RequestVoteReply,
)
from raft.core.ready import ConnectionRefused, LogWriteStalled, Role
from raft.core.types import (
    Entry,
    EntryKind,
    HardState,
    LogIndex,
    Membership,
    SnapshotMeta,
)
from tests.raft.core.helpers.node import ELECTION_TICKS, FixedTimeout, MemoryLog, Node, voters
from tests.raft.core.helpers.one_node import (
    append,
    asks_vote,
    candidate,
    heartbeat,
    leader,
    member,
    of_kind,
    the,
)


def test_a_late_grant_does_not_count_for_the_next_term() -> None:
    """Node 1 won the pre-vote for term 1, lost the election, and asks for pre-votes for term 2. Then a late
    grant for term 1 arrives."""
    node = candidate(pre_vote=1)
    node.step(PreVoteReply(2, 1, 1, granted=True))
    assert node.core.role is Role.CANDIDATE
    node.core.campaign()
    assert node.core.role is Role.PRE_CANDIDATE
    assert node.core.term == 1
    node.step(PreVoteReply(3, 1, 1, granted=True))
    assert node.core.role is Role.PRE_CANDIDATE
    node.step(PreVoteReply(3, 1, 2, granted=True))
    assert node.core.role is Role.CANDIDATE


def test_a_learner_votes_once_its_leader_has_fallen_silent() -> None:
    """A learner never campaigns (known bug 27). But when its election timeout has passed, it grants votes."""
    node = Node(
        1,
        Membership(voters=frozenset({2, 3}), learners=frozenset({1})),
        options={"check_quorum": 1},
        random=FixedTimeout(),
    )
    node.step(heartbeat(2, 1, 1))
    node.tick(ELECTION_TICKS + 1)
    assert node.core.role is Role.FOLLOWER
    reply = the(RequestVoteReply, node.step(asks_vote(3, 1, 2)))
    assert reply.granted


def demoted(commit_index: LogIndex) -> Node:
    """Node 2 led and demoted itself. Only node 2 has the entry that leaves {2, 5} for {5}. Node 5 is still in
    the joint configuration and needs the vote of node 2, which it does not get for its shorter log (seed 87
    of the simulator)."""
    outgoing = frozenset({2, 5})
    joint = Membership(
        frozenset({5}), voters_outgoing=outgoing, learners_next=frozenset({2}), auto_leave=True
    )
    left = Membership(frozenset({5}), learners=frozenset({2}))
    log = [
        Entry(1, 1, EntryKind.NOOP, b""),
        Entry(2, 1, EntryKind.MEMBERSHIP, encode_membership(joint)),
        Entry(3, 1, EntryKind.MEMBERSHIP, encode_membership(left)),
    ]
    return Node(2, Membership(outgoing), MemoryLog(log), HardState(1, 2, commit_index))


def test_a_demoted_voter_campaigns_until_its_demotion_is_committed() -> None:
    node = demoted(commit_index=2)
    questions = of_kind(PreVote, node.tick(2 * ELECTION_TICKS - 1))
    assert [question.to for question in questions] == [5]
    node.step(PreVoteReply(5, 2, 2, granted=True))
    assert node.core.role is Role.CANDIDATE, "its own vote is durable, but does not count"
    node.step(RequestVoteReply(5, 2, 2, granted=True))
    assert node.leads
    node.step(AppendEntriesReply(5, 2, 2, rejected=False, match_index=4))
    assert node.core.membership.committed.voters == {5}


def test_a_demoted_voter_does_not_campaign_once_its_demotion_is_committed() -> None:
    assert demoted(commit_index=3).tick(5 * ELECTION_TICKS) == []


def test_a_member_with_a_slow_disk_does_not_campaign_while_it_hears_the_leader() -> None:
    """Known bug 26 (braft #465): acknowledgements wait for the disk, but a leader's message puts the election
    off at once."""
    node = member(check_quorum=1)
    node.core.step(append(2, 1, 1, (0, 0), 1))
    node.take_ready()
    for _ in range(5 * ELECTION_TICKS):
        node.core.step(heartbeat(2, 1, 1))
        node.core.tick()
        node.take_ready()
    assert node.core.role is Role.FOLLOWER and node.core.leader == 2
    assert node.core.log.stable_index == 0 and node.writes


def test_a_voter_does_not_campaign_while_its_vote_is_being_written() -> None:
    """Known bug 26 (braft #465): the candidate cannot win before the vote is sent. It has a whole election
    timeout from the vote on, however near the voter's own election was."""
    node = member()
    node.tick(ELECTION_TICKS - 1)
    node.core.step(asks_vote(2, 1, 1))
    node.take_ready()
    for _ in range(ELECTION_TICKS - 1):
        node.core.tick()
        node.take_ready()
        assert node.core.role is Role.FOLLOWER and node.core.voted_for == 2
    assert the(RequestVoteReply, list(node.sync())).granted


def test_a_candidate_uses_a_configuration_that_it_has_not_applied() -> None:
    """Known bug 29: in other systems a configuration is in force when it is applied. A member that has not
    applied it yet would ask the wrong voters, and must not campaign. Here it is in force when it is
    appended."""
    five = voters(1, 2, 3, 4, 5)
    log = [
        Entry(1, 1, EntryKind.NOOP, b""),
        Entry(2, 1, EntryKind.MEMBERSHIP, encode_membership(five)),
    ]
    node = Node(1, voters(1, 2, 3), MemoryLog(log), HardState(1, 0, 2))
    node.core.campaign()
    ready = node.take_ready()
    assert node.core.applied_index == 0
    assert sorted(question.to for question in of_kind(PreVote, ready.messages)) == [2, 3, 4, 5]


def test_a_candidate_uses_the_configuration_of_a_snapshot_being_installed() -> None:
    """Known bug 29: the snapshot is not installed yet, but its configuration is already in force."""
    node = Node(1, voters(1, 2, 3))
    node.step(heartbeat(2, 1, 1))
    assert node.offer(SnapshotMeta(9, 1, voters(1, 4, 5)))
    node.core.campaign()
    ready = node.take_ready()
    assert node.core.log.is_restoring
    assert sorted(question.to for question in of_kind(PreVote, ready.messages)) == [4, 5]


def test_a_leader_with_a_hung_disk_notices_that_it_has_no_quorum() -> None:
    """Known bug 30 (etcd #13527): the quorum check must not wait for a write that hangs."""
    node = leader(check_quorum=1)
    node.core.propose([b"a"])
    node.take_ready()
    for _ in range(2 * ELECTION_TICKS):
        node.core.tick()
        node.take_ready()
    assert not node.leads
    assert node.writes, "the write still hangs"


def test_a_member_elected_with_a_hung_disk_hands_over() -> None:
    """Known bug 31: its vote was durable before another write hung. Its driver reported that before it led,
    and does not report it again."""
    node = candidate(check_quorum=1)
    node.report(LogWriteStalled(True))
    for peer in (2, 3):
        node.core.step(RequestVoteReply(peer, 1, 1, granted=True))
    assert node.leads
    node.take_ready()
    node.core.tick()
    assert node.core.transfer_target in (2, 3)
    for _ in range(ELECTION_TICKS):
        node.core.tick()
    assert not node.leads


@pytest.mark.parametrize(("pre_vote", "check_quorum"), [(0, 0), (0, 1), (1, 0), (1, 1)])
def test_an_unreachable_leader_is_doubted_only_if_that_is_safe(pre_vote: int, check_quorum: int) -> None:
    """Without pre-vote, finding out would cost a term. Without check-quorum, members do not refuse votes when
    they hear a leader, so a wrong guess would depose it."""
    node = member(pre_vote=pre_vote, check_quorum=check_quorum)
    node.core.step(heartbeat(2, 1, 1))
    node.report(ConnectionRefused(3))
    assert node.core.leader == 2
    node.report(ConnectionRefused(2))
    assert node.core.role is Role.FOLLOWER
    assert node.core.leader == (0 if pre_vote and check_quorum else 2)
