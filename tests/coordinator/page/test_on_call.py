"""The page in a real browser, with real nodes and a real worker."""

from pathlib import Path

import pytest

from tests.coordinator.page.running_shop import running_shop
from tests.support.browser import Browser
from tests.support.cluster import cuts, links
from tests.support.coordinator.page import confirm

pytestmark = pytest.mark.slow


async def test_an_operator_finds_a_failing_step_and_repairs_it(browser: Browser, tmp_path: Path) -> None:
    async with running_shop(tmp_path, 10) as cluster:
        await browser.open(f"{cluster.urls[0]}/")
        await browser.wait_for_text("KeyError", "#attention")
        await browser.click("#attention a")
        await browser.wait_for_text("TARIFFS[country]", "#story")
        await browser.wait_for_text(": at least ", "#summary")
        await browser.wait_for_text('"tea", 4, "CH"', "#values")

        await browser.click("#complete")
        await confirm(browser, "bought by hand", result='{"carrier": "Swiss Post"}')
        await browser.wait_for_text("succeeded", "#summary")
        await browser.wait_for_text("Swiss Post", "#values")
        await browser.wait_for_text("done by hand", "#story")
        await browser.wait_for_text("by 127.0.0.1: bought by hand", "#interventions")

        await browser.run("location.hash = 'tx=order-1001'")
        await browser.wait_for_text("the event approval", "#summary")
        await browser.click("#rerun")
        await browser.run("document.querySelector('#question [name=step]').value = '01'")
        await confirm(browser, "wrong warehouse")
        await browser.wait_for_text("undone first, in this order: 01 (reserve_stock)", "#question")
        await browser.click("#question-yes")
        await browser.wait_for_text("wrong warehouse", "#interventions")
        await browser.wait_for_text("suspended", "#summary")  # until then it moves on, and a send is refused
        await browser.click("#send")
        await confirm(browser, "approved by phone", name="approval", value="true")
        await browser.wait_for_text("succeeded", "#summary")

        await browser.click("#tabs [data-view=workers]")
        await browser.wait_for_text("web-1", "#live")
        await browser.click("#functions a[href$='function=subscription']")
        await browser.click("#act-on-all")
        await browser.choose("#question [name=action]", "Roll back")
        await confirm(browser, "plan withdrawn")
        await browser.wait_for_text("Roll back: 3 transactions?", "#question")
        await browser.click("#question-yes")
        await browser.wait_for_text(" of 3: ", "#notice")
        await browser.wait(
            "[...document.querySelectorAll('#found .badge')]"
            ".filter((badge) => badge.innerText === '↩ rolled back').length === 3"
        )
        assert browser.console == []


async def test_an_operator_sees_a_partition_come_and_go(browser: Browser, tmp_path: Path) -> None:
    async with running_shop(tmp_path, 10) as cluster:
        lonely = await cluster.leader()
        name, url = cluster.members[lonely].name, cluster.urls[lonely]
        await browser.open(f"{url}/#tx=order-1001")
        await browser.wait_for_text("the event approval", "#summary")

        await links.cut(cluster, cuts.apart([[lonely], cluster.others(lonely)]))
        await browser.wait_for_text(f"{name} has no majority: it reaches 1 of 3 voters", "#alerts")
        await browser.wait_for_text("Injected faults", "#alerts")
        await browser.click("#stop")
        await confirm(browser, "in a minority")
        await browser.wait_for_text("Nothing was changed", "#notice")
        await browser.click("#tabs [data-view=overview]")
        await browser.wait_for_text("subscription-9", "#found")

        await browser.open(await browser.run("document.querySelector('#alerts a').href"))
        await browser.wait_for_text(f"{name} is unreachable. The cluster works", "#alerts")
        await browser.wait_for_text("leader", "#health")

        await links.heal(cluster)
        await browser.wait("document.getElementById('alerts').innerText === ''")

        await browser.open(f"{url}/#view=cluster")
        await browser.wait_for_text("3 of 3 reachable", "#raft")
        cluster.kill(lonely)
        await browser.wait_for_text(f"{name} does not answer", "#alerts")
        others = await browser.run("[...document.querySelectorAll('#alerts a')].map((link) => link.href)")
        assert others == [f"{cluster.urls[index]}/#view=cluster" for index in cluster.others(lonely)]
