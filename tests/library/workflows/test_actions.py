"""An operator sends a workflow something, completes a failing step, or runs it again from a step."""

import asyncio
import sqlite3
from contextlib import aclosing, suppress
from dataclasses import dataclass
from itertools import groupby

import pytest

from quorumlog import NeedsAttention, Refused, Retry, RolledBack, Run, Workflows
from quorumlog.http import Reply
from tests.library.workflows.diary import Diary, refuse
from tests.library.workflows.operators import act, refusal, request, rerun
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

DOWN = [ConnectionError("down")] * 1_000


async def act_when_possible(world: World, action: str, body: str = "") -> None:
    await world.start()
    while not (await refusal(world, action, body)).startswith("200"):  # noqa: ASYNC110
        await asyncio.sleep(0.5)


async def recorded(world: World) -> list[str]:
    return [f"{each.op} {each.detail}" for each in await world.coordinator.timeline("1")]


def waits(world: World, count: int = 1):
    return until(lambda: len(world.journal("1", "wait")) >= count)


# --- sending ------------------------------------------------------------------------------------------------


@virtually
async def test_events_and_messages_are_delivered_once_and_recorded_with_who_and_why(world: World) -> None:
    async def order(run: Run) -> list:
        return [await run.event("ok"), await run.receive("note"), await run.receive("note")]

    async with running(world, order) as flow:
        await flow.start("1")
        assert await act(world, "send?event=ok&dry_run=true", "0") == {
            "gid": "1",
            "effects": ["It receives the event ok."],
        }
        for _ in range(2):
            await act(world, "send?event=ok", '{"by": "phone"}')
            await act(world, "send?message=note&message_id=7", "1")
        assert "different data" in await refusal(world, "send?event=ok&dry_run=true", "2")
        again = await act(world, "send?event=ok&dry_run=true", '{"by": "phone"}')
        assert again["effects"] == ["Nothing changes: it has already received the event ok."]
        await act(world, "send?message=note")
        assert await flow.result("1") == [{"by": "phone"}, 1, None]
        again = await act(world, "send?message=note&message_id=7&dry_run=true", "1")
        assert again["effects"] == ["Nothing changes: it has already received the message note."]
    assert await recorded(world) == ["send event ok by ada: why", *["send message note by ada: why"] * 2]


@pytest.mark.parametrize(
    ("sent", "is_awaited"),
    [("message=approval", True), ("message=aproval", False), ("event=approval", False)],
)
@virtually
async def test_a_dry_run_warns_if_something_else_is_awaited(
    world: World, sent: str, is_awaited: bool
) -> None:
    async def order(run: Run) -> None:
        await run.receive("approval", timeout_s=60)

    async with running(world, order) as flow:
        await flow.start("1")
        await waits(world)
        _, *warnings = (await act(world, f"send?{sent}&dry_run=true"))["effects"]
    assert warnings == (
        [] if is_awaited else ["It is currently waiting for something else: the message approval."]
    )


@virtually
async def test_a_deploy_gets_a_workflow_past_a_message_of_the_wrong_type(world: World) -> None:
    def order_that_skips(*errors: type[Exception]):
        async def order(run: Run) -> bool:
            while True:
                with suppress(*errors):
                    return await run.receive("approval", returns=bool)

        return order

    async with running(world, order_that_skips()) as flow:
        await flow.start("1")
        await act(world, "send?message=approval", "null")
        await act(world, "send?message=approval", "true")
        with pytest.raises((ValueError, NeedsAttention), match="not a valid bool"):
            await flow.result("1")
    assert await outcome(world, order_that_skips(ValueError)) is True


