"""When a dead member makes way for a new one, case by case."""

from dataclasses import replace

import pytest

from raft import ConfigError, NodeConfig
from raft.core.acks.types import AckPolicy, AckRequirement, AckSettings, LabelRule
from raft.core.changes import apply_change, leave_joint
from raft.core.membership_codec import decode_membership, encode_membership
from raft.core.types import Membership, MembershipChange
from raft.runtime.membership import evictions, join_rules
from raft.runtime.membership.join_rules import Liveness, admission_with_target, promotes_itself, removal
from raft.runtime.membership.joining import NotYet
from raft.runtime.membership.members import encode_details, member_infos
from raft.transport.interface import JoinRequest

NAMES = {i: f"n{i}" for i in range(1, 10)}
THREE_ZONES = AckRequirement(rules=(LabelRule("zone", "", 3),))
SECOND_SITE = AckRequirement(rules=(LabelRule("zone", "b", 1),), counts_learners=True)


def zone(name: str):
    return (("zone", name),)


def cluster(zones: str, *, unstarted=(), required: AckRequirement | None = None) -> Membership:
    """Return a configuration with a voter for each letter, which is its zone."""
    ids = range(1, len(zones) + 1)
    return Membership(
        voters=frozenset(ids),
        details=tuple((i, encode_details([f"http://n{i}:1"], 0 if i in unstarted else i)) for i in ids),
        labels=tuple((i, zone(name)) for i, name in enumerate(zones, 1)),
        ack=AckSettings(AckPolicy(required or AckRequirement())),
        removed=(9,),
    )


def without(current: Membership, *dead: int, suspected=()) -> Liveness:
    return Liveness(current.members - {*dead, *suspected}, frozenset(suspected), dead)


def admit(current: Membership, name: str, host: str, *dead: int, suspected=(), labels=None, target=3):
    request = JoinRequest(7, name, (f"http://{host}:1",), 50 + len(current.members) + len(dead), labels)
    return admission_with_target(
        request, current, NAMES, dead, target, without(current, *dead, suspected=suspected)
    )


REMOVALS = {
    "all answer": (cluster("abcd"), 3, (), None),
    "nobody has come": (cluster("abc"), 3, (3,), None),
    "fewer than the target": (cluster("abcd"), 5, (3,), None),
    "another has come": (cluster("abcd"), 3, (3,), 3),
    "the longest silent goes first": (cluster("abcdef"), 5, (4, 2), 4),
    "it has not started yet": (cluster("abcde", unstarted={5}), 3, (5,), None),
    "the other has not started yet": (cluster("abcde", unstarted={4, 5}), 3, (3,), None),
    "its zone has another member": (cluster("abcc", required=THREE_ZONES), 3, (3,), 3),
    "the policy is unmet anyway": (cluster("abacc", required=THREE_ZONES), 3, (4, 5), 4),
    "the policy needs the longest silent": (cluster("abcab", required=THREE_ZONES), 3, (3, 4), 4),
    "the learner that the policy needs is dead": (
        replace(
            cluster("aaaab", required=SECOND_SITE), voters=frozenset({1, 2, 3, 4}), learners=frozenset({5})
        ),
        3,
        (5, 3),
        3,
    ),
}


@pytest.mark.parametrize(("current", "target", "dead", "removed"), REMOVALS.values(), ids=REMOVALS)
def test_which_voter_is_removed(current, target, dead, removed) -> None:
    expected = removed and MembershipChange(removes=frozenset({removed}), is_strict=True)
    assert removal(current, target, without(current, *dead)) == expected


@pytest.mark.parametrize(
    ("current", "dead", "suspected", "reason"),
    [
        (cluster("abcd"), (3, 4), (), "no majority"),
        (cluster("abcd"), (3,), (4,), "no majority"),
        (cluster("abca", required=THREE_ZONES), (3,), (), "ack policy"),
        (cluster("abcd", required=AckRequirement(replicas=3)), (3,), (), "ack policy"),
    ],
)
def test_why_a_dead_voter_stays(current, dead, suspected, reason) -> None:
    with pytest.raises(NotYet, match=reason):
        removal(current, 3, without(current, *dead, suspected=suspected))


