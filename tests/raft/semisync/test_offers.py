"""When a follower knows that its write meets the policy. tests/explorer checks that it is right."""

import pytest

from raft.core.acks.policy import policy_index
from raft.core.acks.types import AckPolicy, AckRequirement, AckStage, LabelRule, WaitPoint
from raft.core.follower_commit import BACKLOG_BYTES_MAX
from raft.core.messages import Acks, CommitOffer
from raft.core.types import MembershipChange
from tests.raft.core.helpers.group import Group
from tests.raft.core.helpers.node import Node

TWO_ZONES = AckPolicy(AckRequirement(rules=(LabelRule("zone", "", 2),)))


def two_sites(policy=TWO_ZONES):
    """Return a group whose leader 1 shares its zone with member 2."""

    def node(node_id, membership, *, options, random):
        return Node(node_id, membership, options={"follower_commit": True}, random=random)

    group = Group(3, node=node)
    group.elect(1)
    group.change(1, MembershipChange(labels=tuple(enumerate(((("zone", zone),) for zone in "aab"), 1))))
    group.change(1, MembershipChange(ack=policy))
    group.tick(2, [1])
    return group


def write(group, writer, keep=lambda _: True):
    """Return the types of the messages that it causes."""
    sent = []
    group[writer].core.propose([b"w"])
    group.run(lambda message: sent.append(type(message)) or keep(message))
    return sent


def is_met(group, view):
    return policy_index(TWO_ZONES.requirement, view) == group[1].core.last_index


@pytest.mark.parametrize(
    ("policy", "offered_for"),
    [
        (TWO_ZONES, [3]),
        (AckPolicy(AckRequirement(1)), [2, 3]),
        (AckPolicy(AckRequirement(rules=(LabelRule("zone", "a", 2),))), [2]),
        (AckPolicy(AckRequirement(2)), []),
        (AckPolicy(AckRequirement(1, stage=AckStage.APPLIED)), []),
        (AckPolicy(AckRequirement(1), WaitPoint.BEFORE_APPLY), []),
    ],
)
def test_offers_are_made_only_where_they_save_a_round_trip(policy, offered_for):
    group = two_sites(policy)
    assert [writer for writer in (1, 2, 3) if CommitOffer in write(group, writer)] == offered_for


def test_an_offer_meets_the_policy_only_in_the_other_zone():
    group = two_sites()
    write(group, 3, lambda message: not isinstance(message, Acks))
    assert group[2].core.commit_index == group[3].core.commit_index
    assert [is_met(group, group[node_id].views[-1]) for node_id in (2, 3)] == [False, True]


def test_one_report_follows_an_offer_without_waiting_for_a_heartbeat():
    """The tracker's view depends on reports alone."""
    group = two_sites()
    write(group, 3)  # now it has callers
    assert write(group, 3).count(Acks) == 1
    assert is_met(group, group[3].tracker.view)


def test_a_report_comes_with_the_commit_of_a_near_majority():
    group = two_sites()
    group[3].core.propose([bytes(BACKLOG_BYTES_MAX)])  # too large for an offer
    group.round()
    group.run(lambda message: message.sender != 3)
    assert is_met(group, group[3].views[-1])
