"""A replay that gives a child a new id halts or starts it, and never takes another child for it."""

from __future__ import annotations

import asyncio
from uuid import uuid4

import pytest

from quorumlog import NeedsAttention, Run
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import World, outcome, run_for, running, virtually


def paying(world: World, diary: Diary):
    async def payment(run: Run, line: str, *_: object) -> str:
        await run.sleep(2)
        return await run.step(diary.write, line)

    return running(world, payment, service="bank")


async def start_and_await(run: Run, child, gid: str, line: str) -> str:
    await child.start(gid, line)
    return await child.result(gid)


CALLS = {
    "run": lambda run, child, gid, line: child.run(gid, line, gid),
    "step": lambda run, child, gid, line: run.step(child.run, gid, line),
    "start": start_and_await,
}


def ordering(child, how: str, lines: dict[str, str]):
    async def order(run: Run, *_: object) -> list[str]:
        return [await CALLS[how](run, child, f"pay-{name}", line) for name, line in lines.items()]

    return order


@pytest.mark.parametrize("how", CALLS)
@pytest.mark.parametrize(
    ("old", "new"), [("100001", "100002"), ("9f3c0a7e", "b41d22c8"), ("xQzRk7TmWv2LpYhN", "LkwZ5sGnUj8HqXoM")]
)
@virtually
async def test_the_same_start_with_another_id_halts(world, diary, how: str, old: str, new: str) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, ordering(child, how, {old: "a"}))
        with pytest.raises(NeedsAttention, match=f"pay-{old} here, and would now start pay-{new}"):
            await outcome(world, ordering(child, how, {new: "a"}))
        await asyncio.sleep(5)
        assert diary.lines == ["a"]
        await run_for(60, world, ordering(child, how, {old: "a", new: "a"}))
    assert diary.lines == ["a", "a"]


@pytest.mark.parametrize("how", ["run", "start"])
@pytest.mark.parametrize(
    ("old", "new"), [("eu", "us"), ("reminder1", "reminder2"), ("100001-a", "100001-b"), ("all", "100001")]
)
@virtually
async def test_equal_starts_with_fixed_ids_may_be_added_or_reordered(world, diary, how, old, new) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, ordering(child, how, {old: "a"}))
        assert await outcome(world, ordering(child, how, {new: "a", old: "a"})) == ["a!", "a!"]
    assert diary.lines == ["a", "a"]


@virtually
async def test_a_new_id_with_other_arguments_is_another_child(world: World, diary: Diary, caplog) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, ordering(child, "run", {"mail": "a"}))
        assert await outcome(world, ordering(child, "run", {"survey": "b", "mail": "a"})) == ["b!", "a!"]
    assert sorted(diary.lines) == ["a", "b"]
    assert "had started pay-mail where its replay starts pay-survey" in caplog.text


@pytest.mark.parametrize("names", [["mail", "survey"], [10000001, 10000002]], ids=str)
@virtually
async def test_an_id_from_the_journal_is_another_child(world: World, diary: Diary, names) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, ordering(child, "run", dict.fromkeys(names, "a")), names)
        await outcome(world, ordering(child, "run", dict.fromkeys(names[::-1], "a")), names)
    assert diary.lines == ["a", "a"]


@virtually
async def test_a_patch_may_add_an_equal_start(world: World, diary: Diary) -> None:
    async with paying(world, diary) as child:

        async def order(run: Run) -> None:
            for name in ("new", "old") if await run.patched("twice") else ("old",):
                await CALLS["run"](run, child, f"pay-{name}", "a")

        await run_for(1, world, ordering(child, "run", {"old": "a"}))
        await outcome(world, order)
    assert diary.lines == ["a"]


@pytest.mark.parametrize("is_recorded", [False, True])
@virtually
async def test_a_suspension_changes_no_random_id(world, diary, early_suspension, is_recorded: bool) -> None:
    async with paying(world, diary) as child:

        async def order(run: Run) -> None:
            await child.start(str(await run.uuid() if is_recorded else uuid4()), "a")
            await run.event("never")

        await run_for(4, world, order)
        assert world.state("1").is_suspended == is_recorded
