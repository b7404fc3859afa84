"""A member whose state is lost asks the others for one: real nodes, a network in memory."""

from pathlib import Path

import pytest

from raft import StorageError
from raft.core.messages import AppendEntries, Message
from raft.transport.memory_network import DROP
from tests.raft.runtime.workers import start_held
from tests.support.raft.cluster import Shelves, steady, until
from tests.support.raft.machines import Shelf

pytestmark = pytest.mark.usefixtures("nothing_left_behind")


async def test_a_lost_state_is_asked_for_though_the_log_is_whole(tmp_path: Path) -> None:
    async with Shelves(tmp_path) as cluster:
        await cluster.leader()
        await cluster.add(50)
        for i in cluster.members:
            await cluster.cut(i, 60)
        victim = await cluster.a_follower()
        await cluster.stop(victim)
        cluster.shelves[victim].state = (0, {}, 0)
        node = await cluster.start(victim)
        assert node.status().first_index > 1
        await cluster.add(20)
        await node.wait_replayed()
        assert cluster.machine(victim).restores
        await node.read_barrier(timeout_s=20)
        await cluster.same_everywhere()
        assert node.stats.log_compactions == 0 or node.status().flushed_index > 0


@pytest.mark.slow
async def test_a_lost_state_waits_for_the_disk_of_the_log_that_goes_on_behind_it(tmp_path: Path) -> None:
    """The core has an entry before the disk has it. If a state at that entry were installed before a crash,
    it would be ahead of its log, as if data directories had been mixed up (found by the simulator)."""
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        victim = await cluster.a_follower()
        # It may be behind the others: then its log still tells the whole state, or theirs does not reach it.
        await cluster.cut(victim, 60)
        await cluster.applied_everywhere()
        await cluster.stop(victim)
        shelf = cluster.shelves[victim] = Shelf()
        cluster.network.pipe_fault = lambda _, to, __: to == victim
        node, worker = await start_held(cluster, victim)
        assert node.status().first_index > 1, "the log is whole, and tells the state"
        await until(
            lambda: node.status().last_index == cluster.nodes[1].status().last_index, "it has the log"
        )
        worker.held = True
        try:
            durable_index = node.status().last_index
            await cluster.add(10, cluster.nodes[1])
            await until(lambda: node.status().last_index >= durable_index + 10, "it has the entries")
            for other in cluster.nodes.values():
                other._driver.snapshots.sender._release(victim)  # a state from before those entries
            cluster.network.pipe_fault = None
            await until(lambda: node.stats.snapshots_received, "it came in whole")
            turns = node.stats.turns
            await until(lambda: node.stats.turns > turns + 20, "some turns")
            assert shelf.commits == 0
        finally:
            worker.held = False  # else the node could not be stopped
        await cluster.same_everywhere()
        assert shelf.commits == 1


async def test_a_state_marked_as_lost_is_replaced_at_the_start(tmp_path: Path) -> None:
    """As after a restore: no log has what the cluster began from, not even one that begins at entry 1."""
    async with Shelves(tmp_path, log_bytes_max=1 << 30) as cluster:
        await cluster.add(50)
        await cluster.applied_everywhere()
        victim = await cluster.a_follower()
        await cluster.stop(victim)
        cluster.shelves[victim].state = (0, {}, 0)
        cluster.make_machine = cluster.lost_machine
        node = await cluster.start(victim)
        await node.wait_replayed()
        assert cluster.machine(victim).restores and not cluster.machine(victim).is_lost
        await cluster.same_everywhere()
        assert node.status().first_index == 1, "the log was whole, and stays"


async def test_a_lost_state_in_a_cluster_of_one_is_refused_with_advice(tmp_path: Path) -> None:
    async with Shelves(tmp_path, size=1) as cluster:
        await cluster.cut(1, 60)
        await cluster.stop(1)
        cluster.shelves[1].state = (0, {}, 0)
        with pytest.raises(StorageError, match="restore from a backup"):
            await cluster.start(1)


@pytest.mark.slow
async def test_a_lost_state_is_replaced_only_after_the_end_of_the_log(tmp_path: Path) -> None:
    """The log on disk is as long as the snapshot, but its end was never committed, and the entries that
    replace it are not written yet. If the state were installed before a crash, the next start would take that
    end for committed."""
    async with Shelves(tmp_path) as cluster:
        network = cluster.network
        assert network is not None
        for i in cluster.members:
            await cluster.cut(i, 60)
        await cluster.applied_everywhere()
        network.isolate(1, [2, 3])
        tail = [cluster.nodes[1].propose_nowait(b"add nowhere 1", timeout_s=60) for _ in range(40)]
        length = cluster.nodes[1].status().last_index + 40
        await until(lambda: cluster.nodes[1].status().last_index == length, "entries that nobody else has")
        await cluster.stop(1)
        assert all(future.exception() for future in tail)
        leader = cluster.nodes[await cluster.leader()]
        await cluster.add(10, leader)
        shelf = cluster.shelves[1] = Shelf()

        def no_entries(message: Message) -> float:
            return DROP if isinstance(message, AppendEntries) and message.to == 1 else 0.0

        network.fault = no_entries
        network.pipe_fault = lambda _, to, __: to == 1
        node, worker = await start_held(cluster, 1)
        steady(node)
        assert node.status().last_index == length > leader.status().last_index
        network.heal()
        await until(lambda: node.status().leader == leader.node_id, "it follows")
        await until(lambda: node.stats.log_writes, "the term is written")
        worker.held = True
        network.fault = None
        await until(lambda: node.status().last_index < length, "its end is replaced, in memory")
        network.pipe_fault = None
        await until(lambda: node.stats.snapshots_received, "a state came in whole")
        turns = node.stats.turns
        await until(lambda: node.stats.turns > turns + 20, "some turns")
        commits = shelf.commits
        worker.held = False
        assert commits == 0
        await cluster.same_everywhere()
        assert shelf.commits == 1


@pytest.mark.slow
async def test_a_state_that_is_lost_is_sent_to_nobody(tmp_path: Path) -> None:
    """Another member would take it for the true state of its index."""
    async with Shelves(tmp_path) as cluster:
        for i in cluster.members:
            await cluster.cut(i, 60)
        await cluster.applied_everywhere()
        assert cluster.network is not None
        for i in (2, 3):
            await cluster.stop(i)
        index, sums, count = cluster.shelves[2].state
        cluster.shelves[2].state = (index, {"wrong": 1, **sums}, count + 1)
        cluster.shelves[3].state = (0, {}, 0)
        cluster.make_machine = cluster.lost_machine
        cluster.network.pipe_fault = lambda sender, to, frame: 1 in (sender, to)
        for i in (2, 3):
            await cluster.start(i)
        asked, asker = cluster.nodes[2], cluster.machine(3)
        await until(lambda: asked.stats.snapshots_failed or asker.restores, "one was asked by the other")
        assert not asker.restores
        cluster.network.pipe_fault = None
        await cluster.same_everywhere()
