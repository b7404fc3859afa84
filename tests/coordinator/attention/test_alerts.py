"""Who is notified of transactions that need attention, and how often."""

import asyncio
import random
from itertools import pairwise
from math import inf

import pytest

from coordinator.attention import alerts as module
from coordinator.attention.alerts import RESOLVED_AFTER_MS, Alerts, Recipient, Undelivered
from coordinator.storage import encoding, keys
from coordinator.transaction import CallKey, Result
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.world import World, saga_at, virtually

OPERATORS = Recipient(0, "https://chat.example/")
ENGINEERS = Recipient(3_600_000, "/bin/page")


@pytest.fixture(autouse=True)
def early_attention(monkeypatch):
    """Calls then need attention within 100 s. Each virtual second costs a few heartbeats."""
    monkeypatch.setattr("coordinator.transaction.DEFAULT_BACKOFF_S", 1)
    monkeypatch.setattr("coordinator.attention.detection.FAILURE_THRESHOLD_MS", 60_000)


def alerts_of(world, sent, answers=(), engineers=ENGINEERS):
    node = world.nodes[0]
    answers = list(answers)

    async def notify(recipient, notice):
        sent.append((recipient, notice))
        return answers.pop(0) if answers else None

    return Alerts(node, node.coordinator, [OPERATORS, engineers], notify, node.deps.unix_ms)


async def fail_payment(world):
    """Let the saga `pay` fail until it needs attention."""
    world.participants.answers["action"] = [Result.BAD_ANSWER]
    await world.client.submit(saga_at("pay", "pay.example"))
    await asyncio.sleep(100)


