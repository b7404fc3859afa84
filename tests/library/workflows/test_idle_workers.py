"""Idle workers renew their leases at the same moments, so that the renewals share log entries."""

import asyncio
import json
from contextlib import AsyncExitStack
from contextvars import Context

import pytest

from coordinator.acks import Ack, Verdict
from quorumlog import Workflows
from quorumlog.workflows.calls.requests import Call
from quorumlog.workflows.calls.service_client import ServiceClient
from tests.library.workflows.world import Process, World, virtually, worker_with


async def order(run):
    await run.step(asyncio.sleep, 0.02)
    return 7


@virtually
async def test_twenty_idle_workers_write_at_one_moment_of_each_second():
    world, moments = World(), []
    async with AsyncExitStack() as workers:
        for _ in range(20):
            await workers.enter_async_context(Process(world, Workflows("shop")))
            await asyncio.sleep(0.037)
        await asyncio.sleep(2)
        loop, write = asyncio.get_running_loop(), world.cluster.disk.write
        world.cluster.disk.write = lambda each: moments.append(round(loop.time(), 2)) or write(each)
        await asyncio.sleep(5)
        assert len(moments) == 100
        assert len({*moments}) == 5


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("phase_s", [0.0, 0.1, 0.3, 0.6, 0.9])
@virtually
async def test_a_takeover_follows_the_timeout_closely(phase_s):
    world, runs = World(), []

    def worker():
        async def waiting(run):
            runs.append(asyncio.get_running_loop().time())
            await run.event("never")

        flows = Workflows("shop")
        return Process(world, flows), flows.workflow(waiting)

    (first, flow), (second, _) = worker(), worker()
    async with first, second:
        await flow.start("1")
        await asyncio.sleep(3 + phase_s)
        first.kill()
        killed = asyncio.get_running_loop().time()
        await asyncio.sleep(7)
    assert 4 <= runs[1] - killed <= 5.6


@virtually
async def test_a_caller_elsewhere_gets_the_outcome_with_its_poll():
    world, (flows, _) = World(), worker_with(order)
    async with Process(world, flows):
        client = ServiceClient("shop", Process(world, flows), None, Context())
        assert await client.run(Call.of(order, "1", (), {}), int) == 7
        assert [command["do"] for batch in world.batches for command in batch].count("start") == 1

        async def outcomes(service):
            body = {"service": service, "process": "p", "awaited": ["1", "unknown"], "outcomes": True}
            return [*json.loads((await world.request("await", json.dumps(body))).text)["outcomes"]]

        assert (await outcomes("shop"), await outcomes("billing")) == (["1"], [])
        world.coordinator.ack_barrier = lambda: asyncio.sleep(0, Ack(Verdict.UNMET))
        assert await outcomes("shop") == []
        await client.close()
