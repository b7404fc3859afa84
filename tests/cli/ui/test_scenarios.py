"""The guided scenarios in a real browser, with a user who reads slowly, clicks in between, or gives up."""

import asyncio
import json
import re

import pytest

from kvstore.client import Client
from quorumlog_cli.cluster import record
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.record import Settings
from quorumlog_cli.ui import saga
from quorumlog_cli.ui.sampler import Sampler
from quorumlog_cli.ui.scenario import Scenario
from tests.cli.ui.running import IS_BUSY, START_S_MAX, open_view, running_view, step
from tests.support.browser import Browser
from tests.support.cluster.script import Script

pytestmark = pytest.mark.slow

READING_S = 35
"""After two such pauses, the saga's next retry is further away than the scenario would wait."""
FOCUS = "document.activeElement.dataset.scenario ?? document.activeElement.id"
IS_CLOSED = "document.getElementById('guide').hidden"


def named(pattern: str, text: str) -> str:
    found = re.search(pattern.replace("NODE", r"(n\d)"), text)
    assert found, text
    return found[1]


async def by_hand(browser: Browser, button: str, node: str) -> None:
    await browser.choose("#fault-node", node)
    await browser.click(f"#{button}")
    await browser.wait_for_text(f"cluster.sh {button}", "#fault-result")


async def move_leader(script: Script, leader: str) -> str:
    """Return the new leader."""
    new = "n1" if leader != "n1" else "n2"
    async with Client(script.table()[leader]["CLIENT"]) as client:
        [member] = [each for each in (await client.member_list()).members if each.name == new]
        await client.move_leader(client.endpoints[0], member.member_id)
    return new


async def test_the_saga_waits_for_a_slow_reader(browser: Browser, script: Script) -> None:
    async with running_view(script) as view:
        await open_view(browser, view)
        await step(browser, "[data-scenario=saga]")
        await asyncio.sleep(READING_S)  # the pause is the subject
        dead = named("NODE, which executed the saga, is dead", await step(browser))
        await asyncio.sleep(READING_S)  # the pause is the subject
        text = await step(browser)
        assert "has succeeded: 7 apples and 4 euros" in text
        assert named("NODE found the saga", text) != dead
        assert f"{dead} is back" in await step(browser)
    assert not browser.console


async def test_the_text_follows_the_leader_and_the_picture_the_text(browser: Browser, script: Script) -> None:
    async with running_view(script) as view:
        await open_view(browser, view)
        old = await move_leader(script, named("NODE is the", await step(browser, "[data-scenario=leader]")))
        assert await browser.run(FOCUS) == "guide-next"
        text = await step(browser)
        assert f"Meanwhile, {old} had become the leader. {old} is dead." in text
        assert script.table()[old]["STATE"] == "stopped"
        status = json.loads(script.run("ctl", "status", "--output=json").stdout)
        assert ("port refused connections" in text) == ("process ended" in str(status))
        assert await browser.run(FOCUS) == "guide-next"

        await browser.run(
            "[...document.querySelectorAll('#events button')]"
            f".find((event) => event.innerText.includes('{old} has stopped')).click()"
        )
        await browser.wait_for_text("has stopped", "#past-text")
        assert "equal again" in await step(browser)
        await browser.wait_for_text("3 of 3 voters", "#sides")
        await browser.wait("document.getElementById('past').hidden")
        assert await browser.run(FOCUS) == "guide-close"
        await browser.press("Enter")
        assert await browser.run(FOCUS) == "leader"
    assert not browser.console


async def test_the_user_does_by_hand_what_the_text_announces(browser: Browser, script: Script) -> None:
    async with running_view(script) as view:
        await open_view(browser, view)
        old = named("NODE is the leader", await step(browser, "[data-scenario=leader]"))
        await by_hand(browser, "kill", old)
        assert (await step(browser)).startswith(f"{old} is dead")
        await by_hand(browser, "restart", old)
        assert "equal again" in await step(browser)

        old = named("NODE is the leader", await step(browser, "[data-scenario=minority]"))
        await by_hand(browser, "isolate", old)
        await browser.wait(f"document.querySelector('.node.leads:not([data-node={old}])')")
        old = named("The leader NODE was cut off", await step(browser))
        await browser.wait_for_text("put lonely", "#logs")
        assert "the stale “hello”" in await step(browser)
        await by_hand(browser, "heal", old)
        assert "have replaced" in await step(browser)

        away = named("kill NODE", await step(browser, "[data-scenario=snapshot]"))
        for button in ("kill", "compact-logs", "restart"):
            await by_hand(browser, button, away)
            text = await step(browser)
        assert "reads “three”" in text

        replica = named("kill NODE", await step(browser, "[data-scenario=replica]"))
        for button in ("kill", "restart"):
            await by_hand(browser, button, replica)
            text = await step(browser)
        assert "holds again" in text

        executor = named("NODE keeps retrying", await step(browser, "[data-scenario=saga]"))
        await by_hand(browser, "kill", executor)
        assert (await step(browser)).startswith(executor)
        assert "has succeeded" in await step(browser)
    assert not browser.console


async def test_a_scenario_that_waits_can_be_closed(browser: Browser, script: Script) -> None:
    async with running_view(script) as view:
        await open_view(browser, view)
        old = named("NODE is the leader", await step(browser, "[data-scenario=leader]"))
        for node in (old, "n1" if old != "n1" else "n2"):
            await by_hand(browser, "kill", node)
        await browser.click("#guide-next")  # which waits for an election that nobody can win
        assert await browser.run(IS_BUSY)
        await browser.click("#guide-close")
        assert await browser.run(IS_CLOSED)
        await browser.wait_for_text("3 of 3 voters", "#sides")

        await step(browser, "[data-scenario=leader]")
        assert view.process
        view.process.terminate()
        await browser.click("#language")
        await browser.wait_for_text("场景已中止", "#guide-text")
        await browser.click("[data-scenario=saga]")
        await browser.click("#guide-close")
        assert await browser.run(IS_CLOSED)
        await browser.wait_for_text("没有响应", "#alerts")
        await view.process.wait()


async def test_the_cleanup_does_not_wait_for_the_saga(script: Script, monkeypatch) -> None:
    script.ok("start", "1")
    scenario, is_waiting = Scenario(Sampler(record.load(Settings(script.directory)))), asyncio.Event()
    monkeypatch.setattr(saga, "has_ended", lambda _: is_waiting.set())  # which is never true

    async def order() -> None:
        async with scenario.step("a"):
            await scenario.saga.begin()
            await scenario.saga.finish()

    await scenario.begin("a")
    ordering = asyncio.create_task(order())
    await asyncio.wait_for(is_waiting.wait(), START_S_MAX)
    await scenario.end("a")
    with pytest.raises(ClusterError, match="scenario has ended"):
        await ordering
