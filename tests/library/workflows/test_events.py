"""Events, and their deadlines."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest

from quorumlog import (
    NeedsAttention,
    Rejected,
    RolledBack,
    Run,
    SyncRun,
)
from quorumlog._protocol import machine
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import (
    World,
    outcome,
    run_for,
    running,
    virtually,
    with_a_fault_anywhere,
)


@pytest.mark.parametrize("end", [lambda: 1 / 0, object], ids=["an exception", "no JSON"])
@virtually
async def test_a_bug_in_the_workflow_does_not_prevent_its_rollback(
    world: World, diary: Diary, end: Callable[[], object]
) -> None:
    async def order(run: Run) -> object:
        await run.step(diary.write, "a", undo=diary.strike)
        return end()

    async with running(world, order) as flow:
        with pytest.raises((ZeroDivisionError, NeedsAttention)):
            await flow.run("1")
        await flow.cancel("1", "no need")
        with pytest.raises(RolledBack, match="cancelled: no need"):
            await flow.run("1")
    assert diary.lines == ["a", "not a (a!)"]


@virtually
async def test_an_event_is_received_once_also_over_a_crash(world: World, diary: Diary) -> None:
    async def order(run: Run) -> object:
        told = [await run.event("paid"), await run.event("paid")]
        try:
            await run.event("sent", timeout_s=10)
        except TimeoutError:
            return [*told, await run.step(diary.write, "remind")]

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(5)
        await flow.send("1", "paid", {"euros": 3})
        world.fault_at = "wait is stored"
        await asyncio.sleep(5)
    async with running(world, order) as flow:
        assert await flow.run("1") == [{"euros": 3}, {"euros": 3}, "remind!"]
    assert len(world.journal("1", "event")) == 1


@virtually
async def test_branches_that_wait_for_the_same_event_all_receive_it(world: World) -> None:
    async def order(run: Run) -> object:
        await run.sleep(10)
        return await run.gather(lambda run: run.event("paid"), lambda run: run.event("paid"))

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(5)
        await flow.send("1", "paid", 3)
        assert await asyncio.wait_for(flow.run("1"), 30) == (3, 3)


@virtually
async def test_who_had_an_event_from_another_branch_has_it_again(world: World, diary: Diary) -> None:
    """On replay, that branch may come to its event later."""

    async def late(run: Run) -> None:
        for line in "abc":
            await run.gather(partial(write, line=line))
        await run.event("paid")

    async def write(run: Run, line: str) -> None:
        await run.step(diary.write, line)

    async def early(run: Run) -> None:
        await run.sleep(5)
        assert await run.event("paid", timeout_s=5) == 3
        assert await run.event("paid") == 3
        with pytest.raises(TimeoutError):
            await run.event("sent", timeout_s=5)

    async def order(run: Run) -> str:
        await run.gather(early, late)
        return "done"

    async with running(world, order) as flow:
        world.fault_at = "succeed"
        await flow.start("1")
        await flow.send("1", "paid", 3)
        await asyncio.sleep(20)
    async with running(world, order) as flow:
        assert await flow.run("1") == "done"


@with_a_fault_anywhere
async def test_an_event_reaches_a_wait_that_follows_a_timeout(world: World, diary: Diary) -> None:
    async def remind() -> None:
        await world.send("1", "approved", diary.write("remind"))

    async def order(run: Run) -> object:
        with suppress(TimeoutError):
            return [await run.event("approved", timeout_s=1), "too early"]
        await run.step(remind)
        return await run.event("approved", timeout_s=100)

    assert await outcome(world, order) == "remind!"


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(("sent_after_s", "result"), [(3, "accepted"), (7, "expired")])
@pytest.mark.parametrize("is_blocking", [False, True])
@virtually
async def test_the_coordinator_decides_whether_an_event_was_in_time(
    world: World, sent_after_s: float, result: str, is_blocking: bool
) -> None:
    """No worker runs when the event comes, or when the deadline passes."""

    async def offer(run: Run) -> object:
        with suppress(TimeoutError):
            return await run.event("answer", timeout_s=5)
        return "expired"

    def blocking_offer(run: SyncRun) -> object:
        with suppress(TimeoutError):
            return run.event("answer", timeout_s=5)
        return "expired"

    function = blocking_offer if is_blocking else offer
    await run_for(0.1, world, function)
    await asyncio.sleep(sent_after_s)
    await world.send("1", "answer", "accepted")
    await asyncio.sleep(5)
    assert await outcome(world, function) == result


@virtually
async def test_an_event_that_has_arrived_needs_no_time(world: World) -> None:
    async def order(run: Run) -> object:
        await run.event("go")
        return await run.event("paid", timeout_s=0)

    await run_for(0.1, world, order)
    await world.send("1", "paid", 3)
    await world.send("1", "go")
    assert await outcome(world, order) == 3


@virtually
async def test_a_name_carries_one_value_also_after_the_end(world: World) -> None:
    async def order(run: Run) -> object:
        return [await run.event("paid"), await run.event("go")]

    async with running(world, order) as flow:
        await flow.start("1")
        for is_over in (False, True):
            await flow.send("1", "paid", {"euros": 40, "by": "ada"})
            await flow.send("1", "paid", {"by": "ada", "euros": 40})
            with pytest.raises(Rejected, match="already has an event paid with different data"):
                await flow.send("1", "paid", {"euros": 60, "by": "ada"})
            if not is_over:
                await flow.send("1", "go")
            assert await flow.run("1") == [{"euros": 40, "by": "ada"}, None]
        with pytest.raises(Rejected, match="cannot receive events"):
            await flow.send("1", "late")


@virtually
async def test_a_name_works_or_is_refused_on_both_sides(world: World) -> None:
    async def order(run: Run, name: str) -> object:
        return await run.event(name)

    async with running(world, order) as flow:
        for gid, name in enumerate(["x" * 256, "a/b %2F ü"]):
            await flow.start(f"{gid}", name)
            await flow.send(f"{gid}", name, 3)
            assert await flow.run(f"{gid}", name) == 3
        for gid, name in enumerate(["x" * 257, "", "a\n"], 2):
            with pytest.raises(ValueError, match="1 to 256 printable characters"):
                await flow.run(f"{gid}", name)
            with pytest.raises(Rejected, match="1 to 256 printable characters"):
                await flow.send(f"{gid}", name)


@virtually
async def test_an_event_that_could_not_be_received_is_rejected(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "EVENTS_MAX", 2)

    async def order(run: Run) -> int:
        await run.event("go")
        return len(await run.event("text"))

    async with running(world, order) as flow:
        await flow.start("1")
        with pytest.raises(Rejected, match=r"the event is .* over the limit of 400000"):
            await flow.send("1", "text", "x" * 450_000)
        await flow.send("1", "text", "x" * 399_000)
        await flow.send("1", "go")
        assert await flow.run("1") == 399_000
        await flow.start("2")
        await flow.send("2", "a")
        await flow.send("2", "b")
        with pytest.raises(Rejected, match="the limit of 2 events"):
            await flow.send("2", "c")
        await flow.cancel("2")
        with pytest.raises(Rejected, match=r"rolled back|has ended"):
            await flow.send("2", "c")


@dataclass
class Payment:
    euros: int


@virtually
async def test_an_event_is_converted_like_a_message(world: World) -> None:
    async def order(run: Run) -> int:
        with pytest.raises(ValueError, match="bool"):
            await run.event("paid", returns=bool)
        assert await run.event("paid") == {"euros": 6}
        return (await run.event("paid", timeout_s=5, returns=Payment)).euros

    async with running(world, order) as flow:
        await flow.start("1")
        await flow.send("1", "paid", Payment(6))
        assert await flow.result("1") == 6
