"""Plain functions in threads, without any coordinator."""

import asyncio
import sys
import threading
from functools import partial

import pytest

from quorumlog import Run, Workflows
from quorumlog.workflows.runtime import environment
from quorumlog.workflows.runtime.environment import RealEnvironment
from quorumlog.workflows.runtime.workflow_threads import Channel, in_thread
from quorumlog.workflows.signals import Gone
from quorumlog.workflows.worker import worker
from tests.library.workflows.world import Process, World


async def test_a_function_that_computes_learns_at_its_next_steps_that_it_was_cancelled() -> None:
    computes, was_cancelled, has_ended = asyncio.Event(), threading.Event(), asyncio.Event()
    loop, raised = asyncio.get_running_loop(), []

    def function(waiting: Channel) -> None:
        loop.call_soon_threadsafe(computes.set)
        was_cancelled.wait()
        for _ in range(2):
            try:
                waiting.wait(asyncio.sleep(0))
            except BaseException as error:
                raised.append(type(error))
        loop.call_soon_threadsafe(has_ended.set)

    task = asyncio.create_task(in_thread(function, RealEnvironment(None).listen))
    await computes.wait()
    task.cancel()
    await asyncio.wait([task])
    was_cancelled.set()
    async with asyncio.timeout(5):
        await has_ended.wait()
    assert raised == [asyncio.CancelledError] * 2


async def test_steps_may_wait_for_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also in ways of which nobody can know, such as a call to a service that runs a workflow here."""
    monkeypatch.setattr(environment, "SLOT_TIMEOUT_S", 0.01)
    number = 2 * environment.CONCURRENT_STEPS_MAX
    all_are_there, threads = threading.Barrier(number, timeout=30), environment.StepThreads()
    await asyncio.gather(*(threads.call(all_are_there.wait) for _ in range(number)))


@pytest.mark.slow
async def test_few_steps_run_at_once_and_threads_are_used_again() -> None:
    """Databases such as Django's keep a connection in each."""
    running, most, lock, used = 0, 0, threading.Lock(), set()

    def step() -> None:
        nonlocal running, most
        with lock:
            running += 1
            most = max(most, running)
            used.add(threading.get_ident())
        with lock:
            running -= 1

    threads = environment.StepThreads()
    await asyncio.gather(*(threads.call(step) for _ in range(1000)))
    assert most <= environment.CONCURRENT_STEPS_MAX
    assert len(used) <= 2 * environment.CONCURRENT_STEPS_MAX


async def test_who_waits_for_a_slot_when_the_process_ends_does_not_begin(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(environment, "CONCURRENT_STEPS_MAX", 1)
    threads, goes_on, called = environment.StepThreads(), threading.Event(), []
    first = asyncio.create_task(threads.call(goes_on.wait))
    line = [asyncio.create_task(threads.call(partial(called.append, number))) for number in range(3)]
    await asyncio.sleep(0)
    threads.close()
    assert [type(error) for error in await asyncio.gather(*line, return_exceptions=True)] == [Gone] * 3
    goes_on.set()
    assert await first
    assert called == []


@pytest.mark.parametrize("is_oldest_first", [False, True])
async def test_a_second_ctrl_c_waits_for_no_thread(
    monkeypatch: pytest.MonkeyPatch, is_oldest_first: bool
) -> None:
    monkeypatch.setattr(worker, "CANCEL_S_MAX", 0.01)
    flows, begins, goes_on = Workflows("shop"), threading.Event(), threading.Event()

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(lambda: begins.set() or goes_on.wait())

    world, real = World(), RealEnvironment(None)
    monkeypatch.setattr(real, "close", Process(world, flows).close)
    await world.start()
    await flows.open(Process(world, flows), real)
    await order.start("1")
    await asyncio.to_thread(begins.wait)
    closing = asyncio.create_task(flows.close())
    await asyncio.sleep(0)
    left = asyncio.all_tasks() - {asyncio.current_task()}
    assert closing in left
    [execution] = flows.worker.executions.values()
    ordered = [flows.worker._executing["1"], execution.running["01"].task, closing]
    # `asyncio.run` cancels them in any order.
    for task in [*ordered[:: 1 if is_oldest_first else -1], *left - {*ordered}]:
        task.cancel()
    try:
        async with asyncio.timeout(5):
            await asyncio.gather(*left, return_exceptions=True)
    finally:
        goes_on.set()


@pytest.mark.parametrize("function", [lambda: sys.exit(3), lambda: next(iter([]))])
async def test_what_would_end_an_event_loop_or_a_coroutine_is_an_error_of_the_step(function) -> None:
    with pytest.raises(RuntimeError, match=r"a step raised (SystemExit|StopIteration)"):
        await environment.StepThreads().call(function)
