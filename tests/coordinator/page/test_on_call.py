"""The page in a real browser, with real nodes and a real worker."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster import cuts, links
from tests.coordinator.page.browser import Browser
from tests.coordinator.page.running_shop import running_shop

pytestmark = pytest.mark.slow


async def confirm(browser: Browser, reason: str, **fields: str) -> None:
    for name, text in (fields | {"reason": reason}).items():
        await browser.enter(f"#question [name={name}]", text)
    await browser.click("#question-yes")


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
