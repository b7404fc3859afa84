"""Which errors end a step without a retry, and which of them say that the step did nothing."""

import asyncio

import pytest

from quorumlog import Refused, RolledBack, RollingBack, Run, StepFailed, Stopped
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import World, outcome, running, virtually


class SoldOut(Refused):
    pass


def group(*errors: Exception) -> Exception:
    return ExceptionGroup("tasks", errors)


UNSURE = {
    "a saga that was rolled back": RolledBack("saga", "no"),
    "a saga that is being rolled back": RollingBack("saga", "no"),
    "a group": group(Refused("no")),
    "nested groups": group(group(Refused("no"), SoldOut("later")), RolledBack("saga", "later")),
}


@pytest.mark.parametrize("name", [*UNSURE, "only Refused"])
@virtually
async def test_a_step_is_undone_unless_it_raises_only_refused(world: World, diary: Diary, name: str) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)

    diary.errors["a"] = [UNSURE.get(name, Refused("no"))]
    async with running(world, order) as flow:
        with pytest.raises(RolledBack, match=r"rolled back: no$") as raised:
            await flow.run("1")
    assert diary.lines == ["a", *(["not a (None)"] if name in UNSURE else [])]
    assert raised.value.may_be_committed == ("being rolled back" in name)


@virtually
async def test_a_task_that_a_refusal_cancels_halfway_is_undone(world: World, diary: Diary) -> None:
    async def check() -> None:
        await asyncio.sleep(0.5)
        raise SoldOut("no")

    async def charge_and_check(line: str) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(diary.write_slowly(line))
            tasks.create_task(check())

    async def order(run: Run) -> None:
        try:
            await run.step(charge_and_check, "a", undo=diary.strike)
        except SoldOut:
            raise Refused("it kept its class") from None

    assert await outcome(world, order) == "rolled back: it kept its class"
    assert diary.lines == ["a", "not a (None)"]


@virtually
async def test_a_group_with_another_error_is_retried(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        return await run.step(diary.write, "a")

    diary.errors["a"] = [group(Refused("no"), group(OSError()))]
    assert await outcome(world, order) == "a!"


@virtually
async def test_a_stopped_saga_in_a_group_fails_the_step(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        with pytest.raises(StepFailed, match="Stopped"):
            await run.step(diary.write, "a")

    diary.errors["a"] = [group(Refused("no"), Stopped("saga", "by hand"))]
    await outcome(world, order)


@pytest.mark.parametrize("is_own_step", [False, True])
@virtually
async def test_a_step_that_does_more_than_run_a_child_is_undone(world: World, diary, is_own_step) -> None:
    async def pack(run: Run) -> None:
        raise Refused("no")

    async with running(world, pack, service="store") as child:

        async def charge_and_pack(gid: str) -> None:
            await child.run(gid)

        async def order(run: Run) -> None:
            await run.step(charge_and_pack if is_own_step else child.run, "p", undo=diary.strike)

        assert "rolled back" in await outcome(world, order)
    assert diary.lines == ["not p (None)"] * is_own_step
