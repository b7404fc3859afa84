"""The membership operator: members come and go, and the cluster can always recover."""

from dataclasses import replace
from functools import partial

import pytest

from raft.core.leader import Leadership
from raft.core.raft import Raft
from raft.core.reconfiguration import Reconfiguration
from raft.core.types import NodeId
from raft.testing.faults.profile import MembershipSettings, Profile, SnapshotSettings
from raft.testing.planted_bug import PlantedBug
from raft.testing.simulator import Result, Simulation
from tests.support.seeds import SEEDS_MAX, first_violation, run_until_counted


def quiet_profile(seed: int, **settings: float) -> Profile:
    """Return a profile without faults, except for the operator's requests."""
    drawn = Simulation(seed).profile
    return replace(
        drawn,
        voters=3,
        network=drawn.network.without_faults(),
        crash_ticks=0.0,
        crash_after_event=0.0,
        cut_after_event=0.0,
        partition_ticks=0.0,
        pause_ticks=0.0,
        disk_error_ticks=0.0,
        campaign_ticks=0.0,
        clients=2,
        think_ticks_max=8.0,
        snapshots=SnapshotSettings(compacts=True, segment_bytes=1024, flush_share=1.0, chunk_bytes=100),
        membership=MembershipSettings(spares=16, change_ticks=5.0, non_strict=0.5, **settings),  # type: ignore[arg-type]
    )


def test_half_of_the_seeds_have_an_operator() -> None:
    fixed = sum(Simulation(seed).profile.membership.is_fixed for seed in range(100))
    assert 25 < fixed < 75


class _Watched(Simulation):
    """Checks each node that is ended."""

    def _remove_node(self, node_id: NodeId) -> None:
        membership = self.cluster.configurations.newest
        assert node_id in membership.removed or (self.faults_stopped and node_id not in membership.members)
        super()._remove_node(node_id)
        assert node_id not in self.nodes


@pytest.mark.slow
def test_members_come_and_go() -> None:
    def run(seed: int) -> Result:
        simulation = _Watched(seed, profile=quiet_profile(seed, transfer_ticks=20.0))
        result = simulation.run()
        assert result.violation == "", result.detail
        counts = result.counts
        assert counts["members_ended"] >= counts["members_removed"] - 1
        assert len(simulation.nodes) <= 3 + counts["members_joined"] - counts["members_ended"]
        removed = simulation.cluster.configurations.newest.removed
        assert len(set(removed)) == len(removed) and simulation.cluster.leaving >= set(removed)
        return result

    changes = "changes_committed", "joint_committed", "members_joined", "members_removed", "members_ended"
    run_until_counted(run, *changes, "transfers_done", times=6)


def has_a_lingering_member(seed: int) -> bool:
    """Return whether a removed member runs without a leader. Raises Violation."""
    run = Simulation(seed, profile=quiet_profile(seed, linger_ticks_max=200.0))
    for node in run.nodes.values():
        node.start()
    assert run._operator is not None
    run._operator.start()
    lingering = []
    for _ in range(6000):
        run._step()
        removed = set(run.cluster.configurations.newest.removed)
        lingering += [n for n in removed & run.nodes.keys() if run.nodes[n].core.leader == 0]
    return bool(lingering)


@pytest.mark.slow
def test_a_removed_member_goes_on_for_a_while() -> None:
    """It also asks for votes, because nobody has told it."""
    assert any(map(has_a_lingering_member, range(SEEDS_MAX)))


class _NeverAdvances(Reconfiguration):
    __slots__ = ()

    def advance(self, leadership: Leadership) -> None:
        pass


class _NeverLeaves(Raft):
    """Stays in each joint configuration for ever."""

    def become_leader(self) -> None:
        super().become_leader()
        self.reconfiguration.__class__ = _NeverAdvances


@pytest.mark.slow
def test_staying_joint_is_a_finding() -> None:
    bug = PlantedBug("stays-joint", _NeverLeaves, frozenset())
    for seed in range(SEEDS_MAX):
        simulate = partial(Simulation, seed, steps=1000, profile=quiet_profile(seed))
        result = simulate(bug=bug).run()
        if "the joint configuration was never left" in result.detail:
            return
        if result.violation:  # the bug can also stall a cluster in other ways
            assert result.violation == "liveness" and not simulate().run().violation, result.detail
    pytest.fail(f"not found in {SEEDS_MAX} seeds")


class _KeepsQuiet(Raft):
    """Reports no change of the members."""

    def _reconfigure(self) -> None:
        super()._reconfigure()
        self.has_new_membership = False


def test_a_configuration_that_the_core_does_not_report_is_a_finding() -> None:
    bug = PlantedBug("quiet", _KeepsQuiet, frozenset())
    result = first_violation(lambda seed: Simulation(seed, bug=bug, profile=quiet_profile(seed)).run())
    assert result.violation == "newest_configuration_counts"
