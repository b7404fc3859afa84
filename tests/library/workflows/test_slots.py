"""Workflows that wait for others, in processes that run only a few at once."""

import asyncio

from quorumlog import Run, Workflows
from tests.library.workflows.world import Process, World, virtually


@virtually
async def test_a_workflow_leaves_the_queue_when_another_one_waits_for_it() -> None:
    flows = Workflows("shop").clone(1)

    @flows.workflow
    async def pack(run: Run) -> str:
        return run.id

    @flows.workflow
    async def order(run: Run) -> str:
        await run.step(pack.start, "first-in-line")
        await run.step(pack.start, "parcel")
        await run.sleep(1)
        return await run.step(pack.run, "parcel")

    async with Process(World(), flows), asyncio.timeout(60):
        assert await order.run("1") == "parcel"


@virtually
async def test_a_workflow_comes_from_a_dead_process_to_one_that_waits_for_it() -> None:
    def start() -> tuple[Workflows, ...]:
        flows = Workflows("shop").clone(1)

        @flows.workflow
        async def pack(run: Run) -> str:
            await run.sleep(10)
            return "packed"

        @flows.workflow
        async def order(run: Run) -> str:
            return await run.step(pack.run, "parcel")

        return flows, pack, order

    world = World()
    (flows, pack, _), (others, _, order) = start(), start()
    async with Process(world, flows) as process, Process(world, others), asyncio.timeout(60):
        await pack.start("parcel")
        ordered = asyncio.create_task(order.run("1"))
        await asyncio.sleep(1)
        process.kill()
        assert await ordered == "packed"


@virtually
async def test_the_end_of_a_process_does_not_wait_for_who_only_waits() -> None:
    flows = Workflows("shop")

    @flows.workflow
    async def pack(run: Run) -> None:
        await run.sleep(10**6)

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(pack.run, "parcel")

    async with Process(World(), flows):
        await order.start("1")
        await asyncio.sleep(1)
        began = asyncio.get_running_loop().time()
    assert asyncio.get_running_loop().time() - began < 0.01


@virtually
async def test_a_workflow_that_waits_for_many_lends_one_slot() -> None:
    flows = Workflows("shop").clone(3)
    packing, most = 0, 0

    @flows.workflow
    async def pack(run: Run) -> None:
        nonlocal packing, most
        packing += 1
        most = max(most, packing)
        await run.sleep(1)
        packing -= 1

    @flows.workflow
    async def order(run: Run) -> None:
        await asyncio.gather(*(pack.run(f"parcel-{number}") for number in range(10)))

    async with Process(World(), flows), asyncio.timeout(60):
        await order.run("1")
        assert most == 3
        most = 0
        await asyncio.gather(*(pack.run(f"other-{number}") for number in range(10)))
        assert most == 3  # all slots are free again


@virtually
async def test_a_workflow_needs_attention_while_waiting_ones_have_all_threads() -> None:
    world, flows = World(), Workflows("shop").clone(2)

    @flows.workflow(suspend=False)
    async def order(run: Run) -> None:
        await run.event("go")

    async with Process(world, flows):
        for gid in "abc":
            await order.start(gid)
        await asyncio.sleep(5)
        assert not await world.attention("c")
        await asyncio.sleep(10)
        assert "including 2 running order. Set suspend=True on that function" in await world.attention("c")
        await order.send("a", "go")
        await asyncio.sleep(1)
        assert not await world.attention("c")
