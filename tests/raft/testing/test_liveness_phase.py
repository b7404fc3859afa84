"""The liveness phase with a healthy quorum only: what stays broken, what must work, and that failures are
found."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft.runtime.log_stalls import LogStalled
from raft.testing.checkers.configurations import ConfigurationHistory
from raft.testing.faults.environment import LASTING, EnvironmentFaults
from raft.testing.faults.lasting import LastingFaults, draw_lasting_faults
from raft.testing.faults.parts import PARTS, left_out
from raft.testing.faults.profile import CoreSettings, Profile
from raft.testing.nodes.snapshots import STALL_TICKS
from raft.testing.runtime.node import RuntimeNode
from raft.testing.runtime.simulation import RuntimeSimulation, runtime_profile
from raft.testing.simulator import Result, Simulation
from raft.testing.world.clock import TICK


def profile_of(seed: int, *kinds: str, voters: int = 5) -> Profile:
    """Return a profile without faults, except for these that last."""
    profile = left_out(runtime_profile(seed), PARTS)
    core = CoreSettings(election_timeout_ticks=10)
    environment = EnvironmentFaults(lasting=kinds)
    return replace(profile, voters=voters, core=core, environment=environment, clients=3, read_share=0.4)


def run(make: type[Simulation], seed: int, *kinds: str) -> Result:
    profile = profile_of(seed, *kinds)
    if make is RuntimeSimulation:
        return RuntimeSimulation(seed, steps=300, profile=profile).run()
    return Simulation(seed, steps=600, profile=profile).run()


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", LASTING)
@pytest.mark.parametrize("make", [Simulation, RuntimeSimulation])
def test_a_healthy_quorum_serves(make: type[Simulation], kind: str, seed: int) -> None:
    result = run(make, seed, kind)
    assert (result.violation, result.detail) == ("", "")
    # Only real nodes notice that a disk hangs. The others have a slow one instead.
    met = "slow" if kind == "stalled" and make is Simulation else kind
    assert 1 <= result.counts[f"calm_but_{met}"] <= 2


@pytest.mark.parametrize("voters", [1, 2, 3, 4, 5])
def test_never_more_than_a_minority_stays_broken(voters: int) -> None:
    for seed in range(30):
        simulation = Simulation(seed, profile=profile_of(seed, *LASTING, voters=voters))
        lasting = draw_lasting_faults(simulation, simulation.split_random())
        assert len(lasting.kinds) <= (voters - 1) // 2
        assert bool(lasting.kinds) == (voters > 2)
        assert lasting.still_broken <= lasting.kinds.keys()


def test_nodes_that_would_disturb_elections_are_cut_off_without_pre_vote() -> None:
    profile = profile_of(1, "deaf", "few_links")
    profile = replace(profile, core=replace(profile.core, pre_vote=False))
    simulation = Simulation(1, profile=profile)
    assert set(draw_lasting_faults(simulation, simulation.split_random()).kinds.values()) == {"cut_off"}


def test_the_only_node_with_a_state_does_not_stay_broken() -> None:
    simulation = Simulation(1, profile=profile_of(1, "down", voters=3))
    simulation.run()
    record = simulation.cluster.nodes[1]
    record.is_state_lost, record.first_index = True, record.last_index + 1
    for node_id in (2, 3):
        simulation.cluster.nodes[node_id].durable_match = 0
    assert draw_lasting_faults(simulation, simulation.split_random()) == LastingFaults()


def test_few_links_are_too_few_for_a_majority() -> None:
    for seed in range(20):
        simulation = Simulation(seed, profile=profile_of(seed, "few_links"))
        lasting = draw_lasting_faults(simulation, simulation.split_random())
        for one in lasting.kinds:
            linked = {other for other in range(1, 6) if other != one and (one, other) not in lasting.links}
            assert len(linked) + 1 <= 2 and not linked & lasting.kinds.keys()


def test_a_member_that_answers_nobody_is_found() -> None:
    simulation = Simulation(1, steps=600, profile=profile_of(1))
    simulation.nodes[2].submit = lambda *arguments: None  # type: ignore[method-assign]
    result = simulation.run()
    assert result.violation == "liveness"
    assert "node 2 has answered no write and no read" in result.detail
    # Before it is blamed the others have let it catch up.
    assert all(client._stopped for client in simulation._clients)


def test_a_slow_member_gets_time_as_long_as_it_advances() -> None:
    """Seeds 2522, 3320, 4424: hundreds of entries, sent one by one, to a disk fifty times as slow."""
    profile = profile_of(1, "slow", voters=3)
    core = replace(profile.core, append_bytes_max=1, inflight_messages_max=1, election_timeout_ticks=4)
    profile = replace(profile, core=core, write_delay_max=200)
    simulation = Simulation(1, steps=1200, profile=profile)
    simulation.network.cut([link for one in (1, 2) for link in ((one, 3), (3, one))])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raft.testing.simulator.draw_lasting_faults", lambda *_: LastingFaults({3: "slow"}))
        result = simulation.run()
    assert (result.violation, result.detail) == ("", "")


def test_a_joining_voter_that_catches_up_counts_as_progress() -> None:
    """Seed 1088 with real nodes: the change that added the voter could not commit without it."""
    simulation = Simulation(1, steps=600, profile=profile_of(1, voters=2))
    assert not simulation.run().violation
    cluster = simulation.cluster
    joiner, leader = sorted(cluster.nodes.values(), key=lambda record: record.leader_in)
    alone = replace(cluster.configurations.newest, voters=frozenset({leader.node_id}))
    cluster.configurations = ConfigurationHistory(alone)
    entry = joiner.log.pop()
    before = simulation._progress()
    joiner.log.append(entry)
    assert simulation._progress() > before


def test_a_process_may_end_because_its_disk_hangs_for_ever() -> None:
    """Seeds 179, 481 with real nodes: no disk had been slow before."""
    simulation = RuntimeSimulation(1, steps=10, profile=profile_of(1))
    node = simulation.nodes[1]
    assert isinstance(node, RuntimeNode)
    assert not node._is_expected(LogStalled("/node", 20.0))
    simulation.counts["calm_but_stalled"] += 1
    assert node._is_expected(LogStalled("/node", 20.0))


@pytest.mark.slow
def test_a_member_slower_than_the_load_catches_up_when_clients_stop() -> None:
    """Seed 7625: election timeouts were so long that clients went on until the last step."""
    profile = profile_of(1, voters=3)
    core = replace(profile.core, append_bytes_max=1, inflight_messages_max=1, election_timeout_ticks=30)
    profile = replace(profile, core=core, write_delay_max=100, clients=8, think_ticks_max=0.1)
    simulation = Simulation(1, steps=1200, profile=profile)
    simulation.network.cut([link for one in (1, 2) for link in ((one, 3), (3, one))])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raft.testing.simulator.draw_lasting_faults", lambda *_: LastingFaults({3: "slow"}))
        result = simulation.run()
    assert (result.violation, result.detail) == ("", "")


def test_the_end_of_an_earlier_pause_does_not_wake_a_node_paused_for_ever() -> None:
    """Seed 8930: the node led again for long enough to be blamed."""
    profile = replace(profile_of(1, voters=3), pause_ticks=3.0, pause_length_ticks=30.0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raft.testing.simulator.draw_lasting_faults", lambda *_: LastingFaults({2: "paused"}))
        for seed in range(5):
            simulation = Simulation(seed, steps=600, profile=profile)
            result = simulation.run()
            assert result.counts["pauses"] and not result.violation
            assert simulation.nodes[2].paused


def test_a_silent_snapshot_transfer_is_given_up() -> None:
    """Seed 2789: the sender was paused for ever, and the receiver asked nobody else for its missing state."""
    profile = profile_of(1, voters=3)
    # Otherwise the receiver, which is up to date, would decline the snapshot.
    profile = replace(profile, snapshots=replace(profile.snapshots, looks_at_header=False))
    simulation = Simulation(1, steps=600, profile=profile)
    assert not simulation.run().violation
    sender, receiver = simulation.nodes[2], simulation.nodes[1]
    sender.sender.want(1)
    end = simulation.clock.now + STALL_TICKS * TICK
    while receiver.receiver._incoming is None:
        assert simulation.clock.now < end, "the transfer does not begin"
        simulation.clock.step()
    sender.pause()
    end = simulation.clock.now + 2 * STALL_TICKS * TICK
    while simulation.clock.now < end and not simulation.counts["snapshots_broken"]:
        simulation.clock.step()
    assert simulation.counts["snapshots_broken"] == 1
    assert not receiver.receiver._incoming.is_connected
