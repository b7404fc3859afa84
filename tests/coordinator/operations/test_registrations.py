"""Concurrent registrations of branches share a write, and each gets its own answer."""

import asyncio
from dataclasses import replace

import pytest

from coordinator import coordinator
from coordinator.errors import AlreadyDecided, Conflict, Forbidden, StoreUnavailable, TooMany
from coordinator.operations.registrations import WRITE_BRANCHES_MAX
from coordinator.scope import Scope
from coordinator.storage import keys
from coordinator.storage.packed_kv import ACCEPTED_BYTES
from coordinator.testing.cluster import WRITE_S
from tests.support.coordinator.world import World, tcc, tcc_branch, virtually, xa, xa_branch


async def prepare(world: World, transaction=tcc) -> list[int]:
    """Return a list that gets the number of branches in each later write that has some, even if it fails."""
    await world.client.prepare(transaction())
    sizes, write = [], world.disk.write

    def count(changes):
        if size := sum(key.startswith(keys.branch_key("g", "")) for key in changes.puts):
            sizes.append(size)
        return write(changes)

    world.disk.write = count
    return sizes


def register(world: World, number: int, node: int = 0, **fields) -> asyncio.Task:
    branch = replace(tcc_branch(number), **fields)
    return asyncio.create_task(world.nodes[node].coordinator.register("g", "tcc", branch))


async def errors(*requests) -> list[type | None]:
    return [each and type(each) for each in await asyncio.gather(*requests, return_exceptions=True)]


async def stored(world: World) -> list[int]:
    return [int(branch.branch_id) for branch in (await world.client.get("g")).branches]


@pytest.mark.parametrize(("transaction", "branch"), [(tcc, tcc_branch), (xa, xa_branch)])
@pytest.mark.parametrize("sizes", [[4], [WRITE_BRANCHES_MAX, 2]])
@virtually
async def test_concurrent_registrations_share_a_write(transaction, branch, sizes: list[int]) -> None:
    async with World() as world:
        written, model = await prepare(world, transaction), transaction().model
        await asyncio.gather(*(world.client.register("g", model, branch(n)) for n in range(sum(sizes))))
        assert written == sizes
        await world.client.submit(transaction())
        await world.finished("g")
        assert [*world.participants.count("g").values()] == [1] * sum(sizes)


@virtually
async def test_those_that_arrive_during_a_write_share_the_next_and_keep_their_order() -> None:
    async with World() as world:
        written, requests = await prepare(world), []
        for number in (4, 3, 1, 2):
            requests.append(register(world, number))
            await asyncio.sleep(WRITE_S / 5)
        await asyncio.gather(*requests)
        assert (written, await stored(world)) == ([1, 3], [4, 1, 2, 3])
        await world.client.submit(tcc())
        await world.finished("g")
        assert await stored(world) == [4, 1, 2, 3]


@virtually
async def test_a_large_branch_is_written_alone() -> None:
    async with World() as world:
        written = await prepare(world)
        await asyncio.gather(*(register(world, n, payload="x" * ACCEPTED_BYTES * (n == 2)) for n in range(5)))
        assert written == [2, 1, 2]


@virtually
async def test_each_is_accepted_or_refused_on_its_own(monkeypatch) -> None:
    monkeypatch.setattr(coordinator, "BRANCHES_MAX", 2)
    async with World() as world:
        written = await prepare(world)
        assert await errors(
            register(world, 1),
            register(world, 1),
            register(world, 1, payload="other"),
            world.living.coordinator.register("g", "tcc", tcc_branch(2), Scope("stranger")),
            register(world, 3),
            register(world, 4),
        ) == [None, None, Conflict, Forbidden, None, TooMany]
        assert written == [2]
        assert (await world.client.get("g")).branches == [tcc_branch(1), tcc_branch(3)]


@virtually
async def test_none_succeeds_if_the_write_fails_or_a_decision_comes_first() -> None:
    async with World() as world:
        await prepare(world)
        world.living.is_cut_off = True
        assert await errors(*(register(world, n) for n in (1, 1, 2))) == [StoreUnavailable] * 3
        world.living.is_cut_off = False
        aborting = asyncio.create_task(world.client.abort("g", "tcc", "no"))
        await asyncio.sleep(WRITE_S / 2)
        assert await errors(*(register(world, n) for n in (1, 1, 2))) == [AlreadyDecided] * 3
        await aborting
        assert await stored(world) == []


@virtually
async def test_the_others_go_on_if_the_request_that_writes_is_cancelled() -> None:
    async with World() as world:
        await prepare(world)
        first, *others = (register(world, n) for n in (1, 2, 3))
        await asyncio.sleep(WRITE_S / 2)
        first.cancel()
        await asyncio.gather(*others)
        assert await stored(world) == [2, 3]


@virtually
async def test_a_node_that_loses_to_another_writes_again_without_a_read_barrier() -> None:
    async with World(2) as world:
        written = await prepare(world)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(coordinator.Coordinator, "_existing", None)
            await asyncio.gather(*(register(world, n, node=n % 2) for n in range(8)))
        assert (written, sorted(await stored(world))) == ([4, 4, 4], [*range(8)])
