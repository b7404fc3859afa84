"""`Run.patched`, with which one function serves workflows from before and after a deploy."""

import asyncio
from contextlib import suppress

import pytest

from coordinator.storage import workflows
from coordinator.transaction import CallStatus
from quorumlog import NeedsAttention, OutcomeUnknown, Refused, Run, SyncRun, Workflows
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import (
    PATIENCE_S,
    Process,
    World,
    outcome,
    outcome_of,
    run_for,
    running,
    virtually,
    with_a_fault_anywhere,
)
from tests.support.coordinator.without_journal import store_without_journal


async def never(run: Run, name: str) -> bool:
    """The code before the deploy."""
    return False


async def always(run: Run, name: str) -> bool:
    """The code after the condition was removed."""
    return True


def patched(run: Run, name: str):
    return run.patched(name)


def check(diary: Diary, line: str) -> None:
    diary.write(f"check {line}")


async def checked_step(run: Run, diary: Diary, is_new, line: str) -> bool:
    if answer := await is_new(run, "check"):
        await run.step(check, diary, line)
    await run.step(diary.write, line, undo=diary.strike)
    return answer


async def straight(run: Run, diary: Diary, is_new) -> list[bool]:
    await run.step(diary.write, "first")
    answer = await checked_step(run, diary, is_new, "a")
    await run.sleep(1)
    return [answer]


async def in_a_loop(run: Run, diary: Diary, is_new) -> list[bool]:
    answers = [await checked_step(run, diary, is_new, line) for line in "abc"]
    assert len({*answers}) == 1
    return answers


async def in_branches(run: Run, diary: Diary, is_new) -> list[bool]:
    async def late(run: Run) -> bool:
        await run.sleep(1)
        return await checked_step(run, diary, is_new, "b")

    return [*await run.gather(lambda run: checked_step(run, diary, is_new, "a"), late)]


async def in_tasks(run: Run, diary: Diary, is_new) -> list[bool]:
    async def late() -> bool:
        await run.sleep(1)
        return await checked_step(run, diary, is_new, "b")

    return await asyncio.gather(checked_step(run, diary, is_new, "a"), late())


async def before_branches(run: Run, diary: Diary, is_new) -> list[bool]:
    if answer := await is_new(run, "check"):
        await run.now()
    answers = await run.gather(*(lambda run, x=x: checked_step(run, diary, is_new, x) for x in "ab"))
    assert answers == (answer, answer)
    return [*answers]


async def two_patches(run: Run, diary: Diary, is_new) -> list[bool]:
    if await is_new(run, "id"):
        await run.uuid()
    await run.sleep(1)
    return [await checked_step(run, diary, is_new, "a")]


SHAPES = [straight, in_a_loop, in_branches, in_tasks, before_branches, two_patches]


def version(shape, diary: Diary, is_new):
    async def order(run: Run) -> list[bool]:
        return await shape(run, diary, is_new)

    return order


def assert_agrees(answers: list[bool], diary: Diary) -> None:
    for answer, line in zip(answers, "abc", strict=False):
        if answer:
            assert diary.lines.index(f"check {line}") < diary.lines.index(line)
        else:
            assert line in diary.lines
            assert f"check {line}" not in diary.lines


@pytest.mark.parametrize("shape", SHAPES)
@with_a_fault_anywhere
async def test_a_new_workflow_takes_the_new_path(world: World, diary: Diary, shape) -> None:
    answers = await outcome(world, version(shape, diary, patched))
    assert all(answers)
    assert_agrees(answers, diary)


@pytest.mark.parametrize("shape", SHAPES)
@with_a_fault_anywhere
async def test_a_deploy_at_any_point(world: World, diary: Diary, shape) -> None:
    async with running(world, version(shape, diary, never)) as flow:
        with suppress(OutcomeUnknown):
            await flow.process.or_ends(flow.run("1"))
    assert_agrees(await outcome(world, version(shape, diary, patched)), diary)


@pytest.mark.parametrize(
    ("shape", "answers"),
    [(straight, [False]), (in_branches, [False, True]), (two_patches, [True])],
)
@virtually
async def test_only_a_place_that_was_passed_keeps_the_old_path(
    world: World, diary: Diary, shape, answers
) -> None:
    await run_for(0.5, world, version(shape, diary, never))
    assert await outcome(world, version(shape, diary, patched)) == answers
    assert_agrees(answers, diary)


JOINS = {
    "gather": lambda run, first, second: run.gather(first, second),
    "tasks": lambda run, first, second: asyncio.gather(first(run), second(run)),
    "nested": lambda run, first, second: run.gather(lambda run: run.gather(first), second),
    "a task in a branch": lambda run, first, second: run.gather(
        lambda run: asyncio.gather(first(run)), second
    ),
    "as_finished": lambda run, first, second: to_the_end(run.as_finished(first, second)),
}


async def to_the_end(race) -> None:
    async for _ in race:
        pass


