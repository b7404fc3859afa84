"""After its point of no return, a workflow is never rolled back."""

import asyncio

import pytest

from quorumlog import NeedsAttention, Refused, Rejected, RolledBack, Run
from quorumlog._protocol.refusals import WORK_MAY_STAND
from tests.library.workflows.diary import Diary
from tests.library.workflows.operators import act, refusal
from tests.library.workflows.world import World, outcome, run_for, running, virtually, with_a_fault_anywhere


def order_of(diary: Diary):
    async def order(run: Run) -> str:
        await run.step(diary.write, "paid", undo=diary.strike)
        await run.point_of_no_return()
        await run.step(diary.write, "shipped")
        await run.step(diary.write, "points", undo=diary.strike)
        return await run.event("delivered")

    return order


@with_a_fault_anywhere
async def test_a_workflow_goes_on_past_it(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        await run.step(diary.write, "paid", undo=diary.strike)
        await run.point_of_no_return()
        return await run.step(diary.write, "shipped")

    assert await outcome(world, order) == "shipped!"


@virtually
async def test_a_later_cancel_is_refused(world: World, diary: Diary) -> None:
    await run_for(1, world, order_of(diary))
    async with running(world, order_of(diary)) as flow:
        with pytest.raises(Rejected, match="past its point of no return"):
            await flow.cancel("1")
        assert "point of no return" in await refusal(world, "rollback?")
        await flow.send("1", "delivered", "done")
        assert await flow.result("1") == "done"
    assert diary.lines == ["paid", "shipped", "points"]


@virtually
async def test_a_cancel_that_is_stored_first_wins(world: World, diary: Diary) -> None:
    world.hooks["pivot"] = lambda _: world.cancel("1")
    assert await outcome(world, order_of(diary)) == "rolled back: cancelled"
    assert diary.lines == ["paid", "not paid (paid!)"]


@virtually
async def test_a_later_refusal_needs_attention_and_its_step_can_run_again(world: World, diary: Diary) -> None:
    diary.errors["points"] = [Refused("no account")]
    async with running(world, order_of(diary)) as flow:
        with pytest.raises(NeedsAttention, match=r"after its point of no return.*no account"):
            await flow.run("1")
        assert "point of no return" in await refusal(world, "rerun?step=01")
        await act(world, "rerun?step=04")
        await flow.send("1", "delivered", "done")
        assert await flow.result("1") == "done"
    assert diary.lines == ["paid", "shipped", "points", "points"]


@virtually
async def test_the_next_round_can_be_cancelled(world: World) -> None:
    async def meter(run: Run, is_new: bool = False) -> None:
        if is_new:
            await run.event("never")
        await run.point_of_no_return()
        await run.continue_as_new(True)

    await run_for(2, world, meter)
    await world.cancel("1")
    assert await outcome(world, meter) == f"rolled back: cancelled; {WORK_MAY_STAND}"


@virtually
async def test_a_parent_waits_for_such_a_child_and_its_undo_gets_the_result(
    world: World, diary: Diary
) -> None:
    async with running(world, order_of(diary), service="warehouse") as child:

        async def trip(run: Run) -> None:
            await run.step(child.run, "a", undo=diary.strike)

        async with running(world, trip) as flow:
            await flow.start("1")
            await asyncio.sleep(1)
            await flow.cancel("1")
            await asyncio.sleep(10)
            assert await world.status("1") == "aborting"
            await child.send("a", "delivered", "parcel")
            with pytest.raises(RolledBack):
                await flow.result("1")
    assert diary.lines == ["paid", "shipped", "points", "not a (parcel)"]
