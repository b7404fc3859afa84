"""Messages to a workflow, and the progress that it publishes."""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass

import pytest

from coordinator.workflows import requests
from quorumlog import Refused, Rejected, RolledBack, Run, SyncRun
from quorumlog._protocol import machine
from quorumlog.databases import InvalidUsage
from tests.library.workflows.clients import connected, serving
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import (
    World,
    outcome,
    run_for,
    running,
    virtually,
    with_a_fault_anywhere,
)


@dataclass
class Item:
    name: str
    count: int


async def with_messages(world: World, function, *messages: tuple[float, str, object]) -> object:
    """Return the outcome of the workflow "1". Each message is sent after its delay."""

    async def send() -> None:
        for delay_s, name, value in messages:
            await asyncio.sleep(delay_s)
            await shop.send_message("1", name, value)

    async with connected(world) as shop, asyncio.TaskGroup() as group:
        await shop.start(function.__name__, "1")
        group.create_task(send())
        return await outcome(world, function)


@with_a_fault_anywhere
async def test_each_message_is_received_once_and_in_order(world: World, diary: Diary) -> None:
    async def order(run: Run) -> list:
        found = []
        while item := await run.receive("item"):
            found.append(await run.step(diary.write, item))
        return [*found, await run.receive("note")]

    messages = [(0, "note", "hi"), (0, "item", "a"), (0, "item", "a"), (1, "item", "b"), (15, "item", None)]
    assert await with_messages(world, order, *messages) == ["a!", "a!", "b!", "hi"]


@with_a_fault_anywhere
async def test_a_message_after_the_timeout_is_kept(world: World, diary: Diary) -> None:
    async def order(run: Run) -> list:
        with pytest.raises(TimeoutError, match="workflow 1 timed out waiting for the message item"):
            await run.receive("item", timeout_s=1)
        return [await run.receive("item", timeout_s=60)]

    assert await with_messages(world, order, (9, "item", "late")) == ["late"]


@pytest.mark.parametrize(("sent_s", "result"), [(3, ["a"]), (6, ["timeout", "a"])])
@virtually
async def test_a_timeout_is_decided_while_no_worker_runs(world: World, sent_s: float, result: list) -> None:
    async def order(run: Run) -> list:
        try:
            return [await run.receive("item", timeout_s=5)]
        except TimeoutError:
            return ["timeout", await run.receive("item")]

    await run_for(1, world, order)
    async with connected(world) as shop:
        await asyncio.sleep(sent_s - 1)
        await shop.send_message("1", "item", "a")
        await asyncio.sleep(10)
    assert await outcome(world, order) == result


@with_a_fault_anywhere
async def test_a_timeout_of_zero_drains_the_queue(world: World, diary: Diary) -> None:
    def order(run: SyncRun) -> list[Item]:
        found = []
        run.receive("go")
        with suppress(TimeoutError):
            while True:
                found.append(run.receive("item", timeout_s=0, returns=Item))
        assert all(isinstance(each, Item) for each in found)
        return found

    items = [Item("a", 1), Item("b", 2)]
    assert await with_messages(world, order, *((0, "item", each) for each in items), (0, "go", 1)) == items


@pytest.mark.parametrize("in_tasks", [False, True])
@with_a_fault_anywhere
async def test_concurrent_receivers_share_the_messages(world: World, diary: Diary, in_tasks: bool) -> None:
    async def consume(run: Run, name: str) -> None:
        while item := await run.receive("item"):
            await run.step(diary.write_slowly, f"{item} {name}")

    async def order(run: Run) -> None:
        if in_tasks:
            await asyncio.gather(consume(run, "x"), consume(run, "y"))
        else:
            await run.gather(lambda run: consume(run, "x"), lambda run: consume(run, "y"))

    await with_messages(world, order, *((0.2, "item", each) for each in ("a", "b", "c", None, None)))
    assert sorted(line[0] for line in diary.once) == ["a", "b", "c"]


