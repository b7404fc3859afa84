"""Workflows of programs without asyncio, with a real coordinator."""

import asyncio
import os
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from contextvars import ContextVar
from pathlib import Path

import pytest

from quorumlog import (
    NeedsAttention,
    Refused,
    RolledBack,
    Run,
    SyncRun,
    SyncWorkflow,
    SyncWorkflows,
    Workflows,
)
from quorumlog.workflows.execution.attempts import Attempts
from quorumlog.workflows.runtime.environment import StepThreads
from tests.library.workflows.diary import Diary
from tests.support import ROOT


def double(number: int) -> int:
    if number > 100:
        raise Refused("too much")
    return 2 * number


@pytest.mark.slow
def test_a_workflow_and_another_one_as_its_step(url: str) -> None:
    flows = SyncWorkflows("a", url)

    @flows.workflow
    def inner(run: SyncRun, number: int) -> int:
        return run.step(double, number)

    @flows.workflow(at_once=40)
    def outer(run: SyncRun, number: int) -> int:
        return run.step(inner.run, f"{run.id}-inner", number) + 1

    with flows:
        # More than there are threads for steps.
        results = [outer.submit(f"outer-{number}", number) for number in range(40)]
        assert [each.result(timeout=60) for each in results] == [2 * number + 1 for number in range(40)]
        with pytest.raises(RolledBack, match="too much"):
            outer.run("refused", 101)


