"""Node.admit and Node.join, over gRPC."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import raft
from tests.raft.runtime.job_cluster import Jobs, old
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.ports import free_port
from tests.support.raft.cluster import GrowingCluster, until, url


class Growing(Jobs):
    async def join(self, address: str, **options: Any) -> raft.Node:
        path = str(self.directory / address)
        config = raft.NodeConfig(data_dir=path, peer_urls=(f"http://{address}",), **self.settings)
        machine = raft.JsonMachine(old, ["its own"])
        node = await raft.Node.join(config, machine, self.members[1].peer_urls, **options)
        self.nodes[node.node_id], self.machines[node.node_id] = node, machine
        return node

    async def grow(self, address: str, **options: Any) -> raft.Node:
        node, node_id = await asyncio.gather(
            self.join(address, **options), self.nodes[1].admit(address, **options)
        )
        assert node.node_id == node_id
        return node


def new_address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Growing]:
    made = Growing(tmp_path, 1, memory=False, election_timeout_ticks=25)
    made.make_machine = lambda _: raft.JsonMachine(old, ["restored"])
    async with made:
        made.nodes[1]._driver.group._check_in_ticks = 0  # record data directories, as in production
        await made.write(1, "add", "mow")
        yield made


async def test_two_members_join_at_once_and_get_the_clusters_state_and_log(cluster: Growing) -> None:
    nodes = await asyncio.gather(cluster.grow(new_address()), cluster.grow(new_address()))
    for node in nodes:
        assert not node.is_learner and cluster.machines[node.node_id].state == ["restored", "mow"]
        assert (await anext(node.committed())).data == b'["add","mow"]'
    await cluster.stop(1)
    await cluster.write(nodes[0].node_id, "add", "wash")


@pytest.mark.slow
async def test_both_calls_resume_and_a_restart_needs_no_other_member(cluster: Growing) -> None:
    address = new_address()
    with pytest.raises(raft.JoinTimeout, match=r"Call Node\.admit"):
        await cluster.join(address, timeout_s=2)
    assert not (cluster.directory / address).exists()
    with pytest.raises(raft.JoinTimeout):
        await cluster.nodes[1].admit(address, timeout_s=0.1)
    learner = await cluster.grow(address, is_learner=True)
    assert learner.is_learner
    await cluster.stop(learner.node_id)
    assert (await cluster.grow(address)).node_id == learner.node_id and len(cluster.nodes[1].members) == 2
    await cluster.stop(learner.node_id)
    await cluster.stop(1)
    assert not (await cluster.join(address)).is_learner


@pytest.mark.slow
async def test_a_member_that_lost_its_directory_returns_only_under_a_new_id(cluster: Growing) -> None:
    address = new_address()
    lost = await cluster.grow(address, is_learner=True)
    await cluster.stop(lost.node_id)
    shutil.rmtree(cluster.directory / address)
    with pytest.raises(raft.JoinTimeout, match="another data directory"):
        await cluster.join(address, timeout_s=2)
    await cluster.nodes[1].remove_member(lost.node_id, timeout_s=60)
    assert (await cluster.grow(address)).node_id != lost.node_id


@pytest.mark.slow
async def test_joining_a_compacted_cluster_under_an_ack_policy(cluster: Growing) -> None:
    await cluster.grow(new_address())
    policy = raft.AckPolicy(raft.AckRequirement(replicas=1))
    await cluster.nodes[1].set_ack_policy(policy, timeout_s=60)
    for _ in range(6):
        await cluster.write(1, "add", "x" * 500_000)
    for node in cluster.nodes.values():
        node.keep_log(1)
    await until(lambda: cluster.nodes[1].status().first_index > 1, "the log is compacted")
    node = await cluster.grow(new_address())
    assert await cluster.read(node.node_id) == await cluster.read(1)


@pytest.mark.slow
async def test_a_new_member_replays_the_log_if_no_state_is_left(tmp_path: Path) -> None:
    cluster = GrowingCluster(tmp_path, 1)
    cluster.make_machine = lambda _: raft.JsonMachine(old, [])
    async with cluster:
        founder = cluster.nodes[1]
        await founder.propose(["add", "mow"], timeout_s=60)
        founder._driver.snapshots.state_requested = lambda _: None
        node = await cluster.join(2)
        await founder.add_member(2, [url(2)], timeout_s=60)
        await until(lambda: founder.members[2].incarnation, "no change is pending")
        await founder.remove_member(1, is_strict=False, timeout_s=60)
        await node.read_barrier(timeout_s=60)
        assert cluster.machines[2].state == ["mow"]


def test_admit_says_if_the_state_cannot_be_sent(tmp_path: Path) -> None:
    async def scenario(cluster: Jobs) -> None:
        await cluster.write(1, "add")
        with pytest.raises(raft.JoinTimeout, match="unsupported type object"):
            await cluster.nodes[1].admit(url(4), timeout_s=1)

    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda _: raft.JsonMachine(lambda jobs, _: jobs.append(object()), [])
    cluster.run(scenario)


async def test_bad_arguments_fail_at_once(tmp_path: Path) -> None:
    config, machine = raft.NodeConfig(data_dir=str(tmp_path)), raft.JsonMachine(old, [])
    with pytest.raises(raft.ConfigError, match="peer_urls"):
        await raft.Node.join(config, machine, new_address())
    with pytest.raises(ValueError, match="host:port"):
        await raft.Node.join(config, machine, "127.0.0.1")
