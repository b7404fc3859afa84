"""Which worker runs a workflow, and what one does that has lost it."""

import asyncio

import pytest

from quorumlog import (
    Run,
    SyncRun,
    Workflows,
)
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import (
    Process,
    World,
    outcome,
    running,
    until,
    virtually,
)


@virtually
async def test_a_process_that_stood_still_can_store_nothing(world: World, diary: Diary) -> None:
    async with running(world, order_of(diary, "a", "b")) as order:
        diary.errors["a"] = [OSError("wait")]
        task = asyncio.create_task(order.run("1"))
        await asyncio.sleep(0.1)
        order.process.is_cut_off = True
        async with running(world, order_of(diary, "a", "b")) as other:
            assert await other.run("1") == "done"
        order.process.is_cut_off = False
        assert await task == "done"
    assert world.steps("1") == ["01 write done", "02 write done"]
    assert diary.lines == ["a", "a", "a", "b"]


@virtually
async def test_one_process_waits_for_the_result_of_another(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        await run.sleep(10)
        return await run.step(diary.write, "a")

    async with running(world, order) as flow, running(world, order) as other:
        assert await asyncio.gather(flow.run("1"), other.run("1"), other.run("1")) == ["a!"] * 3
    assert diary.lines == ["a"]


@virtually
async def test_who_waits_for_another_process_asks_seldom_also_after_a_second_start(world: World) -> None:
    async def order(run: Run) -> str:
        await run.sleep(30)
        return "done"

    flows = Workflows("shop")
    same = flows.workflow(order)
    async with running(world, order) as flow:
        await flow.start("1")
        async with Process(world, flows):
            waiting = asyncio.create_task(same.run("1"))
            await asyncio.sleep(5)
        with pytest.raises(RuntimeError, match="shop is not running"):
            await waiting
        async with Process(world, flows):
            assert await same.run("1") == "done"
    assert world.events.count("start") < 10


@pytest.mark.parametrize("is_blocking", [False, True])
@virtually
async def test_a_worker_that_has_lost_a_workflow_executes_no_step_in_finally(
    world: World, diary: Diary, is_blocking: bool
) -> None:
    async def order(run: Run) -> None:
        try:
            await run.event("paid")
            await run.step(diary.write, "book")
        except BaseException:
            await run.step(diary.write, "except")
        finally:
            await run.step(diary.write, "free")

    def blocking(run: SyncRun) -> None:
        try:
            run.event("paid")
            run.step(diary.write, "book")
        except BaseException:
            run.step(diary.write, "except")
        finally:
            run.step(diary.write, "free")

    function = blocking if is_blocking else order
    async with running(world, function) as flow, running(world, function) as other:
        await flow.start("1")
        await asyncio.sleep(1)
        flow.process.is_cut_off = True
        await until(lambda: world.state("1").starts == 2)
        flow.process.is_cut_off = False
        await until(lambda: not flow.process.flows.worker.executions)
        assert not diary.lines
        await flow.send("1", "paid")
        await other.run("1")
    assert diary.lines == ["book", "free"]


@pytest.mark.parametrize("outage_s", [1.5, 2.5, 7])
@virtually
async def test_an_outage_takes_no_workflow_from_a_living_worker(
    world: World, diary: Diary, outage_s: float
) -> None:
    async def work(line: str) -> None:
        diary.write(line)
        await asyncio.sleep(12)

    async def order(run: Run) -> None:
        await run.step(work, run.id)

    async with running(world, order, at_once=2) as flow, running(world, order, at_once=2) as other:
        both = asyncio.gather(flow.run("1"), other.run("2"))
        await asyncio.sleep(1)
        world.node.is_cut_off = True
        await asyncio.sleep(outage_s)
        world.node.is_cut_off = False
        await both
    assert sorted(diary.lines) == ["1", "2"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("restarts", [False, True])
@virtually
async def test_a_workflow_continues_from_a_backup_while_its_worker_lives(
    world: World, diary: Diary, restarts: bool
) -> None:
    async def order(run: Run) -> str:
        for line in "abcde":
            await run.step(diary.write_slowly, line)
        return "done"

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: "b" in diary.lines)
        backup = world.backup()
        await until(lambda: "d" in diary.lines)
        await world.restore(backup)
        await until(lambda: diary.lines.count("c") == 2 if restarts else "e" in diary.lines)
    assert await outcome(world, order) == "done"
    assert "".join(diary.lines) == "abcdbcde"
    assert len(world.steps("1")) == 5