@with_a_fault_anywhere
async def test_the_loser_of_a_race_takes_no_later_message(world: World, diary: Diary) -> None:
    async def order(run: Run) -> list:
        async for index, _ in run.as_finished(lambda run: run.receive("item"), lambda run: run.sleep(1)):  # noqa: B007
            break
        return [index, await run.receive("item")]

    assert await with_messages(world, order, (9, "item", "a")) == [1, "a"]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("iterations", range(4))
@virtually
async def test_a_wait_that_is_cancelled_as_its_message_comes_loses_none(
    world: World, iterations: int
) -> None:
    """As when `asyncio.timeout` expires in the same iteration of the event loop."""
    waits: list[asyncio.Task] = []

    async def order(run: Run) -> list:
        waits.append(asyncio.create_task(run.receive("item")))
        if len(waits) > 1:  # the replay
            asyncio.get_running_loop().call_later(1, waits[-1].cancel)
        await asyncio.wait(waits[-1:])
        first = await run.receive("item", timeout_s=5) if waits[-1].cancelled() else waits[-1].result()
        await run.sleep(5)
        return [first, await run.receive("item", timeout_s=5)]

    def cancel_after(iterations: int) -> None:
        if iterations:
            asyncio.get_running_loop().call_soon(cancel_after, iterations - 1)
        else:
            waits[0].cancel()

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
        replay = flow.process.flows.worker.executions["1"].replay
        receive = replay.receive
        replay.receive = lambda entries: (receive(entries), cancel_after(iterations))
        await flow.send_message("1", "item", "a")
        await asyncio.sleep(1)
        await flow.send_message("1", "item", "b")
    assert await outcome(world, order) == ["a", "b"]


@virtually
async def test_events_and_messages_have_names_of_their_own(world: World) -> None:
    async def order(run: Run) -> list:
        return [await run.event("a"), await run.receive("a"), await run.event("a")]

    async with running(world, order) as flow:
        await flow.start("1")
        await flow.send_message("1", "a", "message")
        await flow.send("1", "a", "event")
        assert await flow.result("1") == ["event", "message", "event"]


@virtually
async def test_a_message_of_another_type_counts_as_received(world: World) -> None:
    async def order(run: Run) -> Item:
        with pytest.raises(ValueError, match="Item"):
            await run.receive("item", returns=Item)
        return await run.receive("item", returns=Item)

    assert await with_messages(world, order, (0, "item", []), (0, "item", Item("a", 1))) == Item("a", 1)


# --- sending ------------------------------------------------------------------------------------------------


async def collect(run: Run) -> list:
    found = []
    while (item := await run.receive("item")) != "end":
        found.append(item)
    return found


@virtually
async def test_an_id_makes_sending_idempotent(world: World) -> None:
    async with connected(world) as shop, serving(world, collect):
        await shop.start(collect, "1")
        await asyncio.gather(
            *(shop.send_message("1", "item", {"a": 1, "b": 2}, message_id="m") for _ in "123")
        )
        await shop.send_message("1", "item", {"b": 2, "a": 1}, message_id="m")
        for name, value in (("item", 2), ("other", {"a": 1, "b": 2})):
            with pytest.raises(Rejected, match="already has a different message with this id"):
                await shop.send_message("1", name, value, message_id="m")
        await shop.send_message("1", "item", "end", message_id="last")
        assert await shop.result("1") == [{"a": 1, "b": 2}]
        await shop.send_message("1", "item", "end", message_id="last")
        with pytest.raises(Rejected, match="it has ended"):
            await shop.send_message("1", "item", "end")


@pytest.mark.slow
@virtually
async def test_many_concurrent_senders(world: World) -> None:
    async with connected(world) as shop, serving(world, collect):
        await shop.start(collect, "1")
        await asyncio.gather(*(shop.send_message("1", "item", number) for number in range(50)))
        await shop.send_message("1", "item", "end")
        assert sorted(await shop.result("1")) == [*range(50)]


