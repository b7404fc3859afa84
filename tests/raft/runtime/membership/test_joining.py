"""Node.admit and Node.join, over gRPC."""

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import raft
from raft.runtime.membership import joining
from tests.raft.runtime.job_cluster import Jobs, old
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.ports import free_port
from tests.support.raft.cluster import GrowingCluster, stop_all, until, url


class Growing(Jobs):
    @property
    def address(self) -> str:
        return self.members[1].peer_urls[0].removeprefix("http://")

    async def join(self, address: str, *seeds: str, **options: Any) -> raft.Node:
        path = str(self.directory / address)
        config = raft.NodeConfig(data_dir=path, peer_urls=(f"http://{address}",), **self.settings)
        machine = raft.JsonMachine(old, ["its own"])
        node = await raft.Node.join(config, machine, seeds or self.address, **options)
        self.nodes[node.node_id], self.machines[node.node_id] = node, machine
        return node

    async def grow(self, address: str, **options: Any) -> raft.Node:
        node, node_id = await asyncio.gather(
            self.join(address, **options), self.nodes[1].admit(address, **options)
        )
        assert node.node_id == node_id
        return node

    async def join_as_founder(self, *seeds: str) -> raft.Node:
        self.nodes[1] = await raft.Node.join(self.config(1), self.make_machine(1), seeds)
        return self.nodes[1]

    async def found_another(self, address: str, node_id: int = 1, cluster_id: int = 0) -> raft.Node:
        """Start a cluster of one at `address`, in the directory that `join` uses."""
        config = raft.NodeConfig(
            data_dir=str(self.directory / address),
            node_id=node_id,
            cluster_id=cluster_id,
            members={node_id: raft.InitialMember("other", (f"http://{address}",))},
            **self.settings,
        )
        node = self.nodes[-1] = await raft.Node.start(config, raft.JsonMachine(old, []))
        await node.propose(["add", "elsewhere"], timeout_s=60)
        return node


def new_address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Growing]:
    monkeypatch.setattr(joining, "SEED_TIMEOUT_S", 60.0)  # a busy machine must not silence a seed
    made = Growing(tmp_path, 1, memory=False, election_timeout_ticks=25)
    made.make_machine = lambda _: raft.JsonMachine(old, ["restored"])
    async with made:
        made.nodes[1]._driver.group._check_in_ticks = 0  # record data directories, as in production
        await made.write(1, "add", "mow")
        yield made


async def test_the_first_proposal_of_a_new_member_gets_its_result(tmp_path: Path) -> None:
    cluster = GrowingCluster(tmp_path, 1)
    cluster.make_machine = lambda _: raft.JsonMachine(lambda jobs, job: jobs.append(job) or len(jobs), [])
    async with cluster:
        await cluster.nodes[1].propose(["mow"], timeout_s=60)
        await cluster.nodes[1].add_member(2, [url(2)], is_learner=True, timeout_s=60)
        node = await cluster.join(2)
        assert await asyncio.gather(*(node.propose([job], timeout_s=60) for job in "ab")) == [2, 3]


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node_id", "cluster_id"), [(1, 0), (1, 77), (2, 77)], ids=["other id", "same ids", "other founder"]
)
async def test_the_founder_of_another_cluster_is_refused_and_keeps_its_data(
    cluster: Growing, node_id: int, cluster_id: int
) -> None:
    address = new_address()
    await (await cluster.found_another(address, node_id, cluster_id)).stop()
    with pytest.raises(raft.WrongIdentity, match=f"but {cluster.address} belongs to .* keep this one"):
        await cluster.join(address, address, cluster.address)
    await cluster.found_another(address, node_id, cluster_id)
    assert (await anext(cluster.nodes[-1].committed())).data == b'["add","elsewhere"]'


async def test_a_lone_founder_starts_only_if_it_is_among_the_seeds(cluster: Growing) -> None:
    await cluster.stop(1)
    own, down = cluster.address, new_address()
    with pytest.raises(raft.WrongIdentity, match="has never had another member"):
        await cluster.join_as_founder(down)
    for seeds in ([down, own], [down, own.replace("127.0.0.1", "localhost")], []):
        await (await cluster.join_as_founder(*seeds)).stop()


