"""Keeping proposals in order makes none of them fail when the leader changes."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

import raft
from raft.core.messages import ProposeReply, TimeoutNow
from tests.raft.runtime.virtual_cluster import VirtualJobs


async def handover(cluster: VirtualJobs) -> None:
    with suppress(raft.TransferFailed):
        await cluster.nodes[1].transfer_leadership(2)


async def failed_handover(cluster: VirtualJobs) -> None:
    cluster.drops = lambda message: isinstance(message, TimeoutNow)
    await handover(cluster)


async def shutdown(cluster: VirtualJobs) -> None:
    await cluster.stop(1)


async def death(cluster: VirtualJobs) -> None:
    cluster.network.isolate(1, [2, 3])


async def death_in_handover(cluster: VirtualJobs) -> None:
    """The leader refuses one proposal and never answers the next ones. The election takes long."""

    def drops(message: object) -> bool:
        if isinstance(message, ProposeReply):
            cluster.drops = lambda _: True
        return isinstance(message, TimeoutNow)

    cluster.drops = drops
    await asyncio.gather(handover(cluster), asyncio.sleep(3))
    await death(cluster)
    cluster.drops = lambda _: False


@pytest.mark.slow
@pytest.mark.parametrize("timeout_ticks", [20, 21])
@pytest.mark.parametrize("event", [handover, failed_handover, shutdown, death, death_in_handover])
def test_concurrent_proposals_all_succeed_in_order(
    tmp_path: Path, event: Callable, timeout_ticks: int
) -> None:
    """The timeout decides whether a handover fails between two retries, or during one."""

    async def stream(cluster: VirtualJobs, node_id: int) -> None:
        calls = []
        for number in range(200):
            calls.append(cluster.nodes[node_id].propose_nowait(["add", [node_id, number]], timeout_s=10))
            await asyncio.sleep(0.007)
        assert not any(await asyncio.gather(*calls, return_exceptions=True))
        jobs = await cluster.read(node_id)
        assert [number for origin, number in jobs if origin == node_id] == list(range(200))

    async def scenario(cluster: VirtualJobs) -> None:
        survivors = (1, 2, 3) if event in (handover, failed_handover) else (2, 3)
        streams = asyncio.gather(*(stream(cluster, node_id) for node_id in survivors))
        await asyncio.sleep(0.1)
        await asyncio.gather(streams, event(cluster))

    VirtualJobs(tmp_path, election_timeout_ticks=timeout_ticks).run(scenario)
