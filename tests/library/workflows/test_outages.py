"""A service that is down gets a few probes from `run.post`, however many workflows wait for it."""

import asyncio
import logging
from random import Random

import pytest

from quorumlog import Retry, RolledBack, Workflows
from quorumlog._protocol import backoff
from quorumlog.http import Reply
from tests.library.workflows.world import running, until, virtually

URL = "http://pay.example/take"
UNDO = "http://pay.example/give"
DOWN = Reply(503, "no upstream")
BACKLOG = 20


async def order(run, attempts: int | None = None, url: str = URL):
    await run.post(url, run.id, retry=Retry(attempts=attempts))


async def posts_within(world, seconds):
    before = len(world.posts)
    await asyncio.sleep(seconds)
    return len(world.posts) - before


async def seconds_for(work):
    began = asyncio.get_running_loop().time()
    await work
    return asyncio.get_running_loop().time() - began


@pytest.mark.slow
@pytest.mark.parametrize("failure", [DOWN, Reply(0, "refused", was_sent=False), Reply(500, "a bug")])
@virtually
async def test_a_backlog_costs_a_few_probes_and_drains_at_once(world, caplog, failure):
    world.answers[URL] = [failure]
    async with running(world, order) as flow:
        await asyncio.gather(*(flow.start(f"{n}") for n in range(BACKLOG)))
        early = await posts_within(world, 20)
        assert early < (8 if failure.status == 500 else 2) * BACKLOG
        assert all(["failures in a row" in await world.attention(f"{n}") for n in range(BACKLOG)])
        await asyncio.sleep(20)
        assert 1 <= await posts_within(world, 32) <= 4
        world.answers[URL] = [Reply(200, "")]
        assert await seconds_for(asyncio.gather(*(flow.result(f"{n}") for n in range(BACKLOG)))) < 61
        assert await posts_within(world, 1) == 0
    warnings = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert len(warnings) > BACKLOG
    assert sum(bool(record.exc_info) for record in warnings) == 1


@pytest.mark.slow
@virtually
async def test_new_calls_limited_steps_and_operators_are_not_held(world):
    world.answers[URL] = [DOWN]
    async with running(world, order) as flow:
        await asyncio.gather(*(flow.start(f"{n}") for n in range(BACKLOG)))
        await asyncio.sleep(40)
        with pytest.raises(RolledBack):
            async with asyncio.timeout(2):
                await flow.run("limited", 3)
        world.posts.clear()
        await world.coordinator.retry("19", "ada")
        await asyncio.sleep(1)
        assert '"19"' in [payload for *_, payload in world.posts]
        await flow.cancel("18")
        with pytest.raises(RolledBack):
            await flow.result("18")
        world.answers[URL] = [Reply(200, "")]
        assert await seconds_for(asyncio.gather(flow.run("new"), flow.result("17"))) < 1


@pytest.mark.slow
@virtually
async def test_calls_that_fail_for_their_data_hold_up_no_other(world):
    for n in range(8):
        world.answers[f"{URL}/{n}"] = [Reply(500, "a bug")]
    world.answers[f"{URL}/8"] = [Reply(500, "deadlock"), Reply(500, "deadlock"), Reply(200, "")]
    async with running(world, order) as flow:
        await asyncio.gather(*(flow.start(f"{n}", url=f"{URL}/{n}") for n in range(8)))
        await asyncio.sleep(70)
        assert await seconds_for(flow.run("8", url=f"{URL}/8")) < 2


@pytest.mark.slow
@virtually
async def test_such_calls_do_not_take_every_probe(world):
    for n in range(BACKLOG):
        world.answers[f"{URL}/{n}"] = [Reply(504, "too large")]
    world.answers[f"{URL}/99"] = [Reply(500, "deadlock"), Reply(200, "")]
    async with running(world, order) as flow:
        await asyncio.gather(*(flow.start(f"{n}", url=f"{URL}/{n}") for n in range(BACKLOG)))
        await asyncio.sleep(30)
        assert await seconds_for(flow.run("99", url=f"{URL}/99")) < 32


@pytest.mark.slow
@virtually
async def test_compensations_wait_for_their_own_url(world):
    async def cancelled(run):
        await run.post(URL, undo=UNDO)
        await run.event("never")

    world.answers[UNDO] = [DOWN]
    async with running(world, cancelled) as flow:
        await asyncio.gather(*(flow.start(f"{n}") for n in range(BACKLOG)))
        await until(lambda: len(world.posts) == BACKLOG)
        await asyncio.gather(*(flow.cancel(f"{n}") for n in range(BACKLOG)))
        assert await posts_within(world, 30) < 2 * BACKLOG


@pytest.mark.parametrize("attempts", [None, 2])
@virtually
async def test_retry_after_delays_only_its_own_call(world, attempts):
    world.answers[f"{URL}/1"] = [Reply(429, "", retry_after_s=20), Reply(200, "")]
    world.answers[f"{URL}/2"] = [DOWN, Reply(200, "")]
    async with running(world, order) as flow:
        first = asyncio.create_task(seconds_for(flow.run("1", attempts, f"{URL}/1")))
        assert await seconds_for(flow.run("2", attempts, f"{URL}/2")) < 2
        assert 20 <= await first < 22


@pytest.mark.slow
@virtually
async def test_a_long_retry_after_needs_attention_and_an_operator_ends_it(world):
    world.answers[URL] = [Reply(503, "", retry_after_s=3_600), Reply(200, "")]
    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(200)
        assert "failures in a row" in await world.attention("1")
        assert len(world.posts) == 1
        await world.coordinator.retry("1", "ada")
        assert await seconds_for(flow.result("1")) < 2


@pytest.mark.slow
@virtually
async def test_a_backlog_for_one_dead_url_costs_only_probes(world, monkeypatch):
    monkeypatch.setattr(backoff, "random", Random(1))
    world.answers[URL] = [DOWN]
    async with running(world, order) as flow:
        await asyncio.gather(*(flow.start(f"{n}") for n in range(500)))
        await asyncio.sleep(120)
        assert len(world.posts) - 500 <= 16, "five, and then the shortest pauses"


@pytest.mark.slow
@virtually
async def test_the_backlog_of_a_url_that_works_follows_its_probe(world, monkeypatch):
    monkeypatch.setattr(backoff, "random", Random(1))
    dead, healthy = f"{URL}?tenant=1", f"{URL}?tenant=2"
    world.answers |= {dead: [DOWN], healthy: [DOWN]}
    async with running(world, order) as flow:
        await asyncio.gather(*(flow.start(f"{n}", url=dead if n % 3 else healthy) for n in range(150)))
        await asyncio.sleep(10)
        world.answers[healthy] = [Reply(200, "")]
        world.posts.clear()
        assert await seconds_for(asyncio.gather(*(flow.result(f"{n}") for n in range(0, 150, 3)))) < 62
        await asyncio.sleep(30)
        assert sum(url == dead for url, *_ in world.posts) < 50


def test_the_headers_of_a_worker_are_limited():
    with pytest.raises(ValueError, match=r"URL prefix 1 in the headers: its headers: 20001 bytes exceeds"):
        Workflows("shop", headers={"http://pay.example": {"A": "b" * 20_000}})
