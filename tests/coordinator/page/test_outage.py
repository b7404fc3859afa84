"""The page in a real browser during an outage, with the real coordinator in this process."""

from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from unittest.mock import AsyncMock

import pytest

from coordinator.attention import detection
from coordinator.transaction import Result, Status
from tests.support.browser import Browser
from tests.support.cluster.cluster import wait_until
from tests.support.coordinator.page import confirm, served
from tests.support.coordinator.world import World, saga_at

pytestmark = pytest.mark.slow

ORDERS = [f"order-{number:02}" for number in range(12)]


@pytest.fixture
async def outage(browser: Browser, monkeypatch) -> AsyncIterator[World]:
    """Twelve orders wait for the service `pay`, and one for its third step. The page shows them."""
    monkeypatch.setattr(detection, "FAILURE_THRESHOLD_MS", 0)
    async with World(nodes=2) as world, served(world.nodes[1].coordinator) as server:
        world.url = f"http://127.0.0.1:{server.port}/"
        world.participants.answers |= {"02/action": [Result.BAD_ANSWER], "03/action": [Result.ONGOING]}
        for gid in ORDERS:
            saga = saga_at(gid, "stock", "pay", "ship", retry_interval_s=1)
            saga.branches[1].payload = '{"cents": 1250, "card_token": "tok-4711"}'
            await world.client.submit(saga)
        await world.client.submit(saga_at("paid", "stock"))
        await browser.look(width=1280, height=800)
        await browser.open(world.url)
        await browser.wait_for_text("12 sagas wait for http://pay:80/do, for ", "#attention")
        yield world
        assert [text for text in browser.console if "409" not in text] == []


async def recover(world: World) -> None:
    del world.participants.answers["02/action"]

    async def are_paid() -> bool:
        return all(world.participants.count(gid)["03/action"] for gid in ORDERS)

    await wait_until(are_paid, "all orders are paid")


async def statuses(world: World) -> list[Status]:
    return [(await world.client.get(gid)).status for gid in ORDERS]


def text_of(browser: Browser, selector: str):
    return browser.run(f"document.querySelector({selector!r}).textContent")


def listed(browser: Browser, gids: list[str]):
    ids = "[...document.querySelectorAll('#found tbody a')].map((link) => link.textContent)"
    return browser.wait(f"{ids}.sort().join() === {','.join(gids)!r}")


@pytest.mark.parametrize("action", ["Roll back", "Force stop"])
async def test_orders_that_recover_at_the_confirmation_are_left_alone(
    browser: Browser, outage: World, action: str
) -> None:
    assert await browser.run("document.querySelectorAll('#attention li').length") == 1
    await browser.click("#attention button")
    await browser.choose("#question [name=action]", action)
    choices = await text_of(browser, "#question [name=action]")
    assert "Complete a failing step" not in choices  # which only workflows have
    await confirm(browser)
    await browser.wait_for_text(f"{action}: 12 transactions?", "#question")
    await recover(outage)
    await browser.click("#question-yes")
    await browser.wait_for_text("12 of 12: left alone: it has moved on since you saw it", "#notice")
    report = await text_of(browser, "#notice")
    assert all(gid in report for gid in ORDERS)
    assert await statuses(outage) == [Status.SUBMITTED] * 12
    await browser.wait_for_text("Nothing needs attention", "#attention")


@pytest.mark.parametrize(
    ("button", "refusal"),
    [
        ("#repair", "a duplicate. Its history now says so"),
        ("#rollback", "since you saw it. Nothing was changed"),
    ],
)
async def test_one_order_that_recovers_while_its_dialog_is_open(
    browser: Browser, outage: World, button: str, refusal: str
) -> None:
    await browser.open(f"{outage.url}#tx=order-11")
    await browser.click(button)
    await recover(outage)
    await browser.wait_for_text("2 of 3 steps done", "#summary")  # behind the dialog
    await confirm(browser)
    await browser.wait_for_text(refusal, "#notice")
    assert await statuses(outage) == [Status.SUBMITTED] * 12


async def test_a_rollback_that_has_only_begun_is_reported_and_found_as_that(
    browser: Browser, outage: World
) -> None:
    outage.participants.answers["compensate"] = [Result.BAD_ANSWER]
    await browser.click("#attention a")
    await listed(browser, ORDERS)
    assert "IdStatusType or functionBegun" in await text_of(browser, "#found thead")
    await browser.click("#tick-all")
    await browser.click("#found [value=order-00]")
    await browser.wait_for_text("Act on 11 ticked", "#act-on-ticked")
    await browser.click("#act-on-ticked")
    await browser.choose("#question [name=action]", "Roll back")
    await confirm(browser)
    await browser.wait_for_text("11 transactions?", "#question")
    failures = len(outage.participants.calls)
    await wait_until(AsyncMock(side_effect=lambda: len(outage.participants.calls) > failures), "a call fails")
    await browser.click("#question-yes")
    await browser.wait_for_text("11 of 11: being rolled back", "#notice")
    assert await statuses(outage) == [Status.SUBMITTED, *[Status.ABORTING] * 11]

    await browser.wait_for_text("sagas wait for http://pay:80, for", "#attention")  # by two routes
    await browser.open(f"{outage.url}#status=being+rolled+back")
    await listed(browser, ORDERS[1:])


