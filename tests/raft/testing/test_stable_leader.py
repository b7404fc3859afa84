"""Known bug 25: partitions that every member sees differently. In each there is one stable leader, with
pre-vote and a leader that checks its quorum, for 15 election timeouts. The same is in
tests/raft/core/scenarios, step by step (partial_partition_five, partial_partition_chain, one_way_isolation,
leader_in_a_minority)."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from raft.core.acks.types import AckPolicy, AckRequirement, WaitPoint
from raft.core.placement import LeaderReason
from raft.core.raft import Raft
from raft.core.types import MembershipChange
from raft.testing.faults.partitions import Link, links_except
from raft.testing.faults.parts import PARTS, without_parts
from raft.testing.faults.profile import CoreSettings, NetworkFaults
from raft.testing.planted_bug import PlantedBug
from raft.testing.simulator import Simulation
from raft.testing.world.clock import TICK

ELECTION_TICKS = 10
SETTLES, LASTS = 6, 15
"""Election timeouts in which a leader may be found, and after which it must still lead."""
IDS = (1, 2, 3, 4, 5)
BLOG = links_except({frozenset(pair) for pair in ((1, 2), (1, 3), (2, 3), (4, 2), (5, 3))}, IDS)
"""The Cloudflare case: 1, 2, 3 are linked to each other, 4 only to 2, and 5 only to 3."""
CHAIN = links_except({frozenset((1, 2)), frozenset((2, 3))}, IDS[:3])


class Watched:
    """A cluster without faults, except for links that are cut."""

    def __init__(self, seed: int, voters: int, *, sticky: bool = True, bug: PlantedBug | None = None) -> None:
        core = CoreSettings(election_timeout_ticks=ELECTION_TICKS, pre_vote=sticky, check_quorum=sticky)
        network = NetworkFaults(delay_min=10, delay_max=100)
        profile = without_parts(Simulation(seed).profile, PARTS)
        profile = replace(
            profile,
            voters=voters,
            core=core,
            network=network,
            write_delay_max=TICK // 20,
            clients=2,
            think_ticks_max=8.0,
            timeout_ticks=ELECTION_TICKS / 2,  # so that clients soon leave a member without a leader
        )
        self.simulation = Simulation(seed, profile=profile, bug=bug)
        for node in self.simulation.nodes.values():
            node.start()

    def write(self) -> None:
        for client in self.simulation._clients:
            client.think()

    def cut(self, links: Sequence[Link]) -> None:
        self.simulation.network.heal()
        self.simulation.network.cut(links)

    def run(self, elections: int) -> tuple[int, int]:
        """Let that many election timeouts pass. Returns how many leaders were elected, and how many writes
        answered."""
        simulation = self.simulation
        counts = simulation.counts
        before = counts["leaders_elected"], counts["writes_acknowledged"]
        end = simulation.clock.now + elections * ELECTION_TICKS * TICK
        while simulation.clock.now < end:
            simulation._step()
        return counts["leaders_elected"] - before[0], counts["writes_acknowledged"] - before[1]

    def leader(self) -> int:
        """Return the leader of the newest term."""
        return max(
            (record.leader_term, node_id) for node_id, record in self.simulation.cluster.nodes.items()
        )[1]


SEEDS = (0, 1)
"""These are enough: without stickiness each of them shows it."""


def elections_in(cut: Sequence[Link], voters: int, *, sticky: bool = True, seed: int = 1) -> int:
    """Return how many leaders were elected in LASTS election timeouts, after those in which one may be
    found."""
    watched = Watched(seed, voters, sticky=sticky)
    watched.write()
    watched.run(SETTLES)  # A new cluster begins when all its members have met.
    watched.cut(cut)
    watched.run(SETTLES)
    elected, answered = watched.run(LASTS)
    assert elected or answered, "a stable leader that nobody can write to"
    return elected


@pytest.mark.slow
def test_a_partial_partition_has_one_stable_leader() -> None:
    assert elections_in(BLOG, 5) == 0


@pytest.mark.slow
def test_without_pre_vote_those_with_one_link_depose_leaders_for_ever() -> None:
    assert elections_in(BLOG, 5, sticky=False) > 2


@pytest.mark.slow
def test_a_chain_has_one_stable_leader() -> None:
    assert [elections_in(CHAIN, 3, seed=seed) for seed in SEEDS] == [0, 0]


class _NotSticky(Raft):
    """Gives its pre-vote to anybody, even if it hears a leader."""

    def _hears_leader(self) -> bool:
        return False


def deposed_at_the_end_of_a_chain(seed: int, bug: PlantedBug | None = None) -> int:
    """Cut a leader off from one other member. Returns how many leaders follow it."""
    watched = Watched(seed, 3, bug=bug)
    watched.run(SETTLES)
    old = watched.leader()
    end = old % 3 + 1
    watched.cut([(old, end), (end, old)])
    return watched.run(LASTS)[0]


@pytest.mark.slow
def test_one_that_does_not_hear_the_leader_is_refused_by_those_that_do() -> None:
    assert [deposed_at_the_end_of_a_chain(seed) for seed in SEEDS] == [0, 0]


@pytest.mark.slow
def test_with_pre_vote_alone_it_deposes_a_leader_that_serves() -> None:
    """Pre-vote asks for a majority, and with the third member it has one. Stickiness refuses it."""
    assert all(deposed_at_the_end_of_a_chain(seed, PlantedBug("loose", _NotSticky)) for seed in SEEDS)


@pytest.mark.slow
@pytest.mark.parametrize("is_deaf", [True, False])
def test_who_is_isolated_one_way_disturbs_nobody(is_deaf: bool) -> None:
    """This also holds for a leader: if it hears nobody it steps down, though all hear it."""
    watched = Watched(2, 5)
    watched.write()
    watched.run(SETTLES)
    one = watched.leader()
    links = [(one, other) for other in IDS if other != one]
    watched.cut([link[::-1] for link in links] if is_deaf else links)
    watched.run(SETTLES)
    elected, answered = watched.run(LASTS)
    assert (elected, watched.leader() != one) == (0, True) and answered


@pytest.mark.slow
def test_a_leader_that_reaches_only_a_minority_steps_down() -> None:
    watched = Watched(3, 5)
    watched.write()
    watched.run(SETTLES)
    old = watched.leader()
    few = {old, old % 5 + 1}
    watched.cut([(a, b) for a in IDS for b in IDS if (a in few) != (b in few)])
    watched.run(SETTLES)
    assert watched.simulation.cluster.nodes[old].leader_term == 0
    assert watched.leader() not in few
    assert watched.run(LASTS)[0] == 0
    watched.cut([])
    # The members of the minority return with no higher term than they left with.
    assert watched.run(SETTLES)[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("voters", [3, 5])
def test_a_cut_link_that_defeats_the_ack_policy_costs_one_election(voters: int, seed: int) -> None:
    watched = Watched(seed, voters)
    watched.write()
    watched.run(SETTLES)
    nodes, old = watched.simulation.nodes, watched.leader()
    policy = AckPolicy(AckRequirement(voters - 1), wait_point=WaitPoint.BEFORE_APPLY)
    nodes[old].core.reconfiguration.propose(MembershipChange(ack=policy))
    watched.run(1)
    end = old % voters + 1
    watched.cut([[(old, end), (end, old)], [(old, end)], [(end, old)]][seed])
    assert watched.run(LASTS)[0] == 1
    assert nodes[watched.leader()].core.leader_reason is LeaderReason.ACK_POLICY
    elected, answered = watched.run(LASTS)
    assert not elected and answered
    watched.cut([])
    assert watched.run(SETTLES)[0] == 0
