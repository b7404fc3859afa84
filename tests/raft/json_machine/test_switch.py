"""A cluster rolls back refused commands from its first one, but not while a member of 0.12.0 may run."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

import raft
from raft.core.messages import RequestVote, StateReport
from raft.replicas.comparison import Comparison
from raft.replicas.switch import Switch
from raft.runtime.proposals.order import CallOrder
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.raft.cluster import until
from tests.support.virtual_loop import run_virtually


def refuse_late(jobs: list, command: list) -> None:
    jobs.append(command[0])
    raise raft.Refused("too late")


def refusing(path: Path, **settings: object) -> VirtualJobs:
    cluster = VirtualJobs(path, **settings)
    cluster.make_machine = lambda _: raft.JsonMachine(refuse_late, [])
    return cluster


async def refuse(cluster: VirtualJobs, node_id: int, job: object) -> None:
    with pytest.raises(raft.Refused):
        await cluster.nodes[node_id].propose([job], timeout_s=30)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("size", "running"), [(1, 1), (3, 2), (3, 3)])
def test_the_first_commands_of_a_new_cluster_are_rolled_back(tmp_path: Path, size: int, running: int) -> None:
    async def scenario() -> None:
        cluster, node_ids = refusing(tmp_path, size=size), range(1, running + 1)
        cluster.drops = lambda message: (
            isinstance(message, StateReport | RequestVote) and message.sender > running
        )
        await asyncio.gather(*map(cluster.start, cluster.members))
        if running < size:
            await cluster.leader()
            await cluster.stop(3)
        await asyncio.gather(*(refuse(cluster, node_id, "first") for node_id in node_ids))
        assert [await cluster.read(node_id) for node_id in node_ids] == [[]] * running
        node = cluster.nodes[1]
        followed = [each.data async for each in node.committed(0, through=node.status().applied_index)]
        assert followed == [b'["first"]'] * running
        for node_id in node_ids:
            await cluster.stop(node_id)

    run_virtually(scenario())


def test_commands_that_are_held_back_propose_no_switch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member would otherwise propose one in each turn, and each would cause another turn."""
    calls = []

    async def scenario(cluster: VirtualJobs) -> None:
        await cluster.read(2)
        monkeypatch.setattr(CallOrder, "must_wait", lambda *_: True)
        cluster.nodes[2]._driver.proposals.before_feed = lambda: calls.append("fed") or True
        with pytest.raises(raft.ProposalDropped):
            await cluster.nodes[2].propose(["held"], timeout_s=0.2)

    refusing(tmp_path).run(scenario)
    assert not calls


def test_a_write_that_the_leader_acknowledges_alone_follows_the_switch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: VirtualJobs) -> None:
        await cluster.read(1)
        monkeypatch.undo()
        await cluster.nodes[1].propose_leader_acked(["first"])
        await refuse(cluster, 1, "second")
        assert await cluster.read(2) == []

    monkeypatch.setattr(Switch, "propose", lambda *_: True)
    refusing(tmp_path, allows_leader_ack=True).run(scenario)


@pytest.mark.slow
def test_an_older_member_delays_the_switch_even_while_it_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    older, report = {1, 2, 3}, Comparison._report

    def reported(self: Comparison, *arguments: int) -> object:
        made = report(self, *arguments)
        return replace(made, switch_level=int(made.sender not in older))

    async def scenario(cluster: VirtualJobs) -> None:
        for node_id in (1, 2):
            await refuse(cluster, node_id, node_id)
            older.remove(node_id)
            await cluster.restart(node_id, refuse_late)
        await cluster.stop(3)
        await cluster.restart(1, refuse_late)
        await refuse(cluster, 1, 3)
        older.clear()
        await cluster.restart(3, refuse_late)
        await until(lambda: cluster.machines[2]._replica.is_switched, "it has switched by itself")
        await cluster.stop(3)
        await cluster.restart(2, refuse_late)
        await refuse(cluster, 2, 4)
        await cluster.nodes[1].compact_log()
        await cluster.nodes[2].compact_log()
        await cluster.restart(3, refuse_late)
        await cluster.read(3)
        await refuse(cluster, 3, 5)
        assert [await cluster.read(node_id) for node_id in (1, 2, 3)] == [[1, 2, 3]] * 3

    monkeypatch.setattr(Comparison, "_report", reported)
    refusing(tmp_path).run(scenario)


def test_the_event_loop_runs_between_the_rollbacks_of_a_large_state(tmp_path: Path) -> None:
    async def scenario(cluster: VirtualJobs) -> None:
        await cluster.read(1)
        before = cluster.nodes[1].stats.apply_slices
        await asyncio.gather(*(refuse(cluster, 1, job) for job in range(5)))
        assert cluster.nodes[1].stats.apply_slices >= before + 5

    cluster = VirtualJobs(tmp_path, size=1)
    cluster.make_machine = lambda _: raft.JsonMachine(refuse_late, ["x" * 1_000_000])
    cluster.run(scenario)
