"""Ordinary Python around steps: asyncio's combinators, context variables and steps inside steps."""

import asyncio
import contextvars

import pytest

from quorumlog import (
    NeedsAttention,
    Refused,
    Retry,
    Run,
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


def customer(diary: Diary, run: Run):
    """Return a function of two steps. Later customers are faster, so they overtake the earlier ones."""

    async def page(name: str, number: int) -> str:
        await asyncio.sleep({"a": 0.9, "b": 0.5, "c": 0.2}[name])
        return diary.write(f"{name}{number}")

    async def pages(name: str) -> list[str]:
        return [name, await run.step(page, name, 1), await run.step(page, name, 2)]

    return pages


async def with_gather(pages) -> list:
    return await asyncio.gather(*map(pages, "abc"))


async def with_nested_gather(pages) -> list:
    async def two() -> list:
        return await asyncio.gather(pages("a"), asyncio.wait_for(pages("b"), 100))

    first, last = await asyncio.gather(two(), pages("c"))
    return [*first, last]


async def with_task_group(pages) -> list:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(pages(name)) for name in "abc"]
    return [task.result() for task in tasks]


async def with_wait(pages) -> list:
    pending, found = [asyncio.create_task(pages(name)) for name in "abc"], []
    while pending:
        done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        found += [task.result() for task in done]
    return found


async def with_semaphore(pages) -> list:
    slots = asyncio.Semaphore(2)

    async def limited(name: str) -> list:
        async with slots:
            return await pages(name)

    return await asyncio.gather(*map(limited, "abc"))


async def with_a_task_beside_the_function(pages) -> list:
    first = asyncio.create_task(pages("a"))
    return [await pages("b"), await pages("c"), await first]


async def with_tasks_that_start_tasks(pages) -> list:
    async def two(first: str, second: str) -> list:
        return [await asyncio.wait_for(pages(first), 100), await asyncio.wait_for(pages(second), 100)]

    (a, _), (c, b) = await asyncio.gather(two("a", "a"), two("c", "b"))
    return [a, b, c]


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(
    "combine",
    [
        with_gather,
        with_nested_gather,
        with_task_group,
        with_wait,
        with_semaphore,
        with_a_task_beside_the_function,
        with_tasks_that_start_tasks,
    ],
)
@with_a_fault_anywhere
async def test_each_task_gets_the_results_of_its_own_steps(world: World, diary: Diary, combine) -> None:
    async def order(run: Run) -> list:
        found = await combine(customer(diary, run))
        await run.sleep(0.1)
        return sorted(found)

    assert await outcome(world, order) == [[name, f"{name}1!", f"{name}2!"] for name in "abc"]


