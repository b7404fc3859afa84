"""Transactions that wait, for a participant or a time, hold up nobody and miss nothing."""

import asyncio
import json
from dataclasses import replace

import pytest

from coordinator.execution import executor
from coordinator.participants.protocol import Answer
from coordinator.storage.kv import Write
from coordinator.transaction import Result, Status
from quorumlog._protocol.circuit_breaker import INITIAL_LIMIT
from tests.support.coordinator.world import Node, World, message, saga, saga_at, virtually


def make_slow(world: World, host: str, takes_s: float) -> None:
    """Let each call to a host take this long."""
    for node in world.nodes:
        call = node.call

        async def call_slowly(request, call=call):
            if f"//{host}/" in request.url:
                await asyncio.sleep(takes_s)
            return await call(request)

        node.deps.participants.call = call_slowly


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("outage_s", range(6, 17, 2))
@virtually
async def test_sagas_that_time_out_in_a_wait_queue_leak_no_slot(outage_s: int) -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.UNREACHABLE]
        options = {"retry_interval_s": 1, "timeout_to_fail_s": 20, "request_timeout_s": 10}
        for number in range(20):
            await world.client.submit(saga(f"g{number}", **options))
            await asyncio.sleep(0.2)
        await asyncio.sleep(outage_s)
        world.participants.answers.clear()
        world.participants.takes_s = 2
        for number in range(20):
            await world.finished(f"g{number}", 120)
        await world.client.submit(saga("new"))
        assert (await world.finished("new", 60)).status is Status.SUCCEED
        assert not any(each.running or each.waiting for each in world.nodes[0].deps.admission.participants())


@pytest.mark.slow
@virtually
async def test_a_timeout_takes_effect_while_the_circuit_breaker_is_open() -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.UNREACHABLE]
        for number in range(20):
            await world.client.submit(saga_at(f"earlier{number}", "up", "down", retry_interval_s=1))
        await asyncio.sleep(300)
        await world.client.submit(saga_at("g", "up", "down", timeout_to_fail_s=5))
        await asyncio.sleep(4.5)
        assert (await world.client.get("g")).status is Status.SUBMITTED
        await asyncio.sleep(1.5)
        assert (await world.client.get("g")).status is Status.FAILED


@virtually
async def test_a_backlog_does_not_crowd_out_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "RUNNERS_MAX", 2 * INITIAL_LIMIT)
    async with World() as world:
        make_slow(world, "slow", 50)
        for number in range(100):
            await world.client.submit(saga_at(f"slow{number}", "slow", request_timeout_s=60))
        await asyncio.sleep(2)
        await world.client.submit(saga_at("g", "quick"))
        assert (await world.finished("g", 1)).status is Status.SUCCEED


@virtually
async def test_a_call_is_retried_while_another_one_takes_long() -> None:
    async with World() as world:
        make_slow(world, "slow", 50)
        world.participants.answers["02/action"] = [Result.TIMEOUT, Result.DONE]
        options = {"concurrent": True, "request_timeout_s": 60, "retry_interval_s": 2}
        await world.client.submit(saga_at("g", "slow", "quick", **options))
        await asyncio.sleep(5)
        assert world.participants.count("g") == {"02/action": 2}


@pytest.mark.slow
@virtually
async def test_an_operator_does_not_wait_for_the_backoff() -> None:
    async with World() as world:
        world.participants.answers["01/action"] = [Result.TIMEOUT]
        for number in range(8):
            await world.client.submit(saga_at(f"g{number}", "a"))
        await asyncio.sleep(200)
        world.participants.answers.clear()
        await world.client.retry("g0", "somebody")
        await world.finished("g0", 0.1)


@virtually
async def test_retry_after_delays_only_its_own_call() -> None:
    async with World() as world:
        answer, limited = (
            world.participants.answer,
            [Answer(Result.BAD_ANSWER, 429, "", 1, "", retry_after_s=40)],
        )
        world.participants.answer = lambda request: limited.pop() if limited else answer(request)
        await world.client.submit(saga("limited", steps=1))
        await asyncio.sleep(1)
        await world.client.submit(saga("other", steps=1))
        await world.finished("other", 1)
        await asyncio.sleep(38)
        assert not world.participants.count("limited")
        await world.finished("limited", 2)