def changed_at_the_end_of_a_branch(diary: Diary, is_new, join: str, change: str, other_takes_s: float = 1):
    async def order(run: Run) -> bool:
        answers = []

        async def first(run: Run) -> None:
            await run.step(diary.write, "a", undo=diary.strike)
            answers.append(await is_new(run, "end"))
            if answers[0] == (change == "added"):
                await run.step(check, diary, "a")

        async def second(run: Run) -> None:
            await run.sleep(other_takes_s)

        await JOINS[join](run, first, second)
        await run.sleep(5)
        await run.sleep(5)
        return answers[0]

    return order


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("join", JOINS)
@pytest.mark.parametrize("change", ["added", "removed"])
@pytest.mark.parametrize("first", [never, patched])
@virtually
async def test_a_patch_at_the_end_of_a_branch(world: World, diary: Diary, join, change, first) -> None:
    for is_new in (first, patched):
        await run_for(3, world, changed_at_the_end_of_a_branch(diary, is_new, join, change))
    answer = await outcome(world, changed_at_the_end_of_a_branch(diary, patched, join, change))
    assert answer is (first is patched)
    assert diary.lines == (["a", "check a"] if answer == (change == "added") else ["a"])


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("join", ["gather", "tasks"])
@pytest.mark.parametrize("change", ["added", "removed"])
@with_a_fault_anywhere
async def test_a_new_workflow_takes_the_new_path_at_the_end_of_a_branch(
    world: World, diary: Diary, join, change
) -> None:
    assert await outcome(world, changed_at_the_end_of_a_branch(diary, patched, join, change, 0)) is True


@virtually
async def test_a_branch_takes_the_new_path_while_nothing_has_followed_it(world: World, diary: Diary) -> None:
    await run_for(0.5, world, changed_at_the_end_of_a_branch(diary, never, "gather", "added"))
    assert await outcome(world, changed_at_the_end_of_a_branch(diary, patched, "gather", "added")) is True
    assert diary.lines == ["a", "check a"]


def with_two_sleeps(diary: Diary, is_new):
    async def order(run: Run) -> bool:
        answer = await checked_step(run, diary, is_new, "a")
        await run.sleep(5)
        await run.sleep(5)
        await checked_step(run, diary, is_new, "b")
        return answer

    return order


@virtually
async def test_old_and_new_workers_take_turns_with_an_old_workflow(world: World, diary: Diary) -> None:
    for is_new in (never, patched, never):
        await run_for(3, world, with_two_sleeps(diary, is_new))
    assert await outcome(world, with_two_sleeps(diary, patched)) is False
    assert diary.lines == ["a", "b"]


@virtually
async def test_old_code_leaves_a_new_workflow_to_the_new_code(world: World, diary: Diary) -> None:
    await run_for(1, world, with_two_sleeps(diary, patched))
    with pytest.raises(NeedsAttention, match="step 01 was step check, and now it is step write"):
        await outcome(world, with_two_sleeps(diary, never))
    assert await outcome(world, with_two_sleeps(diary, patched)) is True
    assert diary.lines == ["check a", "a", "check b", "b"]


@virtually
async def test_a_deploy_is_rolled_back_before_the_new_step_is_recorded(world: World, diary: Diary) -> None:
    world.fault_at = "call is done"
    for is_new in (patched, never):
        await run_for(4, world, with_two_sleeps(diary, is_new))
    assert await outcome(world, with_two_sleeps(diary, patched)) is False
    assert diary.lines == ["check a", "a", "b"]


@virtually
async def test_the_condition_is_removed(world: World, diary: Diary) -> None:
    """Also while workers with the condition still take their turns."""
    for is_new in (patched, always, patched):
        await run_for(3, world, with_two_sleeps(diary, is_new))
    assert await outcome(world, with_two_sleeps(diary, always)) is True
    assert diary.lines == ["check a", "a", "check b", "b"]


@virtually
async def test_code_with_the_condition_leaves_a_workflow_that_began_without_it(
    world: World, diary: Diary
) -> None:
    await run_for(1, world, with_two_sleeps(diary, always))
    with pytest.raises(NeedsAttention, match="nondeterminism"):
        await outcome(world, with_two_sleeps(diary, patched))
    assert await outcome(world, with_two_sleeps(diary, always)) is True


@virtually
async def test_a_bare_call_keeps_the_way_back_open(world: World, diary: Diary) -> None:
    async def bare(run: Run, name: str) -> bool:
        await run.patched(name)
        return True

    await run_for(1, world, with_two_sleeps(diary, bare))
    assert await outcome(world, with_two_sleeps(diary, patched)) is True


@virtually
async def test_the_condition_is_removed_too_early(world: World, diary: Diary) -> None:
    await run_for(1, world, with_two_sleeps(diary, never))
    with pytest.raises(NeedsAttention, match="nondeterminism"):
        await outcome(world, with_two_sleeps(diary, always))
    assert await outcome(world, with_two_sleeps(diary, patched)) is False


