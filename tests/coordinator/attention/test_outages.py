"""An outage is one cause with one age, whichever members have seen it, and however many routes it has."""

import asyncio

import pytest

from coordinator.errors import Conflict
from coordinator.storage import keys
from coordinator.transaction import Branch, Result, Transaction
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.world import World, saga, virtually

pytestmark = pytest.mark.slow


def order(gid: str, route: str = "do", **options: int) -> Transaction:
    made = saga(gid, **options)
    made.branches = [Branch("01", {"compensate": "", "action": f"http://pay/{route}"}, "{}")]
    return made


async def causes(world: World) -> list[tuple[str, str]]:
    answer = await Api(world).ok("unbound read", "GET /v1/causes")
    return [(cause["summary"], cause["since"]) for cause in answer["causes"]]


async def participants(world: World) -> list[tuple[str, bool, bool]]:
    """Return each address, whether it has an outage, and whether its last call has failed."""
    listed = (await Api(world).ok("unbound read", "GET /v1/status"))["participants"]
    return [(each["address"], bool(each["failing_since"]), bool(each["failures"])) for each in listed]


@pytest.mark.parametrize("orders", [1, 20])
@pytest.mark.parametrize("end", ["kill", "stop", "restart of all"])
@virtually
async def test_an_outage_outlives_the_member_that_saw_it(end: str, orders: int) -> None:
    async with World(nodes=1 if end == "restart of all" else 3) as world:
        world.participants.answers["action"] = [Result.BAD_ANSWER]
        for number in range(orders):
            await world.client.submit(order(f"g{number}"))
        await asyncio.sleep(400)
        before, stage = await causes(world), str(world.client.stage(await world.client.get("g0")))
        assert len(before) == 1
        if end == "kill":
            world.nodes[0].kill()
        else:
            await world.nodes[0].stop()
        if end == "restart of all":
            await world.__aenter__()
            await asyncio.sleep(2)
        else:
            world.nodes.pop(0)
        world.leader = world.living
        for _ in range(100):
            assert await causes(world) == before
            assert str(world.client.stage(await world.client.get("g0"))) == stage
            await asyncio.sleep(0.1)
        await asyncio.sleep(700)
        assert await causes(world) == before
        heartbeats = await world.living.coordinator.kv.range(keys.HEARTBEAT, keys.HEARTBEAT + "~")
        assert len(heartbeats) == len(world.nodes)
        await world.client.stop("g0", "ada", if_stage=stage)


@virtually
async def test_a_member_that_has_adopted_an_outage_learns_of_its_end_from_another() -> None:
    async with World(nodes=3) as world:
        world.participants.answers["action"] = [Result.BAD_ANSWER]
        await world.client.submit(order("g"))
        await asyncio.sleep(400)
        stage = str(world.client.stage(await world.client.get("g")))
        world.nodes.pop(0).kill()
        world.leader = world.living
        await asyncio.sleep(5)
        world.participants.answers["action"] = [Result.ONGOING]
        await world.client.retry("g", "ada")
        await asyncio.sleep(3)
        assert await participants(world) == [("http://pay:80", False, False)]
        with pytest.raises(Conflict, match="has recovered"):
            await world.client.stop("g", "ada", if_stage=stage)


@virtually
async def test_a_service_that_fails_every_call_is_one_cause_until_a_route_answers() -> None:
    async with World(nodes=2) as world:
        await world.client.submit(order("before", "look"))
        await world.finished("before")
        world.participants.answers["action"] = [Result.BAD_ANSWER]
        for number in range(20):
            await world.client.submit(order(f"g{number}", "abcd"[number % 4]))
        await asyncio.sleep(400)
        assert [summary for summary, _ in await causes(world)] == ["20 sagas wait for http://pay:80"]
        assert await participants(world) == [("http://pay:80", True, True)]
        found = await Api(world).ok("unbound read", "GET /v1/transactions?cause=http://pay:80")
        assert len(found["transactions"]) == 20

        healthy = order("healthy", "look")
        healthy.branches[0].branch_id, world.participants.answers["02/action"] = "02", [Result.DONE]
        assert world.client.waits_for(healthy) is None
        await world.nodes[1].coordinator.submit(healthy)
        await asyncio.sleep(5)
        assert len(await causes(world)) == 4


@virtually
async def test_a_service_whose_only_call_hangs_does_not_work_until_any_member_gets_an_answer() -> None:
    async with World(nodes=2) as world:
        world.participants.answers["action"] = [Result.TIMEOUT, Result.DONE]
        await world.client.submit(order("g", retry_interval_s=100))
        await asyncio.sleep(2)
        assert await participants(world) == [("http://pay:80", False, True)]
        await world.nodes[1].coordinator.submit(order("other"))
        await asyncio.sleep(2)
        assert await participants(world) == [("http://pay:80", False, False)]
