"""A leader that has vanished, as others notice it. The election timeout is minutes: nothing else elects."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raft import NodeId, Role
from raft.core import messages as m
from raft.core.types import NO_NODE
from raft.transport.memory_network import DROP
from tests.support.raft.cluster import Cluster, until
from tests.support.raft.machines import add

ELECTION_TICKS = 10_000


@pytest.fixture
async def led(tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three nodes, of which the first leads."""
    async with Cluster(tmp_path, election_timeout_ticks=ELECTION_TICKS) as cluster:
        assert await cluster.leader() == 1
        yield cluster
        for node in cluster.nodes.values():
            # A leader that is stopped tries for an election timeout to hand over.
            if node._core.role is Role.LEADER:
                node._core.become_follower(node._core.term, NO_NODE)


async def vanish(cluster: Cluster, node_id: NodeId) -> None:
    """Stop a node as SIGKILL would: it hands nothing over, and is silent from now on."""
    assert cluster.network is not None
    await cluster.network._live[node_id].stop()


async def test_proposals_forwarded_to_a_vanished_leader_go_to_the_next(led: Cluster) -> None:
    assert led.network is not None
    led.network.fault = lambda x: DROP if isinstance(x, m.Propose | m.ReadIndex) and x.to == 1 else 0.0
    stats = led.nodes[2].stats
    writing = asyncio.create_task(add(led.nodes[2], timeout_s=60))
    reading = asyncio.create_task(led.nodes[2].read_barrier(timeout_s=60))
    await until(lambda: stats.proposal_batches and stats.read_batches, "both are under way")
    await led.applied_everywhere()
    await vanish(led, 1)
    assert await writing == 1
    await reading
    survivors = [led.nodes[i].status() for i in (2, 3)]
    assert {status.leader for status in survivors} in ({2}, {3})
    assert {status.term for status in survivors} == {2}
    assert stats.proposals_repeated == 1


async def test_the_last_messages_of_a_vanished_leader_are_processed_first(led: Cluster) -> None:
    """They arrive in the same turn as the news that its process is gone. Processed later, they would make it
    seem alive."""
    assert led.network is not None
    led.network.isolate(2, [1, 3])
    follower = led.nodes[2]
    await until(
        lambda: not follower._driver._inbox.messages and not follower._driver._turn_due, "nothing is left"
    )
    follower._driver.on_refused(1)
    follower._driver.on_messages([m.Heartbeat(1, 2, follower.status().term, 0)])
    assert follower.status().leader == 1
    follower._driver._turn()
    assert follower.status().leader == NO_NODE
    # It was wrong, and hears the leader again.
    led.network.heal()
    await until(lambda: follower.status().leader == 1, "it follows again")
    assert {node.status().term for node in led.nodes.values()} == {1}


async def test_a_vanished_follower_changes_nothing(led: Cluster) -> None:
    await vanish(led, 3)
    assert await add(led.nodes[2], timeout_s=60) == 1
    assert [led.nodes[i].status().leader for i in (1, 2)] == [1, 1]
    assert [led.nodes[i].status().term for i in (1, 2)] == [1, 1]
