"""Workflows on the web page, in a real browser: holds after a restore, differences, and the timeline."""

import asyncio
from uuid import UUID, uuid4

import pytest

from quorumlog import NeedsAttention, Refused, Retry, Run
from tests.library.workflows import world as workflows
from tests.support.browser import Browser, browser
from tests.support.coordinator.page import confirm, offered, served

__all__ = ["browser"]

pytestmark = pytest.mark.slow


async def test_workflows_that_a_restore_has_held_are_decided_one_by_one(browser: Browser) -> None:
    world, is_approved = workflows.World(), True

    async def book() -> None:
        pass

    async def check() -> None:
        if not is_approved:
            raise Refused("not approved")

    async def order(run: Run) -> None:
        await run.step(book, undo=book)
        await run.event("go")
        await run.step(check)

    async with workflows.running(world, order) as flow:
        for gid in "12":
            await flow.start(gid)
            await workflows.until(lambda gid=gid: world.journal(gid, "wait"))
    await world.restore(world.backup())
    is_approved = False
    async with workflows.running(world, order) as flow, served(world.coordinator) as server:
        for gid in "12":
            await world.send(gid, "go")
            with pytest.raises(NeedsAttention):
                await flow.run(gid)
        await browser.open(f"http://127.0.0.1:{server.port}/")
        await browser.wait_for_text("2 workflows wait for a decision", "#attention")
        assert await browser.run("document.querySelector('#attention button')") is None
        await browser.click("#attention a")
        await browser.wait_for_text("Matching", "#found-title")
        assert await browser.run("document.getElementById('act-on-all').hidden")
        await browser.click("#tick-all")
        await browser.click("#act-on-ticked")
        await browser.wait_for_text("decided one by one", "#notice")

        await browser.click("#found a[href='#tx=1']")
        await browser.click("#release")
        assert "accept" not in await offered(browser)
        await browser.wait_for_text("It is rolled back, unless it catches the error", "#question")
        await confirm(browser, "never shipped")
        await browser.wait_for_text("↩ rolled back", "#summary")
        assert "held after a restore" in await world.attention("2")
    await world.cluster.__aexit__()


async def test_a_workflow_s_timeline_and_a_difference_that_is_accepted(browser: Browser) -> None:
    world, reference, errors = workflows.World(), uuid4(), [OSError("down")] * 2

    async def mail(reference: UUID) -> None:
        if errors:
            raise errors.pop()

    async def order(run: Run) -> None:
        await run.step(mail, reference, undo=mail, retry=Retry(first_s=0.05))
        await run.event("paid")
        await run.step(mail, reference)

    async with workflows.running(world, order) as flow, served(world.coordinator) as server:
        await flow.start("1")
        await workflows.until(lambda: world.journal("1", "wait"))
        await browser.open(f"http://127.0.0.1:{server.port}/#tx=1")
        await browser.wait_for_text("paid", "#lanes")
        kinds = "[...lane.querySelectorAll('.bar')].map((bar) => bar.classList[1])"
        lanes = await browser.run(f"[...document.querySelectorAll('#lanes .lane')].map((lane) => {kinds})")
        assert lanes == [["failing", "waiting", "failing", "waiting", "done"], ["waiting"]]
        assert await offered(browser) == ["retry", "send", "rerun", "rollback", "stop"]
        await browser.click("#retry")
        await confirm(browser)
        await browser.wait_for_text("left alone: none of its calls is in backoff", "#notice")
    reference = uuid4()
    async with workflows.running(world, order), served(world.coordinator) as server:
        await world.send("1", "paid")
        await browser.open(f"http://127.0.0.1:{server.port}/#tx=1")
        await browser.click("#accept")
        await browser.wait_for_text("It continues with the replayed data", "#question")
        await confirm(browser, "harmless")
        await browser.wait_for_text("succeeded", "#summary")
    await world.cluster.__aexit__()


async def test_a_step_that_succeeds_after_it_was_done_by_hand_is_named_a_duplicate(browser: Browser) -> None:
    world, is_up, is_called, may_end = workflows.World(), False, asyncio.Event(), asyncio.Event()

    async def pay() -> None:
        if not is_up:
            raise OSError("down")
        is_called.set()
        await may_end.wait()

    async def order(run: Run) -> None:
        await run.step(pay)

    async with workflows.running(world, order) as flow, served(world.coordinator) as server:
        await flow.start("1")
        await browser.open(f"http://127.0.0.1:{server.port}/#tx=1")
        await browser.click("#complete")
        is_up = True
        await is_called.wait()
        await confirm(browser)
        await browser.wait_for_text("01/action may be a duplicate", "#notice.warn")
        may_end.set()
        await browser.wait_for_text("is now a duplicate", "#summary")
