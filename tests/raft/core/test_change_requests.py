"""Members ask the leader for a change of the membership. Requests and answers may be lost, doubled or
late."""

import pytest

from raft.core.errors import ChangeRefusal, ChangeRefused, NotLeader
from raft.core.messages import ChangeReply, ChangeRequest, Message
from raft.core.ready import ChangeAnswer, Role
from raft.core.types import MembershipChange
from tests.raft.core.helpers.group import Group, adds, adds_learners, configurations, effective, ids, removes
from tests.raft.core.helpers.node import ELECTION_TICKS, Node, voters
from tests.raft.core.helpers.one_node import accept, heartbeat, leader, leader_in, member, of_kind, the


def request(
    change: MembershipChange, sender: int = 2, term: int = 1, request_id: int = 1, run: int = 77
) -> ChangeRequest:
    return ChangeRequest(sender, 1, term, request_id, run, change)


def leading() -> Node:
    node = leader_in(voters(1, 2, 3))
    accept(node, 3, 1)
    return node


def test_the_leader_appends_a_followers_request_and_answers() -> None:
    group = Group(3, 1)
    leader = group.elect(1)
    term, index, request_id = group[2].raw.propose_change(adds_learners(4))
    assert (term, index, request_id) == (leader.core.term, 0, 1)
    group.run()
    assert group[2].changes == [ChangeAnswer(1, term, 2, None, 0)]
    assert effective(group[2]).learners == ids(4)


def test_a_learner_may_ask_too() -> None:
    group = Group(3, 2)
    group.elect(1)
    group.change(1, adds_learners(4))
    group[4].raw.propose_change(adds(4))
    group.run()
    assert group[4].changes[0].refusal is None
    assert effective(group[4]) == voters(1, 2, 3, 4)


def test_without_a_leader_there_is_nobody_to_ask() -> None:
    node = member(size=3)
    with pytest.raises(NotLeader):
        node.raw.propose_change(adds_learners(4))
    assert node.settle() == []


@pytest.mark.parametrize(
    ("change", "refusal", "who"),
    [
        (removes(9), ChangeRefusal.UNKNOWN_MEMBER, 9),
        (adds(3), ChangeRefusal.ALREADY_MEMBER, 3),
        (removes(1, 2, 3), ChangeRefusal.NO_VOTERS, 0),
        (MembershipChange(leaves=True), ChangeRefusal.NOT_JOINT, 0),
        (MembershipChange(voters=ids(2**64)), ChangeRefusal.MALFORMED, 0),
        (MembershipChange(voters=ids(-4), is_strict=False), ChangeRefusal.MALFORMED, 0),
    ],
)
def test_a_refusal_names_the_reason_and_the_member(
    change: MembershipChange, refusal: ChangeRefusal, who: int
) -> None:
    node = leading()
    reply = the(ChangeReply, node.step(request(change)))
    assert (reply.refusal, reply.refused_id, reply.index) == (refusal, who, 0)
    assert (reply.to, reply.request_id, reply.run_id) == (2, 1, 77)
    assert node.core.last_index == 1


def test_a_repeated_request_is_neither_appended_nor_answered() -> None:
    """Not even after the first change has ended, when the copy would be possible again."""
    node = leading()
    first = request(adds_learners(4))
    assert the(ChangeReply, node.step(first)).index == 2
    assert of_kind(ChangeReply, node.step(first, first)) == []
    accept(node, 2, 2)
    node.step(request(removes(4), request_id=2))
    accept(node, 2, 3)
    assert effective(node).removed == (4,)
    assert of_kind(ChangeReply, node.step(first)) == []
    assert node.core.last_index == 3


def test_request_ids_are_shared_with_proposals() -> None:
    """With one series of numbers, no change is taken for a copy of a proposal."""
    group = Group(3, 1)
    group.elect(1)
    assert group[2].core.propose([b"x"]).request_id == 1
    assert group[2].raw.propose_change(adds_learners(4)).request_id == 2
    assert group[2].core.propose([b"y"]).request_id == 3
    group.run()
    assert [entry.data for entry in group[2].disk.list if entry.kind == 0] == [b"x", b"y"]
    assert effective(group[1]).learners == ids(4)


def test_a_request_of_another_term_is_ignored() -> None:
    node = leading()
    node.core.become_follower(5, 0)
    node.settle()
    assert node.step(request(adds_learners(4))) == []
    node = leading()
    assert of_kind(ChangeReply, node.step(request(adds_learners(4), term=3))) == []
    assert (node.core.role, node.core.term) == (Role.FOLLOWER, 3)
    assert configurations(node) == []


def test_only_the_leader_answers() -> None:
    """It could not know whether the change is in some log."""
    node = member(size=3)
    node.step(heartbeat(3, 1, 1))
    assert node.step(request(adds_learners(4))) == []


