"""The page in a real browser, with a fake coordinator."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator import page
from coordinator.cluster import Cluster, Member
from tests.coordinator.samples import DEGRADED
from tests.support.browser import Browser
from tests.support.coordinator.fake import (
    FakeCoordinator,
    at,
    explanation,
    participant,
    schedule,
    step,
    story,
    stuck_saga,
    transaction,
    waiting_saga,
)

STATIC = Path(page.__file__).parent / "static"
HOSTILE = "<img src=x onerror=alert(1)>&amp;\"'"
TOKEN = "s3cret"
REDIRECT = "step=02%2Faction&url=http%3A%2F%2Fb.example%2Ftake&reason=has+moved&if_stage="


def test_users_text_stays_text_and_the_page_loads_nothing_external() -> None:
    for file in STATIC.iterdir():
        text = file.read_text()
        assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write", text), file
        assert "//" not in re.sub(r"^\s*//.*|\s// .*", "", text, flags=re.MULTILINE), file


@pytest.mark.slow
async def test_an_empty_list_says_what_the_page_is_for(browser: Browser) -> None:
    with FakeCoordinator() as fake:
        await browser.open(f"{fake.url}/")
        await browser.wait_for_text("but not the keys of the store")
        assert "./cluster.sh ui" in await browser.run("document.getElementById('found').innerText")
        await browser.run("location.hash = 'tag=none'")
        await browser.wait("document.getElementById('found').innerText.startsWith('No transaction matches.')")


@pytest.mark.slow
async def test_an_operator_finds_a_transaction_and_stops_it(browser: Browser) -> None:
    with FakeCoordinator(token=TOKEN) as fake:
        told = explanation(next=HOSTILE, steps=[step(HOSTILE, HOSTILE, 1, HOSTILE)])
        hostile = transaction(HOSTILE, explanation=told, tags=[HOSTILE])
        fake.add(stuck_saga(), hostile, transaction("over", status="succeed", finished=at(9)))
        await browser.look(width=390, height=844)
        await browser.open(f"{fake.url}/")

        await browser.wait("document.getElementById('question').open")
        for text in ("wrong", TOKEN):
            await browser.wait("document.activeElement.id === 'token' && document.activeElement.value === ''")
            await browser.type(text)
            await browser.press("Enter")
        await browser.wait("document.querySelectorAll('#found a').length === 3")
        urgent = await browser.run("document.getElementById('attention').innerText")
        assert "order-4711" in urgent and "02/action: 6 failures in a row" in urgent and "over" not in urgent

        await browser.run("document.querySelector('#filters [name=id]').focus()")
        await browser.type(f"{HOSTILE} ")
        await browser.press("Enter")
        await browser.wait("document.querySelectorAll('#found a').length === 1")
        await browser.run("document.querySelector('#found a').focus()")
        await browser.press("Enter")
        await browser.wait("document.activeElement.id === 'gid'")
        assert await browser.run("document.activeElement.textContent") == HOSTILE

        await browser.run("location.hash = 'tx=order-4711'")
        await browser.reload()  # it needs no token again
        await browser.wait("document.getElementById('gid')?.textContent === 'order-4711'")
        bars = await browser.run("[...document.querySelectorAll('#lanes .bar')].map((bar) => bar.innerText)")
        assert bars == ["✓", "!", "1 min", "!", "3 min", "↻", "n2 took over", "operator: retry"]
        assert (
            await browser.run("document.documentElement.scrollWidth") == 390
        )  # nothing is wider than the window

        await browser.run("document.getElementById('rollback').click()")
        await browser.wait("document.activeElement.id === 'question-no'")
        undone = await browser.run("[...document.querySelectorAll('#question li')].map((li) => li.innerText)")
        assert undone == [
            "02/compensate: http://127.0.0.1:8082/return",
            "01/compensate: http://127.0.0.1:8081/refund",
        ]
        await browser.run("document.getElementById('question-yes').click()")
        await browser.wait("document.getElementById('notice').textContent.endsWith('is being rolled back.')")
        assert fake.transactions["order-4711"]["status"] == "aborting"
        assert await browser.run("document.getElementById('rollback').hidden")

        for answer, is_stopped in (("Escape", False), ("question-yes", True)):
            await browser.run("document.getElementById('stop').click()")
            await browser.wait("document.activeElement.id === 'question-no'")
            assert "01/action was done" in await browser.run("document.getElementById('question').innerText")
            if answer == "Escape":
                await browser.press(answer)
            else:
                await browser.run(f"document.getElementById('{answer}').click()")
            await browser.wait("!document.getElementById('question').open")
            if is_stopped:
                await browser.wait(
                    "document.getElementById('notice').textContent === 'order-4711 was stopped.'"
                )
            assert fake.transactions["order-4711"]["stopped"] is is_stopped
        assert await browser.run("document.getElementById('actions').hidden")
        # The browser reports the status 401, from which the page learns that it needs a token. There are no
        # other errors.
        assert [text for text in browser.console if "401" not in text] == []


@pytest.mark.slow
async def test_it_asks_for_no_token_if_the_node_has_none(browser: Browser) -> None:
    refusal = {
        "error": "Restart it with --coordinator-token-file",
        "applied": "no",
        "reason": "no_token_file",
    }
    with FakeCoordinator() as fake:
        fake.failures |= dict.fromkeys(("/v1/status", "/v1/cluster", "/v1/transactions"), (401, refusal))
        await browser.open(fake.url)
        await browser.wait("document.body.innerText.includes('--coordinator-token-file')")
        assert not await browser.run("document.getElementById('question').open")


async def test_an_operator_repairs_a_step(browser: Browser) -> None:
    with FakeCoordinator() as fake:
        fake.add(stuck_saga())
        await browser.open(f"{fake.url}/#tx=order-4711")
        await browser.wait("document.getElementById('gid').textContent === 'order-4711'")
        await browser.run("document.getElementById('repair').click()")
        await browser.wait("document.activeElement.id === 'question-no'")
        await browser.run("document.getElementById('question-yes').click()")
        assert await browser.run("document.getElementById('question').open"), "it wants a reason"
        how = "document.querySelector('#question [name=how]')"
        await browser.run(f"{how}.value = 'redirect'; {how}.dispatchEvent(new Event('change'))")
        await browser.run("document.querySelector('#question [name=url]').focus()")
        await browser.type("http://b.example/take")
        await browser.run("document.querySelector('#question [name=reason]').focus()")
        await browser.type("has moved")
        await browser.run("document.getElementById('question-yes').click()")
        await browser.wait(
            "document.getElementById('notice').textContent === '02/action now goes to the new URL.'"
        )
        assert ("POST", "/v1/transactions/order-4711/redirect?" + REDIRECT) in fake.requests


@pytest.mark.slow
async def test_who_must_be_repaired(browser: Browser) -> None:
    with FakeCoordinator() as fake:
        fake.add(waiting_saga(), transaction("well"))
        fake.status["attention"], fake.next_cursor = 31, "more"
        await browser.open(f"{fake.url}/")
        await browser.wait("document.querySelectorAll('#participants li').length === 2")
        participants = await browser.run("document.getElementById('participants').innerText")
        assert participants.split("\n") == [
            "/ship of http://127.0.0.1:8082",
            "has been failing for 7 min: HTTP 404: no such page, next probe in 12 s, 40 transactions queued",
            "http://127.0.0.1:8081",
            "works, 3 of 64 concurrent calls",
        ]
        await browser.wait("document.querySelectorAll('#found a').length === 2")
        assert (await browser.run("document.getElementById('attention').innerText")).endswith(
            "all that need attention"
        )
        await browser.run("document.querySelector('#attention li:last-child a').click()")
        await browser.wait("document.querySelectorAll('#found a').length === 1")
        await browser.run("location.hash = 'tx=order-4712'")
        await browser.wait("document.getElementById('gid').textContent === 'order-4712'")
        summary = await browser.run("document.getElementById('summary').innerText")
        assert "has been failing for 7 minutes: HTTP 404" in summary
        assert "Repair http://127.0.0.1:8082. Once it works" in summary
        assert (
            "continues when the participant recovers; its circuit breaker allows a probe in 12 s" in summary
        )
        lock = {"waits_for": "lock", "locks": ["x", "y"], "blocked_by": ["w"], "blocks": ["later"]}
        fake.add(transaction("l", runs_in={"service": "shop", "process": "", **lock}))
        await browser.run("location.hash = 'tx=l'")
        await browser.wait("document.getElementById('gid').textContent === 'l'")
        summary = await browser.run("document.getElementById('summary').innerText")
        assert "x, y" in summary and "later" in summary
        assert browser.console == []


@pytest.mark.slow
async def test_the_participant_of_a_grpc_method(browser: Browser) -> None:
    servers = ["pay:1", "grpcs://pay:1", "etcd://a:1,b:1/pay.rpc", "discovery:///pay"]
    urls = [*servers, *(f"{server}/shop.Wallet/Pay" for server in servers)]
    with FakeCoordinator() as fake:
        await browser.open(f"{fake.url}/")
        await browser.run(
            f"import('./participants.js').then((module) => (window.bases = {urls}.map(module.baseOf)))"
        )
        await browser.wait("window.bases !== undefined")
        assert await browser.run("window.bases") == servers * 2


@pytest.mark.slow
async def test_an_operator_pauses_and_removes_a_schedule(browser: Browser) -> None:
    with FakeCoordinator() as fake:
        fake.schedules = {HOSTILE: schedule(HOSTILE), "nightly": schedule("nightly")}
        await browser.open(f"{fake.url}/")
        await browser.wait("document.querySelectorAll('#schedules li').length === 2")
        shown = await browser.run("document.getElementById('schedules').innerText")
        assert HOSTILE in shown and "report of shop, 30 3 * * * (Europe/Berlin)" in shown
        button = "document.querySelector('#schedules li:last-child button{}').click()"
        await browser.run(button.format(""))
        await browser.wait("document.getElementById('notice').textContent === 'nightly is paused.'")
        assert "paused by ada" in await browser.run("document.getElementById('schedules').innerText")
        await browser.run(button.format(".danger"))
        await browser.wait("document.activeElement.id === 'question-no'")
        await browser.run("document.getElementById('question-yes').click()")
        await browser.wait("document.getElementById('notice').textContent === 'nightly was removed.'")
        assert list(fake.schedules) == [HOSTILE]


@pytest.mark.slow
async def test_trouble_is_not_shown_as_health(browser: Browser) -> None:
    with FakeCoordinator() as fake:
        fake.add(stuck_saga())
        fake.cluster, fake.ack = DEGRADED, {"verdict": "degraded", "detail": "1 of 2 replicas"}
        fake.status["participants"] = [participant("http://127.0.0.1:8083", failures=3)]
        await browser.open(f"{fake.url}/")
        await browser.wait_for_text("the last 3 calls have failed", "#participants")
        await browser.click("#attention a")
        for alert in "n3 is unreachable", "The ack policy is degraded", "n1 → n3 cut":
            await browser.wait_for_text(alert, "#alerts")
        await browser.click("#retry")
        await browser.click("#question-yes")
        await browser.wait_for_text("in 48 s. The ack policy is degraded", "#notice")

        unmet = replace(DEGRADED.ack_policy, state="sync", is_met=False, reason="<b>n3</b> is slow")
        fake.cluster = replace(DEGRADED, leader=None, ack_policy=unmet, suspended_ack_policy="--replicas 2")
        await browser.run("location.hash = 'view=cluster'")
        await browser.wait_for_text("n1 knows no leader", "#alerts")
        for alert in "The ack policy is unmet", "but <b>n3</b> is slow", "quorumlog ack set --replicas 2":
            await browser.wait_for_text(alert, "#alerts")
        assert browser.console == []


@pytest.mark.slow
async def test_the_values_of_a_workflow_stay_text(browser: Browser) -> None:
    failure = {"number": 3, "error": HOSTILE, "message": HOSTILE, "traceback": HOSTILE}
    failing = {"id": "01", "op": "action", "type": "step", "name": HOSTILE, "state": "retrying"}
    failing |= {"failures": [failure], "failures_total": 3}
    number = "12345678901234567890123"
    with FakeCoordinator() as fake:
        fake.add(transaction("w", type="workflow"))
        fake.stories["w"] = story("w", arguments=f"[[{number}], {{}}]", steps=[failing], steps_total=1)
        await browser.open(f"{fake.url}/#tx=w")
        await browser.wait_for_text(number, "#values")
        shown = await browser.run("document.getElementById('story').innerText")
        assert shown.count(HOSTILE) == 4 and "2 attempts not kept" in shown


@pytest.mark.slow
async def test_the_page_uses_the_words_of_the_terminal_and_the_library(browser: Browser) -> None:
    done = {"op": "action", "state": "done", "failures": [], "failures_total": 0}
    steps = [
        done | {"id": "01", "type": "now", "name": "the time", "result": "1798356579500"},
        done | {"id": "03", "type": "event", "name": "approval"},
    ]
    with FakeCoordinator() as fake:
        fake.add(
            transaction(
                "w", type="workflow", status="failed", finished=at(9), explanation=explanation("rolled back")
            ),
            transaction("s", status="failed", finished=at(9), explanation=explanation("stopped")),
        )
        fake.stories["w"] = story("w", steps=steps, steps_total=2)
        await browser.open(f"{fake.url}/#tx=w")
        await browser.wait_for_text("rolled back", "#summary .badge")
        await browser.wait_for_text("2026-12-27T07:29:39.500Z", "#story")
        await browser.wait("document.getElementById('story-gaps').checkVisibility()")
        await browser.open(f"{fake.url}/#tx=s")
        await browser.wait_for_text("stopped", "#summary .badge")
        await browser.open(f"{fake.url}/#view=cluster")
        await browser.wait_for_text("follower", "#members")


@pytest.mark.slow
async def test_the_members_of_etcd_are_not_taken_for_nodes(browser: Browser) -> None:
    members = [
        Member(name="e1", role="leader", is_reachable=True),
        Member(name="e2", role="voter", is_reachable=False),
        Member(name="e3", role="voter", is_reachable=None),
    ]
    with FakeCoordinator() as fake:
        fake.cluster = Cluster(node="e1", leader="e1", term=2, commit_index=9, members=members, store="etcd")
        await browser.open(f"{fake.url}/#view=cluster")
        await browser.wait_for_text("In etcd, e2 is unreachable", "#alerts")
        await browser.wait_for_text("1 of 3 reachable and 1 unknown", "#raft")
        shown = await browser.run("document.body.innerText")
        assert not any(text in shown for text in ("this node", "Ack policy", "doctor", "no majority"))
        fake.cluster = replace(fake.cluster, leader=None)
        await browser.wait_for_text("e1 finds no leader in etcd", "#alerts")
        assert browser.console == []
