"""The driver may tell a leader how far it commits."""

from raft.core.types import MembershipChange
from tests.raft.core.helpers.group import Group


def held_back(group: Group, count: int) -> int:
    """Let node 1 lead with a limit, and replicate `count` commands beyond that. Return the limit."""
    core = group.elect(1).core
    limit = core.commit_index
    core.limit_commits(limit)
    core.propose([b"x"] * count)
    group.run()
    return limit


def test_nobody_commits_beyond_the_limit_until_it_rises() -> None:
    group = Group(3)
    limit = held_back(group, 3)
    assert {node.core.stable_index for node in group.nodes.values()} == {limit + 3}
    for new_limit, committed in (limit, limit), (limit + 1, limit + 1), (0, limit + 1), (None, limit + 3):
        group[1].core.limit_commits(new_limit)
        group.tick()
        assert {node.core.applied_index for node in group.nodes.values()} == {committed}


def test_a_limit_commits_nothing_that_a_majority_lacks() -> None:
    group = Group(3)
    group.elect(1)
    group.cut(2, 3)
    core = group[1].core
    index = core.propose([b"x"]).first_index
    group.run()
    core.limit_commits(index)
    assert (core.stable_index, core.commit_index) == (index, index - 1)


def test_the_next_leader_commits_what_was_held_back() -> None:
    group = Group(3)
    limit = held_back(group, 2)
    group.cut(1)
    assert group.elect(2).core.commit_index > limit + 2


def test_a_change_of_voters_continues_when_the_limit_rises() -> None:
    group = Group(3)
    held_back(group, 1)
    core = group[1].core
    joint_index = group.change(1, MembershipChange(removes=frozenset({3})))
    assert core.membership.effective.is_joint
    core.limit_commits(joint_index)
    assert not core.membership.effective.is_joint
