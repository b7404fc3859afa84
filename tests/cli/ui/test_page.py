"""The live view in a real browser, with real nodes."""

import asyncio
import json
import re

import pytest

from kvstore.client import Client
from tests.cli.ui.running import START_S_MAX, open_view, running_view, shown_log, step
from tests.support.browser import Browser
from tests.support.cluster.script import Script

pytestmark = pytest.mark.slow

MARKUP = "<img src=x onerror=alert(1)>"
PLACES = "[...document.querySelectorAll('.node')].map((n) => n.dataset.node + n.getAttribute('transform'))"


def inspected_log(script: Script, node: str) -> dict[int, tuple[int, str]]:
    directory = str(script.directory / node / "data")
    printed = script.ok("ctl", "wal", "inspect", directory, "--limit=10000", "--output=json")
    entries = [entry for entry in json.loads(printed)["entries"] if entry["is_current"]]
    return {entry["index"]: (entry["term"], entry["description"]) for entry in entries}


async def request(browser: Browser, button: str, node: str, key: str, outcome: str) -> None:
    await browser.choose("#store-node", node)
    await browser.enter("#key", key)
    await browser.click(button)
    await browser.wait(f"document.querySelector('#results li')?.innerText.includes({json.dumps(key)})")
    await browser.wait_for_text(outcome, "#results li .badge")


async def english_words(browser: Browser) -> list[str]:
    """Return those of the Chinese page, apart from commands, keys, roles and the nodes' error messages."""
    shown = await browser.run(
        "document.querySelectorAll('code, del, #results .minor, #sides .warn').forEach((e) => e.remove());"
        "document.querySelector('main').innerText"
    )
    shown = re.sub(r"未提交的条目.*|put \w+|order-\w+|ui-load|greeting|lonely|count", "", shown)
    return [word for word in re.findall("[A-Za-z]{3,}", shown) if word not in ("leader", "follower", "saga")]


async def test_the_entry_of_an_isolated_leader_is_replaced(browser: Browser, script: Script) -> None:
    async with running_view(script) as view:
        await browser.look(width=1280, height=800)  # so that the mouse reaches every node
        old = await open_view(browser, view)
        await browser.click_with_mouse(f".node[data-node={old}]")
        await browser.enter("#key", "lonely")
        await browser.click("#isolate-and-put")
        await browser.wait_for_text(f"./cluster.sh isolate {old} && ./cluster.sh ctl put", "#results")
        await browser.wait_for_text("unknown", "#results li .badge")
        await browser.wait_for_text(f"{old}: 1 of 3 voters, a minority", "#sides")
        await browser.wait(f"document.querySelector('.node.leads:not([data-node={old}])')")
        new = await browser.run(f"document.querySelector('.node.leads:not([data-node={old}])').dataset.node")
        await request(browser, "#put", new, "together", "acknowledged")
        await request(browser, "#get-serializable", old, "together", "stale")
        await request(browser, "#get", old, "together", "refused")

        before = await shown_log(browser, old)
        [index] = [index for index, (_, text) in before.items() if text == "put lonely"]
        cell = f"#logs [data-index='{index}'] [data-node={old}]"
        await browser.wait_for_text("stored", cell)
        assert before.items() <= inspected_log(script, old).items()

        await browser.click("#heal")
        await browser.wait_for_text("replaced put lonely", cell)
        await browser.wait(f"!document.querySelector('#logs [data-node={old}] :is(.stored, .received)')")
        for node in ("n1", "n2", "n3"):
            shown, inspected = await shown_log(browser, node), inspected_log(script, node)
            assert shown.items() <= inspected.items()
            assert "put together" in [text for _, text in shown.values()]
            assert "put lonely" not in [text for _, text in inspected.values()]

        await browser.run(
            "[...document.querySelectorAll('#events button')]"
            f".findLast((event) => event.innerText.includes('{new} is elected')).click()"
        )
        await browser.wait_for_text("a minority", "#sides")
        await browser.click("#earlier")
        await browser.wait(f"!document.querySelector('.node.leads[data-node={new}]')")
        await browser.click("#live")
        await browser.wait_for_text("3 of 3 voters", "#sides")
    assert not browser.console


