"""A compensation comes after the jobs that its step has given to executors, with real threads."""

import asyncio
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from multiprocessing import get_context

import pytest

from quorumlog import Refused, RolledBack, Run
from quorumlog.workflows.execution import state
from tests.library.workflows.threads import BRIEF_S, ONCE, with_threads
from tests.library.workflows.world import until


class Bank:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.answers = threading.Event()
        self.pool = ThreadPoolExecutor(1)

    def charge(self) -> int:
        self.lines.append("calling")
        self.answers.wait()
        self.lines.append("charged")
        return 7

    async def refund(self, *, result: int | None) -> None:
        self.lines.append(f"refunded {result}")

    async def in_a_thread(self) -> int:
        return await asyncio.to_thread(self.charge)

    async def in_a_pool(self) -> int:
        return await asyncio.get_running_loop().run_in_executor(self.pool, self.charge)

    async def in_tasks(self) -> None:
        await asyncio.gather(self.in_a_pool(), self.in_a_pool())  # the second one never begins

    async def and_then_waits(self) -> None:
        await self.in_a_thread()
        await asyncio.Event().wait()

    async def twice(self) -> None:
        await self.in_a_thread()
        await self.in_a_thread()

    async def impatiently(self) -> None:
        charging = asyncio.create_task(self.in_a_thread())
        await until(lambda: self.lines)
        with suppress(TimeoutError):
            await asyncio.wait_for(charging, 0)

    async def until_cancelled(self) -> None:
        try:
            await self.in_a_thread()
        finally:
            self.answers.set()


@pytest.fixture
def bank(monkeypatch):
    monkeypatch.setattr(state, "STALL_S", BRIEF_S)
    bank = Bank()
    with bank.pool:
        yield bank
        bank.answers.set()


async def rolls_back(flow, bank: Bank) -> None:
    """Let the bank answer once the rollback waits for it, or has failed to."""

    def waits() -> bool:
        found = flow._flows.worker.executions.get("1")
        return not found or bool(found.health.is_flagged or any(each.cancelling() for each in found.steps))

    await until(waits)
    bank.answers.set()
    with pytest.raises(RolledBack):
        await flow.result("1")


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(
    ("step", "result"),
    [("in_a_thread", 7), ("in_a_pool", 7), ("in_tasks", None), ("and_then_waits", None), ("twice", None)],
)
async def test_after_a_cancel(world, bank: Bank, step: str, result: int | None) -> None:
    async def order(run: Run) -> None:
        await run.step(getattr(bank, step), undo=bank.refund)

    async with with_threads(world, order) as flow:
        await until(lambda: bank.lines)
        await flow.cancel("1")
        await rolls_back(flow, bank)
        assert "run_in_executor" not in vars(asyncio.get_running_loop())
    assert bank.lines == ["calling", "charged", f"refunded {result}"]


@pytest.mark.parametrize(("step", "result"), [("charge", 7), ("in_a_thread", 7), ("in_tasks", None)])
async def test_after_a_timeout(world, bank: Bank, step: str, result: int | None) -> None:
    async def order(run: Run) -> None:
        await run.step(getattr(bank, step), undo=bank.refund, timeout_s=3_600, retry=ONCE)

    async with with_threads(world, order) as flow:
        await until(lambda: bank.lines)
        flow._flows.worker.executions["1"].running["01"].timeout._expired.cancel()
        await rolls_back(flow, bank)
    assert bank.lines == ["calling", "charged", f"refunded {result}"]


async def test_after_the_step_has_given_its_job_up(world, bank: Bank) -> None:
    async def order(run: Run) -> None:
        await run.step(bank.impatiently, undo=bank.refund)
        raise Refused("no")

    async with with_threads(world, order) as flow:
        await rolls_back(flow, bank)
    assert bank.lines == ["calling", "charged", "refunded None"]


async def test_a_step_that_stops_its_thread_is_cancelled_at_once(world, bank: Bank) -> None:
    async def order(run: Run) -> None:
        await run.step(bank.until_cancelled, undo=bank.refund)

    async with with_threads(world, order) as flow:
        await until(lambda: bank.lines)
        await flow.cancel("1")
        with pytest.raises(RolledBack):
            await flow.result("1")
    assert bank.lines == ["calling", "charged", "refunded None"]


@pytest.mark.slow
async def test_a_job_can_go_to_another_process(world) -> None:
    async def compute() -> int:
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            return await asyncio.get_running_loop().run_in_executor(pool, pow, 2, 5)

    async def order(run: Run) -> int:
        return await run.step(compute)

    async with with_threads(world, order) as flow:
        assert await flow.result("1") == 32
