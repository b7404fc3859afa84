"""The calls from one workflow to another are in its journal, however they are written."""

import asyncio
from contextlib import suppress

import pytest

from quorumlog import NeedsAttention, Refused, Rejected, Retry, RolledBack, Run, StepFailed, Stopped
from quorumlog.workflows.calls.service_client import ServiceClient
from tests.library.workflows.clients import connected, serving
from tests.library.workflows.diary import Diary
from tests.library.workflows.operators import act, refusal
from tests.library.workflows.world import World, outcome, run_for, running, until, virtually

WAYS = ["as a step", "in a step", "directly"]


def calling(how: str, run: Run, method, *arguments, **options):
    async def helper():
        return await method(*arguments)

    if how == "directly":
        return method(*arguments)
    return run.step(method, *arguments, **options) if how == "as a step" else run.step(helper, **options)


async def offer(run: Run) -> int:
    return await run.event("price")


async def ends(world: World, gid: str) -> str:
    while (status := await world.status(gid)) not in ("succeed", "failed"):  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    return status


# --- replays ------------------------------------------------------------------------------------------------


@virtually
async def test_a_replay_makes_no_call_again(world: World) -> None:
    async with serving(world, offer, service="market"), connected(world, "market") as market:

        async def order(run: Run) -> object:
            await market.start("offer", "a")
            await market.start("offer", "b")
            await market.cancel("b")
            await market.send_message("a", "hello", message_id="1")
            await market.send("a", "price", 70)
            with pytest.raises(Rejected, match="transaction c: 404"):
                await market.send("c", "price", 80)
            with pytest.raises(RolledBack, match="transaction b: rolled back: cancelled"):
                await market.result("b")
            return await market.run("offer", "a"), await run.event("go")

        await run_for(3, world, order)
        market.link.is_cut_off = True
        await world.send("1", "go")
        assert await outcome(world, order) == (70, None)


@virtually
async def test_a_timeout_of_a_wait_for_a_child_holds_in_a_replay(world: World) -> None:
    async with running(world, offer, service="market") as child:

        async def order(run: Run) -> int:
            price = 100
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    price = await child.run("a")
            await run.event("go")
            return price

        await run_for(2, world, order)
        await world.send("a", "price", 70)
        await world.send("1", "go")
        assert await outcome(world, order) == 100


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("how", ["as a step", "directly"])
@pytest.mark.parametrize(("ends_s", "winner"), [(2, 0), (8, 1)])
@virtually
async def test_a_child_and_a_timer_keep_their_order_while_no_worker_runs(
    world: World, how: str, ends_s: int, winner: int
) -> None:
    async with running(world, offer, service="market") as child:

        async def order(run: Run) -> int:
            async for index, _ in run.as_finished(
                lambda run: calling(how, run, child.run, "a"), lambda run: run.sleep(5)
            ):
                return index

        await run_for(1, world, order)
        await asyncio.sleep(ends_s)
        await world.send("a", "price", 70)
        await asyncio.sleep(10)
        assert await outcome(world, order) == winner


@pytest.mark.parametrize("is_added", [False, True])
@virtually
async def test_a_deploy_may_add_or_remove_a_call(world: World, diary: Diary, is_added: bool) -> None:
    async with running(world, offer, service="market") as child:

        def version(*, calls: bool):
            async def order(run: Run) -> str:
                await run.step(diary.write, "a")
                if calls:
                    await child.start("a")
                await run.step(diary.write, "b")
                return await run.event("go")

            return order

        await run_for(1, world, version(calls=not is_added))
        await world.send("1", "go", "done")
        assert await outcome(world, version(calls=is_added)) == "done"
    assert diary.lines == ["a", "b"]