@pytest.mark.parametrize(
    ("name", "steps", "last_words"),
    [
        ("leader", 2, "equal again"),
        ("minority", 3, "have replaced"),
        ("snapshot", 3, "reads “three”"),
        ("replica", 3, "has undone"),
        ("saga", 3, "tx show order-"),
    ],
)
async def test_scenario(browser: Browser, script: Script, name: str, steps: int, last_words: str) -> None:
    async with running_view(script) as view:
        await open_view(browser, view)
        texts = [await step(browser, f"[data-scenario={name}]"), *[await step(browser) for _ in range(steps)]]
        assert last_words in texts[-1]
        if name == "saga":
            assert "7 apples and 4 euros" in texts[-2]
            await browser.wait_for_text(" succeeded: step 1 done, step 2 done", "#logs")
        if name == "snapshot":
            for text in ("compacted", "in snapshot", "log begins at"):
                await browser.wait_for_text(text, "#logs")
            await browser.wait_for_text("installs a snapshot", "#events")
        if name == "replica":
            await browser.wait_for_text("Ack policy met within", "#results")
        await browser.click("#language")
        await browser.wait_for_text("。", "#guide-text")
        await browser.wait_for_text("索引", "#logs")
        assert await english_words(browser) == []
    assert not browser.console


async def test_an_abandoned_scenario_is_undone(browser: Browser, script: Script) -> None:
    script.ok("start", QUORUMLOG_CLUSTER_LABELS="zone=a zone=b zone=c")
    script.ok("ctl", "ack", "set", "--replicas=1", "--require=zone:2", "--wait-timeout=4s")

    def settings() -> str:
        return script.run("ctl", "ack", "show").stdout.splitlines()[0]  # it fails while a node is down

    async def restored() -> None:
        async with asyncio.timeout(START_S_MAX):
            while await asyncio.to_thread(settings) != before:
                pass

    before = settings()
    async with running_view(script) as view:
        await open_view(browser, view)
        assert "Your own ack policy is off" in await step(browser, "[data-scenario=replica]")
        await step(browser)
        await browser.click("#guide-close")
        await restored()

        await step(browser, "[data-scenario=replica]")
        await browser.reload()
        await restored()
        assert script.ok("faults").count("no faults") == 3

        await view.call("scenario/begin", id="crashed")  # which never renews its lease
        await restored()

        await view.call("scenario/begin", id="interrupted")
        script.ok("ctl", "ack", "set", "--wait-timeout=2s")
    assert settings() == before.replace("4000 ms", "2000 ms")


async def test_faults_under_load(browser: Browser, script: Script) -> None:
    async with running_view(script) as view:
        await browser.choose("#fault-node", leader := await open_view(browser, view))
        places = await browser.run(PLACES)
        await browser.click("#load")
        await browser.wait_for_text("acknowledged", "#load-state")
        for button, selector, text in (
            ("#slow button", "#events", "slow or lossy"),
            ("#pause", "#events", f"{leader} is paused"),
            ("#resume", "#events", f"{leader} runs"),
            ("#kill", "#events", f"{leader} has stopped"),
            ("#restart", "#sides", "3 of 3 voters"),
            (f"#side-choice [value={leader}]", "#sides", "3 of 3 voters"),
            ("#partition button", "#sides", "a minority"),
            ("#heal", "#sides", "3 of 3 voters"),
            ("#isolate", "#sides", "a minority"),
        ):
            await browser.click(button)
            await browser.wait_for_text(text, selector)
            await browser.wait_for_text("cluster.sh", "#fault-result")
            assert await browser.run(PLACES) == places
        await browser.click("#check")
        await browser.wait_for_text("linearizable", "#verdict .badge")
    assert not browser.console


async def test_keys_and_values_stay_text(browser: Browser, script: Script) -> None:
    async with running_view(script, "1") as view:
        await open_view(browser, view)
        async with Client(f"127.0.0.1:{script.port}") as client:
            await client.put(f"a{MARKUP}", MARKUP)
            await client.put(b"a\xff\x00" + b"k" * 100_000, b"\xfe" * 1_000_000)
        await browser.enter("#value", "typed")
        await browser.press("Enter")
        await browser.wait_for_text("greeting typed", "#results")
        await request(browser, "#list", "n1", "a", "listed")
        await browser.wait_for_text(f"a{MARKUP} = {MARKUP}", "#results")
        await browser.wait_for_text("1,000,000 bytes", "#results")
        await browser.wait_for_text(f"put a{MARKUP}", "#logs")
        await browser.wait_for_text(r"put a\xff", "#logs")
        assert await browser.run("document.images.length") == 0
        assert await browser.run("document.body.innerText.length") < 10_000
    assert not browser.console
