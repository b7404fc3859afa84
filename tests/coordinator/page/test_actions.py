"""What the page offers for a workflow, and what it says about an action, with a fake coordinator."""

from collections.abc import Iterator

import pytest

from tests.support.browser import Browser
from tests.support.coordinator.fake import ABORTING, FakeCoordinator, explanation, story, transaction
from tests.support.coordinator.page import confirm

pytestmark = pytest.mark.slow

RUNNING = {"service": "shop", "process": "7-ab", "state": "running"}
ACTIONS = ["retry", "rollback", "stop", "done", "send", "rerun"]
STEP = {"id": "01", "op": "action", "type": "step", "name": "pay", "state": "done", "undo": "refund"} | {
    "failures": []
}


@pytest.fixture
def fake() -> Iterator[FakeCoordinator]:
    with FakeCoordinator() as fake:
        fake.add(transaction("w", type="workflow", runs_in=RUNNING, actions=ACTIONS))
        fake.stories["w"] = story("w", steps=[STEP], steps_total=1)
        yield fake


def changes(fake: FakeCoordinator) -> list[str]:
    posted = (path for method, path in fake.requests if method == "POST" and "dry_run" not in path)
    return [path.removeprefix("/v1/transactions/").partition("?")[0] for path in posted]


def error(text: str, applied: str = "no") -> dict:
    return {"error": text, "applied": applied, "retry": False}


async def act_on_all(browser: Browser, fake: FakeCoordinator, action: str, **fields: str) -> None:
    await browser.open(f"{fake.url}/#stuck=10s")
    await browser.click("#act-on-all")
    await browser.choose("#question [name=action]", action)
    await confirm(browser, **fields)


async def test_a_double_click_does_not_confirm_the_next_question(
    browser: Browser, fake: FakeCoordinator
) -> None:
    await browser.open(f"{fake.url}/#tx=w")
    await browser.click("#rerun")
    await confirm(browser)
    await browser.wait_for_text("It would work.", "#question")
    await browser.click_with_mouse("#question-yes", count=2)
    assert await browser.run("document.getElementById('question').open")
    with fake.holding_changes():
        await browser.click_with_mouse("#question-yes")
        await browser.wait_for_text("Waiting for the node", "#notice")
    await browser.wait_for_text("w: going back", "#notice")
    assert changes(fake) == ["w/rerun"]


async def test_a_dry_run_that_fails_has_changed_nothing(browser: Browser, fake: FakeCoordinator) -> None:
    fake.failures["/v1/transactions/w/rerun"] = 503, error("no majority", "unknown")
    await browser.open(f"{fake.url}/#tx=w")
    await browser.click("#rerun")
    await confirm(browser)
    await browser.wait_for_text("no majority. Nothing was changed.", "#notice")


async def test_a_check_of_many_says_why_it_has_failed(browser: Browser, fake: FakeCoordinator) -> None:
    fake.add(*(transaction(gid, type="workflow", runs_in=RUNNING) for gid in "abcdefgh"))
    for gid in fake.transactions:
        fake.failures[f"/v1/transactions/{gid}/send"] = 403, error("this token may only read")
    await act_on_all(browser, fake, "Send an event or a message", name="ok", value="null")
    await browser.wait_for_text("this token may only read. Nothing was changed.", "#notice")


async def test_a_rollback_of_many_counts_only_what_it_can_roll_back(
    browser: Browser, fake: FakeCoordinator
) -> None:
    sent = transaction(
        "sent", explanation=explanation(no_rollback="it cannot be rolled back: it has committed")
    )
    fake.add(sent, transaction("back", status="aborting", explanation=ABORTING))
    await act_on_all(browser, fake, "Roll back")
    await browser.wait_for_text("Roll back: 1 transaction?", "#question")
    await browser.wait_for_text("left alone: it cannot be rolled back: it has committed\nsent", "#question")
    await browser.click("#question-yes")
    await browser.wait_for_text("1 of 1: being rolled back", "#notice")
    assert changes(fake) == ["w/rollback"]