@pytest.mark.sampled(cases=5)
@pytest.mark.parametrize(
    ("action", "body", "expected"),
    [
        ("send?event=a&message=b", "", "400 specify either"),
        ("send?event=a&message_id=1", "", "400 an event has no"),
        ("send?event=a", "yes", "400 the body is not JSON"),
        ("send?event=a&dryrun=true", "", "400 there is no parameter"),
        ("done?step=wirte", "", "404 workflow 1 cannot complete wirte/action: none of its steps is failing"),
        ("done?step=01/compensate", "1", "400 a compensation has no result"),
        ("done?step=01/action&dry_run=true", "", "409 01/action (write) has meanwhile"),
        ("done?step=03/action", "", "404 workflow 1 cannot complete 03/action"),
        ("rerun?step=", "", "400 step must have"),
        ("rerun?step=09", "", "404 workflow 1 cannot run again from 09: its journal has no step 09"),
        ("rerun?step=write", "", "409 workflow 1 cannot run again from write: 2 steps are named write"),
    ],
)
@virtually
async def test_a_wrong_request_changes_nothing(
    world: World, diary: Diary, action: str, body: str, expected: str
) -> None:
    async with running(world, two_steps_and_a_wait(diary)) as flow:
        await flow.start("1")
        await waits(world)
        assert (await refusal(world, action, body)).startswith(expected)
        assert await recorded(world) == []


# --- completing ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_undo", [True, False])
@with_a_fault_anywhere
async def test_a_completed_step_has_the_given_result(world: World, diary: Diary, has_undo: bool) -> None:
    diary.errors["a"] = [*DOWN]

    async def order(run: Run) -> str:
        return await run.step(diary.write, "a", undo=diary.strike if has_undo else None)

    await world.start()
    operator = asyncio.create_task(act_when_possible(world, "done?step=write/action", '"by hand"'))
    assert await outcome(world, order) == "by hand"
    await operator
    await act(world, "done?step=01/action", '"by hand"')
    assert "has ended" in await refusal(world, "done?step=01/action", '"other"')
    assert world.steps("1") == ["01 write done"]
    assert await recorded(world) == ["done 01/action by ada: why"]


@pytest.mark.parametrize(("error", "expected"), [(None, "its own"), (OSError(), "by hand")])
@virtually
async def test_a_running_attempt_gives_no_second_outcome(world: World, error, expected: str) -> None:
    attempts, may_end = [], asyncio.Event()

    async def work() -> str:
        attempts.append(1)
        if len(attempts) == 1:
            raise OSError
        await may_end.wait()
        if error:
            raise error
        return "its own"

    async def order(run: Run) -> str:
        result = await run.step(work, retry=Retry(attempts=2))
        await run.sleep(1)
        return result

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: len(attempts) == 2)
        await act(world, "done?step=01/action", '"by hand"')
        await asyncio.sleep(1)
        assert world.steps("1") == []
        may_end.set()
        assert await flow.result("1") == expected
    assert [each["kind"] for each in world.journal("1", "done", "failed")] == ["done"]


@dataclass
class Label:
    tracking: str


@virtually
async def test_a_result_of_the_wrong_type_is_not_used_and_can_be_corrected(world: World) -> None:
    def print_label() -> Label:
        raise OSError

    async def order(run: Run) -> str:
        return (await run.step(print_label)).tracking

    async with running(world, order) as flow:
        await flow.start("1")
        await act_when_possible(world, "done?step=01/action", '{"trakcing": "1Z"}')
        await asyncio.sleep(0.5)
        assert "the result supplied by an operator was ignored" in await world.attention("1")
        await act(world, "done?step=01/action", '{"tracking": "1Z"}')
        assert await flow.result("1") == "1Z"


@pytest.mark.parametrize("has_undo", [True, False])
@virtually
async def test_a_step_whose_result_could_not_be_stored_is_completed(world: World, has_undo: bool) -> None:
    async def order(run: Run) -> object:
        return await run.step(lambda: object(), undo=(lambda: None) if has_undo else None)

    async with running(world, order) as flow:
        with pytest.raises(NeedsAttention):
            await flow.run("1")
        await act(world, "done?step=01/action", "7")
        assert await flow.result("1") == 7


