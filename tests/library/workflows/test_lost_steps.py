"""A workflow follows the steps that a restore has taken from its journal, or is held."""

import asyncio
import json
from contextlib import closing, suppress

import pytest

from quorumlog import Refused, Run
from quorumlog._protocol import holds, step_rows
from quorumlog.http import Reply
from quorumlog.workflows.calls.requests import Call
from tests.library.workflows.operators import act, refusal
from tests.library.workflows.restored_shop import (
    Shop,
    approve,
    assert_held,
    cancel,
    restore_after,
    shop_fixture,  # noqa: F401
    with_barriers,
)
from tests.library.workflows.world import Process, World, outcome, run_for, running, virtually


def release_of(shop: Shop, added: str = ""):
    """Return the workflow of a release that may have added a step, with or without a barrier."""

    async def order(run: Run) -> None:
        await shop.book(run, "reserve")
        await run.receive("approval")
        if added and await run.patched("fraud"):
            await (run.step(shop.do, None, "fraud") if added == "step" else shop.book(run, "fraud"))
        await shop.book(run, "charge")

    return order


async def lose(world: World, function) -> None:
    """Let a workflow run to its end after a backup, and restore that."""
    await world.start()
    await world.coordinator.add_topic_url("first write", "http://a/", "")
    backup = world.backup()
    await run_for(1, world, function)
    await approve(world)
    await outcome(world, function)
    await asyncio.sleep(2)
    await world.restore(backup)


async def resend(world: World, what: str, **fields: str) -> None:
    reply = await world.request(f"resend_{what}", json.dumps({"service": "shop", "gid": "1", **fields}))
    assert reply.status == 200, reply.text


async def resend_approval(world: World) -> None:
    await resend(world, "message", name="approval", data="null", message_id="m")


@pytest.mark.sampled(cases=1)
@with_barriers
@pytest.mark.parametrize("added", ["step", "barrier"])
@virtually
async def test_a_deploy_repeats_no_charge_and_an_operator_finishes_the_order(
    world, shop: Shop, added
) -> None:
    await restore_after(approve, world, release_of(shop))
    order = release_of(shop, added)
    await approve(world)
    if shop.how == "post":  # nothing says that its service has a barrier
        await assert_held(world, order, holds.MAY_REPEAT if added == "barrier" else holds.OTHER_STEP)
        if added == "barrier":
            await act(world, "release?")
    await assert_held(world, order, f"{holds.OTHER_STEP}: step 03")
    assert "lacks the steps 03 do (done)" in await world.attention("1")
    await act(world, "accept?")
    if (shop.how, added) == ("post", "step"):
        await assert_held(world, order, holds.MAY_REPEAT)
        await act(world, "release?")
    await assert_held(world, order, f"{holds.OTHER_STEP}: step 04")
    await act(world, "done?step=04")
    assert await outcome(world, order) is None
    assert shop.ledger == ["reserve", "charge", "fraud"]


@pytest.mark.sampled(cases=1)
@with_barriers
@virtually
async def test_a_workflow_that_is_started_again_follows_its_steps(world: World, shop: Shop) -> None:
    await lose(world, shop.checkout)
    await run_for(1, world, shop.checkout)
    assert (await world.attention("1")).startswith(
        f"{holds.WENT_ON}. Its journal lacks the steps 05 do (done)."
    )
    await approve(world)
    assert await outcome(world, shop.checkout) is None
    assert shop.ledger == ["charge", "ship"]


