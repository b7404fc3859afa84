"""What is compensated after a refusal or a cancel, and in which order."""

import asyncio

import pydantic
import pytest

from coordinator.errors import Conflict
from quorumlog import (
    OutcomeUnknown,
    Refused,
    RolledBack,
    Run,
    SyncRun,
)
from quorumlog.http import Reply
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import (
    Process,
    World,
    outcome,
    run_for,
    running,
    until,
    virtually,
    with_a_fault_anywhere,
)


@virtually
async def test_a_refusal_compensates_earlier_steps_in_reverse_order(world: World, diary: Diary) -> None:
    diary.errors["c"] = [Refused("no")]
    async with running(world, order_of(diary, "a", "b", "c", "d")) as order:
        for _ in range(2):
            with pytest.raises(RolledBack, match="rolled back: no"):
                await order.run("1")
    assert diary.lines == ["a", "b", "c", "not b (b!)", "not a (a!)"]


@virtually
async def test_a_refusal_after_a_failure_leaves_it_open_whether_something_was_done(world, diary) -> None:
    diary.errors["a"] = [OSError("no answer"), Refused("no")]
    async with running(world, order_of(diary, "a")) as order:
        with pytest.raises(RolledBack):
            await order.run("1")
    assert diary.lines == ["a", "a", "not a (None)"]


@virtually
async def test_a_rollback_also_compensates_a_step_that_may_have_run(world: World, diary: Diary) -> None:
    async with running(world, order_of(diary, "a", "b", "c")) as order:
        diary.errors["b"] = [OSError("no answer")]
        await order.start("1")
        await until(lambda: "b" in diary.lines)
        order.process.kill()
    assert diary.lines == ["a", "b"]
    await world.coordinator.roll_back("1", "ada", "an operator said so")
    async with running(world, order_of(diary, "a", "b", "c")) as order:
        with pytest.raises(RolledBack, match="an operator said so"):
            await order.run("1")
    assert diary.lines == ["a", "b", "not b (None)", "not a (a!)"]


