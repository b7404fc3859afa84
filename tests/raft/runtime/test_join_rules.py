"""The rules for empty members, case by case."""

from contextlib import nullcontext
from dataclasses import replace

import pytest

from raft import ClusterDescription, SecondCluster, members_at
from raft.core.changes import apply_change
from raft.core.types import MembershipChange
from raft.runtime.membership.join_rules import (
    EmptyMember,
    Step,
    admission,
    check_token,
    decide,
    founder_id,
    id_with_name,
    is_obsolete,
    promotes_itself,
    token_digest,
    usable_incarnation,
)
from raft.runtime.membership.joining import NotYet, Place
from raft.runtime.membership.members import encode_details, initial_membership, member_infos
from raft.storage.record import Identity
from raft.transport.codec import Handshake
from raft.transport.handshake import Admission
from raft.transport.interface import ClusterUnreachable, DescribedMember, JoinRequest, MemberEmpty, Peer
from raft.transport.options import LocalMember

LISTED = members_at("n1:1", "n2:1", "n3:1")
NAMES = {i: f"n{i}" for i in LISTED}
THREE = initial_membership(LISTED)
AUTO = EmptyMember(
    name="n1",
    peer_urls=("http://n1:1",),
    listed=LISTED,
    cluster_id=7,
    node_id=1,
    may_found=True,
    auto_join=True,
)
NEW = replace(AUTO, auto_join=False)
EXISTING = replace(NEW, may_found=False)
DOWN = ClusterUnreachable("down")
EMPTY_2, EMPTY_3 = MemberEmpty("", 7, 2), MemberEmpty("", 7, 3)


def cluster(first_id: int = 1, incarnation: int = 0, **changes) -> ClusterDescription:
    """Describe a cluster that has this member at n1, or none for the id 0."""
    initial = tuple(DescribedMember(i, member.peer_urls, False, 0) for i, member in LISTED.items())
    first = [replace(initial[0], node_id=first_id, incarnation=incarnation)] if first_id else []
    members = (*first, *(replace(each, incarnation=5) for each in initial[1:]))
    return replace(ClusterDescription(7, members, initial, () if first_id == 1 else (1,), b""), **changes)


def from_peers(answers):
    return {f"n{number}:1": answer for number, answer in enumerate(answers, 2)}


DECISIONS = {
    "all are empty": (AUTO, [EMPTY_2, EMPTY_3], Step.FOUND),
    "one is down": (AUTO, [EMPTY_2, DOWN], Step.WAIT),
    "one was quicker": (AUTO, [cluster(is_founding=True), EMPTY_3], Step.FOUND),
    "lost while founding": (AUTO, [cluster(1, 5, is_founding=True), EMPTY_3], Step.WAIT),
    "another list": (AUTO, [MemberEmpty("", 8, 2), EMPTY_3], Step.WAIT),
    "one answers for two": (AUTO, [EMPTY_2, EMPTY_2], Step.WAIT),
    "an unlisted member is down": (AUTO, [EMPTY_2, EMPTY_3, DOWN], Step.WAIT),
    "an unlisted member has data": (AUTO, [EMPTY_2, EMPTY_3, cluster(1, 5)], Step.ASK_LEADER),
    "no founder": (replace(AUTO, may_found=False), [EMPTY_2, EMPTY_3], Step.WAIT),
    "the survivor never met it": (AUTO, [cluster(), EMPTY_3], Step.ASK_LEADER),
    "two clusters": (AUTO, [cluster(), cluster(cluster_id=8)], Step.WAIT),
    "two clusters with one id": (AUTO, [cluster(1, 5), cluster(1, 6)], Step.WAIT),
    "a restored cluster": (AUTO, [cluster(0, cluster_id=8), EMPTY_3], Step.ASK_LEADER),
    "stale DNS": (AUTO, [EMPTY_2, EMPTY_3, cluster(0, cluster_id=8)], Step.WAIT),
    "added": (AUTO, [cluster(9), cluster(9)], 9),
    "added, says one": (AUTO, [cluster(9), DOWN], Step.WAIT),
    "added and started": (AUTO, [cluster(9), cluster(9, 5)], Step.ASK_LEADER),
    "first to start": (NEW, [DOWN, DOWN], Step.FOUND),
    "late founder": (EXISTING, [cluster(), DOWN], 1),
    "late founder of a restored cluster": (EXISTING, [cluster(application=b"x")], Step.REFUSE_NOT_ADDED),
    "lost": (NEW, [cluster(), cluster(1, 5)], Step.REFUSE_USED_ID),
    "replaced, and one peer lags": (NEW, [cluster(1, 5), cluster(9)], Step.WAIT),
    "replaced": (NEW, [cluster(9), cluster(9)], 9),
    "an operator vouches for the place": (EXISTING, [cluster(9), DOWN], 9),
    "lost in a restored cluster": (NEW, [cluster(1, 5, cluster_id=8, application=b"x")], Step.REFUSE_USED_ID),
    "added to a cluster with another list": (NEW, [cluster(9, cluster_id=8)] * 2, 9),
    "lost again": (NEW, [cluster(9, 5)], Step.REFUSE_USED_ID),
    "removed": (NEW, [cluster(0)], Step.REFUSE_NOT_ADDED),
    "an earlier cluster still runs": (NEW, [cluster(9, 5, cluster_id=8)], Step.FOUND),
    "nobody answers": (EXISTING, [DOWN, DOWN], Step.WAIT),
}