@virtually
async def test_a_workflow_that_is_started_again_after_a_deploy_is_held(world: World, shop: Shop) -> None:
    await lose(world, release_of(shop))
    await run_for(1, world, release_of(shop, "barrier"))
    await approve(world)
    await assert_held(world, release_of(shop, "barrier"), holds.OTHER_STEP)
    assert shop.ledger == ["reserve", "charge"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("clock_ahead_s", [0, 600])
@pytest.mark.usefixtures("early_suspension")
@virtually
async def test_a_shipped_order_that_waits_again_needs_attention(world, shop: Shop, clock_ahead_s) -> None:
    shop.clock_ahead_s = clock_ahead_s
    await restore_after(approve, world, shop.checkout)
    await run_for(4, world, shop.checkout)
    assert world.state("1").is_suspended
    assert (await world.attention("1")).startswith(holds.WENT_ON)
    assert "steps that its journal lacks" in await refusal(world, "release?")


@virtually
async def test_a_late_cancel_refunds_no_shipped_order_unless_that_is_accepted(world, shop: Shop) -> None:
    await restore_after(approve, world, shop.checkout)
    await act(world, "release?")
    await cancel(world)
    await assert_held(world, shop.checkout, "its rollback would not undo them")
    assert "tx send" not in await world.attention("1")
    assert shop.ledger == ["charge", "ship"]
    await act(world, "accept?")
    assert (await outcome(world, shop.checkout)).startswith("rolled back")
    assert shop.ledger == ["charge", "ship", "undo charge"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("then", ["return", "continue", "other data", "step"])
@virtually
async def test_another_path_is_held_and_can_be_left_again(world: World, shop: Shop, then: str) -> None:
    async def order(run: Run) -> None:
        await shop.book(run, "charge")
        try:
            await run.receive("approval", timeout_s=10)
        except TimeoutError:
            if then == "continue":
                await run.continue_as_new()
            if then != "return":
                await (
                    shop.book(run, "refund") if then == "other data" else run.step(shop.do, None, "refund")
                )
            return
        await shop.book(run, "ship")

    await restore_after(approve, world, order)
    await assert_held(world, order, holds.OTHER_END if then in ("return", "continue") else holds.OTHER_STEP)
    await approve(world)
    await act(world, "rerun?step=approval")
    assert await outcome(world, order) is None
    assert shop.ledger == ["charge", "ship"]


@virtually
async def test_a_step_without_a_barrier_repeats_only_with_consent(world: World, shop: Shop) -> None:
    async def order(run: Run) -> None:
        await shop.book(run, "charge")
        await run.receive("approval")
        await run.step(shop.do, None, "mail")
        await shop.book(run, "ship")

    await restore_after(approve, world, order)
    await approve(world)
    await assert_held(world, order, holds.MAY_REPEAT)
    assert shop.ledger == ["charge", "mail", "ship"]
    assert "may repeat" in (await act(world, "release?dry_run=true"))["effects"][0]
    await act(world, "release?")
    assert await outcome(world, order) is None
    assert shop.ledger == ["charge", "mail", "ship", "mail"]


@virtually
async def test_a_release_allows_nothing_after_the_next_restore(world: World, shop: Shop) -> None:
    async def order(run: Run) -> None:
        await shop.book(run, "charge")
        await run.receive("approval")
        await run.receive("approval")
        await run.step(shop.do, None, "mail")
        await shop.book(run, "ship")

    await restore_after(None, world, order)
    await resend_approval(world)
    await act(world, "release?")
    await restore_after(approve, world, order)
    await approve(world)
    await assert_held(world, order, holds.MAY_REPEAT)
    assert shop.ledger == ["charge", "mail", "ship"]


@virtually
async def test_a_new_message_is_not_taken_for_a_lost_one(world: World, shop: Shop) -> None:
    async def account(run: Run) -> None:
        await shop.book(run, await run.receive("deposit"))
        await run.continue_as_new()

    async with running(world, account) as flow:
        await flow.start("1")
        await act(world, "send?message=deposit", '"first"')
        await asyncio.sleep(1)
        backup = world.backup()
        await act(world, "send?message=deposit", '"lost"')
        await asyncio.sleep(2)
    await world.restore(backup)
    await act(world, "send?message=deposit", '"new"')
    await assert_held(world, account, holds.OTHER_STEP)
    await act(world, "accept?")
    await assert_held(world, account, holds.OTHER_END)
    assert shop.ledger == ["first", "lost", "new"]


@pytest.mark.sampled(cases=1)
@with_barriers
@virtually
async def test_the_steps_of_a_later_generation_count_as_lost(world: World, shop: Shop) -> None:
    async def order(run: Run, generation: int = 0) -> None:
        if generation == 2:
            return await shop.book(run, "ship")
        if generation == 0:
            await shop.book(run, "charge")
            try:
                await run.receive("approval", timeout_s=10)
            except TimeoutError:
                return await run.step(shop.do, None, "refund")
        await run.continue_as_new(generation + 1)

    await restore_after(approve, world, order)
    await assert_held(world, order, "Its journal lacks the steps g2-01 ")
    await approve(world)
    await act(world, "rerun?step=approval")
    assert await outcome(world, order) is None
    assert shop.ledger == ["charge", "ship"]


@virtually
async def test_a_moved_step_that_an_operator_has_named_is_rolled_back(world: World, shop: Shop) -> None:
    def release(*steps: str):
        async def order(run: Run) -> None:
            await shop.book(run, "reserve")
            await run.receive("approval")
            for step in steps:
                await shop.book(run, step)
            if steps[0] == "pack":
                raise Refused("out of stock")

        return order

    await restore_after(approve, world, release("charge", "pack"))
    await approve(world)
    order = release("pack", "charge")
    for step in "03", "04":
        await assert_held(world, order, f"{holds.OTHER_STEP}: step {step}")
        await act(world, f"done?step={step}")
    await assert_held(world, order, holds.ROLLBACK_HELD)
    await act(world, "release?")
    assert (await outcome(world, order)).startswith("rolled back")
    assert shop.ledger[3:] == ["undo charge", "undo pack", "undo reserve"]


@virtually
async def test_a_row_without_a_tag_is_followed_only_with_consent(world: World, shop: Shop) -> None:
    await restore_after(approve, world, shop.checkout)
    with closing(shop.connect()) as connection, connection:
        connection.execute("UPDATE dtm_barrier SET trans_type = 'workflow' || SUBSTR(trans_type, -9)")
    await approve(world)
    await assert_held(world, shop.checkout, "Its journal lacks the steps 05 ")
    await act(world, "accept?")
    assert await outcome(world, shop.checkout) is None
    assert shop.ledger == ["charge", "ship"]


@virtually
async def test_a_row_without_a_tag_from_before_the_backup_is_followed(world: World, shop: Shop) -> None:
    await restore_after(approve, world, shop.checkout)
    with closing(shop.connect()) as connection, connection:
        untagged = "trans_type = 'workflow' || SUBSTR(trans_type, -9)"
        connection.execute(f"UPDATE dtm_barrier SET {untagged}, created_unix_s = 1")  # noqa: S608
    await approve(world)
    assert await outcome(world, shop.checkout) is None
    assert shop.ledger == ["charge", "ship"]


@pytest.mark.parametrize("shop", ["post"], indirect=True)
@virtually
async def test_a_handler_that_drops_the_list_refuses_no_step(world: World, shop: Shop, monkeypatch) -> None:
    async def answer(*call) -> Reply:
        reply = await shop.answer(*call)
        return Reply(409, "") if reply.status == 409 else reply._replace(has_barrier=False)

    async def order(run: Run) -> None:
        await run.post("http://shop/do", "charge")
        await run.receive("approval")
        await run.post("http://shop/do", "ship")

    monkeypatch.setattr(Process, "_call_service", staticmethod(answer))
    await restore_after(None, world, order)
    await approve(world)
    assert await outcome(world, order) is None
    assert shop.ledger == ["charge", "ship"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("action", "ledger"),
    [("rollback?", ["reserve", "undo reserve"]), ("stop?", ["reserve"]), ("send?message=end", ["reserve"])],
    ids=["cancelled", "stopped", "succeeded"],
)
@virtually
async def test_a_step_does_not_begin_if_its_workflow_ends_while_the_barrier_lists_its_rows(
    world: World, shop: Shop, action: str, ledger: list[str]
) -> None:
    async def order(run: Run) -> None:
        await shop.book(run, "reserve")
        await run.receive("approval")
        charge = asyncio.ensure_future(shop.book(run, "charge"))
        await run.receive("end")
        charge.cancel()

    async def act_during_the_call(_: Process) -> None:
        del world.hooks["call begins"]
        with suppress(asyncio.CancelledError):  # as in a thread
            await act(world, action)
            await asyncio.sleep(1)

    await restore_after(None, world, order)
    await act(world, "release?")
    async with running(world, order):
        await asyncio.sleep(1)
        world.hooks["call begins"] = act_during_the_call
        await approve(world)
        await asyncio.sleep(3)
    assert await world.status("1") in ("succeed", "failed")
    assert shop.ledger == ledger


@virtually
async def test_a_check_of_the_barriers_ends_with_its_release_even_in_a_thread(world, shop: Shop) -> None:
    async def release_during_the_call(_: Process) -> None:
        del world.hooks["call begins"]
        with suppress(asyncio.CancelledError):  # as in a thread
            await act(world, "release?")
            await asyncio.sleep(1)

    async def order(run: Run) -> None:
        await shop.book(run, "reserve")
        await run.receive("approval")

    await restore_after(None, world, order)
    shop.is_down = True
    async with running(world, order):
        while holds.UNCHECKED not in await world.attention("1"):  # noqa: ASYNC110
            await asyncio.sleep(1)
        world.hooks["call begins"] = release_during_the_call
        await asyncio.sleep(30)
        assert await world.attention("1") == ""


@virtually
async def test_a_resent_start_waits_for_an_operator(world: World, shop: Shop) -> None:
    await lose(world, shop.checkout)
    await resend(world, "start", **Call.of(shop.checkout, "1", (), {}).fields())
    assert (await world.attention("1")).startswith(holds.WAS_RESENT)
    await resend_approval(world)
    for _ in range(2):
        await assert_held(world, shop.checkout, holds.WAS_RESENT)
        assert "lacks the steps 01 do (done), 05 do (done)" in await world.attention("1")
        await world.coordinator.retry("1", "ada")
    await world.restore(world.backup())
    await assert_held(world, shop.checkout, holds.WAS_RESENT)
    assert "without a barrier may repeat" in (await act(world, "release?dry_run=true"))["effects"][0]
    await act(world, "release?")
    assert await outcome(world, shop.checkout) is None
    assert shop.ledger == ["charge", "ship"]


@pytest.mark.parametrize("has_owner", [False, True])
@virtually
async def test_a_resent_message_holds_only_a_workflow_that_lacks_it(world, shop: Shop, has_owner) -> None:
    async def order(run: Run) -> None:
        await run.receive("approval")
        await run.step(shop.do, None, "mail")
        await run.receive("end")

    await restore_after(None, world, order)
    if not has_owner:
        await resend_approval(world)
    async with running(world, order):
        await asyncio.sleep(0.5)
        await resend_approval(world)
        await asyncio.sleep(3)
        assert (await world.attention("1")).startswith(holds.WAS_RESENT)
        assert not shop.ledger
        await act(world, "release?")
        await resend_approval(world)
        await asyncio.sleep(3)
        assert (shop.ledger, await world.attention("1")) == (["mail"], "")


@pytest.mark.parametrize(
    ("room", "column", "found"),
    [
        (36, "workflow:0123abcd:charge", ("0123abcd", "charge")),
        (20, "workflow:0123abcd:ch", ("0123abcd", "ch")),
        (11, "wo:0123abcd", ("0123abcd", "")),
        (2, "wo", ("", "")),
    ],
)
def test_a_tag_is_stored_whole_or_not_at_all(room: int, column: str, found: tuple[str, str]) -> None:
    assert step_rows.labelled("workflow", "0123abcd:charge", room) == column
    assert step_rows.parse_label(f"{column}#{'f' * 24} 89abcdef") == found


def test_the_label_of_a_step_never_changes() -> None:
    assert step_rows.label_of("post", "/stock/take it/", "1:abc") == "455c36c2:takeit"
