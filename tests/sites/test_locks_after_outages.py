"""After an outage nobody waits for a dead holder, and a living one never has company."""

import asyncio
from unittest import mock

import pytest

from kvstore.client import Client
from raft import AckPolicy, Node
from tests.cluster_simulator.world.loop import now_s
from tests.sites.cluster import Sites, run_sites

NAME = b"locks/0"
TTL_S = 60


async def outage(sites: Sites, seconds: float) -> None:
    """Kill the leader, and keep the other two apart for this long. Return when one of them leads."""
    sites.is_cut = True
    sites.kill("n1")
    await asyncio.sleep(seconds)
    sites.is_cut = False
    await sites.ready()


async def take_lock(client: Client) -> None:
    async with client.lock(NAME, ttl_s=TTL_S):
        pass


async def holder_survives(sites: Sites) -> None:
    async with sites.client() as holder, sites.client() as rival:
        async with holder.lock(NAME, ttl_s=TTL_S):
            await outage(sites, TTL_S / 20)
            taking = asyncio.create_task(take_lock(rival))
            await asyncio.wait([taking], timeout=TTL_S / 2)
            assert not taking.done(), "two have the lock"
        await taking


async def holder_dies(sites: Sites) -> None:
    async with sites.client() as holder, holder.lock(NAME, ttl_s=TTL_S) as lock:
        lock.abandon()  # as if its process had been killed
    await outage(sites, TTL_S + 1)
    began_s = now_s()
    async with sites.client() as rival:
        await take_lock(rival)
    assert now_s() - began_s < TTL_S / 4, "waited for a dead holder"


@pytest.mark.slow
@pytest.mark.parametrize("script", [holder_survives, holder_dies])
def test_only_a_living_holder_keeps_its_lock(script) -> None:
    run_sites(AckPolicy(), script)


@pytest.mark.parametrize(
    ("script", "quiet_s", "found"),
    [
        (holder_survives, 1e9, "two have the lock"),
        pytest.param(holder_dies, 0.0, "waited for a dead holder", marks=pytest.mark.slow),
    ],
)
def test_a_leader_that_misjudges_the_outage_is_found(script, quiet_s: float, found: str) -> None:
    with mock.patch.object(Node, "quiet_s", quiet_s), pytest.raises(AssertionError, match=found):
        run_sites(AckPolicy(), script)
