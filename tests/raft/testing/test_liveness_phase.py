"""The liveness phase with a healthy quorum only: what stays broken, what must work, and that failures are
found."""

from dataclasses import replace

import pytest

from raft.runtime.log_stalls import LogStalled
from raft.testing.checkers.configurations import ConfigurationHistory
from raft.testing.faults.environment import LASTING, EnvironmentFaults
from raft.testing.faults.lasting import LastingFaults, draw_lasting_faults
from raft.testing.faults.parts import PARTS, without_parts
from raft.testing.faults.profile import CoreSettings, Profile
from raft.testing.nodes.calls import ClientCalls
from raft.testing.simulator import Simulation


def profile_of(seed: int, *kinds: str, voters: int = 5) -> Profile:
    """Return a profile without faults, except for these that last."""
    profile = without_parts(Simulation(seed).profile, PARTS)
    core = CoreSettings(election_timeout_ticks=10)
    environment = EnvironmentFaults(lasting=kinds)
    return replace(profile, voters=voters, core=core, environment=environment, clients=3, read_share=0.4)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", LASTING)
def test_a_healthy_quorum_serves(kind: str, seed: int) -> None:
    result = Simulation(seed, steps=450, profile=profile_of(seed, kind)).run()
    assert (result.violation, result.detail) == ("", "")
    assert 1 <= result.counts[f"permanent_{kind}"] <= 2


@pytest.mark.sampled(cases=1)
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_member_that_answers_nobody_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation = Simulation(1, steps=600, profile=profile_of(1))
    begin = ClientCalls.begin
    monkeypatch.setattr(
        ClientCalls, "begin", lambda calls, *call: calls._node.node_id == 2 or begin(calls, *call)
    )
    result = simulation.run()
    assert result.violation == "liveness"
    assert "node 2 has answered no write and no read" in result.detail
    # Before it is blamed the others have let it catch up.
    assert all(client._stopped for client in simulation._clients)


@pytest.mark.slow
def test_a_slow_member_gets_time_as_long_as_it_advances() -> None:
    """Hundreds of entries are sent, one by one, to a disk fifty times as slow."""
    profile = profile_of(1, "slow", voters=3)
    core = replace(profile.core, append_bytes_max=1, inflight_messages_max=1, election_timeout_ticks=4)
    profile = replace(profile, core=core, write_delay_max=200)
    simulation = Simulation(1, steps=1200, profile=profile)
    simulation.network.cut([link for one in (1, 2) for link in ((one, 3), (3, one))])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raft.testing.simulator.draw_lasting_faults", lambda *_: LastingFaults({3: "slow"}))
        result = simulation.run()
    assert (result.violation, result.detail) == ("", "")


@pytest.mark.slow
def test_a_joining_voter_that_catches_up_counts_as_progress() -> None:
    """The change that added the voter could not commit without it."""
    simulation = Simulation(1, steps=600, profile=profile_of(1, voters=2))
    assert not simulation.run().violation
    cluster = simulation.cluster
    joiner, leader = sorted(cluster.nodes.values(), key=lambda record: record.leader_term)
    alone = replace(cluster.configurations.newest, voters=frozenset({leader.node_id}))
    cluster.configurations = ConfigurationHistory(alone)
    entry = joiner.log.pop()
    before = simulation._progress()
    joiner.log.append(entry)
    assert simulation._progress() > before


def test_a_process_may_end_because_its_disk_hangs_for_ever() -> None:
    """This holds even if no disk has been slow before."""
    simulation = Simulation(1, steps=10, profile=profile_of(1))
    node = simulation.nodes[1]
    assert not node._is_expected(LogStalled("/node", 20.0))
    simulation.counts["permanent_stalled"] += 1
    assert node._is_expected(LogStalled("/node", 20.0))


@pytest.mark.slow
def test_a_member_slower_than_the_load_catches_up_when_clients_stop() -> None:
    """Election timeouts are so long that clients would go on until the last step."""
    profile = profile_of(1, voters=3)
    core = replace(profile.core, append_bytes_max=1, inflight_messages_max=1, election_timeout_ticks=30)
    profile = replace(profile, core=core, write_delay_max=100, clients=8, think_ticks_max=0.1)
    simulation = Simulation(1, steps=1200, profile=profile)
    simulation.network.cut([link for one in (1, 2) for link in ((one, 3), (3, one))])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raft.testing.simulator.draw_lasting_faults", lambda *_: LastingFaults({3: "slow"}))
        result = simulation.run()
    assert (result.violation, result.detail) == ("", "")


@pytest.mark.slow
def test_the_end_of_an_earlier_pause_does_not_wake_a_node_paused_for_ever() -> None:
    """The node could otherwise lead again, and be blamed for it."""
    profile = replace(profile_of(1, voters=3), pause_ticks=3.0, pause_length_ticks=30.0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raft.testing.simulator.draw_lasting_faults", lambda *_: LastingFaults({2: "paused"}))
        for seed in range(5):
            simulation = Simulation(seed, steps=600, profile=profile)
            result = simulation.run()
            assert result.counts["pauses"] and not result.violation
            assert simulation.nodes[2].paused