@virtually
async def test_only_the_latest_ids_are_remembered(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "MESSAGE_IDS_MAX", 2)
    async with connected(world) as shop, serving(world, collect):
        await shop.start(collect, "1")
        for item in [*"ababcbca", "end"]:
            await shop.send_message("1", "item", item, message_id=item)
        assert await shop.result("1") == [*"abca"]


@virtually
async def test_messages_that_are_refused(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "EVENTS_MAX", 2)
    async with connected(world) as shop:
        await shop.start(collect, "1")
        for name, value, message_id in [
            ("", 1, None),
            ("a\n", 1, None),
            ("a", 1, ""),
            ("a", 1, 7),
            ("a", object(), None),
        ]:
            with pytest.raises(ValueError, match="message"):
                await shop.send_message("1", name, value, message_id=message_id)
        with pytest.raises(Rejected, match=r"the message is .* over the limit of 400000"):
            await shop.send_message("1", "item", "x" * 400_000, message_id="big")
        for item in ("big", "end", "end"):
            await shop.send_message("1", "item", item, message_id=item)
        with pytest.raises(Rejected, match="the limit of 2 events and messages"):
            await shop.send_message("1", "item", "third")
        async with serving(world, collect):
            assert await shop.result("1") == ["big"]


@virtually
async def test_a_rollback_ends_the_wait_and_refuses_messages(world: World) -> None:
    async def order(run: Run) -> None:
        await run.step(lambda: None, undo=lambda: asyncio.sleep(5))
        await run.receive("item")

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
        await flow.cancel("1")
        with pytest.raises(Rejected, match="it is being rolled back"):
            await flow.send_message("1", "item")
        with pytest.raises(RolledBack):
            await flow.result("1")


@pytest.mark.parametrize("message_id", [None, "m"])
@virtually
async def test_a_function_sends_only_with_an_id(world: World, message_id: str | None) -> None:
    """Otherwise each replay would send the message again."""

    async def order(run: Run) -> None:
        await shop.send_message("list", "item", "a", message_id=message_id)
        await run.sleep(5)
        await run.step(shop.send_message, "list", "item", "end")

    async with connected(world) as shop, serving(world, collect):
        await shop.start(collect, "list")
        await run_for(1, world, order)
        if message_id:
            await outcome(world, order)
            assert await shop.result("list") == ["a"]
        else:
            with pytest.raises(InvalidUsage, match="pass a message_id, or send the message in a step"):
                await outcome(world, order)
            assert not world.journal("list", "message")


# --- progress -----------------------------------------------------------------------------------------------


@with_a_fault_anywhere
async def test_progress_never_goes_back_and_outlasts_the_workflow(world: World, diary: Diary) -> None:
    seen = []

    async def look(number: int) -> None:
        seen.append(await shop.progress("1") or 0)
        if seen[-1] < number - 1:
            raise Refused("the progress is older than the last result")

    async def order(run: Run) -> None:
        for number in (1, 2, 3):
            await run.set_progress(number)
            await run.step(look, number)
        await run.set_progress(4)

    async with connected(world) as shop:
        assert await outcome(world, order) is None
        assert await shop.progress("1") == 4
    assert seen == sorted(seen)


@virtually
async def test_progress_is_read_without_a_worker(world: World) -> None:
    async def order(run: Run) -> None:
        await run.set_progress(Item("packed", 2))
        await run.receive("go")

    async with connected(world) as shop:
        await shop.start(order, "1")
        assert await shop.progress("1", returns=Item) is None
        await run_for(1, world, order)
        assert await shop.progress("1") == {"name": "packed", "count": 2}
        assert await shop.progress("1", returns=Item) == Item("packed", 2)


