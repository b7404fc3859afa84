"""The ack policy against its definition, by brute force over sets of members (ADR 0015, fault matrix A10)."""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.core.acks.policy import (
    AckView,
    combine_requirements,
    indexes,
    judge,
    policy_index,
    unmet_rules,
)
from raft.core.acks.types import AckRequirement, AckStage, LabelRule
from raft.core.changes import unsatisfiable_reasons
from raft.core.messages import MemberAcks
from raft.core.types import Membership, NodeId
from tests.raft.core.helpers.ack_strategies import labelled_memberships, requirements, views
from tests.raft.core.helpers.group import ids


def counts(requirement: AckRequirement, membership: Membership, member: NodeId) -> bool:
    """By definition: the voters that stay count. Present and future learners count if the requirement says
    so."""
    if member in membership.voters:
        return True
    return requirement.counts_learners and member in membership.learners | membership.learners_next


def is_met_by(requirement: AckRequirement, view: AckView, having: frozenset[NodeId]) -> bool:
    """Whether it is enough if exactly the members `having`, who all count, have an entry."""
    labels = {member: dict(pairs) for member, pairs in view.membership.labels}

    def values(name: str) -> list[str]:
        return [labels.get(member, {}).get(name, "") for member in having]

    return len(having - {view.leader}) >= requirement.replicas and all(
        values(rule.label).count(rule.value) >= rule.count
        if rule.value
        else len(set(values(rule.label)) - {""}) >= rule.count
        for rule in requirement.rules
    )


def subsets(members: frozenset[NodeId]) -> Iterator[frozenset[NodeId]]:
    for size in range(len(members) + 1):
        yield from map(frozenset, itertools.combinations(sorted(members), size))


def brute_index(requirement: AckRequirement, view: AckView) -> int:
    """For every sufficient set of members, take what all of them have; return the highest."""

    def has(member: NodeId) -> int:
        said = view.members[member]
        return min(said[1:3]) if requirement.stage is AckStage.APPLIED else said.persisted_index

    who = frozenset(m for m in view.members if counts(requirement, view.membership, m))
    if requirement.is_empty:
        return max(map(has, who), default=0)
    fits = [some for some in subsets(who) if is_met_by(requirement, view, some)]
    best = max((min(map(has, some)) for some in fits), default=0)
    if requirement.replicas and counts(requirement, view.membership, view.leader):
        # Replicas count in addition to the leader's own disk.
        best = min(best, view.members[view.leader].persisted_index if view.leader in view.members else 0)
    return best


@pytest.mark.slow
@given(requirements(), views())
def test_the_index_is_the_best_that_some_set_of_members_has(
    requirement: AckRequirement, view: AckView
) -> None:
    index = policy_index(requirement, view)
    assert index == brute_index(requirement, view)
    assert index <= max(indexes(requirement.stage, view).values(), default=0)


@given(requirements(), views(), st.integers(1, 9))
def test_an_entry_is_judged_by_the_same_rule(requirement: AckRequirement, view: AckView, index: int) -> None:
    verdict = judge(requirement, view, index)
    assert verdict.is_met is (requirement.is_empty or index <= brute_index(requirement, view))
    has = indexes(requirement.stage, view)
    assert verdict.acked == sum(
        counts(requirement, view.membership, m) and m != view.leader and has[m] >= index for m in has
    )
    if not verdict.is_met and view.members:
        # As if all members that are heard had the entry now.
        willing = {
            m: MemberAcks(m, index, index, True) if said.is_heard else said
            for m, said in view.members.items()
        }
        hopeful = view._replace(members=willing)
        assert verdict.is_possible is (brute_index(requirement, hopeful) >= index)
    else:
        assert verdict.is_possible


@pytest.mark.slow
@given(requirements(), views(), st.data())
def test_more_acknowledgements_never_lower_the_index(
    requirement: AckRequirement, view: AckView, data: st.DataObject
) -> None:
    more = {
        m: said._replace(
            persisted_index=said.persisted_index + data.draw(st.integers(0, 2)),
            applied_index=said.applied_index + data.draw(st.integers(0, 2)),
        )
        for m, said in view.members.items()
    }
    assert policy_index(requirement, view._replace(members=more)) >= policy_index(requirement, view)


@given(requirements(), requirements(), views())
def test_a_strengthened_requirement_is_met_only_if_both_are(
    base: AckRequirement, by: AckRequirement, view: AckView
) -> None:
    both = combine_requirements(base, by)
    index = policy_index(both, view)
    for one in (base, by):
        if not one.is_empty:
            assert index <= policy_index(one, view)
    assert combine_requirements(base, base) == base
    assert combine_requirements(both, by) == both


@given(requirements(), labelled_memberships())
def test_an_impossible_requirement_is_unmet_even_if_everyone_has_everything(
    requirement: AckRequirement, membership: Membership
) -> None:
    everything = {m: MemberAcks(m, 5, 5, True) for m in membership.members}
    by_leader = [
        policy_index(requirement, AckView(1, leader, membership, everything)) < 5
        for leader in membership.voters
    ]
    assert bool(unsatisfiable_reasons(requirement, membership)) is (
        any(by_leader) and not requirement.is_empty
    )


