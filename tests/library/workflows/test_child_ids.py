"""A child to which a replay gives a new id runs once."""

from __future__ import annotations

import asyncio
from itertools import count
from uuid import uuid4

import pytest

from quorumlog import NeedsAttention, Run
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import World, outcome, run_for, running, virtually

TICKS = count(1_800_000_000)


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


@pytest.mark.parametrize("how", CALLS)
@pytest.mark.parametrize(("seconds", "make_id"), [(0.5, uuid4), (4, TICKS.__next__)], ids=["runs", "ended"])
@virtually
async def test_a_replay_goes_on_with_the_recorded_children(world, diary, how: str, seconds, make_id) -> None:
    async with paying(world, diary) as child:

        async def order(run: Run) -> list[str]:
            paid = await asyncio.gather(*(CALLS[how](run, child, f"pay-{make_id()}", line) for line in "ab"))
            await run.event("go")
            return paid

        await run_for(seconds, world, order)
        await world.send("1", "go")
        assert await outcome(world, order) == ["a!", "b!"]
        await asyncio.sleep(3)
    assert sorted(diary.lines) == ["a", "b"]


@virtually
async def test_a_new_id_with_other_arguments_halts_the_replay(world: World, diary: Diary) -> None:
    async with paying(world, diary) as child:

        async def order(run: Run) -> None:
            await child.run(str(uuid4()), "a", next(TICKS))

        await run_for(1, world, order)
        with pytest.raises(NeedsAttention, match=r"take it from run\.uuid"):
            await outcome(world, order)


@pytest.mark.parametrize("names", [("mail", "survey"), ("shard1", "shard2"), ("20264711", "20264712")])
@virtually
async def test_an_id_from_the_code_or_the_journal_is_another_child(world: World, diary: Diary, names) -> None:
    async with paying(world, diary) as child:

        def version(names):
            async def order(run: Run, numbers: list[int]) -> None:
                for name in names:
                    await child.run(f"pay-{name}", "a")

            return order

        await run_for(1, world, version(names), [20264711, 20264712])
        await outcome(world, version(names[::-1]), [20264711, 20264712])
    assert diary.lines == ["a", "a"]


@pytest.mark.parametrize("is_recorded", [False, True])
@virtually
async def test_a_suspension_changes_no_random_id(world, diary, early_suspension, is_recorded: bool) -> None:
    async with paying(world, diary) as child:

        async def order(run: Run) -> None:
            await child.start(str(await run.uuid() if is_recorded else uuid4()), "a")
            await run.event("never")

        await run_for(4, world, order)
        assert world.state("1").is_suspended == is_recorded
