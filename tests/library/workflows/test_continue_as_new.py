"""A workflow that continues as new drops its journal, and loses no message by that."""

import asyncio
import json
from contextlib import suppress

import pytest

from coordinator.storage import keys
from quorumlog import Refused, Run
from quorumlog._protocol.refusals import WORK_MAY_STAND
from quorumlog.workflows.journal import journal
from tests.library.workflows.world import outcome, running, until, virtually, with_a_fault_anywhere
from tests.support.coordinator.unpacked import records_of
from tests.support.coordinator.world import RETENTION_S
from tests.support.virtual_loop import run_virtually


async def collect(run: Run, count: int, each_run: int, found: list[int]) -> list[int]:
    for _ in range(each_run):
        found.append(await run.receive("reading"))
        if len(found) == count:
            return found
    await run.continue_as_new(count, each_run, found)


async def send(world, number: int, value: object = None) -> None:
    data = json.dumps(number if value is None else value)
    await world.coordinator.workflows.send_message("shop", "1", "reading", data, f"id-{number}")


def stored_keys(world, part: str = "") -> list[str]:
    return [key for key in records_of(world.cluster.disk, "1") if key.startswith(keys.group("1") + part)]


@with_a_fault_anywhere
async def test_no_message_is_lost_or_reordered(world, diary, monkeypatch) -> None:
    """The backlog is copied in several writes, and newer messages come between them."""
    monkeypatch.setattr(journal, "ENTRIES_MAX", 2)
    numbers = iter(range(9))

    async def send_some(count: int) -> None:
        for _, number in zip(range(count), numbers, strict=False):
            await send(world, number)

    async def feed() -> None:
        await until(lambda: world.cluster.nodes and world.coordinator.workflows.index.find("1"))
        await send_some(6)
        await asyncio.sleep(5)
        await send_some(9)

    async def meter(run: Run, found: list[int]) -> list[int]:
        await run.sleep(1)
        found += [await run.receive("reading") for _ in range(3)]
        return found if len(found) == 9 else await run.continue_as_new(found)

    world.hooks["message"] = lambda _: send_some(1)
    feeding = asyncio.create_task(feed())
    assert await outcome(world, meter, []) == [*range(9)]
    await feeding


