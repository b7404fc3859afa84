"""The options `timeout_s`, `retry` and `name` of steps. test_timeouts_in_threads.py has blocking steps."""

import asyncio
import math
import sqlite3
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from coordinator.workflows.history import with_steps
from coordinator.workflows.inspection import inspect
from quorumlog import NeedsAttention, Refused, Retry, RolledBack, Run, StepFailed, SyncRun, Workflows
from quorumlog.http import NO_ANSWER_IN_TIME, Reply
from tests.library.workflows.diary import Diary, refuse
from tests.library.workflows.world import (
    PATIENCE_S,
    Process,
    World,
    outcome,
    outcome_of,
    run_for,
    running,
    until,
    virtually,
    with_a_fault_anywhere,
)

ONCE, THRICE = Retry(attempts=1), Retry(attempts=3)


class Declined(Exception):
    pass


def failing(diary: Diary, line: str = "pay") -> Diary:
    diary.errors[line] = [Declined("the bank is down") for _ in range(100)]
    return diary


async def hang(diary: Diary) -> None:
    diary.write("hangs")
    try:
        await asyncio.Event().wait()
    finally:
        diary.write("is interrupted")


# --- attempts -----------------------------------------------------------------------------------------------


@with_a_fault_anywhere
async def test_the_last_failure_rolls_back_the_step_too(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "take", undo=diary.strike)
        await run.step(failing(diary).write, "pay", undo=diary.strike, retry=THRICE)

    assert (await outcome(world, order)).startswith("rolled back: write has failed after 3 attempts: ")
    assert diary.once == ["take", "pay", "not pay (None)", "not take (take!)"]
    # A crash may come between the record of an attempt and the attempt.
    assert diary.lines.count("pay") in ((2, 3) if world.fault == "crash" else (3,))


