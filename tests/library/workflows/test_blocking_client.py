"""`SyncWorkflowClient` with a real coordinator, and the types of both clients."""

import asyncio
import gc
import re
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from quorumlog import (
    RolledBack,
    SyncRun,
    SyncWorkflowClient,
    SyncWorkflows,
    WorkflowClient,
    WorkflowNotFound,
)
from tests.library.workflows.diary import Diary
from tests.support import ROOT


@dataclass
class Item:
    name: str
    count: int


def test_a_workflow_from_start_to_end(url: str) -> None:
    flows, is_published = SyncWorkflows("a", url), threading.Event()

    @flows.workflow
    def order(run: SyncRun, item: Item) -> Item:
        run.step(lambda: run.set_progress(item))
        run.step(is_published.set)
        return Item(run.event("name"), item.count + run.receive("more", returns=Item).count)

    with SyncWorkflowClient("a", url) as shop, ThreadPoolExecutor(8) as threads:
        shop.start("order", "a1", Item("apple", 1))
        with pytest.raises(TimeoutError, match="no result of workflow a1"):
            shop.result("a1", timeout_s=0.01)
        with pytest.raises(ValueError, match="positive"):
            shop.result("a1", timeout_s=0)
        with pytest.raises(WorkflowNotFound):
            shop.progress("unknown")
        results = [threads.submit(shop.run, order, "a1", item=Item("apple", 1)) for _ in range(8)]
        with flows:
            assert is_published.wait(60)
            assert shop.progress("a1", returns=Item) == Item("apple", 1)
            shop.send("a1", "name", "pear")
            shop.send_message("a1", "more", Item("pear", 2))
            assert [each.result(60) for each in results] == [Item("pear", 3)] * 8


def test_a_step_awaits_a_child_of_another_service(url: str, diary: Diary) -> None:
    shop, billing, waits = SyncWorkflows("b", url), SyncWorkflows("c", url), threading.Event()

    @billing.workflow
    def invoice(run: SyncRun) -> None:
        run.step(diary.write, "invoice", undo=diary.strike)
        run.step(waits.set)
        run.receive("paid")

    @shop.workflow
    def order(run: SyncRun) -> None:
        run.step(diary.write, "take", undo=diary.strike)
        run.step(client.run, "invoice", "b1-invoice")

    with SyncWorkflowClient("c", url) as client, shop, billing:
        order.start("b1")
        assert waits.wait(60)
        order.cancel("b1")
        with pytest.raises(RolledBack):
            order.result("b1")
    assert diary.lines == ["take", "invoice", "not invoice (invoice!)", "not take (take!)"]


async def test_it_does_not_block_an_event_loop(url: str) -> None:
    with pytest.raises(RuntimeError, match="this would block the event loop"):
        SyncWorkflowClient("d", url).start("order", "d1")


def test_a_client_that_is_no_longer_used_is_freed(url: str) -> None:
    with SyncWorkflowClient("e", url) as shop:
        shop.start("order", "e1")
    reference = weakref.ref(shop)
    del shop
    gc.collect()
    assert reference() is None


def test_an_asynchronous_client_serves_several_event_loops(url: str) -> None:
    """As in Flask's async views: each has a loop of its own, in some thread."""
    shop, all_wait = WorkflowClient("f", url), threading.Barrier(3, timeout=60)

    async def use(gid: str) -> None:
        async with asyncio.timeout(60), shop:
            await shop.start("order", gid)
            result = asyncio.create_task(shop.result(gid))
            await shop.progress(gid)
            await asyncio.to_thread(all_wait.wait)
            await shop.cancel(gid)
            with pytest.raises(RolledBack):
                await result

    with ThreadPoolExecutor(3) as threads:
        assert [*threads.map(lambda gid: asyncio.run(use(gid)), ["f1", "f2", "f3"])] == [None] * 3


FORKING = """
import os, sys
from quorumlog import SyncWorkflowClient
shop = SyncWorkflowClient("g", sys.argv[1])
shop.start("order", "g-parent")
child = os.fork()
for number in range(20):
    shop.start("order", f"g{os.getpid()}-{number}")
    assert shop.progress(f"g{os.getpid()}-{number}") is None
if child:
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    shop.cancel("g-parent")
    sys.exit(status)
"""


@pytest.mark.slow
def test_processes_that_a_server_forks(url: str) -> None:
    subprocess.run([sys.executable, "-c", FORKING, url], cwd=ROOT, check=True, timeout=60)


TYPED = """
from typing import assert_type
from quorumlog import *

flows, sync_flows = Workflows("shop"), SyncWorkflows("shop")
shop, sync_shop = WorkflowClient("shop"), SyncWorkflowClient("shop")

async def plain(run: Run, count: int) -> str: return ""
def blocking(run: SyncRun, count: int) -> str: return ""
decorated, sync_decorated = flows.workflow(plain), sync_flows.workflow(blocking)

async def steps(run: Run, sync_run: SyncRun) -> None:
    assert_type(await run.step(len, "a", timeout_s=1, retry=Retry(attempts=2), name="a"), int)
    assert_type(await run.receive("a", returns=int), int)
    assert_type(sync_run.receive("a", returns=int), int)
    await run.step(len, "a", retry=3)  # wrong
    sync_run.step(len, "a", timeout_s="1")  # wrong
    number: int = await run.patched("a") + ""  # wrong

async def in_a_worker(run: Run, sync_run: SyncRun) -> None:
    assert_type(await decorated.run("1", 3, fingerprint="a"), str)
    assert_type(await run.step(decorated.run, "1", 3), str)
    assert_type(sync_run.step(sync_decorated.run, "1", 3), str)
    await decorated.run("1", "three")  # wrong

async def by_name() -> None:
    anything: bytes = await shop.run("plain", "1", "any", thing=1)
    assert_type(await shop.result("1", returns=int), int)
    assert_type(sync_shop.result("1", returns=int, timeout_s=1), int)
    await shop.start("plain")  # wrong
"""
CALLS = """
async def with_{name}_{number}() -> None:
    assert_type({call}run({name}, "1", 3), str)
    assert_type({call}run({name}, "1", 3, fingerprint="a"), str)
    {call}start({name}, "1", count=3)
    {call}start({name}, "1", "three")  # wrong
    {call}start({name}, "1")  # wrong
    {call}run({name}, "1", 3, size=1)  # wrong
    result: int = {call}run({name}, "1", 3)  # wrong
"""


@pytest.mark.slow
def test_mypy_finds_wrong_arguments_and_results(tmp_path: Path) -> None:
    source = TYPED + "".join(
        CALLS.format(name=name, call=call, number=number)
        for name in ("plain", "blocking", "decorated", "sync_decorated")
        for number, call in enumerate(("await shop.", "sync_shop."))
    )
    (program := tmp_path / "web.py").write_text(source)
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", "--cache-dir", tmp_path, program]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    wrong = {number for number, line in enumerate(source.splitlines(), 1) if line.endswith("# wrong")}
    assert {*map(int, re.findall(r"web\.py:(\d+): error", output))} == wrong, output
