"""A workflow that cannot go on needs attention, with the reason, for as long as that lasts."""

import asyncio
from contextlib import suppress

import pytest

from quorumlog import (
    NeedsAttention,
    RolledBack,
    Run,
    Workflows,
)
from quorumlog._protocol import machine
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import (
    Process,
    World,
    outcome,
    run_for,
    running,
    until,
    virtually,
)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("innocents", [0, 3])
@virtually
async def test_a_workflow_that_kills_its_workers_is_set_aside_and_no_other(
    world: World, innocents: int
) -> None:
    is_fixed = False

    async def work(gid: str) -> None:
        await asyncio.sleep(0.1 if gid == "killer" else 1)
        if gid == "killer" and not is_fixed:
            flow.process.kill()

    async def order(run: Run) -> None:
        await run.step(work, run.id)

    gids = ["killer", *(f"innocent-{number}" for number in range(innocents))]
    for deaths in range(10):
        async with running(world, order) as flow:
            if not deaths:
                await asyncio.gather(*map(flow.start, gids))
            with suppress(TimeoutError):
                await asyncio.wait_for(until(lambda: flow.process.is_dead), 10)
            if not flow.process.is_dead:
                break
    assert "workers in a row have died" in await world.attention("killer")
    assert [await world.status(gid) for gid in gids[1:]] == ["succeed"] * innocents
    is_fixed = True
    await world.coordinator.retry("killer", "ada")
    async with running(world, order) as flow:
        await flow.run("killer")


@virtually
async def test_a_workflow_that_only_waits_survives_any_number_of_crashes(world: World) -> None:
    async def order(run: Run) -> object:
        return await run.event("paid")

    for starts in range(1, machine.EXPIRIES_MAX + 3):
        async with running(world, order) as flow:
            await flow.start("1")
            await until(lambda: world.state("1").starts == starts)  # noqa: B023
            await asyncio.sleep(0.5)
            flow.process.kill()
    await world.send("1", "paid", 3)
    assert await outcome(world, order) == 3


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("cause", ["failing step", "bug"])
@virtually
async def test_attention_ends_when_corrected_code_goes_on(world: World, diary: Diary, cause: str) -> None:
    async def order(run: Run) -> None:
        if cause == "bug" and diary.errors:
            raise ZeroDivisionError
        if cause != "bug":
            await run.step(diary.write, "a")
        await run.event("paid")

    diary.errors["a"] = [OSError("down")] * 100
    await run_for(1 if cause == "bug" else 17, world, order)
    assert await world.attention("1")
    diary.errors.clear()
    await run_for(1, world, order)
    assert await world.attention("1") == ""


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("failures", "needs_attention"), [(5, False), (6, True)])
@virtually
async def test_a_retry_by_an_operator_skips_the_backoff(
    world: World, diary: Diary, failures: int, needs_attention: bool
) -> None:
    diary.errors["a"] = [OSError("down")] * failures
    async with running(world, order_of(diary, "a")) as order:
        await order.start("1")
        await until(lambda: len(diary.lines) == failures)
        await asyncio.sleep(0.1)
        assert bool(await world.attention("1")) == needs_attention
        await world.coordinator.retry("1", "ada")
        assert await asyncio.wait_for(order.run("1"), 2) == "done"


@pytest.mark.slow
@virtually
async def test_a_retry_that_fails_does_not_hide_the_workflow(world: World, diary: Diary) -> None:
    diary.errors["a"] = [OSError("down")] * 100
    async with running(world, order_of(diary, "a")) as order:
        await order.start("1")
        await until(lambda: len(diary.lines) == 7)
        await asyncio.sleep(0.1)
        await world.coordinator.retry("1", "ada")
        await until(lambda: len(diary.lines) == 8)
        await asyncio.sleep(0.5)
        assert "failures in a row" in await world.attention("1")


@virtually
async def test_a_request_that_the_coordinator_refuses_is_not_repeated(
    world: World, diary: Diary, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "JOURNAL_BYTES_MAX", 500)
    with pytest.raises(NeedsAttention, match="the coordinator rejected a request: its journal would exceed"):
        await outcome(world, order_of(diary, "a", "b", "c"))
    assert "Split the workflow" in await world.attention("1")
    assert len(world.batches) < 10