def test_an_eviction_is_recorded_with_the_removal() -> None:
    before = cluster("abcd")
    joint = apply_change(before, evictions.with_markers(removal(before, 3, without(before, 3)), before), 1)
    after = leave_joint(decode_membership(encode_membership(joint)))
    assert after.removed == (9, 0xF85AEC44F2F85AEC, 3), "markers are stored"
    assert evictions.are_evicted([3], after.removed) and not evictions.are_evicted([9], after.removed)
    assert (evictions.former_members(joint), evictions.former_members(after)) == ((9,), (9, 3))


def test_a_retired_member_may_not_return() -> None:
    before = replace(cluster("abc"), removed=(evictions.marker(8, 8), 8, evictions.marker(9, 9), 9))
    after = apply_change(before, join_rules.retirement(9, "n9"), 1)
    assert [join_rules.may_return(i, NAMES[i], after.removed) for i in (8, 9)] == [True, False]


def test_a_suspected_voter_is_not_removed() -> None:
    current = cluster("abcd")
    assert removal(current, 3, without(current, suspected={3})) is None


@pytest.mark.parametrize(
    ("name", "host", "own", "labels"),
    [
        ("n3", "elsewhere", None, zone("c")),
        ("n3", "elsewhere", zone("d"), zone("d")),
        ("n3", "n3", zone("d"), zone("c")),
        ("other", "n3", None, ()),
        ("other", "n3", zone("d"), zone("d")),
        ("n9", "n3", None, ()),
    ],
)
def test_a_successor_replaces_a_dead_voter(name, host, own, labels) -> None:
    before = cluster("abc")
    after = leave_joint(apply_change(before, admit(before, name, host, 3, labels=own), 1))
    [new_id] = after.voters - {1, 2}
    assert new_id != 3 and member_infos(after)[new_id].labels == labels


@pytest.mark.parametrize(
    ("name", "host", "dead", "suspected", "reason"),
    [
        ("n3", "elsewhere", (), (), "same name, and cannot be replaced until it is dead"),
        ("n3", "elsewhere", (2,), (3,), "same name, and cannot be replaced until it is dead"),
        ("other", "n3", (), (3,), "same peer URL"),
        ("n2", "n3", (2, 3), (), "belong to different members"),
        ("other", "elsewhere", (), (3,), "member 3 is unresponsive"),
        ("n9", "elsewhere", (), (), "can rejoin when a voter is needed"),
    ],
)
def test_why_a_newcomer_waits(name, host, dead, suspected, reason) -> None:
    with pytest.raises(NotYet, match=reason):
        admit(cluster("abc"), name, host, *dead, suspected=suspected)


@pytest.mark.parametrize(
    ("name", "dead", "suspected", "target"),
    [
        ("other", (), (), 3),
        ("other", (3,), (2,), 3),
        ("other", (), (3,), 5),
        ("n9", (3,), (), 3),
        ("n9", (), (), 5),
    ],
)
def test_a_newcomer_is_a_learner_before_anybody_goes(name, dead, suspected, target) -> None:
    change = admit(cluster("abc"), name, "elsewhere", *dead, suspected=suspected, target=target)
    assert change.learners and not (change.voters or change.removes or change.labels)


def test_a_dead_newcomer_makes_way_for_the_next() -> None:
    before = apply_change(cluster("abc"), admit(cluster("abc"), "first", "first"), 1)
    assert not admit(before, "second", "second").removes
    for host in ("second", "first"):
        after = apply_change(before, admit(before, "second", host, *before.learners), 1)
        [new_id] = after.learners - before.learners
        assert promotes_itself(member_infos(after)[new_id], "second")


def test_a_dead_learner_that_an_operator_added_stays() -> None:
    current = replace(cluster("abcde"), voters=frozenset({1, 2, 3, 4}), learners=frozenset({5}))
    assert not admit(current, "other", "elsewhere", 5).removes
    assert removal(current, 3, without(current, 5)) is None


@pytest.mark.parametrize(
    "settings", [{"target_voters": 2}, {"target_voters": -3}, {"dead_voter_timeout_s": 0}]
)
def test_invalid_settings(settings) -> None:
    with pytest.raises(ConfigError, match=next(iter(settings))):
        NodeConfig(data_dir="d", **settings)
