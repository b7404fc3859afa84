"""Workflows that wait for other workflows, in a step or outside any."""

import asyncio
from collections.abc import Callable
from functools import partial

import pytest

from quorumlog import (
    Refused,
    RolledBack,
    Run,
    Stopped,
    Workflows,
)
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import (
    PATIENCE_S,
    Process,
    World,
    outcome_of,
    running,
    virtually,
    with_a_fault_anywhere,
)


def shop(diary: Diary, packing_s: float) -> tuple[Workflows, Callable]:
    flows = Workflows("shop")

    @flows.workflow
    async def pack(run: Run) -> None:
        diary.write("pack")
        await run.sleep(packing_s)

    @flows.workflow
    async def order(run: Run) -> str:
        await run.step(diary.write, "a", undo=diary.strike)
        await pack.run("parcel")
        return await run.step(diary.write, "b", undo=diary.strike)

    return flows, order


@virtually
async def test_cancelling_rolls_it_back_at_once(diary: Diary) -> None:
    flows, order = shop(diary, 10**6)
    async with Process(World(), flows):
        ordered = asyncio.create_task(order.run("1"))
        await asyncio.sleep(5)
        await order.cancel("1", "no need")
        async with asyncio.timeout(5):
            with pytest.raises(RolledBack, match="cancelled: no need"):
                await ordered
    assert diary.lines == ["a", "pack", "not a (a!)"]


@virtually
async def test_cancelling_also_compensates_a_step_that_may_have_followed(diary: Diary) -> None:
    flows, order = shop(diary, 1)
    world = World()
    world.fault_at = "succeed is stored"  # of the parcel
    async with Process(world, flows) as process:
        await process.or_ends(order.run("1"))
    async with Process(world, (again := shop(diary, 1))[0]):
        diary.errors["b"] = [OSError("no disk")] * 1000
        await again[1].start("1")
        await asyncio.sleep(10)
        await again[1].cancel("1", "no need")
        with pytest.raises(RolledBack, match="cancelled: no need"):
            await again[1].run("1")
    assert diary.lines[-2:] == ["not b (None)", "not a (a!)"]


@virtually
async def test_a_refusal_beside_it_ends_the_wait(diary: Diary) -> None:
    flows = Workflows("shop")
    diary.errors["b"] = [Refused("no")]

    @flows.workflow
    async def pack(run: Run) -> None:
        await run.sleep(10**6)

    @flows.workflow
    async def order(run: Run) -> None:
        await run.gather(lambda run: pack.run("parcel"), lambda run: run.step(diary.write, "b"))

    async with Process(World(), flows), asyncio.timeout(5):
        with pytest.raises(RolledBack, match="rolled back: no"):
            await order.run("1")


@virtually
async def test_a_replay_waits_for_a_slow_answer_about_the_other_workflow(diary: Diary) -> None:
    """Another branch already comes to a step that is new."""

    def start() -> tuple[Workflows, Callable]:
        flows = Workflows("shop")

        @flows.workflow
        async def pack(run: Run) -> None:
            pass

        async def first(run: Run) -> None:
            await pack.run("parcel")
            await run.step(diary.write, "a")

        async def second(run: Run) -> None:
            await run.sleep(10)
            await run.step(diary.write, "b")

        @flows.workflow
        async def order(run: Run) -> None:
            await run.gather(first, second)

        return flows, order

    world, (flows, order) = World(), start()
    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(5)
    await asyncio.sleep(10)
    world.hooks["start"] = lambda _: asyncio.sleep(1)
    flows, order = start()
    async with Process(world, flows):
        await order.run("1")
    assert diary.lines == ["a", "b"]


@virtually
async def test_a_workflow_may_run_another_one_as_a_step(world: World, diary: Diary) -> None:
    flows = Workflows("shop")

    @flows.workflow
    async def pack(run: Run, item: str) -> str:
        if item == "nothing":
            raise Refused("nothing to pack")
        return await run.step(diary.write, item)

    @flows.workflow
    async def order(run: Run, item: str) -> str:
        return await run.step(pack.run, f"{run.id}-pack", item)

    async with Process(world, flows):
        assert await order.run("1", "apple") == "apple!"
        with pytest.raises(RolledBack, match="order-2: rolled back: nothing to pack"):
            await order.run("order-2", "nothing")


def family(world: World, diary: Diary, how: str, *, cancels: bool) -> tuple[Workflows, Callable]:
    """Return a worker whose order waits for a child in one of many ways. The child may cancel the order."""
    flows = Workflows("shop", patience_s=PATIENCE_S)

    async def cancel() -> None:
        await world.cancel("1")

    @flows.workflow(at_once=int(how == "with a limit"))
    async def pack(run: Run) -> str:
        await run.step(diary.write, "pack", undo=diary.strike)
        if cancels:
            await run.step(cancel)
        await run.sleep(100 if cancels else 0.1)
        return await run.step(diary.write, "ship")

    @flows.workflow
    async def middle(run: Run) -> str:
        await run.step(diary.write, "middle", undo=diary.strike)
        return await run.step(pack.run, "parcel")

    async def helper() -> str:
        return await pack.run("parcel")

    async def in_branch(run: Run) -> str:
        return (await run.gather(lambda run: pack.run("parcel")))[0]

    ways = {
        "as a step": lambda run: run.step(pack.run, "parcel"),
        "with a limit": lambda run: run.step(pack.run, "parcel"),
        "in a helper": lambda run: run.step(helper),
        "directly": lambda run: pack.run("parcel"),
        "in a branch": in_branch,
        "in a task": lambda run: asyncio.wait_for(pack.run("parcel"), 200),
        "nested": lambda run: run.step(middle.run, "middle"),
    }

    @flows.workflow
    async def order(run: Run) -> str:
        await run.step(diary.write, "order", undo=diary.strike)
        shipped = await ways[how](run)
        await run.step(diary.write, "bill")
        return shipped

    return flows, order


