"""A workflow that has left its worker takes no memory there, even before the garbage collector runs."""

import asyncio
import gc
import weakref

import pytest

from quorumlog import Run
from tests.library.workflows.world import running, until, virtually

pytestmark = pytest.mark.usefixtures("early_suspension")


@pytest.fixture(autouse=True)
def without_garbage_collector():
    gc.disable()
    yield
    gc.enable()


async def pay() -> None: ...


async def plain(run: Run) -> None:
    await run.step(pay, undo=pay)
    await run.receive("approval", timeout_s=3_600)


async def branching(run: Run) -> None:
    await run.gather(plain, lambda run: run.event("approval"))


@pytest.mark.parametrize("function", [plain, branching])
@virtually
async def test_a_suspended_workflow_is_freed_at_once(world, function) -> None:
    async with running(world, function) as flow:
        await flow.start("1")
        for _ in ("first run", "replay"):
            await until(lambda: flow.process.flows.worker.executions)
            execution = flow.process.flows.worker.executions["1"]
            parts = [weakref.ref(execution), weakref.ref(execution.journal)]
            del execution
            await until(lambda: world.state("1").is_suspended)
            await asyncio.sleep(0.5)
            assert [part() for part in parts] == [None, None]
            await flow.send_message("1", "something else")


@virtually
async def test_a_workflow_that_has_succeeded_is_freed_at_once(world) -> None:
    async with running(world, plain) as flow:
        await flow.start("1")
        execution = weakref.ref(flow.process.flows.worker.executions["1"])
        await flow.send_message("1", "approval")
        await flow.result("1")
        await asyncio.sleep(1)
        assert execution() is None
