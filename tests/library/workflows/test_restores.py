"""A restore from a backup does not silently undo or repeat a workflow."""

import asyncio
from contextlib import closing

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Refused, Run, aiohttp_participant
from quorumlog._protocol.refusals import WORK_MAY_STAND
from quorumlog.http import HttpClient
from quorumlog.io import LoopIo
from tests.library.workflows.clients import connected
from tests.library.workflows.operators import act, refusal, request
from tests.library.workflows.restored_shop import (
    Shop,
    approve,
    assert_held,
    cancel,
    restore_after,
    shop_fixture,  # noqa: F401
    with_barriers,
)
from tests.library.workflows.world import World, outcome, run_for, running, virtually
from tests.support.ports import free_port


async def test_a_participant_announces_its_barrier(tmp_path) -> None:
    shop = Shop(tmp_path / "shop.db", "post")
    app, client = web.Application(), HttpClient(LoopIo())
    app.router.add_post("/do", aiohttp_participant(shop.connect)(shop.do))
    query = "gid=1&trans_type=workflow&branch_id=01&op=action"
    async with TestServer(app, port=free_port()) as server:
        for path in ("/do", "/other"):
            reply = await client.request("POST", f"{server.make_url(path)}?{query}", body='"a"', timeout_s=60)
            assert reply.has_barrier == (path == "/do")
        await client.close()


@pytest.mark.sampled(cases=1)
@with_barriers
@virtually
async def test_a_workflow_whose_steps_stand_goes_on_and_repeats_nothing(world: World, shop: Shop) -> None:
    await restore_after(approve, world, shop.checkout)
    await approve(world)
    assert await outcome(world, shop.checkout) is None
    assert shop.ledger == ["charge", "ship"]


@virtually
async def test_a_shipped_order_is_not_refunded_and_can_get_its_message_again(world: World, shop) -> None:
    await restore_after(approve, world, shop.checkout)
    await assert_held(world, shop.checkout, "its rollback would not undo them")
    await world.restart()
    await world.coordinator.retry("1", "ada")
    await assert_held(world, shop.checkout, "its rollback would not undo them")
    assert "steps that its journal lacks" in await refusal(world, "release?")
    await approve(world)
    await act(world, "rerun?step=approval")
    assert await outcome(world, shop.checkout) is None
    assert shop.ledger == ["charge", "ship"]


@pytest.mark.sampled(cases=1)
@with_barriers
@virtually
async def test_a_refunded_order_is_not_shipped_or_refunded_again(world: World, shop: Shop) -> None:
    await restore_after(cancel, world, shop.checkout)
    await approve(world)
    await assert_held(world, shop.checkout, "was undone after the backup. Run `quorumlog tx rollback 1")
    await cancel(world)
    assert await outcome(world, shop.checkout) == f"rolled back: cancelled; {WORK_MAY_STAND}"
    assert shop.ledger == ["charge", "undo charge"]


@with_barriers
@virtually
async def test_a_step_that_its_database_has_lost_needs_attention(world: World, shop: Shop) -> None:
    await restore_after(None, world, shop.checkout)
    with closing(shop.connect()) as connection, connection:
        connection.execute("DELETE FROM dtm_barrier")
    await assert_held(world, shop.checkout, "has no record")
    assert shop.ledger == ["charge"]


@pytest.mark.parametrize("shop", ["post without a barrier"], indirect=True)
@virtually
async def test_a_service_without_a_barrier_is_not_called_and_each_hold_is_released_alone(world, shop) -> None:
    await restore_after(None, world, shop.checkout)
    await assert_held(world, shop.checkout, "cannot be checked")
    await act(world, "release?")
    await assert_held(world, shop.checkout, "its rollback is held")
    assert shop.ledger == ["charge"]


@with_barriers
@virtually
async def test_a_function_cannot_catch_the_refusal_of_a_step_that_was_undone(world: World, shop) -> None:
    async def order(run: Run) -> None:
        await run.receive("approval")
        try:
            await shop.book(run, "card")
        except Refused:
            await shop.book(run, "invoice")
        raise Refused("sold out")

    await restore_after(approve, world, order)
    await approve(world)
    await assert_held(world, order, "was undone after the backup")
    assert "It is rolled back" in (await act(world, "release?dry_run=true"))["effects"][0]
    assert shop.ledger == ["card", "undo card"]


@virtually
async def test_a_rollback_that_the_backup_has_needs_no_operator(world: World, shop: Shop) -> None:
    await run_for(1, world, shop.checkout)
    await cancel(world)
    backup = world.backup()
    await outcome(world, shop.checkout)
    await world.restore(backup)
    assert await outcome(world, shop.checkout) == "rolled back: cancelled"
    assert shop.ledger == ["charge", "undo charge"]


@virtually
async def test_a_rollback_may_be_allowed_in_advance(world: World, shop: Shop) -> None:
    await restore_after(None, world, shop.checkout)
    async with running(world, shop.checkout):
        await asyncio.sleep(1)
        await act(world, "release?")
        assert "it is not held" in await refusal(world, "release?")
        await asyncio.sleep(15)
    assert await world.status("1") == "failed"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_released", [False, True])
@virtually
async def test_the_check_waits_for_its_database(world: World, shop: Shop, is_released: bool) -> None:
    async def order(run: Run) -> None:
        await shop.book(run, "charge")
        await run.receive("approval")

    await restore_after(None, world, order)
    await approve(world)
    shop.is_down = True
    async with running(world, order) as flow:
        await asyncio.sleep(20)
        assert "failed with ConnectionError" in await world.attention("1")
        shop.is_down = is_released
        if is_released:
            await act(world, "release?")
        assert await flow.result("1") is None


@virtually
async def test_a_workflow_that_had_not_begun_is_held_too(world: World, shop: Shop) -> None:
    async with connected(world, "shop") as client:
        await client.start("checkout", "1")
    await world.restore(world.backup())
    await cancel(world)
    await assert_held(world, shop.checkout, "its rollback is held")


@virtually
async def test_its_rollback_does_not_wait_behind_a_full_queue(world: World) -> None:
    async def order(run: Run) -> None:
        await run.event("never")

    async with running(world, order, at_once=1) as flow:
        for gid in "321":
            await flow.start(gid)
        await world.restore(world.backup())
        await cancel(world)
        await asyncio.sleep(8)
        assert "its rollback is held" in await world.attention("1")


@virtually
async def test_a_child_that_the_backup_lacks_is_held_like_its_parent(world: World, shop: Shop) -> None:
    async with running(world, shop.checkout, service="till") as child:

        async def order(run: Run) -> None:
            await run.receive("approval")
            await child.run("child")

        await restore_after(None, world, order)
        await approve(world)
        await run_for(20, world, order)
        assert "its rollback is held" in await world.attention("child")
        _, answer = await request(world, "POST", "1/release?dry_run=true")
        assert answer["effects"] == ["A later rollback will not wait for an operator."]
    assert shop.ledger == ["charge"]
