"""The failure of one member delays calls to the others only briefly, and costs no client its lease."""

import asyncio
import math
from contextlib import asynccontextmanager

import pytest

from raft import AckPolicy, AckRequirement
from tests.cluster_simulator.world.disk import FREE_BYTES, JOB_S
from tests.cluster_simulator.world.loop import now_s
from tests.sites.cluster import on_sites

POLICY = AckPolicy(AckRequirement(replicas=1), wait_timeout_ms=20_000)
PAUSE_S_MAX = 3.0
TTL_S = 6
SICK, MAJORITY = "n3", ("n1", "n2")


@asynccontextmanager
async def killed(sites):
    sites.kill(SICK)
    yield
    sites.start(SICK)


@asynccontextmanager
async def cut_off(sites):
    sites.is_cut = True
    yield
    sites.is_cut = False


@asynccontextmanager
async def hung_disk(sites):
    disk = sites.running[SICK].disk
    disk.job_s = math.inf
    yield
    disk.job_s = JOB_S


@asynccontextmanager
async def full_disk(sites):
    disk = sites.running[SICK].disk
    disk.free_bytes = 0
    yield
    disk.free_bytes = FREE_BYTES


async def keep_calling(client, seconds):
    end_s = now_s() + seconds
    while (began_s := now_s()) < end_s:
        await client.put("k", str(began_s))
        assert (await client.get("k")).value.decode() == str(began_s)
        assert now_s() - began_s <= PAUSE_S_MAX
        await asyncio.sleep(0.2)


@pytest.mark.slow
@pytest.mark.parametrize("leader", [SICK, MAJORITY[0]], ids=["leader", "follower"])
@pytest.mark.parametrize("trouble", [killed, cut_off, hung_disk, full_disk])
@on_sites(POLICY)
async def test_calls_pause_only_briefly(sites, trouble, leader):
    await sites.lead(leader)
    async with (
        sites.client(MAJORITY) as client,
        client.lease(TTL_S),
        sites.client((SICK, *MAJORITY)) as holder,
        holder.lock("job"),
    ):
        calling = asyncio.create_task(keep_calling(client, 3 * TTL_S))
        await asyncio.sleep(1)
        async with trouble(sites):
            await asyncio.sleep(2 * TTL_S)
        await calling
