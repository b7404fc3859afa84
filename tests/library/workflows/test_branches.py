"""Concurrent branches: `gather` and `as_finished`."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial

import pytest

from quorumlog import (
    NeedsAttention,
    Refused,
    RolledBack,
    Run,
    SyncRun,
)
from tests.library.workflows.diary import Diary, refuse
from tests.library.workflows.world import (
    World,
    outcome,
    run_for,
    running,
    virtually,
    with_a_fault_anywhere,
)


@with_a_fault_anywhere
async def test_concurrent_steps_are_known_by_their_branch(world: World, diary: Diary) -> None:
    def slow(line: str, seconds: float):
        async def work(run: Run) -> str:
            await run.sleep(seconds)
            return await run.step(diary.write, line, undo=diary.strike)

        return work

    async def order(run: Run) -> list[object]:
        found: list[object] = [await run.gather(slow("a", 3), slow("b", 1))]
        found += [pair async for pair in run.as_finished(slow("c", 3), slow("d", 1))]
        return found

    orders = [[(1, "d!"), (0, "c!")], [(0, "c!"), (1, "d!")]]  # the second one only after a crash
    both, *others = await outcome(world, order)
    assert both == ("a!", "b!")
    assert others in (orders if world.journal("1", "claim") else orders[:1])
    assert {*diary.lines} == {"a", "b", "c", "d"}
    assert len(diary.lines) <= 6  # two steps may be in flight


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("error", [ZeroDivisionError("a bug"), Refused("no")])
@virtually
async def test_why_a_branch_has_ended_is_not_lost_among_those_that_end_with_it(
    world: World, diary: Diary, error: Exception
) -> None:
    """The new code fails while other branches still come to where they were."""

    async def wait(run: Run) -> None:
        await run.event("never")

    async def go_on(run: Run) -> None:
        await run.step(diary.write, "a")
        await run.event("never")

    async def fail(run: Run) -> None:
        await run.step(diary.write, "a")
        raise error

    async def write(run: Run) -> None:
        for line in "bcdefghi":
            await run.step(diary.write, line)
        await run.event("never")

    def order_with(second):
        async def order(run: Run) -> list[object]:
            return [pair async for pair in run.as_finished(wait, second, write)]

        return order

    async with running(world, order_with(go_on)) as flow:
        await flow.start("1")
        await asyncio.sleep(5)
    async with running(world, order_with(fail)) as flow:
        with pytest.raises((ZeroDivisionError, NeedsAttention, RolledBack), match=str(error)):
            await flow.run("1")


@virtually
async def test_a_refusal_ends_the_branches_beside_it(world: World, diary: Diary) -> None:
    diary.errors["b"] = [Refused("no")]

    def work(*lines: str):
        async def work(run: Run) -> None:
            for line in lines:
                await run.step(diary.write, line, undo=diary.strike)
                await run.sleep(1)

        return work

    async def order(run: Run) -> None:
        await run.gather(work("a", "c", "d"), work("x", "b"))

    async with running(world, order) as flow:
        with pytest.raises(RolledBack, match="rolled back: no"):
            await flow.run("1")
    assert diary.lines[:4] == ["a", "x", "c", "b"]
    assert diary.lines[4:] == ["not c (c!)", "not x (x!)", "not a (a!)"]


@virtually
async def test_a_refusal_ends_concurrent_sleeps_and_retries(world: World, diary: Diary) -> None:
    diary.errors = {"b": [Refused("no")], "a": [OSError("down")] * 1000}

    async def fail(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)

    async def refuse(run: Run) -> None:
        await run.sleep(5)
        await run.step(diary.write, "b")

    async def order(run: Run) -> None:
        await run.gather(fail, refuse, lambda run: run.sleep(10**6), lambda run: run.event("never"))

    async with running(world, order) as flow:
        async with asyncio.timeout(10):
            with pytest.raises(RolledBack, match="rolled back: no"):
                await flow.run("1")
    assert diary.lines[-2:] == ["b", "not a (None)"]


@pytest.mark.parametrize("refuses", [False, True])
@virtually
async def test_a_function_may_end_before_its_branches_have_come_to_where_they_were(
    world: World, diary: Diary, refuses: bool
) -> None:
    async def write(run: Run) -> None:
        for _ in range(3):
            await run.gather(lambda run: run.step(diary.write, "a"))
        await run.event("never")

    async def order(run: Run) -> str:
        async for _ in run.as_finished(write, lambda run: run.step(asyncio.sleep, 1)):
            break
        if refuses:
            raise Refused("no")
        return "done"

    async with running(world, order) as flow:
        world.fault_at = "failed" if refuses else "succeed"
        await flow.start("1")
        await asyncio.sleep(5)
    async with running(world, order) as flow:
        if refuses:
            with pytest.raises(RolledBack, match="rolled back: no"):
                await flow.run("1")
        else:
            assert await flow.run("1") == "done"


@pytest.mark.parametrize("reason", ["no", "cancelled: no need"])
@virtually
async def test_a_step_of_a_branch_that_was_left_ends_before_it_is_compensated(
    world: World, diary: Diary, reason: str
) -> None:
    async def write_slowly() -> None:
        await asyncio.sleep(5)
        diary.write("slow")

    async def order(run: Run) -> None:
        def slow(run: Run) -> Awaitable[None]:
            return run.step(write_slowly, undo=lambda: diary.write("not slow"))

        async for _ in run.as_finished(slow, lambda run: run.step(diary.write, "quick")):
            break
        if reason == "no":
            raise Refused(reason)
        await run.sleep(10**6)

    async with running(world, order) as flow:
        ordered = asyncio.create_task(flow.run("1"))
        await asyncio.sleep(1)
        if reason != "no":
            await flow.cancel("1", "no need")
        with pytest.raises(RolledBack, match=f"rolled back: {reason}"):
            await ordered
        await asyncio.sleep(10)
    assert diary.lines[-1] == "not slow"


def contract(diary: Diary, how: str):
    """Return a workflow whose signature wins a race against a timer that would withdraw it."""

    async def withdraw(run: Run) -> None:
        await run.sleep(8)
        await run.step(diary.write, "withdraw")

    async def sign(run: Run) -> None:
        await run.step(diary.write, "sign")

    async def first_of(run: Run) -> int:
        async for index, _ in run.as_finished(withdraw, sign):
            return index

    async def order(run: Run) -> int:
        if how == "return":
            index = await first_of(run)
        else:
            race = run.as_finished(withdraw, sign)
            with suppress(LookupError):
                async for index, _ in race:  # noqa: B007
                    if how == "raise":
                        raise LookupError
                    break
        await run.sleep(10)
        await run.step(diary.write, "file")
        return index

    def blocking(run: SyncRun) -> int:
        race = run.as_finished(
            lambda run: (run.sleep(8), run.step(diary.write, "withdraw")),
            lambda run: run.step(diary.write, "sign"),
        )
        for index, _ in race:  # noqa: B007
            break
        run.sleep(10)
        run.step(diary.write, "file")
        return index

    return blocking if how == "blocking" else order


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("how", ["break", "return", "raise", "blocking"])
@with_a_fault_anywhere
async def test_the_loser_of_a_race_executes_no_further_step(world: World, diary: Diary, how: str) -> None:
    assert await outcome(world, contract(diary, how)) == 1
    assert diary.once == ["sign", "file"]


@pytest.mark.parametrize("how", ["break", "blocking"])
@virtually
async def test_the_loser_stays_the_loser_after_its_timer_has_passed(
    world: World, diary: Diary, how: str
) -> None:
    await run_for(1, world, contract(diary, how))
    await asyncio.sleep(10)
    assert await outcome(world, contract(diary, how)) == 1
    assert diary.lines == ["sign", "file"]


@with_a_fault_anywhere
async def test_a_sleep_in_the_loop_of_a_race_is_not_cut_short(world: World, diary: Diary) -> None:
    async def busy(run: Run) -> None:
        for line in "ab":
            await run.step(diary.write_slowly, line)

    async def order(run: Run) -> float:
        async for index, _ in run.as_finished(lambda run: run.uuid(), busy):
            if index == 0:
                began = await run.now()
                await run.sleep(10)
                slept = await run.now() - began
        return slept.total_seconds()

    assert await outcome(world, order) >= 10


@pytest.mark.parametrize("is_blocking", [False, True])
@with_a_fault_anywhere
async def test_a_workflow_goes_on_after_a_refusal_in_gather(
    world: World, diary: Diary, is_blocking: bool
) -> None:
    async def slow(run: Run) -> None:
        await run.step(diary.write_slowly, "a")
        await run.sleep(100)
        await run.step(diary.write, "never")

    async def order(run: Run) -> str:
        with suppress(Refused):
            await run.gather(slow, lambda run: run.step(refuse))
        await run.step(diary.write, "b")
        await run.sleep(1)
        return "done"

    def blocking(run: SyncRun) -> str:
        with suppress(Refused):
            run.gather(
                lambda run: (
                    run.step(diary.write_slowly, "a"),
                    run.sleep(100),
                    run.step(diary.write, "never"),
                ),
                lambda run: run.step(refuse),
            )
        run.step(diary.write, "b")
        run.sleep(1)
        return "done"

    assert await outcome(world, blocking if is_blocking else order) == "done"
    assert diary.once in (["a", "b"], ["b"])


@with_a_fault_anywhere
async def test_a_refusal_in_nested_branches_leaves_nothing_standing(world: World, diary: Diary) -> None:
    async def book(line: str, run: Run) -> None:
        await run.step(diary.write_slowly, line, undo=diary.strike)
        await run.step(diary.write_slowly, line * 2, undo=diary.strike)

    async def fail(run: Run) -> None:
        await run.sleep(1.5)
        await run.step(refuse)

    async def order(run: Run) -> None:
        await run.gather(partial(book, "a"), lambda run: run.gather(partial(book, "b"), fail))

    assert await outcome(world, order) == "rolled back: no"
    assert diary.lines
    assert not diary.standing


@virtually
async def test_no_branches_have_no_results(world: World) -> None:
    async def order(run: Run) -> list:
        return [*await run.gather(), *[pair async for pair in run.as_finished()]]

    def blocking(run: SyncRun) -> list:
        return [*run.gather(), *run.as_finished()]

    assert await outcome(world, order) == await outcome(World(), blocking) == []
