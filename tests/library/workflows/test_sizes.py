"""Many workflows, and large ones, within the limits of requests and responses."""

import asyncio

import pytest

from quorumlog import (
    NeedsAttention,
    Refused,
    RolledBack,
    Run,
)
from quorumlog._protocol.entries import OWNER_FIELDS, Entry
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import (
    PATIENCE_S,
    World,
    outcome,
    run_for,
    running,
    until,
    virtually,
)


@pytest.mark.slow
@virtually
async def test_one_request_carries_the_writes_of_many_workflows(world: World, diary: Diary) -> None:
    async with running(world, order_of(diary, "a", "b")) as order:
        await asyncio.gather(*(order.run(f"{number}") for number in range(50)))
    assert len(world.batches) < 25


@pytest.mark.slow
@virtually
async def test_a_worker_may_await_27_000_workflows(world: World) -> None:
    async def order(run: Run) -> None:
        await run.event("go")

    gids = [f"{number:040}" for number in range(27_000)]
    async with running(world, order, at_once=1) as flow:
        await flow.start(gids[0])
        results = [asyncio.create_task(flow.run(gid)) for gid in gids]
        await until(lambda: len(flow.process.flows.worker._results._waiters) == len(gids))
        await asyncio.sleep(PATIENCE_S + 0.5)
        assert world.coordinator.workflows.location(gids[0]).process
        await world.cancel(gids[-1])
        with pytest.raises(RolledBack):
            await asyncio.wait_for(results[-1], 10)
        for result in results:
            result.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("character", ["x", '"', "😀"])
@virtually
async def test_a_large_journal_is_written_and_read_in_pages(
    world: World, diary: Diary, character: str
) -> None:
    text = character * {"x": 399_000, '"': 199_000, "😀": 33_000}[character]

    def load(number: int) -> str:
        diary.write(f"{number}")
        return text

    async def order(run: Run) -> str:
        found = await asyncio.gather(*(run.step(load, number) for number in range(14)))
        await run.event("go")
        return max(found)

    await run_for(1, world, order)
    await world.send("1", "go")
    assert await outcome(world, order) == text
    assert len(diary.lines) == 14


@virtually
async def test_a_result_that_is_too_large_needs_attention(world: World) -> None:
    async def order(run: Run) -> None:
        await run.step(lambda: "x" * 400_000)

    with pytest.raises(NeedsAttention, match="Store it elsewhere"):
        await outcome(world, order)


@pytest.mark.slow
@virtually
async def test_many_large_workflows_move_to_another_worker(world: World) -> None:
    async def order(run: Run, text: str) -> str:
        await run.step(str, text)
        await run.event("go")
        return text

    gids, text = [f"{number}" for number in range(30)], "x" * 300_000
    async with running(world, order) as flow:
        await asyncio.gather(*(flow.start(gid, text) for gid in gids))
        await asyncio.sleep(1)
    for gid in gids:
        await world.send(gid, "go")
    async with running(world, order) as flow:
        for _ in range(2):
            assert set(await asyncio.gather(*(flow.run(gid, text) for gid in gids))) == {text}


@pytest.mark.slow
@virtually
async def test_a_workflow_receives_many_events_in_any_order(world: World) -> None:
    async def order(run: Run) -> int:
        return sum(await asyncio.gather(*(run.event(f"{number}", timeout_s=100) for number in range(1_200))))

    await run_for(1, world, order)
    for number in reversed(range(1_200)):
        await world.send("1", f"{number}", 1)
    assert await outcome(world, order) == 1_200


@virtually
async def test_a_workflow_at_the_limit_of_steps_can_be_rolled_back(world, diary, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.workflows.execution.execution.STEPS_MAX", 2)
    async with running(world, order_of(diary, "a", "b", "c")) as flow:
        with pytest.raises(NeedsAttention, match="which is the limit"):
            await flow.run("1")
        await flow.cancel("1")
        with pytest.raises(RolledBack):
            await flow.run("1")
    assert diary.lines[-1] == "not a (a!)"


@virtually
async def test_refusals_that_grow_by_escaping_fit_into_requests(world: World) -> None:
    async def decline() -> None:
        raise Refused("я" * 5000)

    async def ask(run: Run) -> None:
        with pytest.raises(Refused):
            await run.step(decline)

    async def order(run: Run) -> None:
        await run.gather(*[ask] * 40)

    async with running(world, order) as flow:
        await asyncio.wait_for(flow.run("1"), 10)


def test_a_request_has_exactly_the_fields_that_an_owner_may_set() -> None:
    entry = Entry(*Entry._fields)
    assert entry.to_request() == {name: name for name in OWNER_FIELDS}
