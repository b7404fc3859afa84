"""Faults of members that end: after a while the member goes on."""

import asyncio

from quorumlog_server.faults.client import AskError
from tests.support.cluster import links
from tests.support.cluster.cluster import LocalCluster


async def kill(cluster: LocalCluster, index: int, lasts_s: float) -> None:
    cluster.kill(index)
    await asyncio.sleep(lasts_s)
    cluster.start(index)


async def pause(cluster: LocalCluster, index: int, lasts_s: float) -> None:
    cluster.pause(index)
    await asyncio.sleep(lasts_s)
    cluster.resume(index)


async def cut_off(cluster: LocalCluster, index: int, lasts_s: float) -> None:
    """Cut a member off from the others, not from its clients. The cluster needs links.FAULT_INJECTION."""
    try:
        await links.isolate(cluster, index)
    except AskError:  # it only starts
        return
    await asyncio.sleep(lasts_s)
    await links.heal(cluster, index)


async def restart(cluster: LocalCluster, index: int) -> None:
    """Ask a member to end, and start it again."""
    # A member may still be importing modules, and SIGTERM would then end it at once.
    await cluster.wait_answering(index)
    status = await cluster.stop(index)
    assert status == 0, f"{cluster.members[index].name} ended with {status} when it was asked to end"
    cluster.start(index)
