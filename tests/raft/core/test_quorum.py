"""Quorums, compared with their definition by brute force over sets of members."""

import itertools
from collections.abc import Iterator, Mapping

from hypothesis import given
from hypothesis import strategies as st

from raft.core.messages import RequestVoteReply
from raft.core.ready import Role
from raft.core.types import Membership, NodeId
from tests.raft.core.helpers.node import Node

IDS = st.frozensets(st.integers(1, 9), min_size=1, max_size=7)


@st.composite
def memberships(draw: st.DrawFn) -> Membership:
    voters = draw(IDS)
    outgoing = draw(st.one_of(st.just(frozenset[int]()), IDS))
    learners = draw(st.frozensets(st.integers(1, 9), max_size=3)) - voters - outgoing
    return Membership(voters=voters, voters_outgoing=outgoing, learners=learners)


def quorums(membership: Membership) -> Iterator[frozenset[NodeId]]:
    """Return every set of members that has a majority of each half."""
    members = sorted(membership.members)
    halves = [half for half in (membership.voters, membership.voters_outgoing) if half]
    for size in range(len(members) + 1):
        for chosen in itertools.combinations(members, size):
            if all(2 * len(half & set(chosen)) > len(half) for half in halves):
                yield frozenset(chosen)


def brute_index(membership: Membership, acked: Mapping[NodeId, int]) -> int:
    return max(min(acked.get(member, 0) for member in quorum) for quorum in quorums(membership))


def brute_role(membership: Membership, votes: Mapping[NodeId, bool]) -> Role:
    if any(all(votes.get(member) for member in quorum) for quorum in quorums(membership)):
        return Role.LEADER
    if any(all(votes.get(member, True) for member in quorum) for quorum in quorums(membership)):
        return Role.CANDIDATE
    return Role.FOLLOWER


@given(memberships(), st.dictionaries(st.integers(1, 12), st.integers(0, 20)))
def test_quorum_index_is_the_best_that_some_quorum_has(
    membership: Membership, acked: dict[NodeId, int]
) -> None:
    """Unsorted progress would commit entries without a quorum (known bug 8)."""
    assert membership.quorum_index(acked) == brute_index(membership, acked)


@given(memberships(), st.dictionaries(st.integers(1, 12), st.booleans()))
def test_an_election_ends_as_soon_as_its_outcome_is_certain(
    membership: Membership, answers: dict[NodeId, bool]
) -> None:
    own = min(membership.voters)
    node = Node(own, membership, options={"pre_vote": False})
    node.core.campaign()
    node.settle()
    votes = {own: True}
    for member, is_granted in answers.items():
        assert node.core.role is brute_role(membership, votes)
        if node.core.role is not Role.CANDIDATE:
            return
        if member != own:
            votes[member] = is_granted
            node.step(RequestVoteReply(sender=member, to=own, term=node.core.term, granted=is_granted))
    assert node.core.role is brute_role(membership, votes)


@given(memberships(), st.frozensets(st.integers(1, 12)))
def test_has_quorum(membership: Membership, members: frozenset[NodeId]) -> None:
    assert membership.has_quorum(members) is any(q <= members for q in quorums(membership))


def test_every_size_and_every_set_of_acknowledgements() -> None:
    """1 to 7 voters, each up to date or not: exactly the majorities decide (known bugs 7, 8)."""
    for size in range(1, 8):
        membership = Membership(voters=frozenset(range(1, size + 1)))
        for have in range(size + 1):
            for holders in itertools.combinations(range(1, size + 1), have):
                acked = dict.fromkeys(holders, 5)
                assert (membership.quorum_index(acked) == 5) is (2 * have > size)
                assert membership.has_quorum(holders) is (2 * have > size)


def test_any_two_quorums_overlap_also_across_a_joint_change() -> None:
    """Dissertation 4.3: each quorum of the joint configuration overlaps with each quorum of either half."""
    old, new = frozenset({1, 2, 3}), frozenset({3, 4, 5, 6})
    joint = Membership(voters=new, voters_outgoing=old)
    for first in quorums(joint):
        for half in (old, new):
            assert all(first & second for second in quorums(Membership(voters=half)))


def test_without_voters_nothing_is_decided() -> None:
    assert Membership().quorum_index({1: 5}) == 0
    assert not Membership().has_quorum({1, 2, 3})
