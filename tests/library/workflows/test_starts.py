"""How workflows begin while answers are slow or get lost, and several callers begin the same one."""

import asyncio
from functools import partial

import pytest

from quorumlog import (
    OutcomeUnknown,
    Rejected,
    Run,
    Unavailable,
    Workflows,
)
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import (
    World,
    running,
    virtually,
)


@virtually
async def test_a_workflow_runs_also_if_its_caller_left_while_it_began(world: World, diary: Diary) -> None:
    world.hooks["start is stored"] = lambda _: asyncio.sleep(2)
    async with running(world, order_of(diary, "a")) as order:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await order.start("1")
        await asyncio.sleep(10)
    assert diary.lines == ["a"]


@pytest.mark.parametrize("method", ["start", "run"])
@virtually
async def test_a_workflow_runs_also_if_the_answer_was_lost_when_it_began(
    world: World, diary: Diary, method: str
) -> None:
    world.fault, world.fault_at = "loss", "start is stored"
    async with running(world, order_of(diary, "a")) as order:
        with pytest.raises(OutcomeUnknown):
            await getattr(order, method)("1")
        await asyncio.sleep(10)
    assert diary.lines == ["a"]


@virtually
async def test_all_who_begin_a_workflow_learn_that_it_has_not_begun(world: World, diary: Diary) -> None:
    async with running(world, order_of(diary)) as order:
        order.process.is_cut_off = True
        begun = await asyncio.gather(order.start("1"), order.start("1"), return_exceptions=True)
    assert [type(error) for error in begun] == [Unavailable] * 2


@virtually
async def test_a_late_answer_does_not_begin_a_workflow_again(world: World, diary: Diary) -> None:
    delays_s = [0.1, 5.0]
    world.hooks["start is stored"] = lambda _: asyncio.sleep(delays_s.pop(0))
    async with running(world, order_of(diary, "a")) as order:
        await asyncio.gather(order.start("1"), order.start("1"))
        await asyncio.sleep(5)
    assert diary.lines == ["a"]


@virtually
async def test_a_wrong_request_does_not_refuse_a_right_one_at_the_same_time() -> None:
    async def order(run: Run, item: str) -> str:
        return item

    async with running(World(), order) as flow:
        await flow.run("1", "apple")
        pear, apple = await asyncio.gather(
            flow.run("1", "pear"), flow.run("1", "apple"), return_exceptions=True
        )
    assert (type(pear), apple) == (Rejected, "apple")


@virtually
async def test_who_begins_a_workflow_while_the_process_ends_is_told_so(world: World, diary: Diary) -> None:
    world.hooks["start"] = lambda _: asyncio.sleep(10**6)
    async with running(world, order_of(diary)) as order:
        begun = [asyncio.create_task(method("1")) for method in (order.start, order.run)]
        await asyncio.sleep(1)
    for task in begun:
        with pytest.raises(RuntimeError, match="shop is not running"):
            await task


@virtually
async def test_the_caller_may_leave(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        await run.sleep(10)
        return await run.step(diary.write, "a")

    async with running(world, order) as flow:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await flow.run("1")
        await flow.start("1")
        assert diary.lines == []
        assert await flow.run("1") == "a!"


@virtually
async def test_an_id_stands_for_its_arguments(world: World) -> None:
    async def order(run: Run, item: str) -> str:
        return item

    async with running(world, order) as flow:
        assert await flow.run("1", "apple") == "apple"
        with pytest.raises(Rejected, match="other arguments"):
            await flow.run("1", "pear")


@virtually
async def test_arguments_that_the_function_does_not_take_begin_nothing(world: World) -> None:
    async def order(run: Run, item: str) -> str:
        return item

    async with running(world, order) as flow:
        for method in flow.run, flow.start:
            with pytest.raises(TypeError, match="missing a required argument: 'item'"):
                await method("1")
    assert not world.batches


def test_what_is_no_workflow_is_refused_at_once() -> None:
    def order(run: Run) -> None: ...
    async def empty() -> None: ...
    async def good(run: Run) -> None: ...

    flows = Workflows("shop")
    for function in (order, empty, partial(good)):
        with pytest.raises(TypeError, match="define a workflow as `async def"):
            flows.workflow(function)
    flows.workflow(good)
    with pytest.raises(ValueError, match="shop already has a workflow named good"):
        flows.workflow(good)


@virtually
async def test_equal_arguments_are_equal_however_they_are_written(world: World) -> None:
    async def order(run: Run, items: dict, express: bool = False) -> int:
        return len(items)

    async with running(world, order) as flow:
        assert await flow.run("1", {"a": 1, "b": 2}) == 2
        assert await flow.run("1", {"b": 2, "a": 1}) == 2
        assert await flow.run("1", items={"a": 1, "b": 2}) == 2
        assert await flow.run("1", {"a": 1, "b": 2}, False) == 2
        assert await flow.run("1", express=False, items={"b": 2, "a": 1}) == 2
        with pytest.raises(Rejected, match="other arguments"):
            await flow.run("1", {"a": 1, "b": 2}, True)


@pytest.mark.parametrize("gid", ["green apple", "\ud800", "x" * 129, ""], ids=len)
@virtually
async def test_an_invalid_id_fails_no_other_start(world: World, diary: Diary, gid: str) -> None:
    async with running(world, order_of(diary, "a")) as flow:
        good, bad = await asyncio.gather(flow.run("1"), flow.run(gid), return_exceptions=True)
    assert (good, type(bad)) == ("done", Rejected)