@with_a_fault_anywhere
async def test_one_attempt_means_at_most_once(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        try:
            return await run.step(diary.write_slowly, "pay", retry=ONCE)
        except StepFailed as error:
            return error.cause

    if await outcome(world, order) == "pay!":
        assert diary.lines == ["pay"]
    else:
        assert world.fault == "crash"
        assert diary.lines in ([], ["pay"])


@with_a_fault_anywhere
async def test_a_failure_that_is_caught_is_the_same_on_replay(world: World, diary: Diary) -> None:
    seen = set()

    async def order(run: Run) -> str:
        try:
            await run.step(failing(diary).write, "pay", undo=diary.strike, retry=Retry(attempts=2))
        except StepFailed as error:
            seen.add((error.step, error.attempts, error.cause, type(error.__cause__), str(error.__cause__)))
        await run.sleep(1)
        return await run.step(diary.write, "invoice")

    assert await outcome(world, order) == "invoice!"
    assert diary.once == ["pay", "invoice"]
    assert len(seen) == 1
    if world.fault != "crash":
        assert seen == {("write", 2, "Declined: the bank is down", Declined, "the bank is down")}


@virtually
async def test_attempts_are_counted_across_crashes(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.step(hang, diary, retry=THRICE)

    for number in (1, 2, 3):
        async with running(world, order) as flow:
            await flow.start("1")
            await until(lambda number=number: diary.lines.count("hangs") == number)
            flow.process.kill()
    assert "after 3 attempts: RuntimeError: its worker stopped during" in await outcome(world, order)
    assert diary.lines.count("hangs") == 3


@virtually
async def test_a_failure_that_was_caught_is_compensated_by_a_later_rollback(
    world: World, diary: Diary
) -> None:
    async def order(run: Run) -> None:
        with pytest.raises(StepFailed):
            await run.step(failing(diary).write, "pay", undo=diary.strike, retry=ONCE)
        await run.step(diary.write, "invoice", undo=diary.strike)
        await run.step(refuse)

    assert await outcome(world, order) == "rolled back: no"
    assert diary.lines[2:] == ["not invoice (invoice!)", "not pay (None)"]


@virtually
async def test_a_refusal_ends_the_attempts_but_an_earlier_one_is_compensated(
    world: World, diary: Diary
) -> None:
    diary.errors["pay"] = [Declined(), Refused("no money")]

    async def order(run: Run) -> None:
        await run.step(diary.write, "pay", undo=diary.strike, retry=THRICE)

    assert await outcome(world, order) == "rolled back: no money"
    assert diary.lines == ["pay", "pay", "not pay (None)"]


@virtually
async def test_a_compensation_has_no_limit_and_no_timeout(world: World, diary: Diary) -> None:
    diary.errors["refund"] = [Declined() for _ in range(4)]

    async def refund(_: Diary) -> None:
        await asyncio.sleep(3)
        diary.write("refund")

    async def order(run: Run) -> None:
        await run.step(hang, diary, undo=refund, timeout_s=1, retry=ONCE)

    assert "TimeoutError" in await outcome(world, order)
    assert diary.lines.count("refund") == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("retry", "longest"),
    [
        (Retry(attempts=5, first_s=2, max_s=5), [2, 4, 5, 5]),
        (Retry(attempts=3, max_s=0.1), [0.1, 0.1]),
        (Retry(attempts=3, first_s=40), [40, 60]),
        (Retry(attempts=2, first_s=150), [150]),
    ],
)
@virtually
async def test_the_backoff(world: World, retry: Retry, longest: list[float]) -> None:
    times = []

    def pay() -> None:
        times.append(asyncio.get_running_loop().time())
        raise Declined

    async def order(run: Run) -> None:
        await run.step(pay, retry=retry)

    await outcome(world, order)
    for (before, after), most in zip(pairwise(times), longest, strict=True):
        assert most / 2 <= after - before <= most + 0.05


@virtually
async def test_a_step_that_has_failed_needs_no_more_attention(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        with pytest.raises(StepFailed):
            await run.step(failing(diary).write, "pay", retry=Retry(attempts=8, first_s=1, max_s=1))
        await run.event("never")

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: len(diary.lines) == 7)
        assert "6 failures in a row" in await world.attention("1")
        await until(lambda: world.journal("1", "wait"))
        assert await world.attention("1") == ""


class NeedsArguments(Exception):
    def __init__(self, status: int) -> None:
        super().__init__()
        self.status = status

    def __str__(self) -> str:
        return f"status {self.status}"


@pytest.mark.parametrize(
    ("error", "cause", "kind"),
    [
        (
            ConnectionRefusedError(111, "refused"),
            "ConnectionRefusedError: [Errno 111] refused",
            ConnectionRefusedError,
        ),
        (Declined(), "Declined", Declined),
        (NeedsArguments(502), "NeedsArguments: status 502", NeedsArguments),
        (ExceptionGroup("two", [Declined()]), "ExceptionGroup: two (1 sub-exception)", ExceptionGroup),
        (Declined("\ud800"), "Declined: ?", Declined),
    ],
)
@virtually
async def test_the_cause(
    world: World, diary: Diary, caplog, error: Exception, cause: str, kind: type
) -> None:
    caplog.set_level("CRITICAL", "quorumlog")  # pytest-xdist cannot send a log with a lone surrogate
    diary.errors["pay"] = [error]

    async def order(run: Run) -> None:
        with pytest.raises(StepFailed) as raised:
            await run.step(diary.write, "pay", retry=ONCE)
        assert (raised.value.cause, type(raised.value.__cause__)) == (cause, kind)

    assert await outcome(world, order) is None


@virtually
async def test_operators_see_a_failure_as_no_refusal(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        for function in (partial(hang, diary), partial(failing(diary).write, "pay"), refuse):
            with suppress(StepFailed):
                await run.step(function, timeout_s=1, retry=ONCE)

    await outcome(world, order)
    found = await inspect(world.coordinator.workflows, await world.coordinator.get("1"))
    _, timeline = with_steps(found.transaction, found.history.steps, [], is_hidden=False)
    assert [each.result for each in timeline] == ["timeout", "bad answer", "refused"]


@virtually
async def test_a_credential_in_the_cause_is_not_stored(world: World, diary: Diary) -> None:
    diary.errors["pay"] = [Declined("cannot reach postgres://shop:hunter2@db/shop")]

    async def order(run: Run) -> None:
        await run.step(diary.write, "pay", retry=ONCE)

    assert "hunter2" not in await outcome(world, order) + str(world.backup())


# --- timeouts -----------------------------------------------------------------------------------------------


@with_a_fault_anywhere
async def test_each_attempt_has_the_timeout(world: World, diary: Diary) -> None:
    async def pay() -> str:
        await asyncio.sleep(2 if diary.write("pay") and len(diary.lines) < 3 else 0.9)
        return diary.write("paid")

    async def order(run: Run) -> str:
        return await run.step(pay, timeout_s=1)

    assert await outcome(world, order) == "paid!"
    assert diary.lines[:3] == ["pay"] * 3


def slow_to_cancel(diary: Diary):
    """Return the step `pay`, which writes its line 30 s after it was cancelled."""

    async def pay(line: str) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await asyncio.sleep(30)
            diary.write(line)

    return pay


@virtually
async def test_the_compensation_waits_for_the_cleanup_of_an_attempt(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.step(slow_to_cancel(diary), "late", undo=diary.strike, timeout_s=1, retry=ONCE)

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(20)
        assert "waiting for step pay, which has timed out" in await world.attention("1")
        with pytest.raises(
            RolledBack, match="pay has failed after 1 attempt: TimeoutError: no result within 1 s"
        ):
            await flow.result("1")
    assert diary.lines == ["late", "not late (None)"]


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("cancel_s", [0.5, 0.99, 1, 1.01, 1.2])
@virtually
async def test_a_cancel_around_a_timeout(world: World, diary: Diary, cancel_s: float) -> None:
    async def order(run: Run) -> None:
        await run.step(hang, diary, undo=lambda _: diary.write("undo"), timeout_s=1, retry=THRICE)

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(cancel_s)
        await flow.cancel("1", "changed my mind")
        with pytest.raises(RolledBack, match="changed my mind"):
            await flow.result("1")
    assert diary.lines == ["hangs", "is interrupted", "undo"]


@virtually
async def test_a_cancelled_attempt_that_goes_on_is_reported_after_its_timeout(
    world: World, diary: Diary
) -> None:
    """Like a thread, which ends only for a second cancellation: that abandons it."""

    async def order(run: Run) -> None:
        await run.step(slow_to_cancel(diary), "late", undo=diary.strike, timeout_s=5)

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
        await flow.cancel("1")
        await asyncio.sleep(20)
        assert "waiting for step pay, which has timed out" in await world.attention("1")
        with pytest.raises(RolledBack):
            await flow.result("1")
    assert diary.lines == ["late", "not late (None)"]


@pytest.mark.slow
@virtually
async def test_a_worker_that_regains_a_workflow_still_waits_for_its_overdue_attempt(
    world: World, diary: Diary
) -> None:
    async def order(run: Run) -> None:
        await run.step(slow_to_cancel(diary), "late", undo=diary.strike, timeout_s=1, retry=ONCE)

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(2)
        await world.restore(world.backup())
        await until(lambda: world.journal("1", "claim"))
        with pytest.raises(RolledBack):
            await flow.result("1")
    assert diary.lines == ["late", "not late (None)"]


@pytest.mark.slow
@virtually
async def test_a_child_that_takes_too_long_is_rolled_back_with_its_parent(world: World, diary: Diary) -> None:
    def start():
        flows = Workflows("shop", patience_s=PATIENCE_S)

        @flows.workflow
        async def pack(run: Run) -> None:
            await run.step(diary.write, "box", undo=diary.strike)
            await run.event("never")

        @flows.workflow
        async def order(run: Run) -> None:
            await run.step(pack.run, "1-pack", timeout_s=30, retry=Retry(attempts=2))

        return flows, order

    assert "pack.run has failed after 2 attempts: TimeoutError" in await outcome_of(world, start)
    assert diary.lines == ["box", "not box (box!)"]


# --- with other steps ---------------------------------------------------------------------------------------


async def in_branches(run: Run, *functions) -> None:
    await run.gather(*functions)


async def in_a_race(run: Run, *functions) -> None:
    async for _ in run.as_finished(*functions):
        pass


async def in_a_task_group(run: Run, *functions) -> None:
    async with asyncio.TaskGroup() as group:
        for function in functions:
            group.create_task(function(run))


async def in_tasks(run: Run, *functions) -> None:
    await asyncio.gather(*(function(run) for function in functions))


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("concurrently", [in_branches, in_a_race, in_a_task_group, in_tasks])
@with_a_fault_anywhere
async def test_a_failure_in_one_branch_rolls_back_all(world: World, diary: Diary, concurrently) -> None:
    async def pay(run: Run) -> None:
        await run.step(failing(diary).write, "pay", undo=diary.strike, retry=Retry(attempts=2))

    async def pack(run: Run) -> None:
        await run.step(diary.write, "pack", undo=diary.strike, timeout_s=5, retry=THRICE)
        await run.event("never")

    async def order(run: Run) -> None:
        await concurrently(run, pay, pack)

    assert (await outcome(world, order)).startswith("rolled back: write has failed after 2 attempts")
    assert diary.standing == set()


@with_a_fault_anywhere
async def test_a_blocking_function_catches_a_failure(world: World, diary: Diary) -> None:
    def order(run: SyncRun) -> list:
        try:
            run.step(failing(diary).write, "pay", retry=Retry(attempts=2), timeout_s=5, name="charge")
        except StepFailed as error:
            return [error.step, error.attempts]

    assert await outcome(world, order) == ["charge", 2]


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (Reply(500, "oops"), "ConnectionError: http://bank/pay: 500: oops"),
        (Reply(0, NO_ANSWER_IN_TIME), f"TimeoutError: http://bank/pay: no answer: {NO_ANSWER_IN_TIME}"),
    ],
)
@virtually
async def test_a_post_that_fails(world: World, reply: Reply, cause: str) -> None:
    world.answers["http://bank/pay"] = [reply]

    async def order(run: Run) -> None:
        await run.post("http://bank/pay", undo="http://bank/refund", retry=THRICE, name="pay")

    assert await outcome(world, order) == f"rolled back: pay has failed after 3 attempts: {cause}"
    assert [url for url, *_ in world.posts] == ["http://bank/pay"] * 3 + ["http://bank/refund"]
    assert world.posts[-1][1] == {**world.posts[0][1], "op": "compensate"}
    assert [*world.posts[0][1].values()][:4] == ["1", "workflow", "01", "action"]


@virtually
async def test_a_transaction_that_never_committed_is_not_undone(
    world: World, diary: Diary, tmp_path: Path
) -> None:
    async def order(run: Run) -> None:
        await run.transaction(
            lambda: sqlite3.connect(tmp_path / "db"),
            lambda _: failing(diary).write("pay"),
            undo=lambda _: diary.write("refund"),
            timeout_s=5,
            retry=THRICE,
            name="pay",
        )

    assert (await outcome(world, order)).endswith(
        "pay has failed after 3 attempts: Declined: the bank is down"
    )
    assert diary.lines == ["pay"] * 3


# --- names --------------------------------------------------------------------------------------------------


def charge() -> str:
    return "old"


def collect() -> str:
    return "new"


def then_sleeps(first):
    async def order(run: Run) -> object:
        result = await first(run)
        await run.sleep(5)
        return result

    return order


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (lambda run: run.step(charge, name="pay"), lambda run: run.step(collect, name="pay")),
        (lambda run: run.step(charge), lambda run: run.step(collect, name="charge")),
        (lambda run: run.step(charge, name="collect"), lambda run: run.step(collect)),
        (lambda run: run.step(charge), lambda run: run.step(charge, timeout_s=1, retry=ONCE)),
        (lambda run: run.post("http://a/1", name="pay"), lambda run: run.post("http://a/2", name="pay")),
        (lambda run: run.post("http://a/1", name="//[v1"), lambda run: run.post("http://a/2", name="//[v1")),
        (lambda run: run.post("http://a/1"), lambda run: run.post("http://a/2", name="/1")),
    ],
)
@virtually
async def test_the_same_step(world: World, old, new) -> None:
    world.answers["http://a/1"] = [Reply(200, "old")]
    await run_for(1, world, then_sleeps(old))
    assert await outcome(world, then_sleeps(new)) == "old"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (lambda run: run.step(charge, name="pay"), lambda run: run.step(charge, name="refund")),
        (lambda run: run.step(charge, name="pay"), lambda run: run.post("http://a/1", name="pay")),
        (
            lambda run: run.post("http://a/1", name="card:pay"),
            lambda run: run.post("http://a/1", name="bank:pay"),
        ),
        (
            lambda run: run.post("http://a/1", name="pay #1"),
            lambda run: run.post("http://a/1", name="pay #2"),
        ),
    ],
)
@virtually
async def test_another_step(world: World, old, new) -> None:
    await run_for(1, world, then_sleeps(old))
    with pytest.raises(NeedsAttention, match="nondeterminism: step 01 was"):
        await outcome(world, then_sleeps(new))


