"""A member stops in time although every step of its stop waits for a quorum."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.client import Client, ClientError
from quorumlog import Coordinator, Saga
from quorumlog_server.member.run import SHUTDOWN_GRACE_S
from tests.cluster_simulator.scripted import VirtualCluster, simulated


@pytest.mark.slow
@simulated(lambda world: world)
async def test_a_stop_without_a_quorum_ends_well_within_its_limit(world) -> None:
    """The coordinator, the node and the client port each used up a timeout of their own."""
    cluster = VirtualCluster(world, has_coordinator=True)
    cluster.start()
    await cluster.wait_healthy()
    leader = await cluster.leader()
    machine, url = world.machine(cluster.members[leader].name), f"http://{world.clients.address}:8080/step"

    async def keep_writing(client: Client) -> None:
        while True:
            with suppress(ClientError):
                await client.put("key", "value")
            await asyncio.sleep(0.1)

    async with (
        Coordinator(machine.coordinator_url) as coordinator,
        Client(cluster.endpoints[leader]) as client,
    ):
        await coordinator.submit(Saga(gid="first").step(url, compensate=url))
        await asyncio.sleep(1)
        cluster.kill(*{0, 1, 2} - {leader})
        saga = Saga(gid="second").step(url, compensate=url)
        callers = asyncio.gather(coordinator.submit(saga), keep_writing(client), return_exceptions=True)
        await asyncio.sleep(0.1)
        began_s = world.loop.time()
        assert await cluster.stop(leader) == 0
        assert world.loop.time() - began_s < SHUTDOWN_GRACE_S + 1
        callers.cancel()
        with suppress(asyncio.CancelledError):
            await callers
