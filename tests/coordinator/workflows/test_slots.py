"""Concurrent claims of one queue."""

import asyncio

import pytest

from coordinator.errors import StoreUnavailable
from coordinator.transaction import Status
from coordinator.workflows.requests import Worker
from coordinator.workflows.responses import Claimed
from quorumlog._protocol.state import Run
from tests.coordinator.workflows.worker_requests import append, order, renew
from tests.support.coordinator.world import World, virtually


async def queued(world: World, count: int, prefix: str = "g", **limits) -> list[str]:
    gids = [f"{prefix}{number}" for number in range(count)]
    request = Run("", 0, queue="order", **limits)
    flows = world.client.workflows
    await asyncio.gather(*(flows.start(Worker("shop", "client"), order(gid, limits=request)) for gid in gids))
    await renew(world, "p0", "p1", "p2")
    return gids


def claim(world: World, gid: str, node: int = 0, worker: int = 0):
    return world.nodes[node].coordinator.workflows.claim(Worker("shop", f"p{worker}"), gid)


def owners(answers) -> list[tuple[str, str]]:
    return [(each.transaction.gid, each.run.process) for each in answers if isinstance(each, Claimed)]


@virtually
async def test_the_claims_of_a_node_share_writes_and_get_the_slots_in_order() -> None:
    async with World() as world:
        gids = await queued(world, 120, at_once=100)
        answers = await asyncio.gather(*(claim(world, gid) for gid in gids))
        assert [gid for gid, _ in owners(answers)] == gids[:100]
        assert len({each.revision for each in answers[:100]}) == 4


@virtually
async def test_the_limits_hold_across_nodes() -> None:
    for limits in ({"at_once": 7}, {"per_minute": 7}):
        async with World(3) as world:
            gids = await queued(world, 15, **limits)
            answers = await asyncio.gather(*(claim(world, gid, n % 3, n % 3) for n, gid in enumerate(gids)))
            assert len(owners(answers)) == 7


@virtually
async def test_of_two_workers_that_ask_a_node_for_the_same_workflows_only_one_gets_each() -> None:
    async with World() as world:
        gids = await queued(world, 3, at_once=10)
        answers = await asyncio.gather(*(claim(world, gid, 0, worker) for gid in gids for worker in (0, 1)))
        assert owners(answers) == [(gid, "p0") for gid in gids]


@virtually
async def test_claims_go_on_when_the_request_that_writes_for_them_is_cancelled() -> None:
    async with World() as world:
        first, *others = [asyncio.create_task(claim(world, gid)) for gid in await queued(world, 3, at_once=3)]
        await asyncio.sleep(0.001)
        first.cancel()
        assert owners(await asyncio.gather(*others)) == [("g1", "p0"), ("g2", "p0")]


@virtually
async def test_every_claim_learns_that_the_outcome_of_their_write_is_unknown() -> None:
    async with World() as world:
        gids = await queued(world, 3, at_once=3)
        world.living.is_cut_off = True
        errors = await asyncio.gather(*(claim(world, gid) for gid in gids), return_exceptions=True)
        assert [(type(each), each.applied) for each in errors] == [(StoreUnavailable, "unknown")] * 3


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("idle_s", "started"), [(30, 0), (60, 2)])
@virtually
async def test_the_minute_of_a_rate_limit_passes_while_the_cluster_is_idle(idle_s: int, started: int) -> None:
    async with World(3) as world:
        for gid in await queued(world, 2, per_minute=2):
            await append(world, await claim(world, gid), status=Status.SUCCEED, text="1")
        await asyncio.sleep(idle_s)
        gids = await queued(world, 3, prefix="later", per_minute=2)
        assert len(owners([await claim(world, gid, node) for node, gid in enumerate(gids)])) == started
