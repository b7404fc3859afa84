"""The write that stores the decision about a TCC transaction."""

import asyncio

import pytest

from coordinator.errors import Unavailable
from coordinator.storage import encoding, keys
from coordinator.transaction import Status
from quorumlog._protocol.circuit_breaker import INITIAL_LIMIT
from tests.support.coordinator.world import World, saga, tcc, tcc_branch, virtually


async def prepare(world: World) -> None:
    await world.client.submit(saga("first"))  # the nodes become executors
    await world.finished("first")
    await world.client.prepare(tcc())
    for number in (1, 2):
        await world.client.register("g", "tcc", tcc_branch(number))


def intents(world: World) -> list[str]:
    return sorted(encoding.decode(world.disk.items[keys.state_key("g")].value)["calls"])


@pytest.mark.parametrize(("node", "stored"), [(0, ["01/confirm", "02/confirm"]), (1, [])])
@virtually
async def test_only_the_owner_stores_the_intents_with_the_decision(node: int, stored: list[str]) -> None:
    async with World(3) as world:
        await prepare(world)
        await world.nodes[node].coordinator.submit(tcc())
        assert intents(world) == stored
        assert (await world.finished("g")).status is Status.SUCCEED
        assert world.participants.count("g") == {"01/confirm": 1, "02/confirm": 1}


@virtually
async def test_no_branch_is_confirmed_if_an_abort_at_another_node_came_first() -> None:
    async with World(3) as world:
        await prepare(world)
        aborted, submitted = await asyncio.gather(
            world.nodes[1].coordinator.abort("g", "tcc", "no"),
            world.nodes[0].coordinator.submit(tcc()),
            return_exceptions=True,
        )
        assert aborted is None and submitted.outcome.status in (Status.ABORTING, Status.FAILED)
        assert (await world.finished("g")).status is Status.FAILED
        assert world.participants.count("g") == {"01/cancel": 1, "02/cancel": 1}


@virtually
async def test_a_decision_that_could_not_be_stored_is_reported_and_leaves_the_timeout_in_force() -> None:
    async with World() as world:
        await prepare(world)
        world.living.is_cut_off = True
        with pytest.raises(Unavailable):
            await world.client.submit(tcc())
        world.living.is_cut_off = False
        assert (await world.finished("g")).status is Status.FAILED
        assert world.participants.count("g") == {"01/cancel": 1, "02/cancel": 1}


@virtually
async def test_branches_that_wait_for_their_slots_need_no_further_write() -> None:
    async with World() as world:
        await prepare(world)
        for number in range(3, INITIAL_LIMIT + 3):
            await world.client.register("g", "tcc", tcc_branch(number))
        world.events.clear()
        await world.client.submit(tcc())
        assert (await world.finished("g")).status is Status.SUCCEED
        assert world.events.count("write is done") == 2
        assert [*world.participants.count("g").values()] == [1] * (INITIAL_LIMIT + 2)