@virtually
async def test_a_function_that_awaits_a_child_is_suspended(world: World, early_suspension) -> None:
    async with running(world, offer, service="market") as child:

        async def order(run: Run) -> int:
            return await child.run("a")

        async with running(world, order) as flow:
            await flow.start("1")
            await until(lambda: world.state("1").is_suspended)
            await world.send("a", "price", 70)
            assert await flow.result("1") == 70
    assert [entry["data"] for entry in world.journal("1", "ended")] == ["70"]


@virtually
async def test_a_function_still_sends_in_a_finally_block_after_a_cancel(world: World) -> None:
    async with running(world, offer, service="market") as child:

        async def order(run: Run) -> None:
            try:
                await run.event("never")
            finally:
                await child.send("a", "price", 0)

        await child.start("a")
        async with running(world, order) as flow:
            await flow.start("1")
            await asyncio.sleep(1)
            await flow.cancel("1")
            assert await child.result("a") == 0


# --- messages without an id ---------------------------------------------------------------------------------


async def collect(run: Run) -> list[int]:
    numbers = []
    while number := await run.receive("number"):
        numbers.append(number)
    return numbers


async def collected(sink) -> list[int]:
    await sink.send_message("sink", "number", 0)
    return await sink.result("sink")


def paying(sink, diary: Diary, unsent: dict[str, int], *, has_ids: bool = False, where: str = "step"):
    """Return a workflow with a step that sends what is unsent, and so goes on where it failed."""

    async def send() -> None:
        for name, number in [*unsent.items()]:
            sending = sink.send_message("sink", "number", number, message_id=name if has_ids else None)
            with suppress(Exception):  # the halt cannot be caught
                if where == "task group":
                    async with asyncio.TaskGroup() as group:
                        group.create_task(sending)
                else:
                    await sending
            del unsent[name]
            diary.write(name)

    async def order(run: Run) -> None:
        if where == "undo":
            await run.step(lambda: None, undo=send)
            raise Refused("no")
        await run.step(send)

    return order


@pytest.mark.slow
@pytest.mark.parametrize("where", ["step", "task group", "undo"])
@virtually
async def test_a_retry_halts_at_an_equal_message_until_it_has_an_id(
    world: World, diary: Diary, where
) -> None:
    diary.errors["a"], unsent = [ConnectionError()], {"a": 10, "b": 20, "c": 10}
    async with running(world, collect, service="sink") as sink:
        await sink.start("sink")
        with pytest.raises(NeedsAttention, match=r"may repeat a message.*tx accept 1.*message_id=.*release"):
            await outcome(world, paying(sink, diary, unsent, where=where))
        assert unsent == {"c": 10}
        async with running(world, paying(sink, diary, unsent, has_ids=True, where=where)):
            await act(world, "retry?")
            await asyncio.sleep(60)
            assert unsent, "only an operator knows whether the step repeats its messages"
            await act(world, "release?")
            assert await ends(world, "1") == ("failed" if where == "undo" else "succeed")
        assert await collected(sink) == [10, 20, 10]


@virtually
async def test_an_operator_can_say_that_equal_messages_are_repeats(world: World, diary: Diary) -> None:
    diary.errors = {"first": [ConnectionError()], "second": [ConnectionError()]}
    async with running(world, collect, service="sink") as sink:

        async def send(name: str) -> None:
            for number in (1, 1, 2):
                await sink.send_message("sink", "number", number)
            diary.write(name)

        async def order(run: Run) -> None:
            await run.step(send, "first")
            await run.step(send, "second")

        await sink.start("sink")
        for step in ("01", "02"):
            with pytest.raises(NeedsAttention, match=f"may repeat a message: step {step}"):
                await outcome(world, order)
            await act(world, "accept?")
        await outcome(world, order)
        assert await collected(sink) == [1, 1, 2] * 2


