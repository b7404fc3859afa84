"""A leader does not choose a successor that reaches no majority."""

from dataclasses import replace

import pytest

from raft.core.messages import AppendEntries, LinkProbe
from raft.core.placement import HOLD, PRIORITY_LABEL, URGENT_HOLD, LeaderReason
from raft.core.ready import LogLatency, LogWriteStalled
from tests.raft.core.helpers.group import Group, removes
from tests.raft.core.helpers.node import ELECTION_TICKS, voters

OUTWARD = {(2, 3), (2, 4), (2, 5)}
INWARD = {(3, 2), (4, 2), (5, 2)}


class Voters(Group):
    """Voters with these priorities, of which the first leads. All links have worked for a while."""

    def __init__(self, *priorities, age_ticks=2 * ELECTION_TICKS):
        labels = tuple((i, ((PRIORITY_LABEL, str(each)),)) for i, each in enumerate(priorities, 1))
        super().__init__(len(labels), membership=replace(voters(*dict(labels)), labels=labels))
        self.elect(1)
        self.tick(age_ticks)

    def wait(self, election_timeouts, cut=()):
        """Let time pass without the links in `cut`. Return the leader and its term."""
        for _ in range(election_timeouts * ELECTION_TICKS):
            for node in self.nodes.values():
                node.give_tick()
            self.run(lambda message: (message.sender, message.to) not in cut)
        return max((self[i].core.term, i) for i in self.leaders)[::-1]


@pytest.mark.parametrize("cut", [OUTWARD, INWARD])
def test_a_preferred_voter_leads_only_once_it_reaches_a_majority(cut):
    group = Voters(1, 2, 1, 1, 1)
    assert group.wait(HOLD + 2, cut) == (1, 1)
    assert group.wait(HOLD + 2, cut - {(2, 3), (3, 2)}) == (2, 2)


def test_a_slow_leader_passes_over_it():
    group = Voters(1, 1, 1, 1, 1)
    group[1].report(LogLatency(300))
    assert group.wait(5, OUTWARD) == (3, 2)


@pytest.mark.parametrize("priorities", [(1, 1, 1, 1, 1), (1, 2, 1, 1, 1), (1, 1, 1, 1)])
@pytest.mark.parametrize(
    "leave",
    [
        lambda core: core.transfer_leadership(reason=LeaderReason.STOPPING),
        lambda core: core.report(LogWriteStalled(True)),
        lambda core: core.propose_change(removes(1)),
    ],
    ids=["stops", "stalls", "is removed"],
)
def test_a_leader_that_must_go_passes_over_it(leave, priorities):
    group = Voters(*priorities)
    group.wait(2, OUTWARD)
    leave(group[1].raw)
    assert group.wait(1, OUTWARD) == (3, 2)


def test_a_leader_that_stops_does_not_count_itself():
    group = Voters(1, 2, 1, 1, 1)
    group.wait(2, OUTWARD - {(2, 3)})
    assert group[1].raw.transfer_leadership(reason=LeaderReason.STOPPING) == 3


@pytest.mark.parametrize("age_ticks", range(ELECTION_TICKS))
def test_a_new_leader_that_stops_follows_the_priorities(age_ticks):
    group = Voters(1, 0, 0, 1, 1, age_ticks=age_ticks)
    assert group[1].raw.transfer_leadership(reason=LeaderReason.STOPPING) == 4


def test_probes_do_not_keep_a_new_leader_of_priority_0_in_office():
    assert Voters(0, 1, 1, 1, 1, age_ticks=URGENT_HOLD * ELECTION_TICKS).leaders == [2]


@pytest.mark.parametrize("back_ticks", range(2 * ELECTION_TICKS))
def test_a_member_that_returns_is_not_preferred_for_its_old_report(back_ticks):
    group = Voters(1, 0, 1, 1)
    group.cut(2)
    group.wait(3)
    group.heal()
    group.tick(back_ticks)
    assert group[1].raw.transfer_leadership(reason=LeaderReason.STOPPING) == 3


def test_a_member_that_lags_is_not_preferred_for_its_links():
    def arrives(message):
        is_lost_append = isinstance(message, AppendEntries) and message.to == 2
        return not is_lost_append and {message.sender, message.to} != {3, 4}

    group = Voters(1, 1, 1, 1)
    group[1].core.propose([b"x"])
    for _ in range(3 * ELECTION_TICKS):
        for node in group.nodes.values():
            node.give_tick()
        group.run(arrives)
    assert group[1].raw.transfer_leadership(reason=LeaderReason.STOPPING) == 3


def test_three_voters_send_no_probes():
    assert not any(isinstance(message, LinkProbe) for message in Voters(1, 2, 1).heard)
