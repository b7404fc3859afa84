"""An operator's action applies to a workflow only where it was seen, and is offered only where it applies."""

import asyncio

import pytest

from quorumlog import Retry, Run
from tests.library.workflows.diary import Diary
from tests.library.workflows.operators import act, refusal, request
from tests.library.workflows.restored_shop import Shop, assert_held, restore_after, shop_fixture  # noqa: F401
from tests.library.workflows.world import World, running, until, virtually

ACTIONS = ("rollback?", "stop?", "rerun?step=01&", "send?event=other&")


async def look(world: World) -> dict:
    return (await request(world, "GET", "1"))[1]


def order_with(diary: Diary):
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.step(diary.write, "b", undo=diary.strike, retry=Retry(attempts=1_000, first_s=1, max_s=5))
        await run.event("paid")

    return order


@pytest.mark.slow
@pytest.mark.parametrize("action", [*ACTIONS, "done?step=02&"])
@virtually
async def test_failures_a_retry_and_a_takeover_are_no_change(world: World, diary: Diary, action: str) -> None:
    diary.errors["b"] = [OSError("down")] * 1000
    async with running(world, order_with(diary)) as flow:
        await flow.start("1")
        await asyncio.sleep(100)
        seen = await look(world)
        assert seen["attention"] and seen["actions"] == ["retry", "rollback", "stop", "done", "send", "rerun"]
        assert (await act(world, "retry?"))["is_retried"]
        await asyncio.sleep(1)
        flow.process.kill()
    async with running(world, order_with(diary)):
        await asyncio.sleep(100)
        await act(world, f"{action}if_stage={seen['stage']}")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize("failures", [2, 8])
@virtually
async def test_one_whose_step_has_succeeded_is_left_alone(
    world: World, diary: Diary, action: str, failures: int
) -> None:
    diary.errors["b"] = [OSError("down")] * failures
    async with running(world, order_with(diary)) as flow:
        await flow.start("1")
        await until(lambda: not diary.errors["b"])
        await asyncio.sleep(0.1)
        seen = await look(world)
        await until(lambda: world.journal("1", "wait"))
        assert (await refusal(world, f"{action}if_stage={seen['stage']}")).endswith("since you saw it")
        now = await look(world)
        assert now["actions"] == ["retry", "rollback", "stop", "send", "rerun"]
        assert not (await act(world, "retry?"))["is_retried"]


@pytest.mark.slow
@virtually
async def test_a_retry_that_hangs_does_not_hide_the_workflow(world: World) -> None:
    hangs = False

    async def call() -> None:
        if hangs:
            await asyncio.Event().wait()
        raise OSError("down")

    async def order(run: Run) -> None:
        await run.step(call)

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(100)
        hangs = True
        await act(world, "retry?")
        await asyncio.sleep(1)
        assert "failures in a row" in await world.attention("1")


@virtually
async def test_a_stopped_workflow_names_the_steps_whose_work_stands(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.sleep(0.1)
        await run.step(diary.write, "a")
        await run.event("paid")

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: world.journal("1", "wait"))
        assert "such as 02 write (done):" in (await act(world, "stop?"))["explanation"]["committed"]


@virtually
async def test_a_release_is_offered_while_there_is_a_hold(world: World, shop: Shop) -> None:
    await restore_after(None, world, shop.checkout)
    await assert_held(world, shop.checkout, "rollback is held")
    seen = await look(world)
    assert seen["is_held"] and "release" in seen["actions"] and "accept" not in seen["actions"]
    released = await act(world, f"release?if_stage={seen['stage']}")
    assert not released["is_held"] and "release" not in released["actions"]
