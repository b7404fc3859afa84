"""A jump of a wall clock ends no wait early, and an outage prolongs none."""

import asyncio

import pytest

from coordinator.clocks.clock import Reading, SteadyClock
from coordinator.storage import records, workflows
from coordinator.workflows.requests import Start, Worker
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.machine import Append
from quorumlog._protocol.state import Run
from tests.support.coordinator import world as world_module
from tests.support.coordinator.world import Node, World, message, saga, virtually

YEAR_MS = 365 * 86_400_000
with_each_jump = pytest.mark.parametrize("jump_ms", [YEAR_MS, -YEAR_MS], ids=["ahead", "back"])


async def restart(world: World, index: int, down_s: float = 0, jump_ms: int = 0) -> None:
    """Kill a node, and start it again. Its wall clock jumps by `jump_ms` in between."""
    old = world.nodes[index]
    old.kill()
    await asyncio.sleep(down_s)
    new = world.nodes[index] = Node(world, old.name)
    new.wall_clock_ahead_ms = old.wall_clock_ahead_ms + jump_ms
    await new.start()
    world.leader = world.nodes[0]


class Waits:
    """A delayed message, and a workflow that sleeps. Both are due after 20 seconds."""

    def __init__(self, world: World) -> None:
        self._world = world

    async def begin(self) -> Waits:
        self._due_s = asyncio.get_running_loop().time() + 20
        await self._world.client.submit(message("m", delay_s=20))
        flows = self._world.living.coordinator.workflows
        await flows.heartbeats.renew("shop", "w", 60_000)
        await flows.start(Worker("shop", "w"), Start(workflows.new("f", "shop", "nap", "[]"), Run("", 0)))
        timer = Entry("timer", id="01", after_ms=20_000)
        await flows.append("shop", "f", Append("w", 1, 0, 1, [timer]))
        return self

    async def have_ended(self) -> tuple[bool, bool]:
        asked = [
            node.coordinator.workflows.append("shop", "f", Append("w", 1, 0)) for node in self._world.nodes
        ]
        runs = [found.run for found in await asyncio.gather(*asked)]
        return bool(self._world.participants.calls), not all(run.timers for run in runs)

    async def check_end_on_time(self) -> None:
        assert await self.have_ended() == (False, False)
        await asyncio.sleep(self._due_s - 0.2 - asyncio.get_running_loop().time())
        assert await self.have_ended() == (False, False)
        await asyncio.sleep(0.5)
        assert await self.have_ended() == (True, True)


@pytest.mark.sampled(cases=1)
@with_each_jump
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("size", "jumping"), [(1, [0]), (3, [0]), (3, [1]), (3, [0, 1, 2])], ids=str)
@virtually
async def test_a_jump_changes_no_wait(size: int, jumping: list[int], jump_ms: int, restarts: bool) -> None:
    async with World(size) as world:
        waits = await Waits(world).begin()
        await asyncio.sleep(2)
        for index in jumping:
            world.nodes[index].wall_clock_ahead_ms = jump_ms
        await asyncio.sleep(2)
        if restarts:
            await restart(world, jumping[0])
        await waits.check_end_on_time()


@pytest.mark.sampled(cases=1)
@with_each_jump
@pytest.mark.parametrize("index", [0, 1])
@virtually
async def test_a_node_that_starts_with_a_wrong_clock_follows_the_others(index: int, jump_ms: int) -> None:
    async with World(3) as world:
        waits = await Waits(world).begin()
        await asyncio.sleep(2)
        await restart(world, index, 0.1, jump_ms)
        await waits.check_end_on_time()


@with_each_jump
@virtually
async def test_an_outage_after_a_jump_prolongs_no_wait(jump_ms: int) -> None:
    async with World() as world:
        await world.client.submit(saga())
        await asyncio.sleep(10)
        world.participants.calls.clear()
        world.living.wall_clock_ahead_ms = jump_ms
        await asyncio.sleep(1)
        await restart(world, 0)
        waits = await Waits(world).begin()
        await asyncio.sleep(2)
        await restart(world, 0, down_s=12)
        await waits.check_end_on_time()


@pytest.mark.sampled(cases=2)
@with_each_jump
@pytest.mark.parametrize("is_corrected", [False, True])
@virtually
async def test_a_jump_changes_no_retention(monkeypatch, jump_ms: int, is_corrected: bool) -> None:
    monkeypatch.setattr(world_module, "RETENTION_S", 30)
    monkeypatch.setattr(world_module, "ID_RETENTION_S", 30)

    async def removed_after(seconds: float) -> list[bool | None]:
        await asyncio.sleep(seconds)
        found = [await records.read(world.living.coordinator.kv, gid) for gid in ("before", "after")]
        return [stored and stored.was_removed for stored in found]

    async with World() as world:
        for gid in ("before", "after"):
            await world.client.submit(saga(gid))
            await world.finished(gid)
            world.living.wall_clock_ahead_ms = jump_ms
        world.living.wall_clock_ahead_ms *= not is_corrected
        assert await removed_after(29) == [False, False]
        assert await removed_after(10) == [True, True]
        world.living.wall_clock_ahead_ms += YEAR_MS
        assert await removed_after(20) == [True, True]
        assert await removed_after(15) == [None, None]


def test_old_readings_do_not_set_the_clock_back() -> None:
    now_s = 0.0
    clock = SteadyClock(lambda: now_s)
    clock.start(60_000, Reading(0, 0))
    for steady_ms in range(0, 10_000, 400):  # the node is catching up with the log
        clock.follow(steady_ms)
        now_s += 0.001
    assert (clock.now(), clock.at_least(), clock.wait_ms(60_000)) == (60_025, 9_601, 500)
