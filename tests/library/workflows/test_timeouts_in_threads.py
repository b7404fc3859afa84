"""The timeouts of steps that block, with real threads and a real coordinator."""

import asyncio
import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from quorumlog import Retry, RolledBack, Run, StepFailed
from quorumlog.workflows.execution import attempts, state
from quorumlog.workflows.runtime import environment
from tests.library.workflows.diary import Diary
from tests.library.workflows.threads import BRIEF_S, ONCE, with_threads
from tests.library.workflows.world import World, outcome, until


@pytest.fixture
def goes_on():
    yield (event := threading.Event())
    event.set()


async def until_flagged(world: World) -> None:
    while "timed out but is still running" not in await world.attention("1"):  # noqa: ASYNC110
        await asyncio.sleep(BRIEF_S)


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_the_undo_waits_for_the_thread(
    world: World, diary: Diary, goes_on, monkeypatch: pytest.MonkeyPatch, is_cancelled: bool
) -> None:
    monkeypatch.setattr(state, "STALL_S", BRIEF_S)

    def pay(line: str) -> None:
        diary.write("begins")
        goes_on.wait()
        diary.write(line)

    async def order(run: Run) -> None:
        await run.step(pay, "paid", undo=diary.strike, timeout_s=0.3 if is_cancelled else BRIEF_S, retry=ONCE)

    async with with_threads(world, order) as flow:
        await until(lambda: diary.lines)
        if is_cancelled:
            await flow.cancel("1")
        await until_flagged(world)
        goes_on.set()
        with pytest.raises(RolledBack):
            await flow.result("1")
    assert diary.lines == ["begins", "paid", "not paid (None)"]


async def test_the_workflow_goes_on_without_the_thread(world: World, goes_on) -> None:
    async def order(run: Run) -> str:
        try:
            return await run.step(goes_on.wait, timeout_s=BRIEF_S, retry=ONCE)
        except StepFailed as error:
            return await run.step(str, type(error.__cause__))

    async with with_threads(world, order) as flow:
        assert await flow.result("1") == "<class 'TimeoutError'>"


async def test_a_step_that_hangs_uses_up_only_a_few_threads(
    world: World, diary: Diary, goes_on, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attempts, "OVERDUE_MAX", 3)

    def pay() -> None:
        diary.write("begins")
        goes_on.wait()

    async def order(run: Run) -> None:
        await run.step(pay, timeout_s=BRIEF_S, retry=Retry(first_s=0))

    async with with_threads(world, order) as flow:
        await until(lambda: len(diary.lines) >= 3)
        await asyncio.sleep(10 * BRIEF_S)
        assert len(diary.lines) == 3
        goes_on.set()
        await flow.result("1")


async def test_the_wait_for_a_free_thread_does_not_count(
    world: World, diary: Diary, goes_on, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environment, "CONCURRENT_STEPS_MAX", 1)
    is_free = threading.Event()

    def pay() -> None:
        diary.write("pay")
        goes_on.wait()

    async def second(run: Run) -> None:
        with pytest.raises(StepFailed, match="TimeoutError"):  # the timeout still applies afterwards
            await run.step(pay, timeout_s=BRIEF_S, retry=ONCE)

    async def order(run: Run) -> None:
        await run.gather(lambda run: run.step(is_free.wait), second)

    async with with_threads(world, order) as flow:
        await until(lambda: world.journal("1", "begun"))
        await asyncio.sleep(10 * BRIEF_S)
        is_free.set()
        await flow.result("1")
        await until(lambda: diary.lines)


async def test_a_transaction_that_commits_late_is_applied_and_undone_once(
    world: World, goes_on, tmp_path: Path
) -> None:
    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "db", timeout=60)

    def add(cursor: sqlite3.Cursor, euros: int) -> None:
        goes_on.wait()
        cursor.execute("INSERT INTO payment VALUES (?)", [euros])

    async def order(run: Run) -> None:
        retry = Retry(attempts=3, first_s=0)
        await run.transaction(
            connect, add, 5, undo=lambda cursor, euros: add(cursor, -euros), timeout_s=0.1, retry=retry
        )

    with closing(connect()) as database:
        database.execute("CREATE TABLE payment (euros)")
        async with with_threads(world, order) as flow:
            await until(lambda: world.journal("1", "rollback"))
            goes_on.set()
            with pytest.raises(RolledBack, match="add has failed after 3 attempts"):
                await flow.result("1")
        assert database.execute("SELECT * FROM payment").fetchall() == [(5,), (-5,)]


async def test_a_shutdown_during_the_wait_for_a_thread_uses_up_no_attempt(
    world: World, diary: Diary, goes_on, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environment, "CONCURRENT_STEPS_MAX", 1)
    monkeypatch.setattr(environment, "SLOT_TIMEOUT_S", 60)

    async def order(run: Run) -> list:
        return [
            *await run.gather(
                lambda run: run.step(goes_on.wait),
                lambda run: run.step(diary.write, "pay", timeout_s=60, retry=ONCE),
            )
        ]

    async with with_threads(world, order) as flow:
        await until(lambda: world.journal("1", "begun"))
        closing = asyncio.create_task(flow._flows.close())
        await until(lambda: world.journal("1", "attempt"))
        goes_on.set()
        await closing
        assert diary.lines == []
        assert await outcome(world, order) == [True, "pay!"]