@pytest.mark.slow
@pytest.mark.parametrize(("count", "padding"), [(3_000, 0), (15, 390_000)])
@virtually
async def test_a_large_backlog_is_carried_over(world, count, padding) -> None:
    async def meter(run: Run, found: list[int]) -> list[int]:
        await run.event("go")
        found += [(await run.receive("reading"))[0] for _ in range(count // 3)]
        return found if len(found) == count else await run.continue_as_new(found)

    async with running(world, meter) as flow:
        await flow.start("1", [])
        for number in range(count):
            await send(world, number, [number, '"' * (padding // 2)])
        await flow.send("1", "go")
        assert await flow.result("1") == [*range(count)]


@pytest.mark.slow
@virtually
async def test_a_steady_stream_does_not_hold_it_up(world) -> None:
    """Whenever the worker asks for new entries, there is another message, and a hint to ask again."""
    sent = 0

    async def send_another(process) -> None:
        nonlocal sent
        if sent < 50:
            sent += 1
            await send(world, sent)
            process.flows.worker.refresh("1")

    async with running(world, collect) as flow:
        world.hooks = dict.fromkeys(("append", "wait", "message", "claim"), send_another)
        assert await flow.run("1", 50, 10, []) == [*range(1, 51)]
    assert world.events.index("message, restart") < 60  # the stream lasts for 100 events


@virtually
async def test_it_keeps_its_events_its_progress_and_the_ids_of_its_messages(world) -> None:
    async def meter(run: Run, is_first: bool) -> object:
        limit = await run.event("limit")
        reading = await run.receive("reading")
        if is_first:
            await run.set_progress(reading)
            await run.continue_as_new(False)
        return limit, reading

    async with running(world, meter) as flow:
        await flow.start("1", True)
        await flow.send("1", "limit", 7)
        await send(world, 1)
        await until(lambda: world.state("1").generation)
        assert await flow.progress("1") == 1
        await flow.start("1", True)
        await send(world, 1)
        await send(world, 2)
        assert await flow.result("1") == (7, 2)


@with_a_fault_anywhere
async def test_each_run_has_its_own_barrier_ids_and_earlier_runs_are_final(world, diary) -> None:
    async def order(run: Run, left: int) -> None:
        await run.post("http://bank.example/pay", left, undo="http://bank.example/refund")
        if not left:
            raise Refused("no")
        await run.continue_as_new(left - 1)

    assert await outcome(world, order, 2) == f"rolled back: no; {WORK_MAY_STAND}"
    calls = dict.fromkeys((params["branch_id"], params["op"], body) for _, params, body in world.posts)
    assert [*calls] == [
        ("01", "action", "2"),
        ("g1-01", "action", "1"),
        ("g2-01", "action", "0"),
        ("g2-01", "compensate", "0"),
    ]


@pytest.mark.parametrize(("event", "standing"), [("restart", set()), ("restart is stored", {"0"})])
@virtually
async def test_a_cancel_rolls_back_the_run_that_it_meets(world, diary, event, standing) -> None:
    async def order(run: Run, number: int) -> None:
        await run.step(diary.write, str(number), undo=diary.strike)
        await run.continue_as_new(number + 1)

    world.hooks[event] = lambda _: world.cancel("1")
    assert await outcome(world, order, 0) == "rolled back: cancelled" + f"; {WORK_MAY_STAND}" * bool(standing)
    assert diary.standing == standing


@virtually
async def test_a_timer_or_a_lock_of_the_old_run_does_not_disturb_the_new_one(world, monkeypatch) -> None:
    monkeypatch.setattr(journal, "ENTRIES_MAX", 1)

    async def order(run: Run, role: str) -> str:
        if role == "holder":
            await run.lock("key")
            await run.event("never")
        if role == "old":
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await asyncio.gather(run.lock("key"), run.sleep(2))
            await run.event("copied")
            await run.continue_as_new("new")
        await run.sleep(5)
        return role

    async def release(process) -> None:
        await world.coordinator.stop("0", "ada")
        await asyncio.sleep(2)

    async with running(world, order) as flow:
        await flow.start("0", "holder")
        await asyncio.sleep(1)
        await flow.start("1", "old")
        await flow.send("1", "copied")
        await send(world, 1)
        world.hooks["event"] = release
        assert await flow.result("1") == "new"


@virtually
async def test_what_is_stored_does_not_grow(world, diary) -> None:
    async def ticker(run: Run, left: int) -> None:
        await run.step(diary.write, "tick")
        await (run.continue_as_new(left - 1) if left else run.event("end"))

    async with running(world, ticker) as flow:
        await flow.start("1", 20)
        await until(lambda: world.journal("1", "wait"))
        assert len(diary.lines) == 21
        assert len(stored_keys(world, "journal/")) == 3
        assert world.steps("1") == ["g20-01 write done"]


@pytest.mark.slow
def test_retention_removes_all_but_the_tombstone(world) -> None:
    async def main() -> None:
        async with running(world, collect) as flow:
            await flow.start("1", 3, 1, [])
            for number in range(3):
                await send(world, number)
            await flow.result("1")
        await asyncio.sleep(2 * RETENTION_S)
        assert stored_keys(world) == []
        async with running(world, collect) as flow:
            assert await flow.run("1", 3, 1, []) == [0, 1, 2]

    run_virtually(main())


@virtually
async def test_it_keeps_its_slot_between_its_runs(world, diary) -> None:
    async def order(run: Run, name: str, left: int) -> int:
        await run.step(diary.write_slowly, name)
        return await run.continue_as_new(name, left - 1) if left else left

    async with running(world, order, at_once=1) as flow:
        await flow.start("1", "a", 2)
        assert await flow.run("2", "b", 1) == 0
    assert diary.lines == [*"aaabb"]


@virtually
async def test_only_the_function_itself_may_continue_and_with_valid_arguments(world) -> None:
    async def order(run: Run, number: int) -> None:
        with pytest.raises(TypeError):
            await run.continue_as_new()
        with pytest.raises(
            RuntimeError, match="continue_as_new from the workflow function, not from a branch"
        ):
            await run.gather(lambda run: run.continue_as_new(1))

    assert await outcome(world, order, 0) is None