WAYS = ["as a step", "with a limit", "in a helper", "directly", "in a branch", "in a task", "nested"]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("how", WAYS)
@with_a_fault_anywhere
async def test_a_parent_gets_the_result_of_its_child(world: World, diary: Diary, how: str) -> None:
    assert await outcome_of(world, partial(family, world, diary, how, cancels=False)) == "ship!"
    assert diary.once[-3:] == ["pack", "ship", "bill"]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("how", WAYS)
@with_a_fault_anywhere
async def test_a_child_is_rolled_back_before_its_cancelled_parent(
    world: World, diary: Diary, how: str
) -> None:
    assert (
        await outcome_of(world, partial(family, world, diary, how, cancels=True)) == "rolled back: cancelled"
    )
    assert (diary.standing, diary.lines[-1]) == (set(), "not order (order!)")
    assert await world.status("parcel") == "failed"


@pytest.mark.parametrize("is_queued", [False, True])
@virtually
async def test_a_cancel_reaches_a_child_of_another_service(
    world: World, diary: Diary, is_queued: bool
) -> None:
    async def pack(run: Run) -> None:
        await run.step(diary.write, run.id, undo=diary.strike)
        await run.event("never")

    async def order(run: Run) -> None:
        await run.step(packing.run, "parcel")

    async with running(world, pack, service="warehouse", at_once=1) as packing, running(world, order) as flow:
        if is_queued:
            await packing.start("other")
        ordered = asyncio.create_task(flow.run("1"))
        await asyncio.sleep(1)
        await flow.cancel("1")
        with pytest.raises(RolledBack):
            await ordered
        assert await world.status("parcel") == "failed"
    assert diary.standing == ({"other"} if is_queued else set())


@virtually
async def test_a_workflow_that_was_only_started_outlives_a_cancel(world: World, diary: Diary) -> None:
    flows = Workflows("shop")

    @flows.workflow
    async def audit(run: Run) -> str:
        await run.sleep(3)
        return "audited"

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(audit.start, "audit")
        await run.event("never")

    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(1)
        await order.cancel("1")
        assert await audit.run("audit") == "audited"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("children", ["ab", "aa"])
@virtually
async def test_tasks_that_await_children_keep_the_results_of_their_steps(
    world: World, diary: Diary, children: str
) -> None:
    """A replay learns the results of the children in another order than they ended."""

    def start() -> tuple[Workflows, Callable]:
        flows = Workflows("shop")

        @flows.workflow
        async def pack(run: Run) -> None:
            await run.sleep({"a": 2, "b": 1}[run.id])

        @flows.workflow
        async def order(run: Run) -> list[str]:
            async def ship(line: str, gid: str) -> str:
                await pack.run(gid)
                return await run.step(diary.write, line)

            shipped = await asyncio.gather(*map(ship, "xy", children, strict=False))
            await run.sleep(2)
            return shipped

        return flows, order

    flows, order = start()
    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(3)
    assert await outcome_of(world, start) == ["x!", "y!"]


@virtually
async def test_a_function_cannot_catch_the_halt_of_its_child(diary: Diary) -> None:
    world, flows = World(), Workflows("shop")
    bugs = [KeyError("price")]

    @flows.workflow
    async def pack(run: Run) -> str:
        if bugs:
            raise bugs.pop()
        return "parcel"

    @flows.workflow
    async def order(run: Run) -> str:
        try:
            return await pack.run("parcel")
        except Exception:
            return await run.step(diary.write, "fallback")

    await world.start()
    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(5)
        assert "a child that has halted: transaction parcel: KeyError" in await world.attention("1")
        await world.coordinator.retry("parcel", "an operator")
        assert await order.run("1") == "parcel"
    assert not diary.lines


@pytest.mark.parametrize("gid", ["green apple", ".."])
@virtually
async def test_a_child_with_an_invalid_id_does_not_hold_up_the_rollback(diary: Diary, gid: str) -> None:
    flows = Workflows("shop")

    @flows.workflow
    async def pack(run: Run) -> None: ...

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.step(pack.run, gid)

    async with Process(World(), flows):
        await order.start("1")
        await asyncio.sleep(1)
        await order.cancel("1")
        with pytest.raises(RolledBack):
            await asyncio.wait_for(order.run("1"), 10)
    assert diary.lines == ["a", "not a (a!)"]


@virtually
async def test_a_task_that_outlives_its_step_may_run_workflows() -> None:
    flows, tasks = Workflows("shop"), []

    @flows.workflow
    async def mail(run: Run) -> str:
        return "sent"

    async def mail_later() -> str:
        await asyncio.sleep(1)
        return await mail.run("mail")

    async def start_task() -> None:
        tasks.append(asyncio.create_task(mail_later()))

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(start_task)

    async with Process(World(), flows):
        await order.run("1")
        assert await tasks[0] == "sent"


@virtually
async def test_a_parent_is_not_reported_as_rolled_back_if_its_child_was_stopped(
    world: World, diary: Diary
) -> None:
    flows, order = shop(diary, packing_s=3600)
    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(60)
        await world.coordinator.stop("parcel", "ada")
        with pytest.raises(Stopped):
            await order.run("1")
    assert diary.lines[-1] == "not a (a!)"
