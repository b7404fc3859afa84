"""Locks: who gets them when, and when they are released."""

import asyncio
from contextlib import suppress

import pytest

from coordinator.storage import workflows
from coordinator.storage.kv import Write
from quorumlog import Refused, RolledBack, Run
from tests.library.workflows.world import (
    Process,
    outcome,
    outcome_of,
    running,
    until,
    virtually,
    with_a_fault_anywhere,
    worker_with,
)

pytestmark = pytest.mark.usefixtures("early_suspension")


def holder_with(diary):
    async def hold(run: Run, keys: str) -> int:
        token = await run.lock(*keys)
        await run.step(diary.write, run.id, undo=diary.strike)
        match await run.receive("end"):
            case "refuse":
                raise Refused("no")
            case "continue":
                await run.continue_as_new("z")
            case "bug":
                raise KeyError
        return token

    return hold


async def line_up(flow, **keys: str) -> None:
    for gid, wanted in keys.items():
        await flow.start(gid, wanted)
        await asyncio.sleep(0.1)


def tickets(world) -> list[str]:
    return [key for key in world.cluster.disk.items if key.startswith(workflows.LOCKS)]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("meanwhile", ["nothing", "suspension", "restart", "reload"])
@virtually
async def test_keys_are_granted_together_in_the_order_of_arrival(world, diary, meanwhile) -> None:
    async with running(world, holder_with(diary)) as flow:
        await line_up(flow, d="x", c="yx", b="y", a="xy", other="z")
        await asyncio.sleep(0 if meanwhile == "nothing" else 2)
        assert world.state("b").is_suspended == (meanwhile != "nothing")
        if meanwhile == "restart":
            await world.restart()
        elif meanwhile == "reload":
            world.coordinator._receive(None)
        tokens = []
        for number, gid in enumerate("dcba", 1):
            await asyncio.sleep(0.1)
            assert [line for line in diary.lines if line != "other"] == [*"dcba"[:number]]
            await flow.send_message(gid, "end")
            tokens.append(await flow.result(gid))
        assert tokens == sorted({*tokens})
        assert diary.lines[1] == "other"
        assert len(tickets(world)) == 1


@virtually
async def test_operators_see_who_waits_for_whom(world, diary) -> None:
    async with running(world, holder_with(diary)) as flow:
        await line_up(flow, a="x", b="xy", c="y")
        found = [world.coordinator.workflows.location(gid) for gid in "abc"]
    assert [(each.waits_for, each.locks, each.blocked_by, each.blocks) for each in found] == [
        ("", ("x",), (), ("b",)),
        ("lock", ("x", "y"), ("a",), ("c",)),
        ("lock", ("y",), ("b",), ()),
    ]


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("is_suspended", [False, True])
@pytest.mark.parametrize("end", ["succeed", "refuse", "continue", "cancel", "stop"])
@virtually
async def test_every_end_releases_it(world, diary, end, is_suspended) -> None:
    async with running(world, holder_with(diary)) as flow:
        await line_up(flow, a="x", b="x")
        await asyncio.sleep(2 * is_suspended)
        if end == "cancel":
            await flow.cancel("a")
        elif end == "stop":
            await world.coordinator.stop("a", "ada")
        else:
            await flow.send_message("a", "end", end)
        await asyncio.sleep(0.5)
    undone = ["not a (a!)"] * (end in ("refuse", "cancel"))
    assert diary.once == ["a", *undone, "b"]


@virtually
async def test_it_is_held_while_a_compensation_fails_or_the_workflow_is_halted(world, diary) -> None:
    diary.errors["not a (a!)"] = [OSError()] * 2
    async with running(world, holder_with(diary)) as flow:
        await line_up(flow, a="x", b="x", c="x")
        await flow.send_message("a", "end", "refuse")
        await flow.send_message("b", "end", "bug")
        await asyncio.sleep(5)
    assert diary.lines == ["a", *["not a (a!)"] * 3, "b"]


@pytest.mark.parametrize("is_suspended", [False, True])
@virtually
async def test_a_waiter_that_is_cancelled_leaves_the_queue(world, diary, is_suspended) -> None:
    async with running(world, holder_with(diary)) as flow:
        await line_up(flow, a="x", b="xy", c="y")
        await asyncio.sleep(2 * is_suspended)
        await flow.cancel("b")
        with pytest.raises(RolledBack):
            await flow.result("b")
        await until(lambda: "c" in diary.lines)
    assert diary.lines == ["a", "c"]


@with_a_fault_anywhere
async def test_holders_never_overlap_and_keep_their_tokens(world, diary) -> None:
    async def transfer(run: Run, keys: str) -> None:
        token = await run.lock(*keys)
        await run.step(diary.write, f"{token} begins")
        await run.sleep(1)
        await run.step(diary.write, f"{token} ends")

    def start():
        flows, child = worker_with(transfer)

        @flows.workflow
        async def both(run: Run) -> None:
            await run.gather(
                lambda run: run.step(child.run, "a", "xy"), lambda run: run.step(child.run, "b", "yx")
            )

        return flows, both

    await outcome_of(world, start)
    tokens = [int(line.split()[0]) for line in diary.lines]
    assert tokens == sorted(tokens)
    assert len(diary.once) == 4
    assert not tickets(world)


@virtually
async def test_services_have_their_own_keys(world, diary) -> None:
    async with (
        running(world, holder_with(diary)) as shop,
        running(world, holder_with(diary), service="x") as x,
    ):
        await line_up(shop, a="x")
        await line_up(x, b="x")
    assert diary.lines == ["a", "b"]