@pytest.mark.parametrize(("own", "answers", "expected"), DECISIONS.values(), ids=DECISIONS)
def test_what_an_empty_member_does(own, answers, expected) -> None:
    outcome = decide(own, from_peers(answers))
    assert (outcome.node_id if isinstance(outcome, Place) else outcome.step) == expected


def test_a_blank_directory_is_obsolete_only_if_a_peer_contradicts_it() -> None:
    for answer in (DOWN, cluster(), cluster(1, 5), cluster(1, 6, cluster_id=8)):
        assert not is_obsolete(Identity(7, 1, 5), NEW, from_peers([answer]))
    for answer in (cluster(1, 6), cluster(0), cluster(9), cluster(9, cluster_id=8)):
        assert is_obsolete(Identity(7, 1, 5), NEW, from_peers([answer]))


def request(name: str, *hosts: str, incarnation: int = 5) -> JoinRequest:
    return JoinRequest(7, name, tuple(f"http://{host}:1" for host in hosts or [name]), incarnation)


@pytest.mark.parametrize(
    ("asked", "reason"),
    [
        (request("n2"), "once it has been silent"),
        (request("n1", "n4"), "with different peer URLs"),
        (request("n1", "n1", "n2"), "with different peer URLs"),
        (request("n4", "n1"), "is not named n4"),
        (request("published"), "was removed"),
        (request("unstarted"), "was removed"),
    ],
)
def test_whom_the_leader_refuses(asked: JoinRequest, reason: str) -> None:
    current = replace(THREE, removed=(8, id_with_name(1 << 60, "unstarted")))
    with pytest.raises(NotYet, match=reason):
        admission(asked, current, {**NAMES, 8: "published"}, silent={1})


@pytest.mark.parametrize("by_operator", [False, True])
def test_a_learner_that_an_operator_added_stays_one_when_it_is_replaced(by_operator: bool) -> None:
    added = MembershipChange(learners=frozenset({4}), details=((4, encode_details(["http://n4:1"], 5)),))
    before = apply_change(THREE, added if by_operator else admission(request("n4"), THREE, NAMES, ()), 1)
    after = apply_change(
        before, admission(request("n4", incarnation=6), before, {4: "n4"}, before.learners), 1
    )
    [new_id] = after.learners - before.learners
    assert promotes_itself(member_infos(after)[new_id], "n4") != by_operator


def test_a_member_that_was_removed_before_it_learned_its_id_asks_for_another() -> None:
    [node_id] = admission(request("n4"), THREE, NAMES, ()).learners
    assert usable_incarnation(5, "n4", from_peers([cluster(), DOWN])) == 5
    assert usable_incarnation(5, "n4", from_peers([cluster(), cluster(removed=(node_id,))])) not in (0, 5)


@pytest.mark.parametrize(
    ("founders", "is_restored", "leader", "joiner", "is_admitted"),
    [
        ("production", False, "production", "production", True),
        ("production", False, "production", "staging", False),
        ("production", False, "production", "", True),
        ("production", False, "", "production", True),
        ("production", False, "", "staging", False),
        ("production", False, "renamed", "renamed", True),
        ("production", False, "renamed", "production", True),
        ("default", False, "", "", True),
        ("default", False, "", "staging", False),
        ("", True, "production", "production", True),
        ("", True, "production", "staging", False),
        ("", True, "", "production", True),
        ("default", True, "", "production", True),
    ],
)
def test_which_cluster_token_is_admitted(founders, is_restored, leader, joiner, is_admitted) -> None:
    initial = tuple(replace(each, node_id=founder_id(each.peer_urls, founders)) for each in cluster().initial)
    described = cluster(initial=initial, application=b"x" * is_restored)
    asked = replace(
        request("n4"), token_digest=token_digest(joiner, replace(described, initial=initial[::-1]))
    )
    with nullcontext() if is_admitted else pytest.raises(NotYet, match="a different cluster token"):
        check_token(asked, described, leader)


def test_the_hash_of_a_name_never_changes() -> None:
    assert id_with_name(0x1234 << 48, "abc") == 0x12340000_BA7816BF


@pytest.mark.parametrize(
    ("is_founder", "peers", "changes", "stops"),
    [
        (True, [2], {}, True),
        (True, [], {"to_address": ""}, True),
        (False, [], {}, False),
        (True, [], {"cluster_id": 8}, False),
        (True, [2], {"to_address": "n9:1"}, False),
        (True, [2], {"to": 2}, False),
        (True, [2], {"to": 1}, False),
        (True, [2], {"sender": 2}, False),
        (True, [], {"sender": 3}, False),
    ],
)
def test_which_handshake_stops_a_founder(is_founder, peers, changes, stops) -> None:
    own = LocalMember(7, 1, "n1", 5, 5, ("n1:1",), is_founder)
    admission = Admission(own, [Peer(i, "", ("n2:1",)) for i in peers], None, None)
    admission.removed = frozenset({3})
    with pytest.raises(SecondCluster) if stops else nullcontext():
        admission.check_second_cluster(replace(Handshake(1, 7, 8, 9, 5, 5, "", to_address="n1:1"), **changes))
