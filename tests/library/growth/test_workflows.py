"""The first run, the replay and the rollback of workflows, with the coordinator's share of the work."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest

from quorumlog import Retry, RolledBack, StepFailed, Workflows
from tests.library.growth.counting import FACTOR, Calls, check_linear
from tests.library.workflows.world import Process, World, virtually

pytestmark = pytest.mark.slow

SIZE = 66
"""Above 64 values, an argument is described in another way."""


@dataclass
class Item:
    sku: str
    sizes: dict[str, int]


async def work(*_) -> None: ...


async def slow(*_) -> None:
    await asyncio.sleep(1)


async def child(run, number: int) -> None: ...


def step(run, number):
    return run.step(work, number, undo=work)


async def patched_step(run, number):
    await run.patched("before")
    await run.step(work, number, undo=work)
    await run.patched("after")


async def nested(run, number):
    await run.gather(lambda run: patched_step(run, number))


async def timed_out(run, number):
    with suppress(TimeoutError):
        await run.event(f"event {number}", timeout_s=1)


async def retried(run, number):
    def fail():
        raise ConnectionError

    with suppress(StepFailed):
        await run.step(fail, retry=Retry(attempts=2))


async def race(run, number):
    async for _ in run.as_finished(lambda run: run.sleep(3_600), lambda run: step(run, number)):
        break


def operations(size, child):
    order = [Item(f"sku-{number}", {"S": number} if number % 2 else {}) for number in range(size)]
    return {
        "step": step,
        "retry": retried,
        "plain step": lambda run, number: run.step(work, number),
        "slow step": lambda run, number: run.step(slow, [number]),
        "large argument": lambda run, number: run.step(work, order, order[number], undo=work),
        "large closure": lambda run, number: run.step(lambda: work(order, number)),
        "post": lambda run, number: run.post("http://pay/take", number, undo="http://pay/give"),
        "patch": patched_step,
        "nested patch": nested,
        "sleep": lambda run, number: run.sleep(0.001),
        "message": lambda run, number: run.receive("item"),
        "timeout": timed_out,
        "race": race,
        "child": lambda run, number: child.run(f"child-{number}", number),
        "child in a step": lambda run, number: run.step(child.run, f"child-{number}", number),
        "start": lambda run, number: child.start(f"child-{number}", number),
    }


async def in_a_loop(run, operation, size):
    for number in range(size):
        await operation(run, number)


async def in_branches(run, operation, size):
    await run.gather(*(lambda run, number=number: operation(run, number) for number in range(size)))


async def in_a_race(run, operation, size):
    async for _ in run.as_finished(*(lambda run, n=number: operation(run, n) for number in range(size))):
        pass


async def in_tasks(run, operation, size):
    await asyncio.gather(*(operation(run, number) for number in range(size)))


def measure(shape, name, size):
    world, phases = World(), [Calls(), Calls(), Calls()]

    def worker():
        flows, is_done = Workflows("shop", patience_s=60, suspend_after_s=1e9), asyncio.Event()
        other = flows.workflow(child)

        @flows.workflow
        async def parent(run):
            await shape(run, operations(size, other)[name], size)
            is_done.set()
            await run.event("never")

        return Process(world, flows), parent, is_done

    @virtually
    async def run():
        process, parent, is_done = worker()
        async with process:
            with phases[0].counting():
                await parent.start("1")
                for _ in range(size if name == "message" else 0):
                    await parent.send_message("1", "item")
                await is_done.wait()
        process, parent, is_done = worker()
        with phases[1].counting():
            await process.__aenter__()
            await is_done.wait()
        with phases[2].counting():
            await parent.cancel("1")
            with suppress(RolledBack):
                await parent.result("1")
        await process.__aexit__()

    run()
    return phases


CASES = [
    (shape, name)
    for shape in (in_a_loop, in_branches, in_tasks, in_a_race)
    for name in operations(0, None)
    if shape is not in_a_loop or name not in ("slow step", "timeout")  # these would take too long
    if shape is not in_a_race or name in ("step", "child")
]


@pytest.mark.parametrize(("shape", "name"), CASES)
def test_a_workflow_grows_linearly(shape, name):
    small, large = measure(shape, name, SIZE), measure(shape, name, FACTOR * SIZE)
    check_linear(small[0], large[0])
    check_linear(small[1], large[1])
    if large[2].total() > 2 * small[2].total():  # there was something to undo
        check_linear(small[2], large[2])