@virtually
async def test_a_rollback_before_the_outcome_undoes_a_completed_step(world: World, diary: Diary) -> None:
    diary.errors["a"] = [*DOWN]
    await run_for(1, world, two_steps_and_a_wait(diary))
    await act(world, "done?step=01/action", '"by hand"')
    await world.cancel("1")
    assert await outcome(world, two_steps_and_a_wait(diary)) == "rolled back: cancelled"
    assert diary.once == ["a", "not a (by hand)"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("step", ["01/action", "write", "01/compensate", "strike/compensate"])
@virtually
async def test_a_step_that_has_succeeded_by_itself_is_not_completed(
    world: World, diary: Diary, step: str
) -> None:
    diary.errors["a"], diary.errors["not a (a!)"] = DOWN[:1], DOWN[:1]

    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.event("go")
        await run.step(refuse)

    async with running(world, order) as flow:
        await flow.start("1")
        await waits(world)
        assert ("now a duplicate" in await refusal(world, f"done?step={step}")) == ("compensate" not in step)
        await act(world, "send?event=go")
        with pytest.raises(RolledBack):
            await flow.result("1")
    assert "now a duplicate" in await refusal(world, f"done?step={step}")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("failures", [0, 1])
@virtually
async def test_a_request_by_name_is_a_repeat_unless_a_later_step_has_recovered(
    world: World, diary: Diary, failures: int
) -> None:
    diary.errors["a"], diary.errors["b"] = [*DOWN], DOWN[:failures]

    async def order(run: Run) -> None:
        for line in "ab":
            await run.step(diary.write, line)

    async with running(world, order) as flow:
        await flow.start("1")
        await act_when_possible(world, "done?step=write", '"by hand"')
        await flow.result("1")
    await act(world, "done?step=01", '"by hand"')
    answer = await refusal(world, "done?step=write", '"by hand"')
    assert "02/action (write) has meanwhile" in answer if failures else answer.startswith("200")


@with_a_fault_anywhere
async def test_a_failing_undo_is_completed(world: World, diary: Diary) -> None:
    diary.errors["not b (b!)"] = [*DOWN]

    async def order(run: Run) -> None:
        for line in "ab":
            await run.step(diary.write, line, undo=diary.strike)
        await run.step(refuse)

    await world.start()
    operator = asyncio.create_task(act_when_possible(world, "done?step=02/compensate"))
    assert await outcome(world, order) == "rolled back: no"
    await operator
    assert world.steps("1")[-2:] == ["02 strike undone", "01 strike undone"]


# --- running again ------------------------------------------------------------------------------------------


def two_steps_and_a_wait(diary: Diary):
    async def order(run: Run) -> object:
        for line in "ab":
            await run.step(diary.write, line, undo=diary.strike)
        return await run.event("end")

    return order


@with_a_fault_anywhere
async def test_the_later_steps_are_undone_in_reverse_order_and_run_again(world: World, diary: Diary) -> None:
    async def order(run: Run) -> object:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.step(diary.write, "b", undo=diary.strike)
        note = await run.receive("note")
        await run.step(diary.write, "c", undo=diary.strike)
        return note, await run.event("end")

    async def operate() -> None:
        await act_when_possible(world, "send?message=note", "7")
        await waits(world, 2)
        await rerun(world, "02")
        await act(world, "send?event=end", "8")

    await world.start()
    operator = asyncio.create_task(operate())
    assert await outcome(world, order) == (7, 8)
    await operator
    assert [line for line, _ in groupby(diary.lines)] == ["a", "b", "c", "not c (c!)", "not b (b!)", "b", "c"]
    _, story = await request(world, "GET", "1/story")
    assert [(step["id"], step["undone"]) for step in story["steps"]] == [
        (f"0{n}", False) for n in range(1, 6)
    ]
    assert "rerun from 02 by ada: why" in await recorded(world)


@virtually
async def test_a_dry_run_says_what_is_undone_and_what_is_not(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.lock("key")
        await run.step(diary.write, "mail")
        await two_steps_and_a_wait(diary)(run)

    await run_for(1, world, order)
    assert (await act(world, "rerun?step=01&dry_run=true"))["effects"] == [
        'It runs again from step 01 (["key"]).',
        "These steps are undone first, in this order: 04 (write), 03 (write).",
        "These steps have no undo, so their effects remain and may recur: 02 (write).",
        "It releases its lock and waits to reacquire it.",
    ]
    assert world.journal("1", "rewind") == await recorded(world) == []


@virtually
async def test_a_barrier_lets_each_run_through_and_a_rollback_undoes_the_last(world: World, tmp_path) -> None:
    calls = []

    async def order(run: Run) -> None:
        await run.transaction(
            lambda: sqlite3.connect(tmp_path / "db"),
            lambda _: calls.append("do"),
            undo=lambda _: calls.append("undo"),
        )
        await run.event("end")

    async with running(world, order) as flow:
        await flow.start("1")
        for count in 1, 2:
            await waits(world, count)
            await rerun(world, "01")
        await waits(world, 3)
        await flow.cancel("1")
        with pytest.raises(RolledBack):
            await flow.result("1")
    assert calls == ["do", "undo"] * 3


@virtually
async def test_a_post_keeps_its_branch_id_only_if_a_late_attempt_could_take_effect(world: World) -> None:
    world.answers["http://c/"] = [Reply(0, "no answer")]

    async def order(run: Run) -> None:
        await run.post("http://a/", undo="http://a/undo")
        await run.post("http://b/")
        await run.post("http://c/")

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: len(world.posts) == 3)
        world.answers.clear()
        await rerun(world, "01")
        await flow.result("1")
    calls = [f"{params['branch_id']} {params['op']}" for _, params, _ in world.posts[3:]]
    assert calls == ["01 compensate", "01-r1 action", "02-r1 action", "03 action"]


@pytest.mark.parametrize("has_undo", [True, False])
@virtually
async def test_a_workflow_that_a_wrong_result_has_halted_runs_again(world: World, has_undo: bool) -> None:
    quotes = [{}, {"price": 3}]

    async def order(run: Run) -> int:
        return (await run.step(lambda: quotes.pop(0), undo=(lambda: None) if has_undo else None))["price"]

    async with running(world, order) as flow:
        with pytest.raises(KeyError):
            await flow.run("1")
        await rerun(world, "01")
        assert await flow.result("1") == 3


@virtually
async def test_changed_code_takes_over_from_the_step_once_nothing_is_left_to_undo(
    world: World, diary: Diary
) -> None:
    await run_for(1, world, two_steps_and_a_wait(diary))

    async def order(run: Run) -> int:
        await run.step(diary.write, "a", undo=diary.strike)
        return await run.step(len, "new")

    async with running(world, order) as flow:
        await act(world, "rerun?step=02")
        await until(lambda: world.state("1").tried)
        assert "nondeterminism" in await world.attention("1")
        await act(world, "done?step=02/compensate")
        await until(lambda: world.journal("1", "rewound"))
        assert await flow.result("1") == 3
    assert diary.lines == ["a", "b"]


@pytest.mark.usefixtures("early_suspension")
@virtually
async def test_a_later_timer_begins_anew_and_an_earlier_one_keeps_its_deadline(
    world: World, diary: Diary
) -> None:
    async def work(run: Run) -> None:
        await run.step(diary.write, "first")
        await run.step(diary.write, "second")
        await run.sleep(4 if len(diary.lines) == 2 else 100)

    async def order(run: Run) -> tuple:
        async with aclosing(run.as_finished(work, lambda run: run.sleep(20))) as race:
            index, _ = await anext(race)
        await run.sleep(10)
        return index, round(asyncio.get_running_loop().time() - began_s)

    async with running(world, order) as flow:
        began_s = asyncio.get_running_loop().time()
        await flow.start("1")
        await until(lambda: world.journal("1", "closed"))
        assert "02.01" not in world.state("1").timers
        await rerun(world, "01.02")
        assert await flow.result("1") == (1, 30)
    assert diary.lines == ["first", "second", "second"]


@virtually
async def test_the_loser_of_an_earlier_race_takes_no_message_of_a_later_step(world: World) -> None:
    async def order(run: Run) -> object:
        async for _ in run.as_finished(lambda run: run.receive("note"), lambda run: run.sleep(1)):
            break
        note = await run.receive("note")
        await run.event("end")
        return note

    async with running(world, order) as flow:
        await flow.start("1")
        await waits(world, 2)
        await flow.send_message("1", "note", 7)
        await waits(world, 3)
        await rerun(world, "04")
        await flow.send("1", "end")
        assert await flow.result("1") == 7


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("step", "expected"), [("01", "1 not-1 2 1"), ("02", "1 not-1 1 2")])
@virtually
async def test_a_lock_is_released_after_the_undo_if_it_is_a_later_step(
    world: World, step: str, expected: str
) -> None:
    calls = []

    async def undo(gid: str) -> None:
        await asyncio.sleep(1)
        calls.append(f"not-{gid}")

    async def order(run: Run) -> None:
        await run.lock("key")
        await run.step(calls.append, run.id, undo=undo)
        await run.sleep(3)

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: world.journal("1", "timer"))
        await flow.start("2")
        await rerun(world, step)
        await asyncio.gather(flow.result("1"), flow.result("2"))
    assert calls == expected.split()


