"""After the first start, the data directory knows who a member is and where the others are."""

from pathlib import Path

import pytest

from raft import ConfigError, DataDirectory, Node, NodeConfig, NoQuorum, NotLeader, WrongIdentity, members_at
from tests.support.ports import free_ports
from tests.support.raft.cluster import ELECTION_TICKS, TICK_S, Cluster, until
from tests.support.raft.machines import DictMachine

FAST = {"tick_interval_s": TICK_S, "election_timeout_ticks": ELECTION_TICKS, "log_segment_bytes": 1 << 20}


async def start(path: Path, **settings: object) -> Node:
    return await Node.start(NodeConfig(data_dir=str(path), **FAST, **settings), DictMachine())


async def test_a_restart_needs_only_the_data_directory(tmp_path: Path) -> None:
    members = members_at(f"127.0.0.1:{free_ports(1)[0]}")
    first = await start(tmp_path, node_id=1, members=members)
    await first.propose(b"add x 2", timeout_s=20)
    listened = first.config.own_peer_urls
    await first.stop()
    again = await start(tmp_path)
    assert await again.propose(b"add x 3", timeout_s=20) == 5
    assert (again.node_id, again.cluster_id) == (1, first.cluster_id)
    assert again.config.own_peer_urls == listened == members[1].peer_urls
    assert again.config.own_name == members[1].name
    await again.stop()


async def test_the_cluster_remembers_a_new_address(tmp_path: Path) -> None:
    old, new = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    node = await start(tmp_path, node_id=1, members=members_at(old))
    await node.update_member(1, [new], timeout_s=20)
    await node.stop()
    node = await start(tmp_path)
    assert node.config.own_peer_urls == (new,)
    await node.stop()


@pytest.mark.slow
async def test_all_members_move_at_once(tmp_path: Path) -> None:
    """Their logs have only the old addresses, at which nobody listens any more."""
    for ports in (free_ports(3), free_ports(3)):
        members = members_at(*(f"127.0.0.1:{port}" for port in ports))
        nodes = [await start(tmp_path / f"{i}", node_id=i, members=members) for i in members]
        assert await nodes[0].propose(b"add x 1", timeout_s=60)
        await until(lambda nodes=nodes: all(len(node.status().connected) == 2 for node in nodes), "connected")
        for node in nodes:
            await node.stop()


async def test_a_member_that_joined_restarts_too(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        port = free_ports(1)[0]
        path = tmp_path / "joined"
        DataDirectory.open(
            str(path), cluster_id=77, node_id=2, members=cluster.members, is_joining=True
        ).close()
        with pytest.raises(ConfigError, match="no peer URLs stored for this member yet: set peer_urls"):
            await start(path)
        node = await start(path, peer_urls=(f"http://127.0.0.1:{port}",))
        assert (node.node_id, node.cluster_id) == (2, 77)
        await node.stop()


@pytest.mark.parametrize(
    ("settings", "error", "text"),
    [
        ({}, WrongIdentity, "never used, and no initial cluster was given"),
        ({"node_id": 1}, WrongIdentity, "never used, and no initial cluster was given"),
        ({"members": members_at("a:1")}, ConfigError, "node_id is missing"),
        ({"node_id": 2, "members": members_at("a:1")}, ConfigError, "not among the members"),
        ({"node_id": "1", "members": members_at("a:1")}, ConfigError, "'1' is not among the members 1,"),
        ({"node_id": 1, "members": members_at("a")}, ConfigError, "http://host:port"),
        ({"node_id": 1, "members": ("a:1",)}, ConfigError, "as members_at"),
        ({"node_id": 1, "members": {1: "a:1"}}, ConfigError, "as members_at"),
    ],
)
async def test_a_first_start_with_too_little(tmp_path: Path, settings: dict, error: type, text: str) -> None:
    with pytest.raises(error, match=text):
        await start(tmp_path, **settings)


async def test_a_restart_with_what_does_not_fit(tmp_path: Path) -> None:
    members = members_at("127.0.0.1:1", "127.0.0.1:2")
    DataDirectory.open(str(tmp_path), node_id=1, members=members).close()
    for settings, text in (
        ({"node_id": 2}, "data of node 1, but expected node 2"),
        ({"cluster_id": 5}, "but expected cluster 5"),
        (
            {"node_id": 1, "members": members_at("127.0.0.1:1")},
            "created with different initial members: 1, 2",
        ),
    ):
        with pytest.raises((ConfigError, WrongIdentity), match=text):
            await start(tmp_path, **settings)


def test_members_with_the_same_addresses_found_the_same_cluster(tmp_path: Path) -> None:
    ids = []
    for i, addresses in enumerate((["a:1", "b:1"], ["http://a:1", "b:1"], ["a:1", "b:2"])):
        directory = DataDirectory.open(str(tmp_path / f"{i}"), node_id=1, members=members_at(*addresses))
        ids.append(directory.identity.cluster_id)
        directory.close()
    assert ids[0] == ids[1] != ids[2]
    assert ids[0] == 15307766175402307154  # it is stored, and compared between releases


async def test_the_error_names_who_is_missing(tmp_path: Path) -> None:
    """At first all members are needed, and later a majority."""
    async with Cluster(tmp_path, 3) as cluster:
        for node_id in (2, 3):
            await cluster.stop(node_id)
        await until(lambda: not cluster.nodes[1].status().connected, "alone")
        with pytest.raises(NoQuorum, match=r"Not connected to member 2, 3$"):
            await cluster.nodes[1].read_barrier(timeout_s=0.1)
    members = members_at(f"127.0.0.1:{free_ports(1)[0]}", "127.0.0.1:2")
    node = await start(tmp_path / "new", node_id=1, members=members)
    await until(lambda: node.status().unreached, "tried")
    with pytest.raises(
        NotLeader, match=r"when all its members have met\. .* member 2 \(127.0.0.1:2: .* refused"
    ):
        await node.propose(b"add x 1", timeout_s=0.1)
    await node.stop()


def test_two_members_cannot_have_one_address() -> None:
    with pytest.raises(ConfigError, match="http://a:1 is given twice"):
        members_at("a:1", "b:1", "http://a:1")
