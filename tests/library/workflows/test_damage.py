"""A workflow with a damaged record waits for its repair, and its worker goes on with the others."""

import asyncio

import pytest

from coordinator.storage import keys
from coordinator.storage.kv import Write
from quorumlog import Run
from tests.library.workflows.world import World, running, until, virtually


async def order(run: Run) -> str:
    await run.step(asyncio.sleep, 0.1)
    await run.sleep(3)
    return "done"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("has_owner", [True, False])
@pytest.mark.parametrize(
    "key", ["service/shop/run/1", "g/1/state", "g/1/request", "g/1/journal/00000000"], ids=lambda key: key
)
@virtually
async def test_it_goes_on_after_the_repair(world: World, key: str, has_owner: bool) -> None:
    key = keys.PREFIX + key

    async def damage(flow) -> bytes:
        await flow.start("1")
        await until(lambda: world.journal("1", "timer"))
        value = world.cluster.disk.items[key].value
        world.cluster.disk.write(Write(puts={key: b"?"}))
        return value

    if not has_owner:
        async with running(world, order) as flow:
            value = await damage(flow)
    async with running(world, order) as flow:
        if has_owner:
            value = await damage(flow)
        assert await flow.run("2") == "done"
        world.batches.clear()
        await asyncio.sleep(20)
        assert len(world.batches) < 10, "the worker does not spin"
        world.cluster.disk.write(Write(puts={key: value}))
        await asyncio.sleep(10)
        assert await world.status("1") == "succeed"