@pytest.mark.slow
@virtually
async def test_a_backlog_for_one_dead_url_costs_only_probes() -> None:
    async with World() as world:
        world.participants.answers["action"] = [Result.TIMEOUT]
        for number in range(500):
            await world.client.submit(saga(f"g{number}", steps=1))
        await asyncio.sleep(120)
        assert len(world.participants.calls) <= 21, "eight at first, and then the shortest pauses"


@pytest.mark.slow
@virtually
async def test_the_failing_calls_of_a_transaction_do_not_take_the_turn_of_its_others() -> None:
    async with World() as world:
        world.participants.answers["action"] = [Result.TIMEOUT]
        await world.client.submit(saga(steps=12, concurrent=True, retry_interval_s=1))
        await asyncio.sleep(60)
        before = world.participants.count("g")
        await asyncio.sleep(330)
        assert len(world.participants.count("g") - before) == 12


@virtually
async def test_an_operators_retry_does_not_wait_for_its_turn() -> None:
    async with World() as world:
        world.participants.answers["action"] = [Result.TIMEOUT]
        for number in range(8):
            await world.client.submit(saga(f"g{number}", steps=1, retry_interval_s=1))
        await asyncio.sleep(2)
        before = world.participants.count("g3")
        await world.client.retry("g3", "somebody")
        await asyncio.sleep(0.2)
        assert world.participants.count("g3") - before


@virtually
async def test_no_write_changes_more_keys_than_etcd_allows() -> None:
    async with World() as world:
        world.may_pack = False  # that write is wider, and is tested on etcd
        await world.client.submit(saga("earlier", steps=1))
        await world.finished("earlier")
        node, sizes = world.nodes[0], []
        write = node.write

        async def count(given: Write) -> int | None:
            sizes.append(len(given.puts) + len(given.deletes))
            return await write(given)

        node.write = count
        for _ in range(100):
            [slot] = node.deps.admission.admit("", ["http://a.example/do"])
            slot.release()
        transaction = saga(steps=300, concurrent=True, passes_results=True, orders={299: tuple(range(299))})
        needed = [{"$result": f"{step:02d}"} for step in range(1, 300)]
        transaction.branches[-1] = replace(transaction.branches[-1], payload=json.dumps(needed))
        world.participants.bodies = {f"{step:02d}/action": "1" for step in range(1, 300)}
        await world.client.submit(transaction)
        await world.finished("g", 60)
        assert max(sizes) <= 128
        await world.client.submit(saga("lost", steps=300, concurrent=True, request_timeout_s=5))
        await world.until("call begins")
        await world.nodes[0].stop()
        world.nodes[0] = world.leader = await Node(world, "n2").start()
        await world.finished("lost", 60)
        assert max(sizes) <= 128


@virtually
async def test_a_stopped_node_leaves_no_call_to_wait_for() -> None:
    async with World(nodes=2) as world:
        make_slow(world, "slow", 8)
        await world.client.submit(saga_at("g", "slow", request_timeout_s=45))
        await asyncio.sleep(1)
        await world.nodes[0].stop()
        world.leader = world.nodes[1]
        await world.finished("g", 10)
        assert [attempt.result for attempt in await world.client.timeline("g")] == [Result.LOST, Result.DONE]


@virtually
async def test_a_restarted_node_knows_that_its_calls_are_over() -> None:
    async with World() as world:
        world.participants.takes_s = 2
        await world.client.submit(saga("g", steps=1, request_timeout_s=45))
        await asyncio.sleep(1)
        world.nodes[0].kill()
        world.nodes[0] = world.leader = await Node(world, "n1").start()
        await world.finished("g", 5)


@pytest.mark.parametrize("restarts", [True, False])
@virtually
async def test_an_outage_does_not_prolong_a_delay(restarts: bool) -> None:
    async with World() as world:
        await world.client.submit(message("g", delay_s=30))
        await asyncio.sleep(5)
        [node] = world.nodes
        if restarts:
            await node.stop()
        node.is_cut_off = True
        await asyncio.sleep(20)
        node.is_cut_off = False
        if restarts:
            world.nodes[0] = world.leader = await Node(world, "n1").start()
        await asyncio.sleep(4)
        assert not world.participants.calls
        await world.finished("g", 3)
