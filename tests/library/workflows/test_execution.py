"""What a workflow does when its steps fail, its code changes, or people intervene."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial

import pydantic
import pytest

from quorumlog import NeedsAttention, Refused, Rejected, RolledBack, Run, Workflows
from quorumlog.http import Reply
from quorumlog.workflows.journal import Claim, Found
from tests.coordinator.world import virtually
from tests.library.workflows.world import Flow, Process, World


class Diary:
    """Functions that note their calls."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.errors: dict[str, list[Exception]] = {}
        """What to raise before a function works."""

    def write(self, line: str) -> str:
        self.lines.append(line)
        if self.errors.get(line):
            raise self.errors[line].pop(0)
        return f"{line}!"

    def strike(self, line: str, *, result: str | None) -> None:
        self.write(f"not {line} ({result})")


class Parcel(pydantic.BaseModel):
    weight: int


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def diary() -> Diary:
    return Diary()


@asynccontextmanager
async def running(world: World, function) -> AsyncIterator[object]:
    """Run a process with one workflow."""
    flows = Workflows("shop")
    workflow = flows.workflow(function)
    async with Process(world, flows):
        yield workflow


def order_of(diary: Diary, *lines: str):
    """Return a workflow with a step for each line."""

    async def order(run: Run) -> str:
        for line in lines:
            await run.step(diary.write, line, undo=diary.strike)
        return "done"

    return order


@virtually
async def test_a_refusal_compensates_earlier_steps_in_reverse_order(world: World, diary: Diary) -> None:
    diary.errors["c"] = [Refused("no")]
    async with running(world, order_of(diary, "a", "b", "c", "d")) as order:
        for _ in range(2):
            with pytest.raises(RolledBack, match="rolled back: no"):
                await order.run("1")
    assert diary.lines == ["a", "b", "c", "not b (b!)", "not a (a!)"]


@virtually
async def test_a_workflow_may_take_a_fallback_after_a_refusal(world: World, diary: Diary) -> None:
    diary.errors["a"] = [Refused("no")]

    async def order(run: Run) -> str:
        try:
            return await run.step(diary.write, "a")
        except Refused as refusal:
            return await run.step(diary.write, f"b, since {refusal}")

    async with running(world, order) as flow:
        assert await flow.run("1") == "b, since no!"


@virtually
async def test_a_step_that_fails_is_retried_and_needs_attention(world: World, diary: Diary) -> None:
    diary.errors["a"] = [OSError("no disk") for _ in range(7)]
    async with running(world, order_of(diary, "a")) as order:
        task = asyncio.create_task(order.run("1"))
        await asyncio.sleep(30)
        assert (
            world.flows["1"].trouble
            == "01/action, write: 6 failures in a row, the last one: OSError: no disk"
        )
        assert await task == "done"
    assert (diary.lines, world.flows["1"].trouble) == (["a"] * 8, "")


@virtually
async def test_a_refusal_after_a_failure_leaves_it_open_whether_something_was_done(world, diary) -> None:
    diary.errors["a"] = [OSError("no answer"), Refused("no")]
    async with running(world, order_of(diary, "a")) as order:
        with pytest.raises(RolledBack):
            await order.run("1")
    assert diary.lines == ["a", "a", "not a (None)"]


