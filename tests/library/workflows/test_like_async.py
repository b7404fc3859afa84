"""Blocking workflow functions behave like async ones, although their threads run beside the event loop."""

import asyncio
import threading
from contextvars import ContextVar
from types import SimpleNamespace

import pytest

from quorumlog import Refused, Run, SyncRun, SyncWorkflow
from quorumlog.workflows.blocking import _as_coroutine
from tests.library.workflows.world import Process, World, outcome, run_for, running, until, virtually

LIMIT_S = 5
TENANT = ContextVar("tenant", default="nobody")


class SlowThreads:
    """Lets the thread of a workflow function compute for a while, in virtual time."""

    def __init__(self) -> None:
        self._seconds = 0.0

    def compute(self, seconds: float) -> None:
        self._seconds += seconds

    async def listen(self, thread):
        said = thread.result()  # only this thread runs meanwhile
        seconds, self._seconds = self._seconds, 0.0
        if seconds:
            await asyncio.sleep(seconds)
        return said


@pytest.fixture
def compute(monkeypatch):
    threads = SlowThreads()
    monkeypatch.setattr(Process, "listen", threads.listen)
    return threads.compute


async def after_an_outage(world: World, function, *events: str) -> object:
    """Send events in time while no worker runs, and return the outcome in one that starts too late."""
    await run_for(1, world, function)
    for event in events:
        await world.send("1", event)
    await asyncio.sleep(2 * LIMIT_S)
    return await outcome(world, function)


def expire(run: SyncRun) -> None:
    run.sleep(LIMIT_S)
    raise Refused("expired")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("deadline", [lambda run: run.sleep(LIMIT_S), expire], ids=["returns", "raises"])
@pytest.mark.parametrize("shape", ["plain", "progress", "gather", "gather without a wait"])
@virtually
async def test_a_branch_wins_by_the_journal_however_long_it_computes(
    world: World, compute, shape: str, deadline
) -> None:
    def check(run: SyncRun) -> None:
        run.event("approved")
        compute(1)

    def approval(run: SyncRun) -> None:
        if shape.startswith("gather"):
            run.gather(check, check if shape == "gather" else lambda _: None)
        else:
            check(run)
        if shape == "progress":
            run.set_progress("checked")
        compute(1)

    def claim(run: SyncRun) -> int:
        return next(run.as_finished(deadline, approval))[0]

    assert await after_an_outage(world, claim, "approved") == 1


@virtually
async def test_all_results_come_in_the_order_of_the_journal(world: World, compute) -> None:
    def vote(name: str, seconds: float):
        return lambda run: (run.event(name), compute(seconds))

    def poll(run: SyncRun) -> list[int]:
        return [index for index, _ in run.as_finished(vote("a", 1), vote("b", 2), vote("c", 3))]

    assert await after_an_outage(world, poll, "c", "a", "b") == [2, 0, 1]


@virtually
async def test_a_race_raises_the_error_that_is_first_in_the_journal(world: World, compute) -> None:
    def reject(run: SyncRun) -> None:
        run.event("rejected")
        compute(1)
        raise Refused("rejected")

    def claim(run: SyncRun) -> None:
        next(run.as_finished(expire, reject))

    assert await after_an_outage(world, claim, "rejected") == "rolled back: rejected"


@virtually
async def test_an_async_branch_that_gathers_wins_by_the_journal(world: World) -> None:
    async def approval(run: Run) -> None:
        await run.gather(lambda run: run.event("a"), lambda run: run.event("b"))

    async def claim(run: Run) -> int:
        return (await anext(run.as_finished(lambda run: run.sleep(LIMIT_S), approval)))[0]

    assert await after_an_outage(world, claim, "a", "b") == 1


@virtually
async def test_a_branch_that_computes_and_then_waits_again_loses(world: World, compute) -> None:
    def approval(run: SyncRun) -> None:
        run.event("approved")
        compute(1)
        run.event("confirmed")

    def claim(run: SyncRun) -> int:
        return next(run.as_finished(approval, lambda run: run.sleep(LIMIT_S)))[0]

    assert await after_an_outage(world, claim, "approved") == 1


@virtually
async def test_a_branch_without_steps_loses_if_it_takes_longer(world: World, compute) -> None:
    def claim(run: SyncRun) -> int:
        return next(run.as_finished(lambda _: compute(2 * LIMIT_S), lambda run: run.sleep(LIMIT_S)))[0]

    assert await outcome(world, claim) == 1


@virtually
async def test_a_thread_that_its_worker_has_abandoned_leaves_a_race_silently(
    world: World, compute, monkeypatch
) -> None:
    ignored, has_left = [], threading.Event()

    def claim(run: SyncRun) -> None:
        for _ in run.as_finished(lambda run: run.now(), lambda run: run.event("never")):
            compute(100)
            break
        has_left.set()

    monkeypatch.setattr("sys.unraisablehook", ignored.append)
    await run_for(1, world, claim)
    assert has_left.wait(30)
    assert not ignored


@pytest.mark.usefixtures("early_suspension")
@virtually
async def test_a_race_that_only_waits_is_suspended(world: World) -> None:
    def claim(run: SyncRun) -> int:
        return next(run.as_finished(lambda run: run.event("approved"), lambda run: run.event("rejected")))[0]

    async with running(world, claim) as flow:
        await flow.start("1")
        await until(lambda: world.state("1").is_suspended)
        await world.send("1", "rejected")
        assert await flow.result("1") == 1


@pytest.mark.usefixtures("early_suspension")
@virtually
async def test_a_function_that_waits_for_a_child_is_suspended(world: World, monkeypatch) -> None:
    async def listen(_, thread):
        return thread.result(timeout=30)  # it would block for good if it did not wait through its task

    def pack(run: SyncRun) -> str:
        return run.event("packed")

    def order(run: SyncRun) -> str:
        return child.run("child")

    monkeypatch.setattr(Process, "listen", listen)
    async with running(world, order) as flow:
        flows = flow.process.flows
        worker = SimpleNamespace(opened=lambda: flows, applications=SimpleNamespace(note=lambda gid: None))
        child = SyncWorkflow(worker, flows.workflow(_as_coroutine(pack)))
        await flow.start("1")
        await until(lambda: world.state("1").is_suspended)
        await world.send("child", "packed", "parcel")
        assert await flow.result("1") == "parcel"


@virtually
async def test_steps_branches_and_undos_have_the_context_of_the_function(world: World) -> None:
    seen = []

    def note() -> None:
        seen.append(TENANT.get())

    def branch(run: SyncRun) -> None:
        run.step(note)
        TENANT.set("branch")
        run.step(note)

    def bill(run: SyncRun) -> None:
        outer = TENANT.set("acme")
        run.step(note, undo=note)
        inner = TENANT.set("inner")
        run.gather(branch)
        run.step(note)
        TENANT.reset(inner)
        run.step(note)
        TENANT.reset(outer)
        run.step(note)
        raise Refused("no")

    await outcome(world, bill)
    assert seen == ["acme", "inner", "branch", "inner", "acme", "nobody", "acme"]