@virtually
async def test_progress_is_stored_with_a_large_result(world: World) -> None:
    async def large() -> str:
        return "x" * 399_990

    async def order(run: Run) -> None:
        await run.set_progress("first")
        await asyncio.sleep(0)  # while that is being stored, the next one and the result queue up
        await run.set_progress("second")
        await run.step(large)
        await run.receive("go")

    world.fault_at = "done is stored"
    async with connected(world) as shop:
        for _ in range(2):
            await run_for(5, world, order)
        assert await shop.progress("1") == "second"


@virtually
async def test_a_step_and_a_rollback_publish_progress(world: World) -> None:
    async def upload(run: Run) -> None:
        await run.set_progress("half")
        await asyncio.sleep(5)

    async def order(run: Run) -> None:
        try:
            await run.step(upload, run)
            raise Refused("no")
        finally:
            await run.set_progress("over")

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
        assert await flow.progress("1") == "half"
        with pytest.raises(RolledBack):
            await flow.result("1")
        assert await flow.progress("1") == "over"


@virtually
async def test_a_blocking_step_publishes_progress(world: World) -> None:
    def order(run: SyncRun) -> None:
        run.step(lambda: run.set_progress("half"))
        run.receive("go")

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
        assert await flow.progress("1") == "half"


@virtually
async def test_progress_that_is_refused(world: World) -> None:
    async def order(run: Run) -> None:
        await run.set_progress("€" * 10_000)
        for value in ("€" * 30_000, object(), float("nan")):
            with pytest.raises(ValueError, match="the progress"):
                await run.set_progress(value)

    async with running(world, order) as flow:
        await flow.run("1")
        assert await flow.progress("1") == "€" * 10_000


@virtually
async def test_progress_survives_a_crash_although_another_branch_has_a_later_entry(world: World) -> None:
    async def report(run: Run) -> None:
        await run.step(str)
        await run.set_progress("packed")

    async def order(run: Run) -> None:
        await run.gather(report, lambda run: run.step(str))

    async with running(world, order) as flow:
        world.fault_at = "done is stored"
        await flow.process.or_ends(flow.run("1"))
    assert len(world.journal("1", "done")) == 2
    async with running(world, order) as flow:
        await flow.run("1")
        assert await flow.progress("1") == "packed"


@virtually
async def test_concurrent_messages_take_one_write_each(world: World) -> None:
    async def order(run: Run) -> None:
        await run.event("never")

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(30)
    before = world.cluster.events.count("write begins")
    await asyncio.gather(
        *(world.coordinator.workflows.send_message("shop", "1", "a", "1", str(n)) for n in range(30))
    )
    assert world.cluster.events.count("write begins") - before < 35


@pytest.mark.parametrize("marks", [1, 2])
@virtually
async def test_byte_order_marks_do_not_reach_the_worker(world: World, marks: int) -> None:
    async def add(run: Run, number: int) -> int:
        return number + await run.receive("more", returns=int)

    async def post(route: str, **fields: str) -> None:
        reply = await world.request(route, json.dumps({"service": "shop", "gid": "1", **fields}))
        assert reply.status == 200

    async with running(world, add) as flow:
        await post("start", function="add", arguments="\ufeff" * marks + "[[1], {}]")
        await post("message", name="more", message_id="1", data="\ufeff" * marks + "2")
        assert await flow.result("1") == 3


@pytest.mark.parametrize(
    ("returns", "wrong", "right"),
    [
        (bool, "false", False),
        (bool, {"approved": False}, True),
        (int, "40", 40),
        (int, None, 0),
        (float, True, 3),
        (str | None, 3, None),
        (tuple[int, str], [1, 2], [1, "2"]),
        (dict[str, list[int]], {"a": ["1"]}, {"a": [1]}),
    ],
)
@virtually
async def test_a_message_must_have_the_plain_type_too(world: World, returns, wrong, right) -> None:
    async def order(run: Run) -> object:
        with pytest.raises(ValueError, match="not a valid"):
            await run.receive("answer", returns=returns)
        return await run.receive("answer", returns=returns)

    assert await with_messages(world, order, (0, "answer", wrong), (0, "answer", right)) == right
