"""A destination that is down gets a few probes, and a message that fails by itself holds up no other."""

import asyncio
import json
from itertools import pairwise

import pytest

from quorumlog import outbox
from quorumlog._protocol.answers import DATABASE_OUTAGE
from quorumlog.http import Reply
from quorumlog.outbox.relay import outages
from quorumlog.outbox.relay.fairness import Candidate, FairQueue
from tests.library.outbox.virtual import URL, Relaying
from tests.support.virtual_loop import virtually

OK = Reply(200, "")
UNREACHABLE = Reply(0, "refused", was_sent=False)
OUTAGES = {
    "unreachable": UNREACHABLE,
    "proxy": Reply(503, "no upstream"),
    "database": Reply(503, json.dumps({"error": DATABASE_OUTAGE})),
}


@pytest.mark.slow
@pytest.mark.parametrize("failure", OUTAGES)
@virtually
async def test_a_backlog_costs_a_few_probes_and_drains_at_once(monkeypatch, tmp_path, failure):
    world = Relaying(monkeypatch, tmp_path / "db", lambda _: OUTAGES[failure])
    world.producer.add(URL, range(40))
    async with world.running():
        assert await world.calls_within(20) < 40 + 20
        assert 1 <= await world.calls_within(45) <= 5
        world.answer = lambda _: OK
        assert await world.until_waiting() < 33
    assert world.in_flight_max <= 16  # of first attempts, and of retries
    assert world.producer.states() == ["sent"] * 40


@pytest.mark.slow
@virtually
async def test_a_single_deferred_message_backs_off_too(monkeypatch, tmp_path):
    world = Relaying(monkeypatch, tmp_path / "db", lambda _: OUTAGES["database"])
    world.producer.add(URL, [1])
    async with world.running():
        await asyncio.sleep(30)
        assert 1 <= await world.calls_within(30) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("status", [500, 503])
@virtually
async def test_messages_that_fail_for_their_data_hold_up_no_other(monkeypatch, tmp_path, status):
    flaky = [Reply(500, "deadlock")] * 2 if status == 500 else []
    world = Relaying(
        monkeypatch,
        tmp_path / "db",
        lambda n: Reply(status, "no") if n < 10 else flaky.pop() if flaky else OK,
    )
    world.producer.add(URL, range(10))
    async with world.running():
        await asyncio.sleep(200)
        world.producer.add(URL, [10])
        assert await world.until_waiting(10) < (12 if status == 500 else 2)


@virtually
async def test_such_messages_do_not_take_every_probe(monkeypatch, tmp_path):
    flaky = [Reply(500, "deadlock")]
    world = Relaying(
        monkeypatch, tmp_path / "db", lambda n: Reply(504, "no") if n < 30 else flaky.pop() if flaky else OK
    )
    world.producer.add(URL, range(30))
    async with world.running():
        await asyncio.sleep(10)
        world.producer.add(URL, [30])
        async with asyncio.timeout(35):
            await world.until_waiting(30)


@pytest.mark.slow
@virtually
async def test_an_operator_and_a_limit_of_failures_are_not_held(monkeypatch, tmp_path):
    world = Relaying(monkeypatch, tmp_path / "db", lambda _: UNREACHABLE)
    *_, last = world.producer.add(URL, range(20))
    async with world.running():
        await asyncio.sleep(60)
        world.calls.clear()
        outbox.retry(world.producer.connect, last)
        world.producer.add(URL, [20], reverse="http://shop/undo", check_back=URL, failures_max=3)
        await asyncio.sleep(2.5)
        assert 19 in [payload for _, payload in world.calls]
        await asyncio.sleep(8)
        assert world.producer.states()[-1] == "reversing"


@pytest.mark.parametrize(
    ("reply", "pauses_s"),
    [
        (Reply(425, ""), [1, 2, 4, 8, 10, 10]),
        (Reply(429, "", retry_after_s=20), [20, 20]),
    ],
)
@virtually
async def test_a_response_sets_the_pace_of_its_message(monkeypatch, tmp_path, reply, pauses_s):
    world = Relaying(monkeypatch, tmp_path / "db", lambda _: reply)
    world.producer.add(URL, [1], reverse="http://shop/undo", check_back=URL, failures_max=1)
    async with world.running():
        await asyncio.sleep(sum(pauses_s) + len(pauses_s) + 1)
    late_s = [
        b - a - pause_s for ((a, _), (b, _)), pause_s in zip(pairwise(world.calls), pauses_s, strict=True)
    ]
    assert all(0 <= each < 1.1 for each in late_s), "it is sent at the next poll"
    assert world.producer.states() == ["waiting"]


@pytest.mark.slow
@virtually
async def test_a_backlog_for_one_dead_url_costs_only_probes(monkeypatch, tmp_path):
    world = Relaying(monkeypatch, tmp_path / "db", lambda _: OUTAGES["proxy"])
    world.producer.store([URL] * 500)
    async with world.running():
        assert await world.calls_within(120) - 500 <= 20, "the first few, and then the shortest pauses"


@pytest.mark.slow
@pytest.mark.parametrize(("dead_urls", "waiting_max"), [(1, 2_000), (3, 2_000), (1, 200)])
@virtually
async def test_the_backlog_of_a_url_that_works_follows_its_probe(
    monkeypatch, tmp_path, dead_urls, waiting_max
):
    monkeypatch.setattr(outages, "WAITING_MAX", waiting_max)
    world = Relaying(monkeypatch, tmp_path / "db", lambda _: OUTAGES["proxy"])
    world.producer.store([f"{URL}/{number % dead_urls}" for number in range(300)] + [f"{URL}/99"] * 100)
    async with world.running():
        await asyncio.sleep(10)
        world.answer = lambda number: OK if number >= 300 else OUTAGES["proxy"]
        world.calls.clear()
        assert await world.until_waiting(399) < 31 * (dead_urls + 1)
        assert await world.until_waiting(300) < 10
        await asyncio.sleep(30)
    assert sum(number < 300 for _, number in world.calls) < 100


@pytest.mark.slow
@virtually
async def test_overdue_messages_go_oldest_first_and_two_a_second(monkeypatch, tmp_path):
    world = Relaying(monkeypatch, tmp_path / "db", lambda _: OUTAGES["proxy"])
    world.producer.store([URL] * 150, reason="down", failures=9)
    world.producer.execute("UPDATE quorumlog_outbox SET due_unix_ms = due_unix_ms - 300000 - 1000 * number")
    async with world.running():
        await asyncio.sleep(10)
        world.calls.clear()
        assert 56 <= await world.calls_within(30) <= 60 + 3, "and a few probes"
    oldest = [number for _, number in world.calls if number > 60]
    assert len(oldest) >= 55 and oldest == sorted(oldest, reverse=True)


def test_a_long_url_is_refused_and_a_stored_one_is_routed(producer):
    with pytest.raises(ValueError, match="limited to 2048 characters"):
        producer.add(f"{URL}/{'a' * 2_048}", [1])
    queue = FairQueue()
    queue.put(Candidate(1, 1, f"{URL}/{'a' * 1_000_000}", False))  # hours, if the search for ids backtracks
    assert len(queue.take()) == 1