@virtually
async def test_a_replay_that_waits_for_its_function_needs_attention_meanwhile(world: World) -> None:
    goes_on = asyncio.Event()

    async def order(run: Run) -> None:
        await goes_on.wait()
        await run.event("paid")

    goes_on.set()
    await run_for(0.1, world, order)
    goes_on.clear()
    async with running(world, order):
        await asyncio.sleep(12)
        assert "its replay waits for the function to come to step 01" in await world.attention("1")
        goes_on.set()
        await asyncio.sleep(2)
        assert await world.attention("1") == ""


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("queues", [1, 2])
@virtually
async def test_parents_that_hold_all_slots_of_their_children_need_attention(
    world: World, queues: int
) -> None:
    flows = Workflows("shop")

    @flows.workflow(at_once=2 // queues)
    async def walk(run: Run, depth: int) -> None:
        await run.step((walk if queues == 1 else visit).run, f"{depth + 1}", depth + 1)

    @flows.workflow(at_once=1)
    async def visit(run: Run, depth: int) -> None:
        await run.step(walk.run, f"{depth + 1}", depth + 1)

    async with Process(world, flows):
        await walk.start("1", 1)
        await asyncio.sleep(5)
        assert "it waits for a slot of walk" in await world.attention("3")
        await walk.cancel("1")
        with pytest.raises(RolledBack):
            await walk.run("1", 1)
    assert [await world.status(gid) for gid in "123"] == ["failed"] * 3


def exclusive(diary: Diary, bugs: set[str]):
    """Return a workflow that halts if its id is in `bugs`."""

    async def order(run: Run) -> None:
        if run.id in bugs:
            raise KeyError
        await run.step(diary.write, run.id, undo=diary.strike)
        await run.event("go")

    return order


async def halt_rollback(world: World, diary: Diary) -> None:
    """Leave workflow a halted in its rollback, and b in the only slot."""
    async with running(world, exclusive(diary, set()), at_once=1) as flow:
        await flow.start("a")
        await asyncio.sleep(1)
    await world.coordinator.roll_back("a", "ada")
    async with running(world, exclusive(diary, {"a"}), at_once=1) as flow:
        await flow.start("b")
        await asyncio.sleep(5)


@virtually
async def test_a_retried_rollback_waits_for_its_slot(world: World, diary: Diary) -> None:
    async def other(run: Run) -> None: ...

    await halt_rollback(world, diary)
    async with running(world, other):
        await asyncio.sleep(20)
        assert "no running worker" in await world.attention("a")
    await world.coordinator.retry("a", "ada")
    async with running(world, exclusive(diary, set()), at_once=1):
        await asyncio.sleep(5)
        assert diary.lines == ["a", "b"]
        await world.send("b", "go", None)
        await asyncio.sleep(5)
    assert [await world.status(gid) for gid in "ab"] == ["failed", "succeed"]


@pytest.mark.slow
@virtually
async def test_a_retry_frees_a_rollback_whose_parent_holds_the_slot(world: World, diary: Diary) -> None:
    def walks(is_broken: bool):
        flows = Workflows("shop")

        @flows.workflow(at_once=2)
        async def walk(run: Run, child: str) -> None:
            if child:
                await run.step(walk.start, child, "")
                await run.event("go")
                await run.step(walk.result, child)
            elif is_broken:
                raise KeyError
            else:
                await run.step(diary.write, run.id, undo=diary.strike)
                await run.event("go")

        return flows, walk

    flows, walk = walks(False)
    async with Process(world, flows):
        await walk.start("p", "c")
        await asyncio.sleep(1)
        diary.errors["not c (c!)"] = [OSError("down")] * 100
        await world.coordinator.roll_back("c", "ada")
        await asyncio.sleep(1)
    flows, walk = walks(True)
    async with Process(world, flows):
        await asyncio.sleep(1)
        await walk.start("q", "d")
        await world.send("q", "go", None)
        await asyncio.sleep(5)
    diary.errors.clear()
    await world.coordinator.retry("c", "ada")
    async with Process(world, walks(False)[0]):
        await world.send("p", "go", None)
        await asyncio.sleep(10)
        assert "go on without a slot" in await world.attention("c")
        await world.coordinator.retry("c", "ada")
        await asyncio.sleep(5)
    assert await world.status("c") == "failed"


async def nothing() -> None: ...


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("action", ["retry", "roll_back"])
@virtually
async def test_a_stalled_replay_needs_attention_again_after_an_operators_action(world: World, action) -> None:
    async def order(run: Run) -> None:
        await run.step(nothing)
        await run.step(nothing)
        await run.event("paid")

    await run_for(1, world, order)

    async def order(run: Run) -> None:
        await run.step(nothing)
        await asyncio.Event().wait()

    async with running(world, order):
        await asyncio.sleep(25)
        assert await world.attention("1")
        await getattr(world.coordinator, action)("1", "an operator")
        await asyncio.sleep(5)
        assert "its replay waits" in await world.attention("1")


@virtually
async def test_a_killer_is_set_aside_even_if_it_first_awaits_something_else(world: World) -> None:
    async def kill() -> None:
        flow.process.kill()
        await asyncio.Event().wait()

    async def order(run: Run) -> None:
        await asyncio.sleep(0.2)
        await run.step(kill)

    for start in range(machine.EXPIRIES_MAX + 1):
        async with running(world, order) as flow:
            if not start:
                await flow.start("1")
            await flow.process.or_ends(asyncio.sleep(10))
    assert "workers in a row have died" in await world.attention("1")


@virtually
async def test_a_caller_waits_quietly_once_another_worker_has_resumed_a_workflow(world: World) -> None:
    async def order(run: Run) -> None:
        raise KeyError("price")

    async with running(world, order) as broken:
        await broken.start("1")
        await asyncio.sleep(1)

        async def order(run: Run) -> None:
            await run.sleep(10)

        async with running(world, order):
            await asyncio.sleep(2)
            world.batches.clear()
            await broken.run("1")
    assert len(world.batches) < 10
