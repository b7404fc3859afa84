"""The live view shows what each click has done, in a window of 1280 by 800, in a real browser."""

import pytest

from tests.cli.ui.running import open_view, reload, running_view, step, text_of
from tests.support.browser import Browser
from tests.support.cluster.script import Script
from tests.support.users import ROOT, require_login

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
async def _small_window(browser: Browser) -> None:
    await browser.look(width=1280, height=800)


async def see(browser: Browser, text: str, selector: str) -> None:
    """Wait until an element has a text, and check that nothing scrolls it away or covers it."""
    await browser.wait_for_text(text, selector)
    is_in_sight = f"""((element) => {{
        const {{ left, top, bottom }} = element.getBoundingClientRect();
        return [top + 3, bottom - 3].every((y) => element.contains(document.elementFromPoint(left + 12, y)));
    }})(document.querySelector({selector!r}))"""
    await browser.wait(is_in_sight)


async def test_the_first_screen_an_error_and_the_return_from_the_past(
    browser: Browser, script: Script
) -> None:
    async with running_view(script) as view:
        await open_view(browser, view)
        await see(browser, "New here?", "#introduction")
        await see(browser, "Guided tours", "#tours")
        await see(browser, "observation begins", "#events li:last-child")
        assert await browser.run("document.documentElement.scrollHeight") == 800

        for node in "n1", "n2", "n3":
            await browser.click(f"#side-choice [value={node}]")
        await browser.click_with_mouse("#partition button")
        await see(browser, "The command has failed", "#fault-result")
        await browser.click("#language")
        await see(browser, "命令失败", "#fault-result")
        await browser.click("#language")

        for button, text, selector in ("#put", "put greeting", "#logs"), ("#pause", "paused", "#picture"):
            await browser.click("#events li:last-child button")
            await see(browser, "This is the past", "#past-text")
            await browser.click_with_mouse(button)
            await browser.wait_for_text(text, selector)
            assert await browser.run("document.getElementById('past').hidden")
    assert not browser.console


async def test_an_unknown_put_is_settled(browser: Browser, script: Script) -> None:
    async with running_view(script) as view:
        await browser.choose("#store-node", await open_view(browser, view))
        await browser.click("#isolate-and-put")
        await see(browser, "will never take effect", "#results .fate")
        await browser.wait_for_text("the unknown put of greeting", "#events")
        await reload(browser)
        await see(browser, "will never take effect", "#results .fate")


async def test_the_first_advice_and_a_double_click_on_stop(browser: Browser, script: Script) -> None:
    async with running_view(script) as view:
        await open_view(browser, view)
        assert await browser.run("['store', 'fault'].map((id) => window[`${id}-node`].value)") == ["n1", "n3"]
        await browser.choose("#fault-node", "n2")
        await reload(browser)
        assert await browser.run("window['fault-node'].value") == "n2"

        await browser.click("#load")
        await see(browser, "acknowledged", "#load-state")
        await browser.click_with_mouse("#load")
        await browser.wait_for_text("Start", "#load")
        calls = (await view.call("view", after=0))["load"]["calls"]
        await browser.click_with_mouse("#load", count=2)
        await browser.click("#check")
        await browser.wait_for_text(f"The first {calls:,} calls", "#verdict")
        assert not (await view.call("view", after=0))["load"]["is_running"]


async def test_a_cleanup_is_shown_and_undoes_no_later_fault(browser: Browser, script: Script) -> None:
    async with running_view(script) as view:
        await open_view(browser, view)
        await step(browser, "[data-scenario=leader]")
        await step(browser)
        await browser.choose("#fault-node", victim := await shown_leader(browser))
        await browser.click("#guide-close")
        await see(browser, "Cleaning up", "#introduction")
        await browser.click("#kill")
        await see(browser, f"kill {victim}", "#fault-result")
        await see(browser, "New here?", "#introduction")  # and not that all faults are undone
        assert [name for name, row in script.table().items() if row["STATE"] == "stopped"] == [victim]

        await step(browser, "[data-scenario=leader]")
        await reload(browser)
        await see(browser, "The reload has ended the tour", "#introduction")
        await browser.click("#heal")
        await see(browser, "New here?", "#introduction")


async def shown_leader(browser: Browser) -> str:
    return await browser.run("document.querySelector('.node.leads').dataset.node")


async def test_the_hint_of_the_semi_sync_tour_can_be_followed(browser: Browser, script: Script) -> None:
    script.ok("start")
    script.ok("ctl", "ack", "set", "--replicas=1", "--on-timeout=degrade")
    before = script.ok("ctl", "ack", "show").splitlines()[0]
    async with running_view(script) as view:
        await open_view(browser, view)
        await step(browser, "[data-scenario=replica]")
        assert "set “On timeout” to “fail”, click Set" in await step(browser)
        await browser.choose("#on-timeout", "fail")
        await browser.click("#policy button")
        await see(browser, "unmet", "#policy-state")
        await browser.choose("#store-node", await shown_leader(browser))
        await browser.click("#put")
        await browser.wait("/unmet|refused/.test(document.querySelector('#results .badge').innerText)")
        assert "holds again" in await step(browser)
        await browser.choose("#on-timeout", "fail")
        await browser.click("#policy button")
        await see(browser, "--on-timeout=fail", "#fault-result")
        assert "has undone" in await step(browser)
        assert script.ok("ctl", "ack", "show").splitlines()[0] == before


async def test_with_authentication(browser: Browser, script: Script) -> None:
    script.ok("start")
    require_login(f"127.0.0.1:{script.port}")
    async with running_view(script, f"--user={ROOT}") as view:
        await open_view(browser, view)
        await browser.click("#put")
        await see(browser, "acknowledged", "#results li .badge")
        assert "--user=root " in await text_of(browser, "#results .command")
        await browser.click("#load")
        await see(browser, "acknowledged", "#load-state")
        await browser.click("#load")
        await step(browser, "[data-scenario=leader]")
        await step(browser)
        assert "equal again" in await step(browser)
        assert ROOT not in await text_of(browser, "body")  # which has the password
    assert not browser.console