def counting(sink, diary: Diary, ids: list[str | None], *, at_once: bool = False):
    """Return a workflow with a step that sends a 1 for each id, from the first in each attempt."""

    async def send() -> None:
        sends = (sink.send_message("sink", "number", 1, message_id=each) for each in ids)
        if at_once:
            await asyncio.gather(*sends)
        for sending in sends:
            await sending
        diary.write("sent")

    async def order(run: Run) -> None:
        await run.step(send, retry=Retry(first_s=1_000, max_s=1_000))

    return order


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize(
    ("before", "after", "action", "count"),
    [
        ([None], ["a"], "accept?", 1),
        ([None], ["a"], "release?", 2),
        ([None, None], ["a", "b", "c"], "accept?", 3),
        (["a", None], ["a", "b"], "accept?", 2),
        (["a", None], ["a", None], "accept?", 2),
        ([None], ["a", None], "accept?", 2),
    ],
)
@virtually
async def test_a_retry_halts_at_a_message_that_has_gained_an_id(
    world: World, diary: Diary, monkeypatch, before, after, action, count, at_once
) -> None:
    async def send_slowly(*arguments):  # so that concurrent requests overlap
        await asyncio.sleep(0.1)
        return await send_request(*arguments)

    send_request = ServiceClient.send_request
    monkeypatch.setattr(ServiceClient, "send_request", send_slowly)
    diary.errors["sent"] = [ConnectionError()]
    async with running(world, collect, service="sink") as sink:
        await sink.start("sink")
        await run_for(10, world, counting(sink, diary, before, at_once=at_once))
        deployed = counting(sink, diary, after, at_once=at_once)
        with pytest.raises(NeedsAttention, match="may repeat a message"):
            await outcome(world, deployed)
        await act(world, action)
        await outcome(world, deployed)
        assert await collected(sink) == [1] * count


@virtually
async def test_equal_messages_with_ids_never_halt_a_retry(world: World, diary: Diary) -> None:
    diary.errors["sent"] = [ConnectionError()]
    async with running(world, collect, service="sink") as sink:
        await sink.start("sink")
        await run_for(10, world, counting(sink, diary, ["a"]))
        await outcome(world, counting(sink, diary, ["a", "b"]))
        assert await collected(sink) == [1, 1]


@virtually
async def test_a_step_that_only_sends_needs_no_id(world: World, monkeypatch) -> None:
    async def lose_first_answer(self, gid, route, body):
        answer = await send_request(self, gid, route, body)
        if route == "message" and answer["is_new"] and body["data"] != "0":
            raise ConnectionError
        return answer

    send_request = ServiceClient.send_request
    monkeypatch.setattr(ServiceClient, "send_request", lose_first_answer)
    async with running(world, collect, service="sink") as sink:

        async def order(run: Run) -> None:
            for _ in range(2):
                await run.step(sink.send_message, "sink", "number", 1, undo=sink.send_message)
            raise Refused("no")

        await sink.start("sink")
        assert await outcome(world, order) == "rolled back: no"
        assert await collected(sink) == [1] * 4


# --- when the parent rolls back -----------------------------------------------------------------------------


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("how", ["as a step", "in a step"])
@pytest.mark.parametrize("price", [None, 70])
@virtually
async def test_an_undo_gets_the_result_of_a_child_that_succeeded_unseen(
    world: World, how: str, price
) -> None:
    results = []
    async with serving(world, offer, service="market"), connected(world, "market") as market:

        async def order(run: Run) -> None:
            await calling(how, run, market.run, "offer", "a", undo=lambda *_, result: results.append(result))
            await run.event("never")

        await run_for(1, world, order)
        if price:
            await world.send("a", "price", price)
            await ends(world, "a")
        await world.cancel("1")
        assert await outcome(world, order) == "rolled back: cancelled"
    assert results == ([] if how == "as a step" and not price else [price])


