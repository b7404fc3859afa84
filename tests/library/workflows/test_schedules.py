"""A scheduled workflow is like any other, also if it was stored without a journal."""

import asyncio

import pytest

from coordinator.schedules import Schedule
from coordinator.storage import workflows
from quorumlog import RolledBack, Run
from tests.library.workflows.diary import Diary
from tests.library.workflows.operators import request
from tests.library.workflows.world import World, running, until, virtually
from tests.support.coordinator.without_journal import store_without_journal


async def begin(world: World, *, has_journal: bool) -> str:
    """Let a schedule create one workflow while no worker runs, and return its id."""
    await world.start()
    flows = world.coordinator.workflows
    if not has_journal:
        await store_without_journal(world.coordinator, workflows.new("1", "shop", "order", "[[], {}]"))
        return "1"
    await flows.schedules.put("nightly", Schedule("shop", "order", "[[], {}]", "@every 3s", "UTC", "last"))
    await asyncio.sleep(3)
    await flows.schedules.start_due_workflows("shop")
    await flows.schedules.pause("nightly", "ada")
    [gid] = flows.index.service("shop").runs
    assert world.state(gid).has_journal
    return gid


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("gets_early_message", [False, True])
@pytest.mark.parametrize("has_journal", [True, False])
@virtually
async def test_it_gets_messages_and_can_run_again(
    world: World, diary: Diary, has_journal: bool, gets_early_message: bool
) -> None:
    async def order(run: Run) -> list[object]:
        await run.step(diary.write, "a")
        rate = await run.event("rate")
        await run.step(diary.write, "b", undo=diary.strike)
        await run.event("approved")
        return [rate, await run.receive("note")]

    gid = await begin(world, has_journal=has_journal)
    await world.send(gid, "rate", 7)
    if gets_early_message:
        assert await world.coordinator.workflows.send_message("shop", gid, "note", "8", "m") == ""
    async with running(world, order) as flow:
        await until(lambda: len(world.steps(gid)) >= 2 and "b" in diary.lines)
        for times in (1, 2):
            await asyncio.sleep(1)
            first = world.journal(gid, "done")[0]["id"]
            assert (await request(world, "POST", f"{gid}/rerun?step={first}&reason=why"))[0] == 200
            await until(lambda times=times: diary.lines.count("b") > times)
        await flow.send_message(gid, "note", 8, message_id="m")
        await world.send(gid, "approved")
        assert await flow.result(gid) == [7, 8]
    assert diary.lines == [*["a", "b", "not b (b!)"] * 2, "a", "b"]


@pytest.mark.parametrize("has_journal", [True, False])
@virtually
async def test_its_rollback_leaves_nothing(world: World, diary: Diary, has_journal: bool) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.event("approved")

    gid = await begin(world, has_journal=has_journal)
    async with running(world, order) as flow:
        await until(lambda: world.steps(gid))
        await world.cancel(gid)
        with pytest.raises(RolledBack) as raised:
            await flow.result(gid)
    assert not raised.value.may_be_committed