async def test_an_action_on_many_is_not_disturbed_and_reports_all_trouble(
    browser: Browser, fake: FakeCoordinator
) -> None:
    leaving_is_questioned = "!dispatchEvent(new Event('beforeunload', {cancelable: true}))"
    fake.add(transaction("over"))
    fake.failures["/v1/transactions/over/stop"] = 409, error("transaction over is finished")
    fake.ack = {"verdict": "degraded", "detail": "1 of 2 replicas"}
    await act_on_all(browser, fake, "Force stop")
    await browser.wait_for_text("2 transactions?", "#question")
    with fake.holding_changes():
        await browser.click("#question-yes")
        await browser.wait_for_text("Keep this page open", "#notice")
        assert await browser.run(f"{leaving_is_questioned} && document.getElementById('overview').inert")
    await browser.wait_for_text("1 of 2: left alone: it is finished\nover", "#notice")
    await browser.wait_for_text("The ack policy is degraded", "#notice")
    assert not await browser.run(f"{leaving_is_questioned} || document.getElementById('overview').inert")


async def test_a_held_retry_waits_for_a_probe(browser: Browser, fake: FakeCoordinator) -> None:
    held = {"type": "retry", "name": "ship", "step": "01", "op": "action", "until": "2000-01-01T00:00:00Z"}
    fake.stories["w"] |= {"waits": [held | {"behind": [], "may_wait_for_probe": True}]}
    await browser.open(f"{fake.url}/#tx=w")
    await browser.wait_for_text("ship (waits for a probe, or is running)", "#summary")


async def test_actions_do_not_depend_on_the_page_of_steps(browser: Browser, fake: FakeCoordinator) -> None:
    failing = {"type": "retry", "name": "ship", "step": "200", "op": "action", "behind": []}
    fake.stories["w"] |= {"steps_total": 200, "waits": [failing], "generation": 1}
    await browser.open(f"{fake.url}/#tx=w&offset=0")
    await browser.wait_for_text("as new once", "#values")
    await browser.click("#complete")
    await browser.wait_for_text("200 ship", "#question")
    await confirm(browser)
    await browser.wait_for_text("being completed", "#notice")
    await browser.click("#rollback")
    await browser.wait_for_text("This list has only the steps that the page shows.", "#question")

    fake.stories["w"] |= {"steps": [], "steps_offset": 999}
    await browser.run("location.hash = 'tx=w&offset=999'")
    await browser.wait_for_text("None of 200 · Last steps", "#story-pages")


async def test_a_misspelt_event_is_not_said_to_be_received(browser: Browser, fake: FakeCoordinator) -> None:
    fake.stories["w"]["waits"] = [{"type": "event", "name": "approval", "behind": []}]
    await browser.open(f"{fake.url}/#tx=w")
    await browser.click("#send")
    await confirm(browser, name="aproval", value="true")
    await browser.wait_for_text("was not waiting for one of that name", "#notice")


async def test_the_list_keeps_its_place(browser: Browser, fake: FakeCoordinator) -> None:
    fake.add(*(transaction(f"t{number}") for number in range(60)))
    await browser.look(width=1280, height=400)
    await browser.open(f"{fake.url}/#stuck=10s")
    await browser.wait("scrollY > 0")  # to the results
    await browser.run("scrollTo(0, 900); document.querySelector('#found tr:last-child a').click()")
    await browser.wait_for_text("t59", "#gid")
    await browser.run("history.back()")
    await browser.wait("scrollY === 900 && !document.getElementById('overview').hidden")


async def test_a_dead_member_leaves_no_buttons_of_another_transaction(browser: Browser) -> None:
    with FakeCoordinator() as fake:
        fake.add(transaction("a"))
        await browser.open(f"{fake.url}/#tx=a")
        await browser.wait("document.getElementById('stop').checkVisibility()")
    await browser.run("location.hash = 'tx=b'")
    await browser.wait("!document.getElementById('stop').checkVisibility()")


async def test_control_characters_are_escaped(browser: Browser, fake: FakeCoordinator) -> None:
    fake.transactions["w"]["attention"] = "pay \u202e001 \x1b[0m"
    await browser.open(f"{fake.url}/#tx=w")
    await browser.wait_for_text(r"pay \u202e001 \u001b[0m", "#summary")
