"""Which waits of the code under test take real time, and how a test ends that would wait forever."""

import asyncio
import socket
import threading
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

from quorumlog import Run, Workflows, testing
from quorumlog.testing import io_loop


def workflow_of(*steps: Callable[[], Any]):
    """Return a workflow that runs these steps concurrently."""

    async def concurrently(run: Run) -> list[Any]:
        return [*await run.gather(*(lambda run, step=step: run.step(step) for step in steps))]

    return Workflows("shop").workflow(concurrently)


def passes(outcome: testing.Outcome) -> None:
    pass


async def ask_a_thread() -> str:
    """Wait as aiosqlite does, with a timeout. The answer comes only after the loop has become idle."""
    loop = asyncio.get_running_loop()
    answer = loop.create_future()
    thread = threading.Timer(0.002, loop.call_soon_threadsafe, [answer.set_result, "answer"])
    thread.start()
    try:
        return await asyncio.wait_for(asyncio.shield(answer), 600)
    finally:
        thread.join()


async def ask_a_socket() -> str:
    """Wait as psycopg does, with a timeout."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    here, there = socket.socketpair()
    thread = threading.Timer(0.002, there.send, [b"!"])
    with here, there:
        loop.add_reader(here, readable.set)
        thread.start()
        try:
            await asyncio.wait_for(readable.wait(), 600)
        finally:
            loop.remove_reader(here)
            thread.join()
    return "answer"


async def sleep_for_an_hour() -> str:
    return await asyncio.sleep(3600, "slept")


@pytest.mark.slow
@pytest.mark.parametrize("ask", [ask_a_thread, ask_a_socket])
def test_a_timeout_does_not_expire_while_another_step_sleeps(ask) -> None:
    timeouts = []

    async def counted() -> str:
        try:
            return await ask()
        except TimeoutError as error:
            timeouts.append(error)
            raise

    def check(outcome: testing.Outcome) -> None:
        assert not timeouts
        assert outcome.rolled_back or outcome.result == ["slept", "answer"]

    testing.everywhere(workflow_of(sleep_for_an_hour, counted), check=check)


def test_a_timeout_expires_at_once_without_io() -> None:
    async def gives_up() -> str:
        try:
            await asyncio.wait_for(asyncio.Event().wait(), 3600)
        except TimeoutError:
            return "gave up"
        raise AssertionError

    testing.everywhere(
        workflow_of(gives_up), check=lambda outcome: outcome.rolled_back or outcome.result == ["gave up"]
    )


def test_a_sleep_takes_no_time_beside_the_idle_tasks_of_a_pool() -> None:
    async def opens_a_pool() -> None:
        loop, (here, there) = asyncio.get_running_loop(), socket.socketpair()
        with here, there:
            loop.add_reader(here, print)
            idle = asyncio.create_task(asyncio.Queue().get())
            try:
                await asyncio.sleep(3600)
            finally:
                idle.cancel()
                loop.remove_reader(here)

    testing.everywhere(workflow_of(opens_a_pool), check=passes)


def test_a_step_that_waits_for_nothing_is_named() -> None:
    with pytest.raises(RuntimeError, match=r"all tasks are waiting.*the step wait has not returned"):
        testing.everywhere(workflow_of(asyncio.Event().wait), check=passes)


async def read_forever() -> None:
    here, there = socket.socketpair()
    with closing(here), closing(there):
        here.setblocking(False)
        await asyncio.get_running_loop().sock_recv(here, 1)


def test_a_wait_for_a_socket_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(io_loop, "IO_WAIT_S_MAX", 0.01)
    with pytest.raises(
        RuntimeError, match=r"the step read_forever has waited for 0\.01 seconds of real time"
    ):
        testing.everywhere(workflow_of(read_forever), check=passes)
    with pytest.raises(RuntimeError, match="`fresh` has waited"):
        testing.everywhere(workflow_of(), fresh=read_forever, check=passes)
    with pytest.raises(RuntimeError, match="`check` has waited"):
        testing.everywhere(workflow_of(), check=lambda outcome: read_forever())


@pytest.mark.slow
def test_the_first_run_that_waits_forever_is_the_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(io_loop, "IO_WAIT_S_MAX", 0.01)
    calls, hangs = [], []

    async def hangs_when_retried() -> None:
        calls.append(1)
        if len(calls) > 1:
            hangs.append(1)
            await read_forever()

    with pytest.raises(AssertionError, match=r"(?s)has waited for.*the worker crashes here"):
        testing.everywhere(workflow_of(hangs_when_retried), fresh=calls.clear, check=passes)
    assert len(hangs) == 1


@pytest.mark.slow
def test_a_task_that_a_step_leaves_asleep_has_no_effect_on_later_runs() -> None:
    runs, tasks, late = [], [], []

    async def later(run: int) -> None:
        await asyncio.sleep(3600)
        late.append(run != len(runs))

    async def forgets() -> None:
        tasks.append(asyncio.create_task(later(len(runs))))

    testing.everywhere(workflow_of(forgets), fresh=lambda: runs.append(1), check=passes)
    assert not any(late)
