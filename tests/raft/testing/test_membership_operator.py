"""The membership operator: members come and go, and the cluster can always recover."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft.core.leader import Leadership
from raft.core.raft import Raft
from raft.core.types import NodeId
from raft.testing.faults.profile import MembershipSettings, Profile, SnapshotSettings
from raft.testing.planted_bugs.catalog import CoreBug
from raft.testing.simulator import Simulation


def quiet_profile(seed: int, **settings: float) -> Profile:
    """Return a profile without faults, except for the operator's requests."""
    drawn = Simulation(seed).profile
    return replace(
        drawn,
        voters=3,
        network=drawn.network.without_faults(),
        crash_ticks=0.0,
        crash_at_moment=0.0,
        cut_at_moment=0.0,
        partition_ticks=0.0,
        pause_ticks=0.0,
        disk_error_ticks=0.0,
        campaign_ticks=0.0,
        clients=2,
        think_ticks_max=8.0,
        snapshots=SnapshotSettings(compacts=True, segment_bytes=1024, flush_share=1.0, chunk_bytes=100),
        membership=MembershipSettings(spares=16, change_ticks=5.0, lax=0.5, **settings),  # type: ignore[arg-type]
    )


def test_half_of_the_seeds_have_an_operator() -> None:
    fixed = sum(Simulation(seed).profile.membership.is_fixed for seed in range(100))
    assert 35 < fixed < 65


class _Watched(Simulation):
    """Checks each node that is ended."""

    def _remove_node(self, node_id: NodeId) -> None:
        membership = self.cluster.configurations.newest
        assert node_id in membership.removed or (self.faults_stopped and node_id not in membership.members)
        super()._remove_node(node_id)
        assert node_id not in self.nodes


@pytest.mark.parametrize("seed", range(2))
def test_members_come_and_go(seed: int) -> None:
    run = _Watched(seed, profile=quiet_profile(seed, transfer_ticks=20.0))
    result = run.run()
    assert result.violation == "", result.detail
    for name in (
        "changes_committed",
        "joint_committed",
        "members_joined",
        "members_removed",
        "transfers_done",
    ):
        assert result.counts[name] > 2, name
    assert result.counts["members_ended"] >= result.counts["members_removed"] - 1
    assert len(run.nodes) < 3 + result.counts["members_joined"]
    removed = run.cluster.configurations.newest.removed
    assert len(set(removed)) == len(removed) and run.cluster.leaving >= set(removed)


def test_a_removed_member_goes_on_for_a_while() -> None:
    """It also asks for votes, because nobody has told it."""
    run = Simulation(1, profile=quiet_profile(1, linger_ticks_max=200.0))
    for node in run.nodes.values():
        node.start()
    assert run._operator is not None
    run._operator.start()
    lingering = []
    for _ in range(6000):
        run._step()
        removed = set(run.cluster.configurations.newest.removed)
        lingering += [n for n in removed & run.nodes.keys() if run.nodes[n].core.leader == 0]
    assert lingering


class _NeverLeaves(Raft):
    """Stays in each joint configuration for ever."""

    def _continue_change(self, leadership: Leadership) -> None:
        pass


def test_staying_joint_is_a_finding() -> None:
    bug = CoreBug("stays-joint", _NeverLeaves, frozenset())
    runs = (Simulation(seed, steps=3000, bug=bug, profile=quiet_profile(seed)) for seed in range(6, 12))
    assert any("the joint configuration is never left" in run.run().detail for run in runs)


class _KeepsQuiet(Raft):
    """Reports no change of the members."""

    def _reconfigure(self) -> None:
        super()._reconfigure()
        self._view_changed = False


def test_a_configuration_that_the_core_does_not_report_is_a_finding() -> None:
    bug = CoreBug("quiet", _KeepsQuiet, frozenset())
    runs = (Simulation(seed, bug=bug, profile=quiet_profile(seed)) for seed in range(2))
    assert any(run.run().violation == "newest_configuration_counts" for run in runs)
