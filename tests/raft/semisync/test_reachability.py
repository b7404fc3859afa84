"""Leadership moves to a voter that can meet the ack policy, and does not flap."""

from dataclasses import replace

import pytest

from raft.core.acks.policy import judge
from raft.core.acks.types import AckPolicy, AckRequirement, LabelRule, OnTimeout, WaitPoint
from raft.core.messages import LinkProbe
from raft.core.placement import ACK_POLICY_HOLD, HOLD, PRIORITY_LABEL, LeaderReason
from raft.core.ready import LogLatency
from raft.core.types import MembershipChange
from tests.raft.core.helpers.group import Group
from tests.raft.core.helpers.node import ELECTION_TICKS, voters

TWO_ZONES = AckRequirement(rules=(LabelRule("zone", "", 2),))
MOVES = ACK_POLICY_HOLD + 4
"""The election timeouts in which a cut is noticed, and leadership moves."""


class Sites(Group):
    """Members with these priorities. The first one leads, and the last one is alone in its zone."""

    def __init__(self, *priorities, **policy):
        size = len(priorities)
        labels = tuple(
            (i, ((PRIORITY_LABEL, str(each)), ("zone", "dr" if i == size else "main")))
            for i, each in enumerate(priorities, 1)
        )
        super().__init__(size, membership=replace(voters(*range(1, size + 1)), labels=labels))
        self.earlier_release = set()
        self.elect(1)
        self.change(1, MembershipChange(ack=AckPolicy(TWO_ZONES, **policy)))

    def wait(self, election_timeouts, *cut):
        """Let time pass without these links, each a sender and a receiver. Return the leader and its term."""

        def arrives(message):
            is_skipped = isinstance(message, LinkProbe) and message.to in self.earlier_release
            return (message.sender, message.to) not in cut and not is_skipped

        for _ in range(election_timeouts * ELECTION_TICKS):
            for node in self.nodes.values():
                node.give_tick()
            self.run(arrives)
        return max((self[i].core.term, i) for i in self.leaders)[::-1]


@pytest.mark.sampled(cases=4)
@pytest.mark.parametrize("cut", [[(1, 3)], [(3, 1)], [(1, 3), (3, 1)]])
@pytest.mark.parametrize(
    "policy", [{}, {"wait_point": WaitPoint.BEFORE_APPLY}, {"on_timeout": OnTimeout.DEGRADE}]
)
def test_a_voter_that_reaches_the_other_zone_takes_over(cut, policy):
    sites = Sites(1, 1, 0, **policy)
    index = sites[1].core.propose([b"x"]).first_index
    assert sites.wait(MOVES, *cut) == (2, 2)
    assert sites[2].core.leader_reason is LeaderReason.ACK_POLICY
    assert judge(TWO_ZONES, sites[2].tracker.view, index).is_met


def test_a_healthy_cluster_sends_no_probes():
    sites = Sites(1, 1, 0)
    sites.wait(MOVES)
    assert not any(isinstance(message, LinkProbe) for message in sites.heard)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("other", [(2, 3), (3, 2)])
def test_the_leader_stays_if_nobody_would_do_better(other):
    sites = Sites(1, 1, 0)
    assert sites.wait(2 * MOVES, (1, 3), other) == (1, 1)
    sites.wait(2, (1, 3))  # the member returns, and connects to the follower first
    assert sites.wait(MOVES) == (1, 1)


def test_a_successor_must_reach_a_majority_too():
    cut = [(1, 7), *((2, i) for i in range(3, 7)), *((i, 7) for i in range(3, 7))]
    assert Sites(*[1] * 7).wait(MOVES, *cut) == (1, 1)


def test_a_preferred_voter_must_reach_a_majority_even_if_nobody_can_meet_the_policy():
    cut = [(2, 3), (2, 4), *((i, 5) for i in range(1, 5))]
    assert Sites(1, 2, 1, 1, 0).wait(HOLD + 4, *cut) == (1, 1)


def test_the_successor_with_the_highest_priority_is_chosen():
    assert Sites(3, 0, 2, 1, 0).wait(MOVES, (1, 5)) == (3, 2)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("priority", [0, 1])
def test_a_preferred_voter_leads_again_only_after_the_heal(priority):
    sites = Sites(2, priority, 0)
    assert sites.wait(MOVES + 2 * HOLD, (1, 3)) == (2, 2)
    assert sites.wait(HOLD + 2) == (1, 3)


def test_a_slow_leader_stays_if_it_alone_meets_the_policy():
    sites = Sites(1, 1, 0)
    for member, delay_ms in (1, 300), (2, 2), (3, 2):
        sites[member].report(LogLatency(delay_ms))
    assert sites.wait(HOLD, (2, 3)) == (1, 1)


def test_priorities_apply_while_the_other_zone_is_down():
    assert Sites(1, 2, 0).wait(HOLD + 4, (1, 3), (2, 3)) == (2, 2)


@pytest.mark.parametrize("member", [2, 3])
def test_priorities_apply_beside_a_member_that_answers_no_probe(member):
    sites = Sites(1, 2, 0)
    sites.earlier_release = {member}
    assert sites.wait(HOLD + 2) == (2, 2)


@pytest.mark.slow
def test_a_cut_that_follows_the_leader_moves_it_less_and_less_often():
    sites, leader = Sites(1, 1, 0), 1
    for _ in range(120):
        leader, term = sites.wait(1, (leader, 3))
    assert term == 5


def test_an_earlier_transfer_by_priority_does_not_delay_one_for_the_policy():
    sites = Sites(1, 2, 0)
    assert sites.wait(HOLD + 2) == (2, 2)
    assert sites.wait(MOVES, (2, 3)) == (1, 3)
    assert sites.wait(MOVES, (1, 3)) == (2, 4)
    assert sites.wait(2 * MOVES, (2, 3)) == (2, 4)
