"""Write-ahead intents: while calls succeed, the next one is made without a write in between."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from coordinator.participants.protocol import Answer
from coordinator.storage import encoding, keys
from coordinator.storage.kv import KVUnavailable, Write
from coordinator.transaction import Branch, Result, Status
from quorumlog._protocol.circuit_breaker import INITIAL_LIMIT
from tests.support.coordinator.world import World, message, saga, virtually


async def with_executor(world: World) -> None:
    await world.client.submit(saga("earlier"))
    await world.finished("earlier")
    world.events.clear()


@virtually
async def test_a_saga_of_two_quick_steps_takes_two_writes() -> None:
    async with World(nodes=2) as world:
        await with_executor(world)
        await world.client.submit(saga())
        await world.finished("g")
        assert world.events.count("write begins") == 2
        assert [attempt.result for attempt in await world.client.timeline("g")] == [Result.DONE] * 2


@virtually
async def test_an_outcome_does_not_wait_long_for_a_slow_step() -> None:
    async with World(nodes=2) as world:
        await world.client.submit(saga(request_timeout_s=60))
        await world.until("call is done")
        world.participants.takes_s = 50
        await asyncio.sleep(2)
        assert [attempt.branch_id for attempt in await world.client.timeline("g")] == ["01"]
        assert (await world.finished("g")).status is Status.SUCCEED


@virtually
async def test_a_withdrawn_write_ahead_intent_leaves_nothing() -> None:
    async with World(nodes=2) as world:
        await with_executor(world)
        world.participants.answers["01/action"] = [Result.REFUSED]
        await world.client.submit(saga())
        transaction = await world.finished("g")
        timeline = await world.client.timeline("g")
    assert transaction.status is Status.FAILED
    assert [*world.participants.count("g")] == ["01/action", "01/compensate"]
    assert [attempt.number for attempt in timeline] == [1, 2]


@pytest.mark.parametrize("intervene", ["stop", "roll_back"])
@virtually
async def test_a_write_ahead_intent_is_dropped_after_an_operator_intervened(intervene: str) -> None:
    async with World(nodes=2) as world:
        await with_executor(world)
        world.participants.takes_s = 0.3
        await world.client.submit(saga())
        await world.until("call begins")
        await getattr(world.client, intervene)("g", "ann")
        await asyncio.sleep(5)
        assert world.participants.count("g")["01/action"] == 1
        assert not world.participants.count("g")["02/action"]


@virtually
async def test_all_subscribers_of_a_topic_are_called_at_once() -> None:
    async with World(nodes=2) as world:
        await with_executor(world)
        world.participants.takes_s = 0.5
        subscribers = [Branch(f"01-{number:02d}", {"action": "http://a.example/do"}) for number in (1, 2)]
        await world.client.submit(replace(message(), branches=subscribers))
        assert (await world.client.wait("g", 0.9)).status is Status.SUCCEED


@virtually
async def test_a_later_step_waits_for_the_result_that_it_needs() -> None:
    """Another executor must not call it with another result."""
    async with World(nodes=2) as world:
        await with_executor(world)
        await world.client.submit(saga(passes_results=True))
        await world.finished("g")
        assert world.events.count("write begins") == 3


@virtually
async def test_an_executor_of_release_c5f6273_writes_its_own_intents() -> None:
    async with World(nodes=2) as world:
        await with_executor(world)
        world.leader = None
        earlier = {"node": "n0", "epoch": keys.NEWEST_MS}
        world.disk.write(Write({}, {keys.REGISTRY: encoding.encode(earlier)}))
        await world.client.submit(saga())
        assert not (await world.client.get("g")).calls


FAILURE = Answer(Result.TIMEOUT, None, "", 10, "")


@virtually
async def test_intents_are_written_again_after_a_circuit_breaker_opens() -> None:
    urls = ["http://a.example/", "http://b.example/"]
    async with World(nodes=2) as world:
        await with_executor(world)
        admit = world.nodes[0].deps.admission.admit
        first, second = (admit(url, [url] * INITIAL_LIMIT) for url in urls)
        transaction = saga(concurrent=True)
        transaction.branches = [
            Branch(f"{number:02d}", {"compensate": url, "action": url}) for number, url in enumerate(urls)
        ]
        await world.client.submit(transaction)
        await asyncio.sleep(0.1)
        for slot in first:
            slot.release(FAILURE, 3)
        await asyncio.sleep(1.1)
        second[0].release()
        assert (await world.finished("g", 10)).status is Status.SUCCEED


@virtually
async def test_a_call_behind_an_open_circuit_breaker_does_not_count_as_running() -> None:
    """A user would wait for it, and another executor would think that it is lost."""
    async with World(nodes=2) as world:
        await with_executor(world)
        slots = world.nodes[0].deps.admission.admit("", ["http://a.example/do"] * INITIAL_LIMIT)
        for slot in slots:
            slot.release(FAILURE, 3)
        await world.client.submit(saga())
        await asyncio.sleep(0.1)
        assert not [*(await world.client.get("g")).running()]
        assert not world.participants.count("g"), "a new transaction has closed the circuit breaker"
        assert (await world.finished("g", 10)).status is Status.SUCCEED


# The next runner must not believe that the calls of an earlier one were never made


def miss_an_answer(world: World, is_it: Callable[[Any], bool]) -> None:
    """Lose the answer to the executor's first write with calls of `g` for which `is_it` is true. Another
    node changes the transaction before the executor tries again."""
    executor, key = world.nodes[0], keys.state_key("g")
    write = executor.write
    missed = []

    async def miss(given: Write) -> int | None:
        revision = await write(given)
        if key in given.puts and not missed and is_it((state := encoding.decode(given.puts[key]))["calls"]):
            missed.append(revision)
            world.disk.write(Write({}, {key: encoding.encode({**state, "updated": 0})}))
            raise KVUnavailable("no answer", may_be_applied=True)
        return revision

    executor.write = miss


@virtually
async def test_a_step_is_compensated_after_an_unknown_write_of_its_retry() -> None:
    async with World(nodes=2) as world:
        await with_executor(world)
        world.participants.answers["01/action"] = [Result.TIMEOUT, Result.DONE]
        miss_an_answer(world, lambda calls: calls["01/action"]["attempts"] == 2)
        await world.client.submit(saga(timeout_to_fail_s=12, retry_interval_s=10))
        assert (await world.finished("g")).status is Status.FAILED
        assert world.participants.count("g")["01/compensate"] == 1


@virtually
async def test_a_runner_does_not_spin_after_a_write_with_an_unknown_outcome() -> None:
    async with World(nodes=2) as world:
        await with_executor(world)
        miss_an_answer(world, lambda calls: calls["01/action"]["status"] == "succeed")
        executor = world.nodes[0]
        call, clock = executor.call, executor.deps.clock
        read, looks = clock.now, []

        async def call_slowly(request: Any) -> Answer:
            await asyncio.sleep(50 if request.branch_id == "02" else 0)
            return await call(request)

        def look() -> int:
            looks.append(now := read())
            return now

        executor.call, clock.now = call_slowly, look
        await world.client.submit(saga(concurrent=True, request_timeout_s=60))
        await world.finished("g")
        assert len(looks) < 500, "it looked again and again whether there was something to do"


@virtually
async def test_a_step_is_compensated_after_an_internal_error_in_its_call() -> None:
    async with World(nodes=2) as world:
        await with_executor(world)
        executor = world.nodes[0]
        call = executor.call

        async def fail_once(request: Any) -> None:
            executor.call = call
            await call(request)
            raise RuntimeError

        executor.call = fail_once
        await world.client.submit(saga(timeout_to_fail_s=20))
        assert (await world.finished("g")).status is Status.FAILED
        assert world.participants.count("g")["01/compensate"] == 1
