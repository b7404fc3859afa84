"""A compensation learns why its workflow is rolled back."""

import sqlite3
from functools import partial

import pytest

from quorumlog import RolledBack, Run
from tests.library.workflows.diary import Diary, refuse
from tests.library.workflows.operators import rerun
from tests.library.workflows.world import World, outcome, running, until, virtually, with_a_fault_anywhere


@with_a_fault_anywhere
async def test_the_reason_is_the_same_after_any_crash(world: World, diary: Diary) -> None:
    reasons = []

    def undo(*, reason: str, result: str | None) -> None:
        reasons.append(reason)

    async def order(run: Run) -> None:
        await run.step(lambda: "a", undo=undo)
        await run.step(lambda: "b", undo=undo)
        try:
            await run.step(refuse, "no stock")
        finally:
            refuse(f"no stock, as of {len(reasons)}")  # a replay words it differently

    assert "no stock, as of 0" in str(await outcome(world, order))
    assert set(reasons) == {"no stock, as of 0"}


@virtually
async def test_a_transaction_gets_the_reason_of_a_rerun_and_of_a_cancel(world: World, tmp_path) -> None:
    reasons = []

    def undo(cursor, *, reason: str) -> None:
        reasons.append(reason)

    async def order(run: Run) -> None:
        await run.transaction(partial(sqlite3.connect, tmp_path / "db"), lambda cursor: 1, undo=undo)
        await run.event("never")

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: world.journal("1", "wait"))
        await rerun(world, "01")
        await until(lambda: len(world.journal("1", "wait")) == 2)
        await flow.cancel("1", "too late")
        with pytest.raises(RolledBack) as ended:
            await flow.result("1")
    assert reasons == ["run again by an operator", "cancelled: too late"]
    assert ended.value.reason == reasons[-1]


@virtually
async def test_a_program_keeps_a_reason_of_its_own(world: World, diary: Diary) -> None:
    def positional(reason: str) -> None:
        diary.write(reason)

    def named(_: str, *, reason: str = "default") -> None:
        diary.write(reason)

    def required(_: str, *, reason: str) -> None:
        diary.write(reason)

    async def order(run: Run) -> None:
        for undo in (positional, named, partial(required, reason="bound")):
            await run.step(len, "argument", undo=undo)
        refuse()

    await outcome(world, order)
    assert diary.lines == ["bound", "default", "argument"]