def test_a_leader_that_is_too_new_or_too_busy_says_so() -> None:
    node = leader(size=3)
    assert the(ChangeReply, node.step(request(adds_learners(4)))).refusal is ChangeRefusal.NOT_READY
    accept(node, 2, 1)
    assert the(ChangeReply, node.step(request(adds_learners(4), request_id=2))).index == 2
    reply = the(ChangeReply, node.step(request(adds_learners(5), request_id=3)))
    assert reply.refusal is ChangeRefusal.PENDING
    node = leading()
    node.raw.transfer_leadership(2)
    reply = the(ChangeReply, node.step(request(adds_learners(5))))
    assert reply.refusal is ChangeRefusal.TRANSFERRING


def test_a_strangers_request_is_treated_like_any_other() -> None:
    """It may be a member that the leader does not know yet. The handshake decides who may connect."""
    node = leading()
    reply = the(ChangeReply, node.step(request(removes(1, 2, 3), sender=9)))
    assert (reply.to, reply.refusal) == (9, ChangeRefusal.NO_VOTERS)


def answers(node: Node, *replies: Message) -> list[ChangeAnswer]:
    node.step(*replies)
    return node.changes


def test_an_answer_is_valid_in_any_term_but_only_for_the_run_that_asked() -> None:
    node = member(size=3)
    node.step(heartbeat(2, 1, 4))
    run = node.core.run_id
    request_id = node.raw.propose_change(adds_learners(4)).request_id
    node.settle()
    assert answers(node, ChangeReply(2, 1, 4, request_id, run + 1, 9)) == []
    node.step(heartbeat(3, 1, 6))
    refused = ChangeReply(2, 1, 4, request_id, run, 0, ChangeRefusal.PENDING, 0)
    assert answers(node, refused) == [ChangeAnswer(request_id, 4, 0, ChangeRefusal.PENDING, 0)]
    assert (node.core.term, node.core.leader) == (6, 3)
    # The driver recognizes a copy by its request id.
    assert len(answers(node, refused)) == 2
    # An answer of a later term is no reason to enter that term: an append will do that.
    node.step(ChangeReply(2, 1, 9, request_id, run, 5))
    assert node.core.term == 6


def test_an_answer_to_an_earlier_run_is_ignored() -> None:
    group = Group(3, 1)
    group.elect(1)
    group[2].raw.propose_change(adds_learners(4))
    late: list[Message] = []

    def keep(message: Message) -> bool:
        if isinstance(message, ChangeReply):
            late.append(message)
        return message not in late

    group.run(keep)
    group[2].crash()
    group[2].restart()
    group.tick(2)
    assert group[2].raw.propose_change(removes(4)).request_id == 1, "request_ids start again"
    group[2].core.step(*late)
    group.run()
    assert [answer.index for answer in group[2].changes] == [3]


def test_an_entry_of_a_later_term_proves_that_a_request_is_lost() -> None:
    """The rule for proposals also holds for changes: no request of the old term can enter the log any
    more."""
    group = Group(3, 1)
    group.elect(1)
    term = group[2].raw.propose_change(adds_learners(4)).term
    group.collect()
    (lost,) = [m for m in group.network if isinstance(m, ChangeRequest)]
    group.network.clear()
    group.elect(3)
    assert group[2].applied[-1].term > term
    group[1].core.step(lost)
    group[3].core.step(lost)
    group.run()
    assert group[2].changes == []
    assert all(configurations(node) == [] for node in group.nodes.values())


def test_a_learner_with_a_slow_first_round_can_be_promoted_without_writes() -> None:
    """It has the whole log, but without writes no further round would ever begin."""
    group = Group(1, 1)
    leader = group.elect(1)
    group.cut(2)
    leader.raw.propose_change(adds_learners(2))
    group.tick(ELECTION_TICKS + 1)
    group.heal()
    group.tick(3)
    assert group[2].core.last_index == leader.core.last_index
    group.change(1, adds(2))
    assert leader.core.membership.committed == voters(1, 2)


def test_a_voter_that_was_never_heard_does_not_count_as_heard() -> None:
    """For a while it counts as active, so that the leader is not deposed because of a member that is just
    starting. But a further change must not rely on it."""
    group = Group(3, 2)
    leader = group.elect(1)
    group.cut(3, 4, 5)
    group.tick(3 * ELECTION_TICKS)
    group.change(1, MembershipChange(voters=ids(4), removes=ids(3), is_strict=False))
    assert leader.core.membership.committed.voters == ids(1, 2, 4)
    # Of the four voters, only 1 and 2 are running.
    with pytest.raises(ChangeRefused) as refused:
        leader.raw.propose_change(adds(5))
    assert refused.value.refusal is ChangeRefusal.QUORUM_AT_RISK


def test_a_young_leader_asks_to_retry_instead_of_reporting_a_risk() -> None:
    """Right after each election, changes were refused as a risk to the quorum although all members were
    running."""
    group = Group(3)
    leader = group.elect(1)
    group.cut(2, 3)
    for progress in leader.core._leading().progress.values():
        progress.is_active = progress.was_active = False
    for ticks, refusal in ((ELECTION_TICKS - 1, ChangeRefusal.NOT_READY), (1, ChangeRefusal.QUORUM_AT_RISK)):
        for _ in range(ticks):
            leader.core._leading().tick()
        with pytest.raises(ChangeRefused) as refused:
            leader.raw.propose_change(adds(4))
        assert refused.value.refusal is refusal