THREE = Membership(ids(1, 2, 3), learners=ids(4), labels=((2, (("zone", "dr"),)), (3, (("zone", "a"),))))


def seen(**indexes_by_member: int) -> AckView:
    """m1=5: member 1, the leader, has entry 5. All members are heard."""
    members = {int(name[1:]): index for name, index in indexes_by_member.items()}
    return AckView(3, 1, THREE, {m: MemberAcks(m, index, index, True) for m, index in members.items()})


@pytest.mark.parametrize(
    ("requirement", "view", "index"),
    [
        (AckRequirement(1), seen(m1=9, m2=4, m3=6), 6),
        (AckRequirement(2), seen(m1=9, m2=4, m3=6), 4),
        # The leader is not one of the N replicas. A learner is one only if the requirement says so.
        (AckRequirement(2), seen(m1=9, m3=6, m4=8), 0),
        (AckRequirement(2, counts_learners=True), seen(m1=9, m3=6, m4=8), 6),
        (AckRequirement(3), seen(m1=9, m2=9, m3=9), 0),
        # Replicas count in addition to the leader, even if its disk is slow.
        (AckRequirement(2), seen(m1=3, m2=9, m3=9), 3),
        (AckRequirement(rules=(LabelRule("zone", "", 2),)), seen(m1=3, m2=9, m3=9), 9),
        (AckRequirement(rules=(LabelRule("zone", "dr", 1),)), seen(m1=9, m2=4, m3=6), 4),
        (AckRequirement(rules=(LabelRule("zone", "", 2),)), seen(m1=9, m2=4, m3=6), 4),
        (AckRequirement(rules=(LabelRule("zone", "", 1),)), seen(m1=9, m2=4, m3=6), 6),
        (AckRequirement(1, (LabelRule("zone", "dr", 1),)), seen(m1=9, m2=4, m3=6), 4),
        # Fault matrix A10: whatever a stranger says does not count.
        (AckRequirement(1), seen(m1=9, m7=9, m8=9), 0),
        (AckRequirement(), seen(m1=9, m2=4), 9),
    ],
)
def test_examples_of_requirements(requirement: AckRequirement, view: AckView, index: int) -> None:
    assert policy_index(requirement, view) == index


@given(requirements(), views(), st.integers(1, 9))
def test_unmet_rules_are_those_that_would_not_be_met_alone(
    requirement: AckRequirement, view: AckView, index: int
) -> None:
    alone = [replace(requirement, replicas=0, rules=(rule,)) for rule in requirement.rules]
    unmet = [one.rules[0] for one in alone if policy_index(one, view) < index]
    assert list(unmet_rules(requirement, view, index)) == unmet


def test_departing_members_do_not_count() -> None:
    joint = Membership(ids(1, 2), voters_outgoing=ids(1, 2, 3, 4), learners_next=ids(4))
    view = AckView(1, 1, joint, {m: MemberAcks(m, 9, 9, True) for m in (1, 3, 4)})
    assert policy_index(AckRequirement(1), view) == 0
    assert policy_index(AckRequirement(1, counts_learners=True), view) == 9


def test_applied_entries_count_only_if_they_are_durable() -> None:
    has = {1: (9, 9), 2: (3, 8), 3: (8, 2)}
    view = AckView(1, 1, THREE, {m: MemberAcks(m, *indexes, True) for m, indexes in has.items()})
    assert policy_index(AckRequirement(1, stage=AckStage.APPLIED), view) == 3


def test_nothing_is_impossible_while_nothing_is_known() -> None:
    verdict = judge(AckRequirement(1), AckView(0, 0, THREE, {}), 1)
    assert (verdict.is_met, verdict.acked, verdict.is_possible) == (False, 0, True)


@pytest.mark.parametrize(
    ("requirement", "text"),
    [
        (AckRequirement(3), "it needs 3 replicas besides the leader, but has only 2"),
        (AckRequirement(4, counts_learners=True), "it needs 4 replicas besides the leader, but has only 3"),
        (AckRequirement(rules=(LabelRule("zone", "x", 1),)), "zone=x:1"),
        (AckRequirement(rules=(LabelRule("zone", "", 3),)), "zone:3"),
    ],
)
def test_impossible_requirements_are_explained(requirement: AckRequirement, text: str) -> None:
    assert any(text in fault for fault in unsatisfiable_reasons(requirement, THREE))


@pytest.mark.parametrize(
    "make",
    [
        lambda: AckRequirement(256),
        lambda: AckRequirement(rules=(LabelRule("zone", "a", 1),) * 2),
        lambda: AckRequirement(rules=(LabelRule("", "a", 1),)),
        lambda: AckRequirement(rules=(LabelRule("zone", "a", 0),)),
        lambda: AckRequirement(rules=tuple(LabelRule("zone", str(i), 1) for i in range(17))),
    ],
)
def test_invalid_requirements_are_refused(make: Callable[[], AckRequirement]) -> None:
    with pytest.raises(ValueError):
        make()