async def test_a_founder_restarts_with_seeds_that_it_has_removed(cluster: Growing) -> None:
    address = new_address()
    await cluster.nodes[1].add_member(2, [f"http://{address}"], is_learner=True, timeout_s=60)
    await cluster.nodes[1].remove_member(2, timeout_s=60)
    await cluster.stop(1)
    await cluster.join_as_founder(address)
    assert await cluster.read(1) == ["restored", "mow"]


@pytest.mark.slow
async def test_members_restart_while_their_seeds_are_down_or_hang(
    cluster: Growing, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = new_address()
    node = await cluster.grow(address)
    await stop_all(*cluster.nodes.values())
    monkeypatch.setattr(joining, "SEED_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        unknown = [new_address(), f"127.0.0.1:{hanging.getsockname()[1]}"]
        await (await cluster.join_as_founder(*unknown)).stop()
        await (await cluster.join(address, *unknown)).stop()
    seeds = [address, cluster.address]
    await asyncio.gather(cluster.join_as_founder(*seeds), cluster.join(address, *seeds))
    await cluster.write(node.node_id, "add", "wash")


@pytest.mark.slow
async def test_a_foreign_seed_is_ignored_beside_one_of_this_cluster(
    cluster: Growing, caplog: pytest.LogCaptureFixture
) -> None:
    address, foreign = new_address(), new_address()
    await (await cluster.grow(address, is_learner=True)).stop()
    await cluster.found_another(foreign)
    with pytest.raises(raft.WrongIdentity, match=f"but {foreign} belongs to cluster"):
        await cluster.join(address, foreign, address, new_address(), is_learner=True)
    alias = cluster.address.replace("127.0.0.1", "localhost")
    await (await cluster.join(address, foreign, alias, is_learner=True)).stop()
    assert f"{foreign} belongs to another cluster" in caplog.text
    await cluster.stop(1)
    await cluster.join(address, foreign, cluster.address, is_learner=True)


@pytest.mark.slow
async def test_a_member_is_refused_if_its_seed_has_founded_the_cluster_again(cluster: Growing) -> None:
    address = new_address()
    await cluster.grow(address)
    await stop_all(*cluster.nodes.values())
    await cluster.found_another(cluster.address, cluster_id=77)
    with pytest.raises(raft.WrongIdentity, match="another one with the same id"):
        await cluster.join(address)


async def test_a_member_restarts_although_its_seed_has_lost_its_disk(tmp_path: Path) -> None:
    async with Growing(tmp_path, 2, memory=False) as cluster:
        await cluster.nodes[1].read_barrier(timeout_s=60)
        await stop_all(*cluster.nodes.values())
        shutil.rmtree(cluster.config(2).data_dir)
        await cluster.start(2)
        await cluster.join_as_founder(*cluster.members[2].peer_urls)


@pytest.mark.slow
async def test_an_interrupted_join_resumes_only_in_its_own_cluster(cluster: Growing) -> None:
    address, foreign = new_address(), new_address()
    await cluster.nodes[1].add_member(2, [f"http://{address}"], is_learner=True, timeout_s=60)
    path = str(cluster.directory / address)
    raft.DataDirectory.open(path, cluster_id=77, node_id=2, members=cluster.members, is_joining=True).close()
    await cluster.found_another(foreign)
    with pytest.raises(raft.WrongIdentity, match="holds member 2 of cluster 4d, but"):
        await cluster.join(address, foreign)
    assert not (await cluster.join(address)).is_learner


async def test_admit_names_the_limit_that_a_learner_has_reached(cluster: Growing) -> None:
    await cluster.nodes[1].add_member(2, [f"http://{new_address()}"], is_learner=True, timeout_s=60)
    await until(lambda: cluster.nodes[1].members[1].incarnation, "no change is pending")
    with pytest.raises(raft.JoinTimeout, match=r"`learners_max` limit \(0x2\)"):
        await cluster.nodes[1].admit(new_address(), timeout_s=0.1)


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