@virtually
async def test_a_rollback_compensates_the_path_that_was_taken(world: World, diary: Diary) -> None:
    def code(is_new):
        async def order(run: Run) -> None:
            await run.step(diary.write, "new" if await is_new(run, "carrier") else "old", undo=diary.strike)
            await run.sleep(5)
            if await is_new(run, "limit"):
                raise Refused("over the limit")

        return order

    await run_for(1, world, code(never))
    assert await outcome(world, code(patched)) == "rolled back: over the limit"
    assert diary.lines == ["old", "not old (old!)"]


@virtually
async def test_the_next_run_of_an_endless_workflow_takes_the_new_path(world: World, diary: Diary) -> None:
    def code(is_new):
        async def order(run: Run, line: str = "a") -> None:
            await checked_step(run, diary, is_new, line)
            await run.sleep(5)
            if line == "a":
                await run.continue_as_new("b")

        return order

    for is_new in (never, patched, patched):
        await run_for(3, world, code(is_new))
    await outcome(world, code(patched))
    assert diary.lines == ["a", "check b", "b"]


@virtually
async def test_without_asyncio(world: World, diary: Diary) -> None:
    def order(run: SyncRun) -> list[bool]:
        first = run.patched("first")
        run.sleep(5)
        return [first, run.patched("second"), *run.gather(lambda run: run.patched("first"))]

    new = order

    def order(run: SyncRun) -> None:
        run.sleep(5)

    await run_for(1, world, order)
    assert await outcome(world, new) == [False, True, False]


WAYS_TO_AWAIT = {
    "directly": lambda run, child: child.run("1-ship"),
    "in a step": lambda run, child: run.step(child.run, "1-ship"),
    "in a task": lambda run, child: asyncio.gather(child.run("1-ship")),
    "in a branch": lambda run, child: run.gather(lambda run: child.run("1-ship")),
}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("way", WAYS_TO_AWAIT)
@pytest.mark.parametrize(("first", "answers"), [(never, [False, True]), (patched, [True, True])])
@virtually
async def test_a_workflow_that_waits_for_a_child_has_passed_what_came_before(
    world: World, way: str, first, answers: list[bool]
) -> None:
    def code(is_new):
        flows = Workflows("shop", patience_s=PATIENCE_S)

        @flows.workflow
        async def ship(run: Run) -> None:
            await run.sleep(5)

        @flows.workflow
        async def order(run: Run) -> list[bool]:
            before = await is_new(run, "before")
            await WAYS_TO_AWAIT[way](run, ship)
            after = await is_new(run, "after")
            await run.sleep(5)
            return [before, after]

        return flows, order

    for is_new, seconds in ((first, 1), (patched, 6)):
        flows, order = code(is_new)
        async with Process(world, flows):
            await order.start("1")
            await asyncio.sleep(seconds)
    assert await outcome_of(world, lambda: code(patched)) == answers


@pytest.mark.parametrize(("recorded", "answers"), [(0, [False, True, True]), (1, [False, False, True])])
@with_a_fault_anywhere
async def test_a_workflow_without_a_journal(world: World, diary: Diary, recorded: int, answers) -> None:
    """That form has no beginnings, so the step after its last outcome may have run."""

    async def order(run: Run) -> list[bool]:
        found = []
        for line in "abc":
            found.append(await run.patched(line))
            await run.step(diary.write, line)
        return found

    await world.start()
    outcomes = [workflows.Outcome("step", "write", CallStatus.SUCCEED, '"a!"', 1, 2)] * recorded
    new = workflows.new("1", "shop", "order", "[[], {}]")
    await store_without_journal(world.coordinator, new, outcomes)
    assert await outcome(world, order) == answers


@virtually
async def test_bad_uses(world: World) -> None:
    async def order(run: Run) -> None:
        for name in ("", "two words", "x" * 65, "a\n"):
            with pytest.raises(ValueError, match="a patch name must be"):
                await run.patched(name)
        await run.step(lambda: run.patched("inside"))

    with pytest.raises(NeedsAttention, match="a step must not execute steps"):
        await outcome(world, order)


@pytest.mark.slow
@virtually
async def test_a_worker_of_a_deploy_that_forgot_the_patch_finishes_what_it_began(
    world: World, diary: Diary
) -> None:
    def release(is_new):
        async def order(run: Run) -> bool:
            answer = await checked_step(run, diary, is_new, run.id)
            await run.sleep(60)
            return answer

        return order

    for gid, is_new in ("before", never), ("between", always):
        async with running(world, release(is_new)) as flow:
            await flow.start(gid)
            await asyncio.sleep(1)
    async with running(world, release(patched)) as flow, running(world, release(always)):
        await asyncio.sleep(90)
        assert [await flow.result(gid) for gid in ("before", "between")] == [False, True]