@virtually
async def test_a_workflow_locks_once(world) -> None:
    async def order(run: Run) -> None:
        with pytest.raises(ValueError, match="1 to 100 keys"):
            await run.lock()
        token = await run.lock("a/b", "ü ?", *map(str, range(98)), "a/b")
        assert await run.lock("a/b") == token
        with pytest.raises(RuntimeError, match="one call"):
            await run.lock("a/b", "c")

    await outcome(world, order)
    assert not tickets(world)


@virtually
async def test_a_key_that_is_too_long_is_the_error_of_the_function(world) -> None:
    async def order(run: Run) -> None:
        for key in ("", "x" * 1_000, "a\nb", 7):
            with pytest.raises((ValueError, TypeError)):
                await run.lock(key)

    await outcome(world, order)


@virtually
async def test_a_circle_through_a_child_needs_attention_until_it_is_broken(world, diary) -> None:
    flows, hold = worker_with(holder_with(diary))

    @flows.workflow
    async def parent(run: Run) -> str:
        await run.lock("x")
        with suppress(Refused, RolledBack):
            await run.step(hold.run, "child", "x")
        await run.receive("end")
        return "done"

    async with Process(world, flows):
        await parent.start("parent")
        await asyncio.sleep(1)
        await line_up(hold, behind="x")
        await asyncio.sleep(5)
        assert "deadlock: it waits for a lock behind parent" in await world.attention("child")
        assert not await world.attention("behind")
        assert world.state("child").is_suspended
        await hold.cancel("child")
        await parent.send_message("parent", "end")
        assert await parent.result("parent") == "done"
        assert not await world.attention("child")
        await until(lambda: diary.lines == ["behind"])


@virtually
async def test_the_flag_of_a_deadlock_is_cleared_when_another_workflow_breaks_it(world, diary) -> None:
    flows, hold = worker_with(holder_with(diary))

    @flows.workflow
    async def parent(run: Run) -> None:
        await run.lock("x")
        await run.sleep(1)
        await run.step(hold.run, "child", "yz")

    async with Process(world, flows):
        await parent.start("parent")
        await line_up(hold, z="z", between="xy")
        await asyncio.sleep(5)
        assert "deadlock" in await world.attention("child")
        assert "deadlock" in await world.attention("between")
        await hold.cancel("between")
        await asyncio.sleep(5)
        assert not await world.attention("child")
        assert world.coordinator.workflows.location("child").blocked_by == ("z",)


@virtually
async def test_a_ticket_without_a_workflow_is_removed(world, diary) -> None:
    async with running(world, holder_with(diary)) as flow:
        await world.node.write(Write(puts={workflows.ticket_key("shop", "x", "gone"): b""}))
        await line_up(flow, a="x")
        await until(lambda: diary.lines)


@virtually
async def test_a_lock_is_held_until_the_loser_of_a_race_has_ended(world, diary) -> None:
    async def slow(gid: str) -> None:
        await asyncio.sleep(3)
        diary.write(f"{gid} ends")

    async def order(run: Run) -> None:
        await run.lock("apples")
        await run.step(diary.write, f"{run.id} begins")
        async for _ in run.as_finished(lambda run: run.step(slow, run.id), lambda run: run.sleep(1)):
            break

    async with running(world, order) as flow:
        await asyncio.gather(flow.run("1"), flow.run("2"))
    assert diary.lines == ["1 begins", "1 ends", "2 begins", "2 ends"]


@virtually
async def test_a_holder_that_halts_does_not_lose_its_slot_to_a_waiter(world) -> None:
    bugs = [KeyError()]

    async def order(run: Run) -> str:
        await run.lock("key")
        if bugs:
            raise bugs.pop()
        return run.id

    async with running(world, order, at_once=1) as flow:
        await flow.start("a")
        await flow.start("b")
        await asyncio.sleep(5)
        await world.coordinator.retry("a", "ada")
        assert [await flow.result(gid) for gid in "ab"] == ["a", "b"]


async def try_lock(run: Run, how: str, *keys: str) -> bool:
    """Return whether the workflow has got these keys within a second."""
    if how == "race":
        async for index, _ in run.as_finished(lambda run: run.lock(*keys), lambda run: run.sleep(1)):
            return index == 0
    with suppress(TimeoutError):
        return bool(await asyncio.wait_for(run.lock(*keys), 1))
    return False


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("how", ["race", "timeout"])
@virtually
async def test_a_request_that_was_given_up_is_withdrawn(world, diary, how: str) -> None:
    async def hold(run: Run, keys: str) -> None:
        if await try_lock(run, how, *keys):
            await run.step(diary.write, run.id)
        await run.receive("end")

    async with running(world, hold) as flow:
        await line_up(flow, first="x", second="x")
        await asyncio.sleep(5)
        await flow.send_message("first", "end")
        await line_up(flow, third="x")
        await asyncio.sleep(5)
    assert diary.lines == ["first", "third"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("how", ["race", "timeout"])
@pytest.mark.parametrize("again", ["xy", "y"])
@virtually
async def test_a_workflow_that_has_given_up_may_ask_again(world, diary, how: str, again: str) -> None:
    async def hold(run: Run, keys: str) -> None:
        while not await try_lock(run, how, *keys):
            keys = again
        await run.step(diary.write, run.id)
        await run.receive("end")

    async with running(world, hold) as flow:
        await line_up(flow, first="y", second="xy")
        await asyncio.sleep(3.5)
    async with running(world, hold) as flow:
        await asyncio.sleep(8)
        assert diary.lines == ["first"]
        await flow.send_message("first", "end")
        await until(lambda: diary.lines == ["first", "second"])
