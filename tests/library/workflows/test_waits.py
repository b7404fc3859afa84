"""Workflows whose functions wait for other workflows, outside any step."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from quorumlog import Refused, RolledBack, Run, Workflows
from tests.coordinator.world import virtually
from tests.library.workflows.test_execution import Diary
from tests.library.workflows.world import Process, World


@pytest.fixture
def diary() -> Diary:
    return Diary()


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
    world.kill_at = "succeed is stored"  # of the parcel
    async with Process(world, flows) as process:
        await process.or_dies(order.run("1"))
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
async def test_a_replay_waits_for_a_slow_answer_about_the_other_workflow(
    diary: Diary, monkeypatch: pytest.MonkeyPatch
) -> None:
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

    async def begin_slowly(*arguments: object) -> object:
        await asyncio.sleep(1)
        return await begin(*arguments)

    world, (flows, order) = World(), start()
    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(5)
    await asyncio.sleep(10)
    begin = Process.begin
    monkeypatch.setattr(Process, "begin", begin_slowly)
    flows, order = start()
    async with Process(world, flows):
        await order.run("1")
    assert diary.lines == ["a", "b"]
