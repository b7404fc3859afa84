"""A node that stops answers every caller with what is true, and hands leadership over."""

import asyncio
from pathlib import Path

import pytest

from raft import Node, OutcomeUnknown, Stopping
from tests.support.raft.cluster import Cluster, until

TIMEOUT_S = 20.0


async def add(node: Node) -> object:
    return await node.propose(b"add x 1", timeout_s=10.0)


async def test_stop_lets_what_is_on_its_way_finish_and_refuses_the_rest(tmp_path: Path) -> None:
    async with Cluster(tmp_path, stop_drain_s=5.0) as cluster:
        leader = await cluster.leader()
        node = cluster.nodes.pop(leader)
        proposals = [asyncio.create_task(add(node)) for _ in range(50)]
        table = node._driver.proposals
        await until(
            lambda: node.stats.proposals == 50 and table.in_flight_count == len(table),
            "all are handed: a write was under way",
        )
        stopping = asyncio.create_task(node.stop())
        await asyncio.sleep(0)
        with pytest.raises(Stopping):
            await add(node)
        with pytest.raises(Stopping):
            await node.read_barrier(timeout_s=1)
        assert await asyncio.gather(*proposals) == list(range(1, 51))
        await stopping
        await node.wait_stopped()
        await node.stop()


async def test_a_drained_node_has_answered_everyone_and_no_longer_leads(tmp_path: Path) -> None:
    # A transfer is given up after an election timeout: syncs of a busy disk must fit in.
    async with Cluster(tmp_path, stop_drain_s=5.0, election_timeout_ticks=100) as cluster:
        leader = await cluster.leader()
        node = cluster.nodes[leader]
        proposals = [asyncio.create_task(node.propose(b"add x 1", timeout_s=10)) for _ in range(50)]
        await until(lambda: node.stats.proposals == 50, "all are proposed")
        await asyncio.gather(node.drain(), node.drain())
        assert all(task.done() for task in proposals)
        results = await asyncio.gather(*proposals, return_exceptions=True)
        assert all(isinstance(result, int | Stopping) for result in results)
        assert node.leader != leader and node.leader in cluster.nodes
        with pytest.raises(Stopping):
            await node.propose(b"add x 1", timeout_s=10)
        assert not cluster.machines[leader].closed
        # It follows meanwhile.
        other = cluster.nodes[node.leader]
        await other.propose(b"add y 1", timeout_s=10)
        await until(lambda: node.status().applied_index == other.status().applied_index, "it follows")
        await cluster.stop(leader)
        assert cluster.machines[leader].closed
        await node.drain()


async def test_a_drain_without_a_quorum_is_bounded_and_tells_what_is_true(tmp_path: Path) -> None:
    async with Cluster(tmp_path, election_timeout_ticks=100, stop_drain_s=0.1) as cluster:
        assert await cluster.leader() == 1
        node = cluster.nodes[1]
        # Until something of its term is committed, a leader lets changes wait.
        await node.propose(b"add x 1", timeout_s=20)
        await cluster.stop(2)
        await cluster.stop(3)
        handed = asyncio.create_task(node.propose(b"add x 1", timeout_s=60))
        reading = asyncio.create_task(node.read_barrier(timeout_s=60))
        removing = asyncio.create_task(node.remove_member(3, is_strict=False, timeout_s=60))
        await until(lambda: node.stats.proposal_batches == 2, "it is in the log")
        await node.drain()
        for task, error in ((handed, OutcomeUnknown), (reading, Stopping), (removing, OutcomeUnknown)):
            with pytest.raises(error):
                await task


async def test_a_leader_hands_over_although_the_timeout_of_its_drain_is_used_up(tmp_path: Path) -> None:
    # The handover is given up after an election timeout of real time.
    async with Cluster(tmp_path, election_timeout_ticks=500) as cluster:
        node = cluster.nodes[await cluster.leader()]
        await node.propose(b"add x 1")
        await node.drain(timeout_s=0)
        assert node.leader != node.node_id


async def test_the_last_member_to_stop_does_not_try_to_hand_over(tmp_path: Path, caplog) -> None:
    caplog.set_level("INFO", logger="raft")
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        node = cluster.nodes[leader]
        for other in set(cluster.nodes) - {leader}:
            await cluster.stop(other)
        await until(lambda: not node.status().connected, "it knows that they are gone")
        caplog.clear()
        await node.drain()
    assert "transferring leadership" not in caplog.text and "leadership transfer" not in caplog.text


async def test_a_waiting_membership_change_is_answered_at_the_stop(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        assert cluster.network is not None
        own_id = await cluster.leader()
        leader = cluster.nodes[own_id]
        cluster.network.isolate(own_id, [other for other in cluster.nodes if other != own_id])
        url = "http://127.0.0.1:4"
        change = asyncio.create_task(leader.add_member(4, [url], is_strict=False, timeout_s=3600))
        await asyncio.sleep(0)
        assert len(leader._driver.group.changes.waiting) == 1
        await leader.stop()
        with pytest.raises((Stopping, OutcomeUnknown)):
            async with asyncio.timeout(TIMEOUT_S):
                await change


async def test_a_waiting_transfer_is_answered_at_the_stop(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        assert cluster.network is not None
        own_id = await cluster.leader()
        leader = cluster.nodes[own_id]
        others = sorted(other for other in cluster.nodes if other != own_id)
        cluster.network.isolate(own_id, others)
        transfer = asyncio.create_task(leader.transfer_leadership(others[0], timeout_s=3600))
        await asyncio.sleep(0)
        assert leader._driver.group._transfers._waiting
        leader._on_fatal(RuntimeError("the disk is gone"))
        with pytest.raises(Stopping, match="the disk is gone"):
            async with asyncio.timeout(TIMEOUT_S):
                await transfer
        with pytest.raises(Stopping, match="the disk is gone"):
            await leader.propose(b"too late")