@pytest.mark.parametrize("fate", ["cancelled", "stopped", "of another parent"])
@virtually
async def test_the_undo_of_a_step_is_skipped_only_if_its_child_is_rolled_back(world, diary, fate) -> None:
    async def pack(run: Run) -> None:
        await run.step(diary.write, "packed", undo=diary.strike)
        await run.event("never")

    async with running(world, pack, service="warehouse") as child:

        async def order(run: Run) -> None:
            await run.step(child.run, "a", undo=diary.strike)

        async with running(world, order) as flow:
            for gid in "21" if fate == "of another parent" else "1":
                await flow.start(gid)
                await asyncio.sleep(0.5)
            await (world.coordinator.stop("a", "ada") if fate == "stopped" else flow.cancel("1"))
            await ends(world, "1")
    assert diary.lines == ["packed", "not packed (packed!)" if fate == "cancelled" else "not a (None)"]


@virtually
async def test_an_undo_gets_the_result_of_a_child_that_succeeded_after_the_steps_timeout(
    world: World,
) -> None:
    results = []
    async with running(world, offer, service="market") as child:

        async def order(run: Run) -> None:
            with suppress(StepFailed):
                undo = lambda _, *, result: results.append(result)  # noqa: E731
                await run.step(child.run, "a", undo=undo, timeout_s=1, retry=Retry(attempts=1))
            await run.step(child.send, "a", "price", 70)
            await run.sleep(1)
            raise Refused("too late")

        assert await outcome(world, order) == "rolled back: too late"
    assert results == [70]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("is_own", [False, True])
@virtually
async def test_a_rollback_cancels_an_awaited_workflow_only_if_it_has_started_that(
    world: World, how: str, is_own: bool
) -> None:
    async with running(world, offer, service="market") as child:

        async def order(run: Run) -> None:
            if is_own:
                await calling(how, run, child.start, "a")
            await calling(how, run, child.result, "a")

        if not is_own:
            await child.start("a")
        await run_for(1, world, order)
        await world.cancel("1")
        assert await outcome(world, order) == "rolled back: cancelled"
        assert await world.status("a") == ("failed" if is_own else "submitted")


@virtually
async def test_an_undo_that_cancels_what_its_step_started_waits_for_that(world: World, diary: Diary) -> None:
    async def unpack(_: str) -> None:
        await asyncio.sleep(5)
        diary.write("unpacked")

    async def delivery(run: Run) -> None:
        await run.step(diary.write, "packed", undo=unpack)
        await run.event("van")

    async with running(world, delivery, service="post") as child:

        async def order(run: Run) -> None:
            await run.step(diary.write, "paid", undo=diary.strike)
            await run.step(child.start, "a", undo=child.cancel)
            await run.sleep(1)
            raise Refused("no")

        assert await outcome(world, order) == "rolled back: no"
    assert diary.lines == ["paid", "packed", "unpacked", "not paid (paid!)"]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("is_seen", [False, True])
@virtually
async def test_a_stopped_child_is_no_refusal(world: World, how: str, is_seen: bool) -> None:
    async with running(world, offer, service="market") as child:

        async def order(run: Run) -> str:
            try:
                await calling(how, run, child.run, "a")
            except (StepFailed, Stopped) as error:
                return type(error).__name__

        await run_for(1, world, order)
        async with running(world, order) if is_seen else serving(world, service="other"):
            await asyncio.sleep(1)
            await world.coordinator.stop("a", "ada")
            await asyncio.sleep(2)
        assert await outcome(world, order) == ("Stopped" if how == "directly" else "StepFailed")