@virtually
async def test_a_named_child_is_treated_like_any_other(world: World, diary: Diary) -> None:
    """Its parent is suspended, and does not compensate what the child has rolled back itself."""
    flows = Workflows("shop", patience_s=PATIENCE_S)

    @flows.workflow
    async def pack(run: Run) -> None:
        await run.event("packed")
        raise Refused("no box")

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(pack.run, "1-pack", undo=lambda _: diary.write("unpack"), name="packing")

    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(30)
        assert world.state("1").is_suspended
        await pack.send("1-pack", "packed")
        with pytest.raises(RolledBack, match="no box"):
            await order.result("1")
    assert diary.lines == []


# --- bad options --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options",
    [
        *({"attempts": each} for each in (0, -1, 1_001, 2.5, "3", math.inf)),
        *({name: each} for name in ("first_s", "max_s") for each in (-1, math.nan, math.inf)),
    ],
    ids=str,
)
def test_a_policy_that_is_out_of_range(options: dict) -> None:
    with pytest.raises(ValueError, match="must be"):
        Retry(**options)


@virtually
async def test_a_bad_option_is_an_error_of_the_function_and_takes_no_step(world: World, diary: Diary) -> None:
    bad = [{"timeout_s": each} for each in (0, -1, math.nan, math.inf)]
    bad += [{"retry": 3}, {"retry": None}, {"name": 3}, {"name": "a\n"}, {"name": "x" * 257}]

    async def order(run: Run) -> None:
        for options in bad:
            for call in (run.step(charge, **options), run.post("http://a/1", **options)):
                with pytest.raises((TypeError, ValueError), match=f"{next(iter(options))} .*must be"):
                    await call
        await run.step(charge)

    await outcome(world, order)
    assert world.steps("1") == ["01 charge done"]
