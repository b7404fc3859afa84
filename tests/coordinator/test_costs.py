"""What a saga and a workflow cost. Lower a count after a cut, and raise one only for a good reason."""

import asyncio
from typing import NamedTuple

from coordinator.transaction import Status
from quorumlog._protocol.entries import Entry
from tests.coordinator.workflows.worker_requests import append, begin
from tests.support.coordinator.world import World, saga, virtually


class Cost(NamedTuple):
    writes: int
    key_changes: int
    calls: int


async def cost_of(run) -> Cost:
    """Return what the second run costs, since the first also sets the store up."""
    async with World(3) as world:
        await run(world, "first")
        await asyncio.sleep(0.3)
        writes, calls = [], len(world.participants.calls)
        world.living.follow("", writes.append)
        await run(world, "second")
        await asyncio.sleep(0.3)
        own = [changes for changes in writes if any("second" in change.key for change in changes)]
        return Cost(len(own), sum(map(len, own)), len(world.participants.calls) - calls)


@virtually
async def test_a_saga_of_two_steps() -> None:
    async def run(world: World, gid: str) -> None:
        await world.client.submit(saga(gid))
        await world.finished(gid)

    assert await cost_of(run) == Cost(writes=2, key_changes=8, calls=2)


@virtually
async def test_a_workflow_of_three_steps() -> None:
    async def run(world: World, gid: str) -> None:
        claimed = await begin(world, gid=gid)
        for number in (1, 2, 3):
            step = Entry("done", id=f"0{number}", type="step", name="take", data="3")
            await append(world, claimed, number, number - 1, entries=[step])
        await append(world, claimed, 4, 3, status=Status.SUCCEED, text="7")

    assert await cost_of(run) == Cost(writes=5, key_changes=21, calls=0)
