"""How workflows and their processes end, and what is still stored then."""

import asyncio

import anyio
import pytest

from quorumlog import (
    RolledBack,
    Run,
    Stopped,
    Workflows,
)
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import (
    Process,
    World,
    running,
    until,
    virtually,
)


async def ends_within(seconds: float, world: World, flows: Workflows, order) -> None:
    """Begin a workflow, and end the process a moment later."""
    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(0.1)
        began = asyncio.get_running_loop().time()
    assert asyncio.get_running_loop().time() - began < seconds


@virtually
async def test_it_does_not_wait_for_a_step_that_begins_to_wait_for_a_workflow() -> None:
    flows = Workflows("shop")

    @flows.workflow
    async def pack(run: Run) -> None:
        await run.sleep(10**6)

    async def pack_later() -> None:
        await asyncio.sleep(0.5)
        await pack.run("parcel")

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(pack_later)

    await ends_within(1, World(), flows, order)


@virtually
async def test_it_does_not_wait_for_a_sleep_beside_a_step() -> None:
    flows, world = Workflows("shop"), World()

    @flows.workflow
    async def order(run: Run) -> None:
        await run.gather(lambda run: run.sleep(10**6), lambda run: run.step(asyncio.sleep, 0.5))

    await ends_within(1, world, flows, order)
    assert "02.01 sleep done" in world.steps("1")


@virtually
async def test_it_waits_for_a_step_beside_one_that_waits_for_workflows() -> None:
    flows, world = Workflows("shop"), World()

    @flows.workflow
    async def pack(run: Run) -> None:
        await run.sleep(10**6)

    async def pack_two() -> None:
        await asyncio.gather(pack.run("parcel-1"), pack.run("parcel-2"))

    @flows.workflow
    async def order(run: Run) -> None:
        await run.gather(lambda run: run.step(pack_two), lambda run: run.step(asyncio.sleep, 0.5))

    await ends_within(1, world, flows, order)
    assert world.steps("1") == ["02.01 sleep done"]


@virtually
async def test_a_heartbeat_response_does_not_interrupt_a_workflow_that_stores_its_end(world: World) -> None:
    """The coordinator has stored that the workflow stops, and tells so before it has answered."""

    async def order(run: Run) -> None:
        await run.sleep(2)
        raise ZeroDivisionError

    world.hooks["halt is stored"] = lambda _: asyncio.sleep(3)
    async with running(world, order) as flow:
        with pytest.raises(ZeroDivisionError):
            await flow.run("1")


@virtually
async def test_a_workflow_that_an_operator_has_ended_waits_for_no_other_one() -> None:
    flows, world = Workflows("shop"), World()

    @flows.workflow
    async def pack(run: Run) -> None:
        await run.sleep(10**6)

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(pack.run, "parcel")

    async with Process(world, flows):
        ordered = asyncio.create_task(order.run("1"))
        await asyncio.sleep(5)
        await world.coordinator.stop("1", "ada")
        async with asyncio.timeout(5):
            with pytest.raises(Stopped, match="stopped by an operator"):
                await ordered


@virtually
async def test_a_workflow_that_an_operator_has_retried_can_still_be_cancelled() -> None:
    flows, world = Workflows("shop"), World()
    goes_on = asyncio.Event()

    @flows.workflow
    async def order(run: Run) -> None:
        await goes_on.wait()
        await run.sleep(10**6)

    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(5)
        await world.coordinator.retry("1", "ada")
        goes_on.set()
        await asyncio.sleep(5)
        await order.cancel("1", "no need")
        async with asyncio.timeout(5):
            with pytest.raises(RolledBack, match="cancelled: no need"):
                await order.run("1")


@virtually
async def test_who_also_ends_a_process_waits_until_that_has_ended() -> None:
    flows, world = Workflows("shop"), World()

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(asyncio.sleep, 1)

    await world.start()
    process = Process(world, flows)
    for start in "ab":
        await flows.open(process, process)
        await order.start(start)
        await asyncio.sleep(0.1)
        await asyncio.gather(flows.close(), flows.close())
        assert world.steps(start) == ["01 sleep done"]


@virtually
async def test_what_a_workflow_cancels_does_not_cancel_the_workflow() -> None:
    diary = Diary()

    async def wait_for_a_cancelled_task() -> None:
        task = asyncio.create_task(asyncio.sleep(1))
        task.cancel()
        await task

    async def step() -> str:
        if not diary.lines:
            diary.write("a")
            await wait_for_a_cancelled_task()
        return diary.write("b")

    async def order(run: Run) -> None:
        await run.step(step)
        await wait_for_a_cancelled_task()

    async with running(World(), order) as flow, asyncio.timeout(60):
        with pytest.raises(RuntimeError, match="what it awaited was cancelled"):
            await flow.run("1")
    assert diary.lines == ["a", "b"]


@virtually
async def test_a_process_that_ends_still_stores_what_its_steps_have_returned(
    world: World, diary: Diary
) -> None:
    world.hooks["done"] = lambda _: asyncio.sleep(1)
    async with running(world, order_of(diary, "a", "b")) as order:
        await order.start("1")
        await until(lambda: diary.lines)
    async with running(world, order_of(diary, "a", "b")) as order:
        assert await order.run("1") == "done"
    assert diary.lines == ["a", "b"]


@virtually
async def test_a_worker_that_anyio_cancels_still_leaves(world: World) -> None:
    flows, requests = Workflows("shop"), []
    world.hooks["leave"] = lambda _: asyncio.sleep(requests.append("leave") or 0)

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(asyncio.sleep, 0.5)
        await run.event("never")

    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(0.1)
        with anyio.CancelScope() as scope:
            scope.cancel()
            await flows.__aexit__()
        assert (world.steps("1"), requests) == (["01 sleep done"], ["leave"])


@virtually
async def test_a_process_that_ends_waits_for_no_coordinator_that_is_down(world: World) -> None:
    world.hooks["leave"] = lambda _: asyncio.sleep(10**6)
    async with asyncio.timeout(5):
        async with Process(world, Workflows("shop")):
            pass


@virtually
async def test_a_process_that_ends_begins_no_workflow_that_another_one_leaves(world: World) -> None:
    async def order(run: Run, seconds: int) -> None:
        await run.step(asyncio.sleep, seconds)
        await run.event("never")

    async def leave_soon() -> None:
        async with running(world, order) as other:
            await other.start("left", 1)
            await asyncio.sleep(0.05)

    async with running(world, order) as flow:
        await flow.start("slow", 2)
        leaving = asyncio.create_task(leave_soon())
        await asyncio.sleep(0.1)  # both steps are under way
    assert leaving.done()
    assert world.state("left").starts == 1


@virtually
async def test_a_stop_ends_a_workflow_whose_step_hangs(world: World) -> None:
    async def order(run: Run) -> None:
        await run.step(asyncio.Event().wait)

    async with running(world, order) as flow:
        ordered = asyncio.create_task(flow.run("1"))
        await asyncio.sleep(1)
        await world.coordinator.stop("1", "an operator")
        with pytest.raises(Stopped):
            await asyncio.wait_for(ordered, 5)


@virtually
async def test_the_status_says_how_a_workflow_has_ended(world: World) -> None:
    async def order(run: Run) -> None:
        await run.event("paid")

    async with running(world, order) as flow:
        for gid in "1234":
            await flow.start(gid)
        await flow.send("2", "paid")
        await flow.cancel("3")
        await world.coordinator.stop("4", "ada")
        await asyncio.sleep(5)
        assert [await flow.status(gid) for gid in "1234"] == [
            "running",
            "succeeded",
            "rolled back",
            "stopped",
        ]