async def tick_all_and_choose(browser: Browser, action: str) -> None:
    await browser.click("#tick-all")
    await browser.click("#act-on-ticked")
    await browser.choose("#question [name=action]", action)
    await confirm(browser)
    await browser.wait_for_text("12 transactions?", "#question")


async def test_a_takeover_is_no_recovery(browser: Browser, outage: World) -> None:
    since = outage.client.state().participants[0].failing_since_unix_ms
    await tick_all_and_choose(browser, "Force stop")
    outage.nodes.pop(0).kill()
    outage.leader = outage.living
    await wait_until(AsyncMock(side_effect=lambda: outage.client.state().executors == ("n2",)), "a takeover")
    await browser.click("#question-yes")
    await browser.wait_for_text("12 of 12: stopped", "#notice")
    assert outage.client.state().participants[0].failing_since_unix_ms == since


async def test_what_has_happened_anyway_is_counted_apart(browser: Browser, outage: World) -> None:
    await tick_all_and_choose(browser, "Roll back")
    for gid in ORDERS[:3]:
        await outage.client.roll_back(gid, "bob")
        await outage.finished(gid)
    await browser.click("#question-yes")
    await browser.wait_for_text("3 of 12: left alone: it was rolled back already", "#notice")


async def test_a_service_that_fails_every_call_is_one_line(browser: Browser, outage: World) -> None:
    for number in range(6):
        saga = saga_at(f"refund-{number}", "stock", "pay", retry_interval_s=1)
        saga.branches[1].urls = {"compensate": "", "action": "http://pay/refund"}
        await outage.client.submit(saga)
    await browser.wait_for_text("18 sagas wait for http://pay:80, for ", "#attention")
    lines = "[...document.querySelectorAll('#participants li')].filter((li) => li.innerText.includes('pay'))"
    await browser.wait(f"{lines}.length === 1 && {lines}[0].innerText.includes('has been failing')")


async def test_ticks_outlast_a_look_at_one_order_but_not_its_end(browser: Browser, outage: World) -> None:
    await browser.click("#tick-all")
    await browser.run("location.hash = 'tx=order-00'")
    await browser.wait_for_text("order-00", "#gid")
    await outage.client.stop("order-00", "bob")
    await browser.run("history.back()")
    await browser.wait("!overview.hidden")
    await browser.wait_for_text("Act on 11 ticked", "#act-on-ticked")


async def test_a_call_behind_an_open_circuit_breaker_can_be_repaired(browser: Browser, outage: World) -> None:
    await outage.client.submit(saga_at("late", "pay"))
    await browser.open(f"{outage.url}#tx=late")
    outage.participants.answers["01/action"] = [Result.BAD_ANSWER]
    await browser.wait("document.querySelector('#lanes .waiting')")
    await browser.click("#repair")
    await browser.choose("#question [name=how]", "skip")
    await confirm(browser)
    await browser.wait_for_text("01/action was skipped.", "#notice")
    await browser.wait_for_text("succeeded 1 call was skipped", "#summary")


async def test_a_search_by_the_beginning_of_the_id_and_by_time(browser: Browser, outage: World) -> None:
    await browser.enter("#filters [name=id]", "order-1 ")
    await browser.press("Enter")
    await listed(browser, ORDERS[10:])

    await browser.enter("#filters [name=id]", "order-0")  # and not submitted
    await browser.click("#act-on-all")
    await browser.wait_for_text("For 10 unfinished transactions", "#question")
    await browser.press("Escape")
    await listed(browser, ORDERS[:10])

    begun = datetime.fromtimestamp((await outage.client.get("paid")).created_unix_ms // 1000).astimezone()
    for name, hours, expected in ("since", 1, []), ("since", -1, ORDERS[:10]), ("until", -1, []):
        time = f"{begun + timedelta(hours=hours):%Y-%m-%dT%H:%M:%S}"
        await browser.run(f"document.querySelector('#filters [name={name}]').value = '{time}'")
        await browser.click("#filters button")
        await listed(browser, expected)
        assert time.startswith(await browser.run(f"document.querySelector('#filters [name={name}]').value"))


async def test_a_saga_shows_its_payloads_its_attempts_and_its_waits(browser: Browser, outage: World) -> None:
    await browser.open(f"{outage.url}#tx=order-00")
    await browser.wait_for_text('{"cents": 1250, "card_token": "***"}', "#values")
    for kind in "done", "failing", "waiting":
        await browser.wait(f"document.querySelector('#lanes .{kind}')")