@virtually
async def test_a_bug_reaches_the_caller_and_the_next_start_goes_on(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        return await run.step(diary.write, "a") + 1

    async with running(world, order) as flow:
        with pytest.raises(TypeError, match="can only concatenate str"):
            await flow.run("1")
        with pytest.raises(NeedsAttention, match="TypeError: can only concatenate str"):
            await flow.run("1")
    async with running(world, order_of(diary, "a")) as flow:
        assert await flow.run("1") == "done"
    assert diary.lines == ["a"]


@virtually
async def test_changed_code_stops_and_names_both_ways(world: World, diary: Diary) -> None:
    async with running(world, order_of(diary, "a", "b")) as order:
        world.kill_at = "stored"
        await asyncio.wait([asyncio.create_task(order.run("1"))], timeout=1)

    async def order(run: Run) -> None:
        await run.sleep(1)

    async with running(world, order) as flow:
        with pytest.raises(NeedsAttention, match="step 01 was step write, and now it is sleep pause"):
            await flow.run("1")
    async with running(world, order_of(diary)) as flow:
        with pytest.raises(
            Exception, match="step 01 was step write, and now its function returns without it"
        ):
            await flow.run("1")
    async with running(world, order_of(diary, "a", "b")) as flow:  # the old code
        assert await flow.run("1") == "done"
    assert diary.lines == ["a", "b"]


@virtually
async def test_a_result_that_is_not_json_blocks_retries_of_its_step(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.step(lambda: {diary.write("b")})

    for _ in range(2):
        async with running(world, order) as flow:
            with pytest.raises(NeedsAttention, match=r"its set would arrive as list.*Step 02 was executed"):
                await flow.run("1")
    assert diary.lines == ["a", "b"]
    world.flows["1"].release()
    async with running(world, order_of(diary, "a")) as flow:
        assert await flow.run("1") == "done"


@virtually
async def test_a_rollback_also_compensates_a_step_that_may_have_run(world: World, diary: Diary) -> None:
    async with running(world, order_of(diary, "a", "b", "c")) as order:
        world.kill_at = len(world.events) + 8  # b was called
        await asyncio.wait([asyncio.create_task(order.run("1"))], timeout=1)
    assert diary.lines == ["a", "b"]
    world.flows["1"].status, world.flows["1"].text = "aborting", "an operator said so"
    async with running(world, order_of(diary, "a", "b", "c")) as order:
        with pytest.raises(RolledBack, match="an operator said so"):
            await order.run("1")
    assert diary.lines == ["a", "b", "not b (None)", "not a (a!)"]


@virtually
async def test_a_process_that_stood_still_can_store_nothing(world: World, diary: Diary) -> None:
    async with running(world, order_of(diary, "a", "b")) as order:
        diary.errors["a"] = [OSError("wait")]
        task = asyncio.create_task(order.run("1"))
        await asyncio.sleep(0.1)
        first = world.flows["1"].process
        first.seen_s = -100.0
        first.flows._renewal.cancel()
        async with running(world, order_of(diary, "a", "b")) as other:
            assert await other.run("1") == "done"
            assert world.flows["1"].start == 2
        assert world.steps("1") == ["01/action write succeed", "02/action write succeed"]
        task.cancel()


@virtually
async def test_the_caller_may_leave(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        await run.sleep(10)
        return await run.step(diary.write, "a")

    async with running(world, order) as flow:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await flow.run("1")
        await flow.start("1")
        assert diary.lines == []
        assert await flow.run("1") == "a!"


@virtually
async def test_one_process_waits_for_the_result_of_another(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        await run.sleep(10)
        return await run.step(diary.write, "a")

    async with running(world, order) as flow, running(world, order) as other:
        assert await asyncio.gather(flow.run("1"), other.run("1"), other.run("1")) == ["a!"] * 3
    assert diary.lines == ["a"]


@virtually
async def test_a_process_that_ends_still_stores_what_its_steps_have_returned(
    world: World, diary: Diary, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, is_stored = Process.store, asyncio.Event()

    async def store_slowly(*arguments: object) -> int:
        is_stored.set()
        await asyncio.sleep(1)
        return await store(*arguments)

    monkeypatch.setattr(Process, "store", store_slowly)
    async with running(world, order_of(diary, "a", "b")) as order:
        await order.start("1")
        await is_stored.wait()
    async with running(world, order_of(diary, "a", "b")) as order:
        assert await order.run("1") == "done"
    assert diary.lines == ["a", "b"]


@virtually
async def test_a_process_that_ends_waits_for_no_coordinator_that_is_down(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Process, "leave", lambda process: asyncio.sleep(10**6))
    async with asyncio.timeout(5):
        async with Process(world, Workflows("shop")):
            pass


@virtually
async def test_a_process_that_ends_begins_no_workflow_that_another_one_leaves(world: World) -> None:
    async def order(run: Run, seconds: int) -> None:
        await run.step(asyncio.sleep, seconds)

    async with running(world, order) as flow:
        await flow.start("slow", 2)
        await asyncio.sleep(0.1)  # its step is under way
        leave = partial(world.flows.update, left=Flow("order", "[[2], {}]"))
        asyncio.get_running_loop().call_later(0.5, leave)
    assert world.flows["left"].start == 0


@virtually
async def test_who_waits_for_another_process_asks_seldom_also_after_a_second_start(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin, requests = Process.begin, []

    async def counted(*arguments: object) -> object:
        requests.append(arguments)
        assert len(requests) < 10
        return await begin(*arguments)

    async def order(run: Run) -> str:
        await run.sleep(30)
        return "done"

    monkeypatch.setattr(Process, "begin", counted)
    flows = Workflows("shop")
    same = flows.workflow(order)
    async with running(world, order) as flow:
        await flow.start("1")
        async with Process(world, flows):
            waiting = asyncio.create_task(same.run("1"))
            await asyncio.sleep(5)
        with pytest.raises(RuntimeError, match="shop do not run"):
            await waiting
        async with Process(world, flows):
            assert await same.run("1") == "done"


@virtually
async def test_an_id_stands_for_its_arguments(world: World) -> None:
    async def order(run: Run, item: str) -> str:
        return item

    async with running(world, order) as flow:
        assert await flow.run("1", "apple") == "apple"
        with pytest.raises(Rejected, match="other arguments"):
            await flow.run("1", "pear")


@virtually
async def test_arguments_that_the_function_does_not_take_begin_nothing(world: World) -> None:
    async def order(run: Run, item: str) -> str:
        return item

    async with running(world, order) as flow:
        for method in flow.run, flow.start:
            with pytest.raises(TypeError, match="missing a required argument: 'item'"):
                await method("1")
    assert not world.flows


@virtually
async def test_concurrent_steps_are_known_by_their_branch(world: World, diary: Diary) -> None:
    def slow(line: str, seconds: float):
        async def work(run: Run) -> str:
            await run.sleep(seconds)
            return await run.step(diary.write, line, undo=diary.strike)

        return work

    async def order(run: Run) -> list[object]:
        found: list[object] = [await run.gather(slow("a", 3), slow("b", 1))]
        found += [pair async for pair in run.as_finished(slow("c", 3), slow("d", 1))]
        return found

    orders = [[[1, "d!"], [0, "c!"]], [[0, "c!"], [1, "d!"]]]  # the second one only after a crash
    for event in range(50):
        world.flows.clear()
        world.events.clear()
        diary.lines.clear()
        world.kill_at = event
        async with running(world, order) as flow:
            await asyncio.wait([task := asyncio.create_task(flow.run("1"))], timeout=20)
            task.cancel()
        world.kill_at = None
        async with running(world, order) as flow:
            both, *others = await flow.run("1")
            assert both == ["a!", "b!"]
            assert others in (orders if world.flows["1"].start > 1 else orders[:1])
        assert {*diary.lines} == {"a", "b", "c", "d"}
        assert len(diary.lines) <= 5


@pytest.mark.parametrize("error", [ZeroDivisionError("a bug"), Refused("no")])
@virtually
async def test_why_a_branch_has_ended_is_not_lost_among_those_that_end_with_it(
    world: World, diary: Diary, error: Exception
) -> None:
    """The new code fails while other branches still come to where they were."""

    async def wait(run: Run) -> None:
        await run.event("never")

    async def go_on(run: Run) -> None:
        await run.step(diary.write, "a")
        await run.event("never")

    async def fail(run: Run) -> None:
        await run.step(diary.write, "a")
        raise error

    async def write(run: Run) -> None:
        for line in "bcdefghi":
            await run.step(diary.write, line)
        await run.event("never")

    def order_with(second):
        async def order(run: Run) -> list[object]:
            return [pair async for pair in run.as_finished(wait, second, write)]

        return order

    async with running(world, order_with(go_on)) as flow:
        await asyncio.wait([task := asyncio.create_task(flow.run("1"))], timeout=20)
        task.cancel()
    async with running(world, order_with(fail)) as flow:
        with pytest.raises((ZeroDivisionError, NeedsAttention, RolledBack), match=str(error)):
            await flow.run("1")


@virtually
async def test_a_refusal_ends_the_branches_beside_it(world: World, diary: Diary) -> None:
    diary.errors["b"] = [Refused("no")]

    def work(*lines: str):
        async def work(run: Run) -> None:
            for line in lines:
                await run.step(diary.write, line, undo=diary.strike)
                await run.sleep(1)

        return work

    async def order(run: Run) -> None:
        await run.gather(work("a", "c", "d"), work("x", "b"))

    async with running(world, order) as flow:
        with pytest.raises(RolledBack, match="rolled back: no"):
            await flow.run("1")
    assert diary.lines[:4] == ["a", "x", "c", "b"]
    assert diary.lines[4:] == ["not c (c!)", "not x (x!)", "not a (a!)"]


@virtually
async def test_a_refusal_ends_concurrent_sleeps_and_retries(world: World, diary: Diary) -> None:
    diary.errors = {"b": [Refused("no")], "a": [OSError("down")] * 1000}

    async def fail(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)

    async def refuse(run: Run) -> None:
        await run.sleep(5)
        await run.step(diary.write, "b")

    async def order(run: Run) -> None:
        await run.gather(fail, refuse, lambda run: run.sleep(10**6), lambda run: run.event("never"))

    async with running(world, order) as flow:
        async with asyncio.timeout(10):
            with pytest.raises(RolledBack, match="rolled back: no"):
                await flow.run("1")
    assert diary.lines[-2:] == ["b", "not a (None)"]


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


@pytest.mark.parametrize("end", [lambda: 1 / 0, lambda: {1, 2}], ids=["an exception", "no JSON"])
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
async def test_a_workflow_may_run_another_one_as_a_step(world: World, diary: Diary) -> None:
    flows = Workflows("shop")

    @flows.workflow
    async def pack(run: Run, item: str) -> str:
        if item == "nothing":
            raise Refused("nothing to pack")
        return await run.step(diary.write, item)

    @flows.workflow
    async def order(run: Run, item: str) -> str:
        return await run.step(pack.run, f"{run.id}-pack", item)

    async with Process(world, flows):
        assert await order.run("1", "apple") == "apple!"
        with pytest.raises(RolledBack, match="order-2: rolled back: nothing to pack"):
            await order.run("order-2", "nothing")


@virtually
async def test_the_logger_is_silent_during_replay(world: World, diary: Diary, caplog) -> None:
    caplog.set_level("INFO")

    async def order(run: Run) -> None:
        for line in "abc":
            run.logger.info("%s comes", line)
            await run.step(diary.write, line)

    async with running(world, order) as flow:
        world.kill_at = "stored"
        await asyncio.wait([asyncio.create_task(flow.run("1"))], timeout=1)
    async with running(world, order) as flow:
        await flow.run("1")
    told = [record.getMessage() for record in caplog.records if record.name == "quorumlog.workflows"]
    assert told == ["workflow 1: a comes", "workflow 1: b comes", "workflow 1: c comes"]


@virtually
async def test_half_a_character_stops_nothing_but_its_workflow(world: World, diary: Diary) -> None:
    async def order(run: Run, way: str) -> None:
        if way == "refuse":
            raise Refused("\ud83d")
        await run.step(lambda: "\ud83d")

    async with running(world, order) as flow:
        with pytest.raises(RolledBack, match=r"rolled back: \?"):
            await flow.run("1", "refuse")
        with pytest.raises(NeedsAttention, match=r"must be JSON: .*surrogates not allowed"):
            await flow.run("2", "return")


@virtually
async def test_a_rollback_is_not_disturbed_by_a_clock_that_is_behind(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.sleep(5)
        await run.step(diary.write, "a", undo=diary.strike)
        await run.sleep(10**6)

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(8)
        process = world.flows["1"].process
        process.unix_ms = lambda: 1_700_000_000_000
        await flow.cancel("1", "no need")
        with pytest.raises(RolledBack):
            await flow.run("1")
    assert diary.lines == ["a", "not a (a!)"]


@virtually
async def test_an_event_is_received_once_also_over_a_crash(world: World, diary: Diary) -> None:
    async def order(run: Run) -> object:
        told = [await run.event("paid"), await run.event("paid")]
        try:
            await run.event("sent", timeout_s=100)
        except TimeoutError:
            return [*told, await run.step(diary.write, "remind")]

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(5)
        await flow.send("1", "paid", {"euros": 3})
        world.kill_at = "stored"
        await asyncio.sleep(5)
    async with running(world, order) as flow:
        assert await flow.run("1") == [{"euros": 3}, {"euros": 3}, "remind!"]
    assert [step.kind for step in world.flows["1"].steps] == ["event", "timer", "event", "step"]


@virtually
async def test_branches_that_wait_for_the_same_event_all_receive_it(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    look, looks = Process.event, []

    async def event(process: Process, claim: Claim, name: str) -> str | None:
        looks.append(name)
        if len(looks) == 2:  # one branch looks only when the other one has received it
            await asyncio.sleep(1)
        return await look(process, claim, name)

    monkeypatch.setattr(Process, "event", event)

    async def order(run: Run) -> object:
        await run.sleep(10)
        return await run.gather(lambda run: run.event("paid"), lambda run: run.event("paid"))

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(5)
        await flow.send("1", "paid", 3)
        assert await asyncio.wait_for(flow.run("1"), 30) == [3, 3]


@virtually
async def test_models_come_back_as_models(world: World) -> None:
    def double(parcel: Parcel) -> Parcel:
        return Parcel(weight=2 * parcel.weight)

    async def send(run: Run, parcel: Parcel) -> Parcel:
        return await run.step(double, await run.step(double, parcel))

    async with running(world, send) as flow:
        assert await flow.run("1", Parcel(weight=1)) == Parcel(weight=4)


@virtually
async def test_models_come_back_in_lists_and_from_other_workflows(world: World) -> None:
    def divide(parcel: Parcel) -> list[Parcel]:
        return [parcel, parcel]

    def find(weight: int) -> Parcel | None:
        return Parcel(weight=weight) if weight else None

    flows = Workflows("shop")

    @flows.workflow
    async def pack(run: Run, parcels: list[Parcel]) -> Parcel:
        return Parcel(weight=sum(parcel.weight for parcel in parcels))

    @flows.workflow
    async def send(run: Run, parcel: Parcel | None) -> list[Parcel | None]:
        packed = await run.step(pack.run, "2", await run.step(divide, parcel))
        return [packed, await run.step(find, 3), await run.step(find, 0)]

    async with Process(world, flows):
        assert await send.run("1", Parcel(weight=1)) == [Parcel(weight=2), Parcel(weight=3), None]


MISTAKES: dict[str, tuple[Callable[[Run], Awaitable[object]], str]] = {
    "called": (lambda run: run.step(abs(-3)), "pass f, 3 instead of f(3): expected a function, got int"),
    "other arguments": (lambda run: run.step(put_back, 3, 4), "too many positional"),
    "undo called": (lambda run: run.step(abs, 3, undo=abs(-3)), "got int"),
    "undo takes other arguments": (lambda run: run.step(abs, 3, undo=lambda: None), "too many positional"),
    "transaction": (lambda run: run.transaction(lambda: None, put_back, 3), "too many positional"),
    "transaction undo": (
        lambda run: run.transaction(lambda: None, lambda cursor, kilos: None, 3, undo=put_back),
        "too many positional",
    ),
    "gather": (lambda run: run.gather([put_back]), "got list"),
    "sleep": (lambda run: run.sleep(timedelta(days=1)), "timedelta"),
    "event": (lambda run: run.event("paid", timeout_s=timedelta(days=1)), "timedelta"),
}


def put_back(kilos: int) -> None: ...


@virtually
@pytest.mark.parametrize("mistake", MISTAKES)
async def test_mistakes_of_the_caller_are_not_retried(world: World, mistake: str) -> None:
    """The step would fail forever, and nobody who waits for the workflow would hear why. A wrong `undo` would
    fail only when it is needed."""
    make, message = MISTAKES[mistake]

    async def order(run: Run) -> None:
        await make(run)

    async with running(world, order) as flow:
        with pytest.raises(TypeError, match=re.escape(message)):
            async with asyncio.timeout(60):
                await flow.run("1")
    assert world.steps("1") == []


@virtually
async def test_calls_of_other_services(world: World) -> None:
    url = "http://wallet.example/pay"
    world.answers[url] = [
        Reply(500, "oh"),
        Reply(425, ""),
        Reply(200, '{"left": 3}'),
        Reply(409, '{"message": "no"}'),
    ]

    async def order(run: Run) -> None:
        assert await run.post(url, {"euros": 3}, undo=f"{url}_back") == {"left": 3}
        await run.post(url)

    async with running(world, order) as flow:
        with pytest.raises(RolledBack, match="no"):
            await flow.run("1")
    assert world.posts == [
        *[(url, "01", "action", '{"euros": 3}')] * 3,
        (url, "02", "action", "{}"),
        (f"{url}_back", "01", "compensate", '{"euros": 3}'),
    ]


def test_what_is_no_workflow_is_refused_at_once() -> None:
    def order(run: Run) -> None: ...
    async def empty() -> None: ...
    async def good(run: Run) -> None: ...

    flows = Workflows("shop")
    for function in (order, empty, partial(good)):
        with pytest.raises(TypeError, match="a workflow is defined as `async def"):
            flows.workflow(function)
    flows.workflow(good)
    with pytest.raises(ValueError, match="shop has two workflows called good"):
        flows.workflow(good)


@virtually
async def test_a_rollback_compensates_a_step_after_a_sleep_even_if_a_clock_is_behind(world, diary) -> None:
    async def order(run: Run) -> None:
        await run.sleep(5)
        await run.step(diary.write, "a", undo=diary.strike)

    diary.errors["a"] = [OSError("perhaps it was made")] * 100
    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(8)
        world.flows["1"].process.unix_ms = lambda: 1_700_000_000_000 + 3_000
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


@pytest.mark.parametrize("refuses", [False, True])
@virtually
async def test_a_function_may_end_before_its_branches_have_come_to_where_they_were(
    world: World, diary: Diary, refuses: bool
) -> None:
    async def write(run: Run) -> None:
        for _ in range(3):
            await run.gather(lambda run: run.step(diary.write, "a"))
        await run.event("never")

    async def order(run: Run) -> str:
        async for _ in run.as_finished(write, lambda run: run.step(asyncio.sleep, 1)):
            break
        if refuses:
            raise Refused("no")
        return "done"

    async with running(world, order) as flow:
        world.kill_at = "failed" if refuses else "succeed"
        await asyncio.wait([task := asyncio.create_task(flow.run("1"))], timeout=20)
        task.cancel()
    async with running(world, order) as flow:
        if refuses:
            with pytest.raises(RolledBack, match="rolled back: no"):
                await flow.run("1")
        else:
            assert await flow.run("1") == "done"


@pytest.mark.parametrize("reason", ["no", "cancelled: no need"])
@virtually
async def test_a_step_of_a_branch_that_was_left_ends_before_it_is_compensated(
    world: World, diary: Diary, reason: str
) -> None:
    async def write_slowly() -> None:
        await asyncio.sleep(5)
        diary.write("slow")

    async def order(run: Run) -> None:
        def slow(run: Run) -> Awaitable[None]:
            return run.step(write_slowly, undo=lambda: diary.write("not slow"))

        async for _ in run.as_finished(slow, lambda run: run.step(diary.write, "quick")):
            break
        if reason == "no":
            raise Refused(reason)
        await run.sleep(10**6)

    async with running(world, order) as flow:
        ordered = asyncio.create_task(flow.run("1"))
        await asyncio.sleep(1)
        if reason != "no":
            await flow.cancel("1", "no need")
        with pytest.raises(RolledBack, match=f"rolled back: {reason}"):
            await ordered
        await asyncio.sleep(10)
    assert diary.lines[-1] == "not slow"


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
        world.kill_at = "succeed"
        await flow.start("1")
        await flow.send("1", "paid", 3)
        await asyncio.sleep(20)
    async with running(world, order) as flow:
        assert await flow.run("1") == "done"


@virtually
async def test_a_process_runs_no_step_of_a_workflow_that_another_one_rolls_back(
    world: World, diary: Diary, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.sleep(10)
        await run.step(diary.write, "b")

    diary.errors["not a (a!)"] = [OSError("no disk")] * 10
    async with running(world, order) as flow, running(world, order):
        ordered = asyncio.create_task(flow.run("1"))
        await asyncio.sleep(5)
        first, claim = world.flows["1"].process, Process.claim

        async def claim_late(process: Process, gid: str) -> Found:
            await asyncio.sleep(process is first)
            return await claim(process, gid)

        monkeypatch.setattr(Process, "claim", claim_late)
        await flow.cancel("1", "no need")
        with pytest.raises(RolledBack, match="cancelled: no need"):
            await ordered
    assert "b" not in diary.lines