# --- when the parent goes on without it ---------------------------------------------------------------------


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("end", ["returns", "continues"])
@virtually
async def test_a_late_child_keeps_neither_its_parent_nor_its_lock(world: World, how: str, end: str) -> None:
    async with running(world, offer, service="market") as child:

        async def order(run: Run, is_new: bool = False) -> str:
            await run.lock("key")
            if not is_new:
                async for _ in run.as_finished(
                    lambda run: calling(how, run, child.run, "a"), lambda run: run.sleep(1)
                ):
                    break
                if end == "continues":
                    await run.continue_as_new(True)
            return "late"

        assert await outcome(world, order) == "late"
        assert await world.status("a") == "submitted"


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("verb", ["run", "start"])
@virtually
async def test_a_later_round_that_reuses_an_id_halts(world: World, how: str, verb: str) -> None:
    async def pack(run: Run) -> None: ...

    async with running(world, pack, service="warehouse") as child:

        async def order(run: Run, number: int = 0) -> None:
            await calling(how, run, getattr(child, verb), "a")
            await run.sleep(1)
            if number < 2:
                await run.continue_as_new(number + 1)

        with pytest.raises(NeedsAttention, match="an earlier round has already used the id a"):
            await outcome(world, order)


@virtually
async def test_an_undo_that_a_rerun_would_skip_needs_attention(world: World, diary: Diary) -> None:
    async def refund(run: Run) -> None: ...

    async with running(world, refund, service="bank") as child:

        async def order(run: Run) -> None:
            await run.step(diary.write, "a", undo=child.run)
            await run.event("never")

        await run_for(1, world, order)
        await act(world, "rerun?step=01")
        await run_for(3, world, order)
        await world.cancel("1")
        with pytest.raises(NeedsAttention, match="an earlier round has already used the id a"):
            await outcome(world, order)


@virtually
async def test_later_rounds_may_await_a_child_until_they_have_its_result(world: World) -> None:
    async with running(world, offer, service="market") as child:

        async def order(run: Run, number: int = 0) -> int:
            if number == 2:
                await run.step(child.send, "a", "price", 70)
                await run.sleep(1)
            async for index, price in run.as_finished(
                lambda run: run.step(child.run, "a"), lambda run: run.sleep(1)
            ):
                return await run.continue_as_new(number + 1) if index else price

        assert await outcome(world, order) == 70


@virtually
async def test_running_a_child_twice_in_one_round_is_logged(world: World, caplog) -> None:
    async def pack(run: Run) -> None: ...

    async with running(world, pack, service="warehouse") as child:

        async def order(run: Run) -> None:
            await run.step(child.run, "a")
            assert not caplog.text
            await run.step(child.run, "a")

        await outcome(world, order)
    assert "workflow 1 ran child a again" in caplog.text


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("verb", ["start", "send", "cancel"])
@virtually
async def test_a_rerun_is_refused_if_it_would_repeat_a_call(world: World, diary, how: str, verb: str) -> None:
    async with running(world, offer, service="market") as child:

        async def order(run: Run) -> None:
            await run.step(diary.write, "a")
            await calling(how, run, getattr(child, verb), "a", *["price"] * (verb == "send"))
            await run.event("never")

        await child.start("a")
        await run_for(1, world, order)
        assert "would treat it as a duplicate" in await refusal(world, "rerun?step=01")


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("other", ["1", "2"])
@virtually
async def test_workflows_that_await_each_other_need_attention(world: World, how: str, other: str) -> None:
    async def wait(run: Run) -> None:
        await run.sleep(1)
        await calling(how, run, flow.result, other if run.id == "1" else "1")

    async with running(world, wait) as flow:
        for gid in {"1", other}:
            await flow.start(gid)
        await asyncio.sleep(20)
        assert (await world.attention("1")).startswith(f"deadlock: it waits for the end of {other}")
        await flow.cancel("1")
        assert await ends(world, other) == "failed"


@virtually
async def test_a_holder_that_awaits_a_waiter_for_its_lock_needs_attention(world: World) -> None:
    async def transfer(run: Run) -> None:
        await run.lock("key")
        await run.sleep(1)
        await run.step(flow.result, "2")

    async with running(world, transfer) as flow:
        await flow.start("1")
        await asyncio.sleep(0.5)
        await flow.start("2")
        await asyncio.sleep(20)
        assert (await world.attention("2")).startswith("deadlock: it waits for a lock behind 1")