@virtually
async def test_a_cancel_during_a_rewind_undoes_each_step_once(world: World, diary: Diary) -> None:
    diary.errors["not b (b!)"] = [OSError()]
    async with running(world, two_steps_and_a_wait(diary)) as flow:
        await flow.start("1")
        await waits(world)
        await act(world, "rerun?step=02")
        await act(world, "rerun?step=02")
        assert "it is being rewound to step 02" in await refusal(world, "rerun?step=01")
        await until(lambda: len(diary.lines) == 3)
        await flow.cancel("1")
        assert "it is being rolled back" in await refusal(world, "rerun?step=01")
        with pytest.raises(RolledBack):
            await flow.result("1")
    assert world.steps("1")[2:] == ["02 strike undone", "01 strike undone"]
    assert "409 workflow 1 has ended" in await refusal(world, "rerun?step=01")


@pytest.mark.parametrize("end", ["succeed", "aborting", "restart"])
@virtually
async def test_a_rerun_that_was_accepted_beats_the_end(world: World, diary: Diary, end: str) -> None:
    async def order(run: Run, is_new: bool = False) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        if len(diary.lines) == 1 and end == "aborting":
            raise Refused("no")
        if len(diary.lines) == 1 and end == "restart":
            await run.continue_as_new(True)

    async def operate(_: Process) -> None:
        del world.hooks[end]
        await act(world, "rerun?step=01")

    world.hooks[end] = operate
    assert await outcome(world, order) is None
    assert diary.lines == ["a", "not a (a!)", "a"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_step", [True, False])
@virtually
async def test_no_child_is_started_during_a_rewind_and_a_later_one_forbids_it(
    world: World, diary: Diary, is_step: bool
) -> None:
    flows = Workflows("shop")

    @flows.workflow
    async def pack(run: Run) -> None:
        await run.step(diary.write, "pack")

    @flows.workflow
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await (run.step(pack.run, "2") if is_step else pack.run("2"))
        await run.event("end")

    async def operate(_: Process) -> None:
        del world.hooks["child"]
        await act(world, "rerun?step=01")

    world.hooks["child"] = operate
    async with Process(world, flows):
        await order.start("1")
        await waits(world)
        assert diary.lines == ["a", "not a (a!)", "a", "pack"]
        assert "it has since run workflow 2," in await refusal(world, "rerun?step=01")
        await rerun(world, "end")