async def scan_for(alerts, seconds):
    for _ in range(seconds // 60):
        await alerts.scan()
        await asyncio.sleep(60)


@pytest.mark.slow
@virtually
async def test_operators_are_notified_once_for_each_cause_and_engineers_later() -> None:
    async with World() as world:
        world.participants.answers["action"] = [Result.BAD_ANSWER]
        for number in range(7):
            await world.client.submit(saga_at(f"pay-{number}", "pay.example"))
        await world.client.submit(saga_at("stock", "stock.example"))
        sent = []
        engineers = Recipient(600_000, "/bin/page")
        alerts = alerts_of(world, sent, engineers=engineers)
        await asyncio.sleep(10)
        await alerts.scan()
        assert sent == [], "nobody need act yet"
        await scan_for(alerts, 300)
        causes = {notice.cause: notice for _, notice in sent}
        assert [recipient for recipient, _ in sent] == [OPERATORS] * 2
        assert sorted(causes) == ["http://pay.example:80/do", "http://stock.example:80/do"]
        await scan_for(alerts, 600)
        assert [recipient for recipient, _ in sent] == [OPERATORS] * 2 + [engineers] * 2
        assert max(notice.count for _, notice in sent) == 7


@virtually
async def test_a_notice_that_did_not_arrive_is_retried_with_its_id_also_by_another_node() -> None:
    async with World() as world:
        await fail_payment(world)
        sent = []
        await alerts_of(world, sent, [Undelivered()]).scan()
        await alerts_of(world, sent).scan()
        await alerts_of(world, sent).scan()
        [(_, first), (_, second)] = sent
        assert first.notice_id == second.notice_id


@pytest.mark.slow
@virtually
async def test_a_cause_that_comes_back_is_notified_again() -> None:
    async with World() as world:
        await fail_payment(world)
        sent = []
        alerts = alerts_of(world, sent)
        await alerts.scan()
        await world.client.stop("pay", "ada")
        await asyncio.sleep(RESOLVED_AFTER_MS / 1000)
        await alerts.scan()
        await world.client.submit(saga_at("again", "pay.example"))
        await asyncio.sleep(100)
        await alerts.scan()
        assert [notice.examples for _, notice in sent] == [("pay",), ("again",)]


@pytest.mark.slow
@virtually
async def test_a_call_in_flight_is_not_a_cause_of_its_own() -> None:
    async with World() as world:
        await fail_payment(world)
        sent = []
        alerts = alerts_of(world, sent)
        await alerts.scan()
        answer, is_called = world.participants.answer, asyncio.Event()
        world.participants.answer = lambda request: is_called.set() or answer(request)
        await is_called.wait()
        assert (await world.client.get("pay")).call(CallKey("01", "action")).is_running
        await alerts.scan()
        assert [notice.cause for _, notice in sent] == ["http://pay.example:80/do"]


@virtually
async def test_a_notice_sent_before_a_crash_is_sent_again_with_the_same_id() -> None:
    async with World() as world:
        await fail_payment(world)
        sent = []
        node = world.nodes[0]

        async def die(recipient, notice):
            sent.append((recipient, notice))
            raise OSError

        with pytest.raises(OSError):
            await Alerts(node, node.coordinator, [OPERATORS], die, node.deps.unix_ms).scan()
        await asyncio.sleep(15)
        await alerts_of(world, sent).scan()
        [(_, first), (_, second)] = sent
        assert first.notice_id == second.notice_id


@virtually
async def test_many_transactions_do_not_hide_an_older_cause(monkeypatch) -> None:
    monkeypatch.setattr(module, "SCAN_TRANSACTIONS_MAX", 4)
    async with World() as world:
        world.participants.answers["action"] = [Result.BAD_ANSWER]
        await world.client.submit(saga_at("stock", "stock.example"))
        await asyncio.sleep(1)
        for number in range(5):
            await world.client.submit(saga_at(f"pay-{number}", "pay.example"))
        await asyncio.sleep(100)
        sent = []
        await alerts_of(world, sent).scan()
        assert {notice.cause for _, notice in sent} == {
            "http://pay.example:80/do",
            "http://stock.example:80/do",
        }


@pytest.mark.slow
@virtually
async def test_a_cause_among_many_transactions_is_found_and_notified_once(monkeypatch) -> None:
    """Even if a pass over all of them takes longer than `RESOLVED_AFTER_MS`."""
    monkeypatch.setattr(module, "SCAN_TRANSACTIONS_MAX", 2)
    async with World() as world:
        world.participants.answers["action"] = [Result.BAD_ANSWER]
        for number in range(9):
            address = "stock.example" if number == 4 else "pay.example"
            await world.client.submit(saga_at(f"order-{number}", address))
            await asyncio.sleep(1)
        await asyncio.sleep(100)
        sent = []
        alerts = alerts_of(world, sent)
        await scan_for(alerts, 1200)
        assert sorted(notice.cause for _, notice in sent) == [
            "http://pay.example:80/do",
            "http://stock.example:80/do",
        ]
        world.participants.answers.clear()
        await asyncio.sleep(1000)
        await scan_for(alerts, 180)
        assert not encoding.decode((await world.nodes[0].get(keys.ALERTS)).value)


async def fail_workflow(world, gid, service, trouble):
    api, token = Api(world), "unbound operate"
    await api.work(token, "poll", service, patience_ms=60_000)
    await api.command(token, service, do="start", gid=gid, function="order", arguments="[[], {}]")
    await api.command(token, service, do="append", gid=gid, claim=1, number=1, attention=trouble, halt="here")


def failing(step, error):
    return f"{step}: 6 failures in a row, the last one: {error}"


@virtually
async def test_workflows_that_fail_differently_have_different_causes_and_no_values() -> None:
    troubles = [
        ("shop", "KeyError: 'hidden'"),
        ("shop", "KeyError: 'hidden, too'"),
        ("bank", "KeyError: 'hidden'"),
        ("shop", failing("02/action, charge", "ValueError: the key hidden is wrong")),
        ("shop", failing("07/action, charge", "ValueError: hidden")),
        ("shop", failing("02/action, http://a:hidden@sms/to/1?key=hidden", "ConnectionError: hidden")),
        ("shop", failing("02/action, http://sms/to/2", "ConnectionError: hidden")),
        ("shop", "step 03 has raised OSError('hidden')"),
    ]
    async with World() as world:
        for number, (service, trouble) in enumerate(troubles):
            await fail_workflow(world, f"w{number}", service, trouble)
        sent = []
        await alerts_of(world, sent).scan()
    assert {notice.cause: notice.count for _, notice in sent} == {
        "workflow order of shop: KeyError": 2,
        "workflow order of bank: KeyError": 1,
        "workflow order of shop: ValueError in charge": 2,
        "workflow order of shop: ConnectionError in http://sms:80/to/*": 2,
        "workflow order of shop: step N has raised OSError": 1,
    }
    assert "hidden" not in repr(sent)


@virtually
async def test_causes_beyond_the_limit_are_notified_together(monkeypatch) -> None:
    monkeypatch.setattr(module, "CAUSES_MAX", 1)
    async with World() as world:
        for service in "abc":
            await fail_workflow(world, service, service, "KeyError")
        sent = []
        await alerts_of(world, sent).scan()
    assert [(notice.cause == "other causes", notice.count) for _, notice in sent] == [(False, 1), (True, 2)]


async def attempts(hosts, answers, seconds):
    """Return when the operators were sent a notice, in seconds. Each host is a cause."""
    async with World() as world:
        world.participants.answers["action"] = [Result.BAD_ANSWER]
        for host in hosts:
            await world.client.submit(saga_at(host, f"{host}.example"))
        await asyncio.sleep(100)
        sent, times = [], []
        alerts = alerts_of(world, sent, answers, engineers=Recipient(10**9, "/bin/page"))
        for second in range(0, seconds, 15):
            await alerts.scan()
            times += [second] * (len(sent) - len(times))
            await asyncio.sleep(15)
        return times


@pytest.mark.slow
@virtually
async def test_retries_back_off_up_to_a_limit_with_jitter(monkeypatch) -> None:
    monkeypatch.setattr(random, "uniform", lambda least, most: least)
    times = await attempts("a", [Undelivered()] * 8, 1500)
    assert [later - earlier for earlier, later in pairwise(times)] == [15, 15, 30, 60, 120, 240, 450, 450]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "times"),
    [
        (Undelivered(), [0, 0, 15]),
        (Undelivered(is_overloaded=True), [0, 15, 15]),
        (Undelivered(retry_after_s=40), [0, 45, 45]),
        (Undelivered(retry_after_s=inf), [0]),
    ],
)
@virtually
async def test_a_recipient_can_hold_back_its_other_notices(answer, times) -> None:
    assert await attempts("ab", [answer], 60) == times
