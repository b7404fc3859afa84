"""Old transactions are removed, and their ids forgotten, although no new ones arrive."""

import asyncio

import pytest

from coordinator.storage import keys, records
from coordinator.storage.kv import Write
from tests.support.coordinator.world import Node, World, saga, virtually

RETENTION_S = 120


@pytest.fixture(autouse=True)
def short_retention(monkeypatch) -> None:
    monkeypatch.setattr("tests.support.coordinator.world.RETENTION_S", RETENTION_S)


async def run_one_on_each_node(world: World) -> None:
    for node in world.nodes:
        for gid in (f"first-{node.name}", "g"):  # the first one makes it an executor
            await node.coordinator.submit(saga(gid))
            await world.finished(gid)
    await asyncio.sleep(10)


async def restart(world: World, *, is_killed: bool, down_s: int = 0) -> None:
    for node in world.nodes:
        if is_killed:
            node.kill()
        await node.stop()
    await asyncio.sleep(down_s)
    world.nodes = [await Node(world, node.name).start() for node in world.nodes]
    world.leader = world.nodes[0]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize(("nodes", "may_pack"), [(1, False), (3, True)])
@virtually
async def test_after_a_restart(monkeypatch, nodes: int, may_pack: bool, is_killed: bool) -> None:
    monkeypatch.setattr("tests.support.coordinator.world.ID_RETENTION_S", 60)
    async with World(nodes) as world:
        world.may_pack = may_pack
        await run_one_on_each_node(world)
        await restart(world, is_killed=is_killed, down_s=RETENTION_S + 60)
        await asyncio.sleep(30)
        assert (await records.read(world.living.coordinator.kv, "g")).was_removed

        await restart(world, is_killed=is_killed, down_s=120)
        await asyncio.sleep(30)
        assert await records.read(world.living.coordinator.kv, "g") is None


@virtually
async def test_after_the_death_of_an_idle_primary() -> None:
    async with World(3) as world:
        await run_one_on_each_node(world)
        assert world.nodes[0].coordinator.is_primary
        world.nodes[0].kill()
        await asyncio.sleep(RETENTION_S + 30)
        assert (await records.read(world.living.coordinator.kv, "g")).was_removed
        assert sorted(world.living.coordinator.state().executors) == ["n2", "n3"]


@virtually
async def test_nothing_is_written_while_nothing_is_overdue() -> None:
    async with World(2) as world:
        await run_one_on_each_node(world)
        await restart(world, is_killed=True)
        before = dict(world.disk.items)
        await asyncio.sleep(60)
        assert dict(world.disk.items) == before


@pytest.mark.slow
@virtually
async def test_what_cannot_be_removed_wakes_the_executors_seldom_and_fences_none() -> None:
    async with World(2) as world:
        await run_one_on_each_node(world)
        world.disk.write(Write(puts={keys.state_key("g"): b"damaged"}))
        await restart(world, is_killed=False, down_s=RETENTION_S + 60)
        await asyncio.sleep(60)
        states = set()
        for _ in range(60):
            await asyncio.sleep(5)
            states.add(world.living.coordinator.state())
        assert 1 < len(states) < 5
        assert {len(state.executors) for state in states} == {2}
