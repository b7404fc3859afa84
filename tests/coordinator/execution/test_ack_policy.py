"""Participants are called only when the ack policy allows it."""

import asyncio

import pytest

from coordinator.errors import Unavailable
from coordinator.storage.kv import KVUnavailable
from coordinator.transaction import Result, Status
from tests.support.coordinator.acks import DEGRADED, MET, UNKNOWN, UNMET, UNMET_BEFORE_APPLY
from tests.support.coordinator.world import World, message, saga, tcc, tcc_branch, virtually


async def submit_saga(world: World) -> None:
    await world.client.submit(saga())


async def submit_saga_to_an_executor(world: World) -> None:
    """It is created with its first intents."""
    ack, world.ack = world.ack, MET
    await world.client.submit(saga("first"))
    await world.finished("first")
    world.ack = ack
    await world.client.submit(saga())


async def submit_saga_without_an_answer(world: World) -> None:
    """The intents of such a write are adopted without another write."""
    node, write = world.living, world.living.write

    async def lose_answer(change):
        revision = await write(change)
        if any("/g/g/" in key for key in change.puts):
            del node.write
            raise KVUnavailable("timed out", may_be_applied=True)
        return revision

    node.write = lose_answer
    with pytest.raises(Unavailable):
        await submit_saga_to_an_executor(world)


async def submit_tcc(world: World) -> None:
    await world.client.prepare(tcc())
    await world.client.register("g", "tcc", tcc_branch(1))
    await world.client.submit(tcc())


async def leave_message(world: World) -> None:
    await world.client.prepare(message())


SCENARIOS = [
    submit_saga,
    submit_saga_to_an_executor,
    submit_saga_without_an_answer,
    submit_tcc,
    leave_message,
]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("ack", [UNMET_BEFORE_APPLY, UNKNOWN], ids=["unmet", "unknown"])
@pytest.mark.parametrize("begin", SCENARIOS)
@virtually
async def test_nobody_is_called_before_the_policy_is_met(begin, ack) -> None:
    async with World() as world:
        world.ack = ack
        await begin(world)
        await asyncio.sleep(60)
        assert not world.participants.count("g")
        world.ack = MET
        assert (await world.finished("g")).status is Status.SUCCEED
        assert set(world.participants.count("g").values()) == {1}


@pytest.mark.parametrize(
    "ack", [UNMET, DEGRADED._replace(is_before_apply=True)], ids=["after_apply", "degrade"]
)
@virtually
async def test_other_policies_let_a_transaction_go_on_with_a_majority(ack) -> None:
    async with World() as world:
        world.ack = ack
        await submit_saga(world)
        assert (await world.finished("g")).status is Status.SUCCEED


@virtually
async def test_a_compensation_waits_until_the_rollback_has_met_the_policy() -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.REFUSED]
        await submit_saga(world)
        await world.until("call begins")
        world.ack = UNMET_BEFORE_APPLY
        await asyncio.sleep(60)
        assert world.participants.count("g").keys() == {"01/action", "02/action"}
        world.ack = MET
        assert (await world.finished("g")).status is Status.FAILED


@virtually
async def test_an_executor_that_takes_over_waits_too() -> None:
    async with World(2) as world:
        world.ack = UNMET_BEFORE_APPLY
        await submit_saga(world)
        await asyncio.sleep(5)
        world.living.kill()
        world.leader = world.living
        await asyncio.sleep(60)
        assert not world.participants.calls
        world.ack = MET
        assert (await world.finished("g")).status is Status.SUCCEED