@virtually
async def test_cancelling_rolls_it_back_at_once(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.sleep(10**6)

    async with running(world, order) as flow:
        waiting = asyncio.create_task(flow.run("1"))
        await asyncio.sleep(5)
        await flow.cancel("1", "the customer has left")
        async with asyncio.timeout(5):
            with pytest.raises(RolledBack, match="cancelled: the customer has left"):
                await waiting
    assert diary.lines == ["a", "not a (a!)"]


@virtually
async def test_a_rollback_is_not_disturbed_by_a_clock_that_is_behind(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.sleep(5)
        await run.step(diary.write, "a", undo=diary.strike)
        await run.sleep(10**6)

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(8)
        flow.process.clock_behind_ms = 8_000
        await flow.cancel("1", "no need")
        with pytest.raises(RolledBack):
            await flow.run("1")
    assert diary.lines == ["a", "not a (a!)"]


@virtually
async def test_a_rollback_compensates_a_step_after_a_sleep_even_if_a_clock_is_behind(world, diary) -> None:
    async def order(run: Run) -> None:
        await run.sleep(5)
        await run.step(diary.write, "a", undo=diary.strike)

    diary.errors["a"] = [OSError("perhaps it was made")] * 100
    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(8)
        flow.process.clock_behind_ms = 5_000
        await flow.cancel("1", "no need")
        with pytest.raises(RolledBack):
            await flow.run("1")
    assert diary.lines[-1] == "not a (None)"


@virtually
async def test_what_a_compensation_returns_need_not_be_json(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=lambda line: {diary.write(f"not {line}")})
        raise Refused("no")

    async with running(world, order) as flow:
        with pytest.raises(RolledBack, match="rolled back: no"):
            await flow.run("1")
    assert diary.lines == ["a", "not a"]


@pytest.mark.slow
@virtually
async def test_a_workflow_that_is_rolled_back_runs_no_step_after_its_sleep(
    world: World, diary: Diary
) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.sleep(10)
        await run.step(diary.write, "b")

    diary.errors["not a (a!)"] = [OSError("no disk")] * 6
    async with running(world, order) as flow, running(world, order):
        ordered = asyncio.create_task(flow.run("1"))
        await asyncio.sleep(5)
        await flow.cancel("1", "no need")
        with pytest.raises(RolledBack, match="cancelled: no need"):
            await ordered
    assert "b" not in diary.lines


@pytest.mark.parametrize("is_blocking", [False, True])
@with_a_fault_anywhere
async def test_a_cancel_interrupts_an_async_step_and_compensates_it(
    world: World, diary: Diary, is_blocking: bool
) -> None:
    async def book(line: str) -> None:
        try:
            await world.cancel("1")
            await asyncio.sleep(100)
        finally:
            diary.write(line)

    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        try:
            await run.step(book, "b", undo=diary.strike)
        except Exception:
            await run.step(diary.write, "except")
        finally:
            await run.step(diary.write, "finally")

    def blocking(run: SyncRun) -> None:
        run.step(diary.write, "a", undo=diary.strike)
        try:
            run.step(book, "b", undo=diary.strike)
        except Exception:
            run.step(diary.write, "except")
        finally:
            run.step(diary.write, "finally")

    assert await outcome(world, blocking if is_blocking else order) == "rolled back: cancelled"
    assert diary.once == ["a", "b", "not b (None)", "not a (a!)"]


@pytest.mark.slow
@pytest.mark.parametrize("at_once", [0, 1])
@virtually
async def test_a_cancel_at_any_moment_is_refused_or_leaves_nothing_standing(at_once: int) -> None:
    for delay_ms in range(30):
        world, diary = World(), Diary()
        world.hooks["call begins"] = lambda _: asyncio.sleep(0.003)
        async with running(world, order_of(diary, "a", "b"), at_once=at_once) as order:
            ordered = asyncio.create_task(order.run("1"))
            await asyncio.sleep(0.0025 + delay_ms / 1000)
            try:
                await world.cancel("1")
            except Conflict:
                assert await ordered == "done"
                break
            with pytest.raises(RolledBack):
                await ordered
        assert not diary.standing
        await world.node.stop()
    assert 3 < delay_ms < 29


@virtually
async def test_a_cancelled_workflow_keeps_its_slot_until_it_is_compensated(
    world: World, diary: Diary
) -> None:
    async def undo(line: str) -> None:
        await asyncio.sleep(3)
        diary.write(f"not {line}")

    async def migrate(run: Run) -> None:
        await run.step(diary.write_slowly, run.id, undo=undo)

    async with running(world, migrate, at_once=1) as flow, running(world, migrate, at_once=1) as other:
        await flow.start("1")
        await other.start("2")
        await until(lambda: diary.lines)
        await other.cancel("1")
        await other.run("2")
    assert diary.lines == ["1", "not 1", "2"]


@virtually
async def test_a_cancel_takes_effect_although_its_answer_is_lost_and_an_outage_follows(
    world: World, diary: Diary
) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.event("never")

    async def lose(process: Process) -> None:
        world.node.is_cut_off = True
        raise OutcomeUnknown("1", "no answer")

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
        world.hooks["append is stored"] = lose
        await world.cancel("1")
        await until(lambda: world.node.is_cut_off)
        world.hooks.clear()
        await asyncio.sleep(8)
        assert diary.lines == ["a"]
        world.node.is_cut_off = False
        await asyncio.sleep(10)  # nobody asks for its result, which would claim it
        assert await world.status("1") == "failed"
    assert diary.lines == ["a", "not a (a!)"]


@virtually
async def test_a_worker_without_the_function_does_not_report_a_rollback(world: World, diary: Diary) -> None:
    async def other(run: Run) -> None: ...

    world.fault_at = "call is done"
    await run_for(1, world, order_of(diary, "a"))
    await world.cancel("1")
    async with running(world, other):
        await asyncio.sleep(20)
        assert await world.status("1") == "aborting"
        assert "no running worker of shop has a workflow called order" in await world.attention("1")
    assert await outcome(world, order_of(diary, "a")) == "rolled back: cancelled"
    assert diary.lines == ["a", "not a (None)"]


class Booking(pydantic.BaseModel):
    seats: list[str]


@pytest.mark.slow
@with_a_fault_anywhere
async def test_a_compensation_gets_the_values_that_its_step_got_and_returned(
    world: World, diary: Diary
) -> None:
    def book(seats: list[str], by: Booking) -> Booking:
        return Booking(seats=seats)

    def undo(seats: list[str], by: Booking, *, result: Booking) -> None:
        diary.write(f"{seats} {by.seats} {result.seats}")

    async def order(run: Run) -> None:
        seats, by = [], Booking(seats=[])
        for seat in "ab":
            seats.append(seat)
            by.seats.append(seat)
            (await run.step(book, seats, by, undo=undo)).seats.clear()
            seats.clear()
        raise Refused("no")

    assert await outcome(world, order) == "rolled back: no"
    assert diary.once == ["['b'] ['a', 'b'] ['b']", "['a'] ['a'] ['a']"]


@virtually
async def test_a_post_that_has_succeeded_is_compensated_as_done(world: World) -> None:
    async def order(run: Run) -> None:
        await run.post("http://wallet.example/pay", undo="http://wallet.example/refund")
        raise Refused("no")

    assert await outcome(world, order) == "rolled back: no"
    told = [(params.get("action_done"), params.get("quorumlog_no_record")) for _, params, _ in world.posts]
    assert told == [(None, None), ("1", "ask")]


@virtually
async def test_a_post_whose_outcome_is_unknown_is_not_compensated_as_done(world: World) -> None:
    async def order(run: Run) -> None:
        await run.post("http://wallet.example/pay", undo="http://wallet.example/refund")

    world.answers["http://wallet.example/pay"] = [Reply(500, "")]
    await run_for(0.1, world, order)
    await world.cancel("1")
    assert await outcome(world, order) == "rolled back: cancelled"
    _, params, _ = world.posts[-1]
    assert (params["op"], params.get("action_done")) == ("compensate", None)
