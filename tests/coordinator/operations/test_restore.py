"""A cluster that was restored from a backup reports nothing that the original cluster has made untrue."""

import asyncio
from dataclasses import replace

import pytest

from coordinator.errors import Unavailable
from coordinator.storage import keys
from coordinator.storage.kv import Write
from coordinator.storage.queries import Query
from coordinator.transaction import CallKey, Result, Status
from quorumlog._protocol.answers import CONFLICT
from tests.support.coordinator.world import Node, World, saga, tcc, tcc_branch, virtually


async def restore(world: World) -> None:
    await world.nodes[0].stop()
    world.cluster = "copy"
    world.nodes[0] = world.leader = await Node(world, "n1").start()
    await world.client.resume("ada")


@virtually
async def test_a_node_that_cannot_read_the_store_does_not_claim_to_have_resumed() -> None:
    async with World() as world:
        world.nodes[0].is_cut_off = True
        with pytest.raises(Unavailable):
            await world.nodes[0].coordinator.resume("ada")


@pytest.mark.parametrize("steps", [4, 70])
@virtually
async def test_a_rollback_compensates_the_steps_that_may_have_followed_the_backup(steps: int) -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.ONGOING]
        await world.client.submit(saga(steps=steps))
        await asyncio.sleep(1)
        await restore(world)
        await world.client.roll_back("g", "ada")
        assert (await world.finished("g")).status is Status.FAILED
        undone = [int(branch) for _, branch, op in world.participants.calls if op == "compensate"]
        assert undone == [*range(steps, 0, -1)]


@pytest.mark.parametrize("is_repaired_in_time", [True, False])
@virtually
async def test_a_damaged_saga_is_compensated_in_full_or_named(is_repaired_in_time: bool, caplog) -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.ONGOING]
        await world.client.submit(saga(steps=4))
        await asyncio.sleep(1)
        await world.nodes[0].stop()
        key = keys.request_key("g")
        repair = Write(puts={key: (await world.nodes[0].get(key)).value})
        world.disk.write(Write(puts={key: b"damaged"}))
        world.cluster = "copy"
        world.nodes[0] = world.leader = await Node(world, "n1").start()
        if is_repaired_in_time:
            world.disk.write(repair)
        await world.client.resume("ada")
        world.disk.write(repair)
        await world.client.roll_back("g", "ada")
        await world.finished("g")
        is_compensated = ("g", "04", "compensate") in world.participants.calls
        assert is_compensated or "transaction g cannot be read" in caplog.text
        assert is_compensated or not is_repaired_in_time


@pytest.mark.parametrize(
    "damage", [Write(puts={keys.FORMAT: b"x"}), Write(deletes=[keys.FORMAT])], ids=["put", "del"]
)
@virtually
async def test_a_copy_starts_paused_although_the_id_of_the_cluster_was_damaged(damage: Write) -> None:
    async with World() as world:
        world.participants.answers["action"] = [Result.ONGOING]
        await world.client.submit(saga())
        world.disk.write(damage)
        await asyncio.sleep(2)
        await world.nodes[0].stop()
        world.cluster = "copy"
        world.nodes[0] = world.leader = await Node(world, "n1").start()
        assert world.client.state().is_paused


async def cancel_what_was_confirmed(world: World) -> None:
    """Abort a transaction with three branches, of which the first two answer that they were confirmed."""
    answer = world.participants.answer
    world.participants.answers = {"01/cancel": [Result.REFUSED], "02/cancel": [Result.REFUSED]}
    world.participants.answer = lambda request: replace(answer(request), detail=f"{CONFLICT}: confirmed")
    await world.client.prepare(tcc())
    for number in (1, 2, 3):
        await world.client.register("g", "tcc", tcc_branch(number))
    await world.client.abort("g", "tcc", "")
    await asyncio.sleep(1)


async def attention(world: World) -> list[str]:
    page = await world.client.find(Query(needs_attention=True))
    return [each.attention() for each in page.transactions]


@virtually
async def test_a_conflict_needs_attention_until_each_branch_is_resolved() -> None:
    async with World() as world:
        await cancel_what_was_confirmed(world)
        for _ in range(2):
            [why] = await attention(world)
            step, _, _ = why.partition(":")
            assert f"tx done ID {step}" in why and "tx stop ID" in why
            assert (await world.client.get("g")).status is Status.ABORTING
            await world.client.repair("g", CallKey(*step.split("/")), "done", "ada", "undone by hand")
            await asyncio.sleep(1)
        assert ((await world.finished("g", 1)).status, await attention(world)) == (Status.FAILED, [])


@pytest.mark.parametrize("is_stopped", [True, False])
@virtually
async def test_a_conflict_ends_with_a_stop_or_a_successful_retry(is_stopped: bool) -> None:
    async with World() as world:
        await cancel_what_was_confirmed(world)
        if is_stopped:
            await world.client.stop("g", "ada")
        world.participants.answers.clear()
        assert ((await world.finished("g")).is_stopped, await attention(world)) == (is_stopped, [])