def test_a_workflow_that_waits_for_another_one_keeps_no_slot_from_it(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.workflows.blocking.THREADS_MAX", 1)
    flows = SyncWorkflows("n", url)

    @flows.workflow
    def inner(run: SyncRun, number: int) -> int:
        return run.step(double, number)

    @flows.workflow
    def outer(run: SyncRun, number: int) -> list[int]:
        return [run.step(inner.run, f"{run.id}-step", number), inner.run(f"{run.id}-call", number + 1)]

    with flows:
        assert outer.submit("o", 1).result(timeout=5) == [2, 4]


@pytest.mark.slow
def test_steps_that_wait_for_other_workflows_in_a_way_of_their_own(url: str) -> None:
    flows = SyncWorkflows("w", url)

    @flows.workflow
    def inner(run: SyncRun, number: int) -> int:
        return run.step(double, number)

    @flows.workflow
    def outer(run: SyncRun, number: int) -> int:
        return run.step(lambda: inner.submit(f"{run.id}-inner", number).result())

    with flows:
        # More than there are slots for steps.
        results = [outer.submit(f"own-{number}", number) for number in range(40)]
        assert [each.result(timeout=60) for each in results] == [2 * number for number in range(40)]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", ["step", "function"])
def test_who_waits_for_another_workflow_ends_with_its_own(url: str, kind: str) -> None:
    flows = SyncWorkflows(f"v {kind}", url)
    waits, begun, ended = threading.Event(), [], threading.Semaphore(0)

    @flows.workflow
    def inner(run: SyncRun) -> object:
        waits.set()
        return run.event("go")

    @flows.workflow
    def outer(run: SyncRun) -> object:
        def call() -> object:
            begun.append(run.id)
            try:
                return inner.run(f"{run.id}-inner")
            finally:
                ended.release()

        return run.step(call) if kind == "step" else call()

    with flows:
        result = outer.submit(f"cancelled-{kind}")
        assert waits.wait(30)
        outer.cancel(f"cancelled-{kind}", "no need")
        with pytest.raises(RolledBack, match="cancelled: no need"):
            result.result(timeout=30)
        assert all(ended.acquire(timeout=10) for _ in begun)  # no thread is left
        waits.clear()
        result = outer.submit(f"closed-{kind}")
        assert waits.wait(30)
    with pytest.raises(RuntimeError, match="is not running"):
        result.result(timeout=30)
    with flows:
        inner.send(f"closed-{kind}-inner", "go", 3)
        assert outer.run(f"closed-{kind}") == 3


def test_the_end_waits_for_no_step_that_waits_for_the_end(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.workflows.worker.worker.CANCEL_S_MAX", 0.1)
    flows = SyncWorkflows("q", url, grace_s=0.1)
    begins, has_ended = threading.Event(), threading.Event()

    @flows.workflow
    def order(run: SyncRun) -> bool:
        return run.step(lambda: begins.set() or has_ended.wait())

    with flows:
        order.start("order")
        assert begins.wait(30)
    has_ended.set()
    with flows:
        assert order.submit("order").result(timeout=30)


def test_a_step_that_waits_for_a_slot_when_the_process_ends_is_left_to_others(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.workflows.runtime.environment.CONCURRENT_STEPS_MAX", 1)
    close, begins, ends = StepThreads.close, threading.Event(), threading.Event()
    monkeypatch.setattr(StepThreads, "close", lambda threads: (close(threads), ends.set()))
    flows, made = SyncWorkflows("l", url), []

    def make(number: int) -> None:
        begins.set()
        assert ends.wait(30)
        made.append(number)

    @flows.workflow
    def order(run: SyncRun, number: int) -> None:
        run.step(make, number)

    with flows:
        order.start("first", 1)
        assert begins.wait(30)
        order.start("second", 2)
    assert made == [1]
    with flows:
        order.run("second", 2)
    assert made == [1, 2]


def test_a_step_that_only_starts_a_workflow_keeps_its_slot(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may need its connection to a database after that."""
    monkeypatch.setattr("quorumlog.workflows.runtime.environment.CONCURRENT_STEPS_MAX", 1)
    flows = SyncWorkflows("k", url)

    @flows.workflow
    def inner(run: SyncRun) -> None: ...

    def start() -> bool:
        inner.start("started")
        return flows.opened().worker.environment.threads._slots.locked()

    @flows.workflow
    def outer(run: SyncRun) -> bool:
        return run.step(start)

    with flows:
        assert outer.run("starts")


def test_a_transaction_must_not_wait_for_a_workflow(url: str, tmp_path: Path) -> None:
    """That may need what the transaction has locked."""
    flows = SyncWorkflows("t", url)

    @flows.workflow
    def inner(run: SyncRun) -> None: ...

    @flows.workflow
    def outer(run: SyncRun) -> None:
        run.transaction(lambda: sqlite3.connect(tmp_path / "shop.db"), lambda cursor: inner.run("inner"))

    with flows, pytest.raises(NeedsAttention, match="it must not wait for workflow inner"):
        outer.submit("outer").result(timeout=30)


@pytest.mark.slow
def test_other_workflows_compensate_steps(url: str) -> None:
    flows = SyncWorkflows("u", url)
    undone = []

    @flows.workflow
    def put_back(run: SyncRun, number: int) -> None:
        run.step(undone.append, number)

    @flows.workflow
    def order(run: SyncRun, number: int) -> None:
        run.step(lambda *_: None, f"{run.id}-back", number, undo=put_back.run)
        run.step(double, 101)

    with flows:
        # More than there are threads for steps.
        results = [order.submit(f"order-{number}", number) for number in range(40)]
        assert {type(each.exception(timeout=60)) for each in results} == {RolledBack}
    assert sorted(undone) == [*range(40)]


def test_waiting_with_a_limit_an_event_and_the_end(url: str) -> None:
    flows = SyncWorkflows("b", url)

    @flows.workflow
    def wait(run: SyncRun) -> object:
        return run.event("paid")

    with flows:
        wait.start("1")  # `submit` returns before the workflow exists
        future = wait.submit("1")
        with pytest.raises(TimeoutError):
            future.result(timeout=0.05)
        wait.send("1", "paid", {"euros": 3})
        assert wait.run("1") == {"euros": 3}
        wait.start("2")
        wait.cancel("2", "no need")
        with pytest.raises(RolledBack, match="cancelled: no need"):
            wait.run("2")
        wait.start("3")
    wait.send("3", "paid", 4)  # the first use opens it again
    assert wait.run("3") == 4
    flows.close()


def test_branches_in_threads_take_the_same_way_again(url: str) -> None:
    """One of them takes its time between the steps. The other one must wait until it is there, too."""
    steps = 6
    is_halfway = threading.Event()

    def work(name: str, number: int) -> int:
        if (name, number) == ("slow", steps - 1) and not is_halfway.is_set():
            is_halfway.set()
            time.sleep(0.2)  # the process ends meanwhile
        return number

    def branch(name: str, pause_s: float) -> Callable[[SyncRun], int]:
        def count(run: SyncRun) -> int:
            found = 0
            for number in range(steps):
                time.sleep(pause_s)  # which is no step
                found += run.step(work, name, number)
            run.event("go")
            return found

        return count

    def start() -> tuple[SyncWorkflows, SyncWorkflow]:
        flows = SyncWorkflows("c", url)

        @flows.workflow
        def both(run: SyncRun) -> list[int]:
            finished = dict(run.as_finished(branch("quick", 0), branch("slow", 0.04)))
            return [finished[0], finished[1], *run.gather(lambda run: len(str(run.uuid())))]

        return flows, both

    flows, both = start()
    with flows:
        both.start("both")
        assert is_halfway.wait(30)
    flows, both = start()
    with flows:
        both.send("both", "go")
        assert both.run("both") == [15, 15, 36]


def test_who_uses_the_wrong_form_learns_it_at_once(url: str) -> None:
    flows = SyncWorkflows("d", url)
    with pytest.raises(TypeError, match=r"as `def order\(run, ...\)` here. For `async def`, use Workflows"):

        @flows.workflow
        async def order(run: SyncRun) -> None: ...

    with pytest.raises(TypeError, match=r"`async def order\(run, ...\)`; for `def`, use SyncWorkflows"):

        @Workflows("d").workflow
        def order(run: SyncRun) -> None: ...


async def test_it_blocks_no_event_loop(url: str) -> None:
    flows = SyncWorkflows("e", url)

    @flows.workflow
    def order(run: SyncRun) -> None: ...

    with pytest.raises(RuntimeError, match="use Workflows or WorkflowClient, and await its methods"):
        order.run("1")


async def test_who_opens_workflows_a_second_time_does_not_disturb_them(url: str) -> None:
    flows = Workflows("o", url)

    @flows.workflow
    async def order(run: Run) -> int:
        return await run.step(double, 1)

    async def use() -> int:
        async with flows:
            return await order.run("opened-twice")

    # One of both is refused, and the other one closes its connections.
    results = await asyncio.gather(use(), use(), return_exceptions=True)
    assert sorted(map(str, results)) == ["2", "the worker for o is already running"]
    async with flows:
        with pytest.raises(RuntimeError, match="the worker for o is already running"):
            await use()
        assert await order.run("after-that") == 2


FORKING = """
import os, sys
from quorumlog import SyncRun, SyncWorkflows
flows = SyncWorkflows("f", sys.argv[1])

@flows.workflow
def who(run: SyncRun) -> int:
    return run.step(os.getpid)

assert who.run("parent") == os.getpid()
child = os.fork()
assert who.run(f"{os.getpid()}") == os.getpid()
if child:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.slow
def test_processes_that_a_server_forks(url: str) -> None:
    """They end by themselves, too, without `close`."""
    command = [sys.executable, "-c", FORKING, url]
    subprocess.run(command, cwd=ROOT, env=os.environ, check=True, timeout=60)


SIGNALLED = """
import os, signal, sys, threading
from quorumlog import SyncRun, SyncWorkflows
flows, closes = SyncWorkflows("s", sys.argv[1]), threading.Event()

def stop(*_):
    closes.set()
    flows.close()
    sys.exit(3)

def work():
    os.kill(os.getpid(), signal.SIGTERM)
    closes.wait()
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait()

@flows.workflow
def order(run: SyncRun) -> None:
    run.step(work)

signal.signal(signal.SIGTERM, stop)
order.run("signalled")
"""


@pytest.mark.slow
def test_a_second_signal_also_ends_the_process(url: str) -> None:
    command = [sys.executable, "-c", SIGNALLED, url]
    assert subprocess.run(command, cwd=ROOT, env=os.environ, timeout=30).returncode == 3


def test_a_cancel_waits_for_a_step_in_a_thread_and_compensates_its_result(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    flows, others, diary = SyncWorkflows("x", url), SyncWorkflows("x", url), Diary()
    begins, is_stopped, stop = threading.Event(), threading.Event(), Attempts.stop
    monkeypatch.setattr(Attempts, "stop", lambda *args, **kwargs: (stop(*args, **kwargs), is_stopped.set()))

    def book(line: str) -> str:
        begins.set()
        assert is_stopped.wait(30)
        return diary.write(line)

    def trip(run: SyncRun) -> None:
        run.step(book, "seat", undo=diary.strike)
        run.step(diary.write, "never")

    here, there = flows.workflow(trip), others.workflow(trip)
    with flows, others:
        result = here.submit("trip")
        assert begins.wait(30)
        there.cancel("trip")
        assert isinstance(result.exception(timeout=30), RolledBack)
    assert diary.lines == ["seat", "not seat (seat!)"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", ["step", "helper", "function", "branch"])
def test_a_cancel_rolls_a_child_back_first(url: str, kind: str) -> None:
    flows, diary, waits = SyncWorkflows(f"y {kind}", url), Diary(), threading.Event()

    @flows.workflow
    def pack(run: SyncRun) -> None:
        run.step(diary.write, "pack", undo=diary.strike)
        waits.set()
        run.event("never")

    @flows.workflow
    def order(run: SyncRun) -> None:
        gid = f"parcel-{kind}"
        run.step(diary.write, "order", undo=diary.strike)
        {
            "step": lambda: run.step(pack.run, gid),
            "helper": lambda: run.step(lambda: pack.submit(gid).result()),
            "function": lambda: pack.run(gid),
            "branch": lambda: run.gather(lambda run: pack.run(gid)),
        }[kind]()

    with flows:
        result = order.submit(f"parent-{kind}")
        assert waits.wait(30)
        order.cancel(f"parent-{kind}")
        assert isinstance(result.exception(timeout=30), RolledBack)
    assert diary.lines == ["order", "pack", "not pack (pack!)", "not order (order!)"]


def test_a_step_inside_a_step_is_refused(url: str) -> None:
    flows = SyncWorkflows("z", url)

    @flows.workflow
    def order(run: SyncRun) -> None:
        run.step(lambda: run.step(double, 1))

    with flows, pytest.raises(NeedsAttention, match="a step must not execute steps"):
        order.submit("nested").result(timeout=30)


def test_the_first_request_does_not_lend_its_context_to_workflows(url: str) -> None:
    flows, tenant = SyncWorkflows("tenants", url), ContextVar("tenant", default="")

    @flows.workflow
    def order(run: SyncRun) -> str:
        return tenant.get() + run.step(tenant.get)

    tenant.set("first")
    with closing(flows):
        assert order.run("of-a-tenant") == ""


def test_leaving_a_race_does_not_wait_for_a_child(url: str) -> None:
    flows = SyncWorkflows("race", url)

    @flows.workflow
    def pack(run: SyncRun) -> None:
        run.event("never")

    @flows.workflow
    def order(run: SyncRun) -> None:
        for _ in run.as_finished(lambda run: run.step(pack.run, "raced"), lambda run: run.sleep(0.1)):
            raise Refused("too slow")

    with flows, pytest.raises(RolledBack, match="too slow"):
        order.submit("race").result(timeout=30)


def test_an_argument_may_be_called_method(url: str) -> None:
    flows = SyncWorkflows("payments", url)

    @flows.workflow
    def pay(run: SyncRun, method: str) -> str:
        return method if method == "cash" else run.continue_as_new(method="cash")

    with flows:
        pay.start("pay-1", method="card")
        assert pay.result("pay-1") == "cash"
