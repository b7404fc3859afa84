"""What a member tells the live view, from real nodes with a network in memory."""

import json
from types import SimpleNamespace

import pytest

from quorumlog_server.faults import control
from raft import AckPolicy, AckRequirement
from raft.transport.memory_network import DROP
from tests.support.raft.cluster import Cluster, until
from tests.support.raft.machines import add

STORE = SimpleNamespace(auth=SimpleNamespace(is_enabled=False))


@pytest.fixture
async def cluster(tmp_path):
    async with Cluster(tmp_path) as cluster:
        yield cluster


def observe(node, after=0):
    return json.loads(json.dumps(control.observe(node, STORE, after)))


def indexes(node, after):
    return [entry["index"] for entry in observe(node, after)["entries"]]


async def test_the_steps_of_an_election_are_remembered(cluster):
    leader = await cluster.leader()
    seen = observe(cluster.nodes[leader])
    candidate, elected = seen["role_changes"][-2:]
    assert (candidate["role"], candidate["voted_for"]) == ("candidate", leader)
    assert (elected["role"], elected["term"]) == ("leader", seen["term"])
    assert f"term {seen['term']} begins" in [entry["text"] for entry in seen["entries"]]


async def test_an_answer_is_bounded(cluster, monkeypatch):
    node = cluster.nodes[await cluster.leader()]
    for _ in range(8):
        await add(node)
    last = node.status().last_index
    monkeypatch.setattr(control, "OLDEST_ENTRIES_MAX", 2)
    monkeypatch.setattr(control, "NEWEST_ENTRIES_MAX", 3)
    assert indexes(node, -5) == [1, 2, last - 2, last - 1, last]
    assert indexes(node, last - 4) == [last - 3, last - 2, last - 1, last]
    assert indexes(node, last) == indexes(node, 10**30) == []
    monkeypatch.setattr(control, "READ_BYTES_MAX", 1)
    assert indexes(node, 0) == [1, last]


async def test_the_policy_lags_behind_the_majority(cluster):
    leader, follower = await cluster.leader(), await cluster.a_follower()
    node = cluster.nodes[leader]
    await node.set_ack_policy(AckPolicy(AckRequirement(replicas=2)), timeout_s=60)
    await add(node)
    met = node.status().last_index
    cluster.network.fault = lambda message: DROP if message.to == follower else 0.0
    await node.propose_nowait(b"add x 1", timeout_s=60, waits_for_acks=False)
    await until(lambda: observe(node)["replication"]["majority_index"] > met, "a majority has it")
    assert observe(node)["replication"]["policy_index"] == met
    assert observe(cluster.nodes[follower])["replication"] is None
