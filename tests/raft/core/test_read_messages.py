"""Which messages a read takes (raft/core/reads.py)."""

import pytest

from raft.core.messages import AppendEntries, Heartbeat, HeartbeatReply, ReadIndex, ReadIndexReply
from raft.core.types import Membership
from tests.raft.core.helpers.node import voters
from tests.raft.core.helpers.one_node import heartbeat, leader, leader_in, member, of_kind, the

QUESTION = ReadIndex(2, 1, 1, position=1, run_id=7, confirms_leader=True)


def joint(new, old):
    return Membership(frozenset(new), voters_outgoing=frozenset(old))


def asked(messages):
    return [message.to for message in of_kind(Heartbeat, messages)]


def read(node):
    node.core.read_index()
    return node.settle()


@pytest.mark.parametrize("membership", [voters(1, 2), voters(1, 2, 3), joint({1, 2, 4}, {1, 2, 3})])
def test_a_follower_that_is_a_quorum_with_the_leader_needs_no_round(membership):
    assert leader_in(membership).step(QUESTION) == [ReadIndexReply(1, 2, 1, 1, 7, index=1)]


@pytest.mark.parametrize(
    "membership",
    [
        voters(1, 2, 3, 4),
        voters(1, 3, 4),
        Membership(frozenset({1, 3, 4}), learners=frozenset({2})),
        joint({1, 2, 3}, {1, 3, 4}),
        joint({2, 3, 4}, {1, 2, 3}),
    ],
)
def test_any_other_member_needs_one(membership):
    sent = leader_in(membership).step(QUESTION)
    assert asked(sent) and not of_kind(ReadIndexReply, sent)


def test_a_follower_of_an_older_release_needs_one():
    sent = leader_in(voters(1, 2, 3)).step(ReadIndex(2, 1, 1, position=1, run_id=7))
    assert asked(sent) == [2, 3] and not of_kind(ReadIndexReply, sent)


def test_a_new_leader_first_commits_an_entry():
    assert leader().step(QUESTION) == []


@pytest.mark.parametrize("is_recovering", [False, True])
def test_a_recovering_member_confirms_nobody(is_recovering):
    node = member(log=(1,))
    if is_recovering:
        node.core.recovery.disk_rolled_back()
    node.step(heartbeat(2, 1, 1))
    assert the(ReadIndex, read(node)).confirms_leader is not is_recovering


@pytest.mark.parametrize(("log", "committed"), [((1, 2, 2, 2), 3), ((1, 2), 2), ((1, 1, 1), 0)])
def test_the_answer_commits_what_is_surely_the_leaders(log, committed):
    node = member(log=log)
    node.step(heartbeat(2, 1, 2))
    question = the(ReadIndex, read(node))
    node.step(ReadIndexReply(2, 1, 2, question.position, question.run_id, index=3))
    assert node.core.commit_index == committed


def leader_with_a_quick_follower():
    node = leader_in(voters(1, 2, 3), asks_quorum_first=True)
    assert asked(read(node)) == [2, 3]
    node.step(HeartbeatReply(3, 1, 1, read_position=1), HeartbeatReply(2, 1, 1, read_position=1))
    return node


def test_a_round_goes_to_the_quickest_quorum_and_then_to_the_others():
    node = leader_with_a_quick_follower()
    node.fire_timers()
    assert asked(read(node)) == [3]
    assert asked(node.fire_timers()) == [2] and not node.timers
    node.step(HeartbeatReply(2, 1, 1, read_position=2))
    assert node.reads[-1].position == 2
    assert asked(read(node)) == [2]


def test_after_a_heartbeat_all_members_are_asked_again():
    node = leader_with_a_quick_follower()
    node.tick()
    assert asked(read(node)) == [2, 3]


def test_rounds_check_for_lost_appends_once_in_a_heartbeat_interval():
    node = leader_in(voters(1, 2, 3))
    node.core.propose([b"lost"])

    def checks(round_number):
        read(node)
        return len(of_kind(AppendEntries, node.step(HeartbeatReply(2, 1, 1, read_position=round_number))))

    assert [checks(1), checks(2), checks(3)] == [1, 0, 0]
    node.tick()
    assert [checks(4), checks(5)] == [1, 0]