@with_a_fault_anywhere
async def test_a_race_of_tasks_has_the_same_winner_in_a_replay(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        tasks = {
            asyncio.create_task(run.sleep(30)): "timer",
            asyncio.create_task(run.step(diary.write_slowly, "a")): "step",
        }
        (done,), (pending,) = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        pending.cancel()
        await run.step(diary.write, tasks[done])
        await run.sleep(1)
        return tasks[done]

    assert await outcome(world, order) == "step"
    assert diary.once == ["a", "step"]


@pytest.mark.parametrize("limit", ["wait_for", "timeout"])
@with_a_fault_anywhere
async def test_a_step_that_has_timed_out_is_compensated(world: World, diary: Diary, limit: str) -> None:
    async def order(run: Run) -> None:
        paying = run.step(diary.write_slowly, "pay", undo=diary.strike)
        try:
            if limit == "wait_for":
                await asyncio.wait_for(paying, 0.5)
            else:
                async with asyncio.timeout(0.5):
                    await paying
        except TimeoutError:
            await run.step(diary.write, "tell")
        raise Refused("too slow")

    assert await outcome(world, order) == "rolled back: too slow"
    assert diary.standing == {"tell"}


@pytest.mark.parametrize("combine", [with_gather, with_task_group])
@with_a_fault_anywhere
async def test_a_refusal_in_a_task_rolls_all_tasks_back(world: World, diary: Diary, combine) -> None:
    async def order(run: Run) -> None:
        async def book(line: str) -> None:
            await run.step(diary.write if line == "b" else diary.write_slowly, line, undo=diary.strike)
            await (run.step(refuse) if line == "b" else run.step(diary.write, line * 2, undo=diary.strike))

        await combine(book)

    assert await outcome(world, order) == "rolled back: no"
    assert not diary.standing


@with_a_fault_anywhere
async def test_a_workflow_goes_on_after_a_refusal_in_a_task_group(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(run.step(asyncio.sleep, 20))
                group.create_task(run.event("never", timeout_s=20))
                group.create_task(run.step(refuse))
        except* Refused:
            await run.step(diary.write, "fallback")
        await run.sleep(1)
        return "done"

    assert await outcome(world, order) == "done"
    assert diary.once == ["fallback"]


@pytest.mark.parametrize("has_tasks", [False, True])
@with_a_fault_anywhere
async def test_as_completed_gives_each_task_its_own_result(
    world: World, diary: Diary, has_tasks: bool
) -> None:
    """Without tasks, it starts its coroutines in the order of a set."""

    async def order(run: Run) -> list[str]:
        async def write(line: str) -> str:
            return line + await run.step(diary.write, line) + await run.step(diary.write, line * 2)

        writes = [asyncio.create_task(write(line)) if has_tasks else write(line) for line in "abc"]
        written = [await each for each in asyncio.as_completed(writes)]
        await run.sleep(1)
        return sorted(written)

    assert await outcome(world, order) == ["aa!aa!", "bb!bb!", "cc!cc!"]


@pytest.mark.parametrize("continues", [False, True])
@virtually
async def test_a_step_that_the_function_leaves_behind_runs(world: World, diary: Diary, continues) -> None:
    tasks = []

    async def order(run: Run, is_first: bool = True) -> None:
        if is_first:
            tasks.append(asyncio.create_task(run.step(diary.write, "a", undo=diary.strike)))
            if continues:
                await run.continue_as_new(False)

    await outcome(world, order)
    assert diary.lines == ["a"]


@virtually
async def test_the_loser_of_a_race_does_not_delay_the_end(world: World) -> None:
    tasks, hanging = [], asyncio.Event()

    async def hang() -> None:
        await hanging.wait()

    async def order(run: Run) -> str:
        tasks.append(asyncio.create_task(run.step(hang, retry=Retry(attempts=2))))
        return "won"

    assert await outcome(world, order) == "won"


@virtually
async def test_a_workflow_may_continue_as_new_in_a_task_group(world: World) -> None:
    async def count(run: Run, number: int = 0) -> int:
        if not number:
            async with asyncio.TaskGroup():
                await run.continue_as_new(1)
        return number

    assert await outcome(world, count) == 1


@virtually
async def test_tasks_that_come_in_another_order_do_not_get_each_others_results(world, diary) -> None:
    delays_s = {"a": 0.1, "b": 0.2}

    async def order(run: Run) -> list[str]:
        async def write(line: str) -> str:
            await asyncio.sleep(delays_s[line])
            return await run.step(diary.write, line)

        written = await asyncio.gather(write("a"), write("b"))
        await run.event("go")
        return written

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
    delays_s["a"] = 0.3
    async with running(world, order) as flow:
        await flow.send("1", "go")
        assert await flow.run("1") == ["a!", "b!"]


@virtually
async def test_a_step_inside_a_step_is_refused_in_the_first_run(world: World, diary: Diary) -> None:
    async def pay(run: Run) -> None:
        await run.step(diary.write, "a")

    async def order(run: Run) -> None:
        await run.step(pay, run)

    with pytest.raises(NeedsAttention, match="a step must not execute steps"):
        await outcome(world, order)
    assert not diary.lines


@virtually
async def test_a_workflow_has_the_context_of_its_worker_and_not_of_its_caller(world: World) -> None:
    tenant = contextvars.ContextVar("tenant")

    async def order(run: Run) -> list[str]:
        found = [tenant.get(), await run.step(tenant.get)]
        tenant.set(run.id)
        return [*found, await run.step(tenant.get)]

    tenant.set("worker")
    async with running(world, order) as flow:
        tenant.set("caller")
        for gid in "12":
            assert await flow.run(gid) == ["worker", "worker", gid]


@virtually
async def test_a_replay_gives_the_id_of_an_unfinished_step_to_no_other_task(
    world: World, diary: Diary
) -> None:
    """The task whose step is unfinished needs more iterations of the event loop to come to it."""

    async def work(line: str, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return line

    async def order(run: Run) -> list[str]:
        async def deep() -> str:
            await asyncio.wait_for(asyncio.gather(asyncio.gather(run.step(work, "a", 0.1))), 100)
            return await asyncio.wait_for(run.step(work, "slow", 10), 100)

        async def shallow() -> str:
            await asyncio.sleep(0)
            await asyncio.create_task(run.step(work, "b", 0.2))
            return await run.step(work, "quick", 0)

        return await asyncio.gather(deep(), shallow())

    await run_for(1, world, order)
    assert await outcome(world, order) == ["slow", "quick"]


@pytest.mark.parametrize("had_task", [False, True])
@virtually
async def test_wait_for_follows_a_journal_of_any_python(world: World, diary: Diary, had_task: bool) -> None:
    """In Python 3.11, it ran its coroutine in a task of its own."""

    def version(wrap):
        async def order(run: Run) -> str:
            async def pay() -> None:
                for line in "abc":
                    await run.step(diary.write, line)

            await wrap(pay())
            await run.event("go")
            return await run.step(diary.write, "d")

        return order

    async with running(world, version(asyncio.create_task if had_task else lambda paying: paying)) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
    await world.send("1", "go")
    assert await outcome(world, version(lambda paying: asyncio.wait_for(paying, 60))) == "d!"
    assert diary.lines == [*"abcd"]


@virtually
async def test_the_engine_makes_no_task_with_the_programs_factory(world: World, diary: Diary) -> None:
    """An eager one would run a step before the engine knows its task."""
    made = []

    def factory(loop, coroutine, **options):
        made.append(coroutine.cr_code.co_filename)
        return asyncio.Task(coroutine, loop=loop, **options)

    async def order(run: Run) -> None:
        await run.gather(lambda run: run.step(diary.write, "a", timeout_s=1))

    asyncio.get_running_loop().set_task_factory(factory)
    await outcome(world, order)
    assert made
    assert not [name for name in made if "quorumlog/workflows/" in name]
