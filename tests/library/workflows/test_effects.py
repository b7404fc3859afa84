"""What a rollback leaves of a workflow, and that it ends although a step was cut short before it began."""

import asyncio
import json
from contextlib import suppress
from functools import partial

import pytest

from quorumlog import OutcomeUnknown, Refused, RolledBack, Run, WorkflowNotFound, Workflows
from quorumlog._protocol.refusals import WORK_MAY_STAND
from quorumlog.http import Reply
from quorumlog.workflows.journal.journal import Journal
from tests.library.workflows.clients import connected
from tests.library.workflows.diary import Diary, refuse
from tests.library.workflows.operators import act
from tests.library.workflows.world import PATIENCE_S, Process, World, run_for, running, virtually

URL = "http://shop.example/do"


def nothing(*_: object) -> None:
    pass


def shop(body):
    """Return a worker, and its workflow, which runs `body(run, pack)` and is then refused."""
    flows = Workflows("shop", patience_s=PATIENCE_S)

    @flows.workflow
    async def pack(run: Run, how: str = "waits", *details: int) -> None:
        await run.step(nothing, undo=None if "leaves work" in how else nothing)
        if "waits" in how:
            await run.sleep(3600)
        if "refuses" in how:
            await run.step(refuse)

    @flows.workflow
    async def order(run: Run, is_continued: bool = False) -> None:
        if not is_continued:
            await body(run, pack)
        await run.step(refuse)

    return flows, order, pack


async def may_be_committed(workflow, gid: str = "1") -> bool:
    with pytest.raises(RolledBack) as raised:
        await workflow.run(gid)
    assert raised.value.may_be_committed or WORK_MAY_STAND not in raised.value.reason
    return raised.value.may_be_committed


async def start_and_await(run: Run, pack) -> None:
    await pack.start("p", "refuses")
    await pack.result("p")


async def start_in_a_step(run: Run, pack, how: str) -> None:
    await run.step(pack.start, "p", how, undo=pack.cancel)
    await run.sleep(1)


async def continue_after_an_undoable_step(run: Run, pack) -> None:
    await run.step(nothing, undo=nothing)
    await run.continue_as_new(True)


async def run_a_saga(may_be_committed: bool) -> None:
    error = RolledBack("saga", "no")
    error.may_be_committed = may_be_committed
    raise error


async def await_in_own_step(run: Run, pack) -> None:
    async def try_to_pack() -> None:
        with suppress(RolledBack):
            await pack.run("p", "leaves work, refuses")

    await run.step(try_to_pack, undo=nothing)


async def start_and_refuse(run: Run, pack) -> None:
    async def both() -> None:
        await pack.start("p")
        refuse()

    await run.step(both)


BODIES = {
    "a step with an undo": (lambda run, _: run.step(nothing, undo=nothing), False),
    "a post with an undo": (lambda run, _: run.post(URL, undo=URL), False),
    "time, id and sleep": (
        lambda run, _: run.gather(Run.now, Run.uuid, lambda r: r.sleep(1)),
        False,
    ),
    "a plain step": (lambda run, _: run.step(nothing), True),
    "a plain post": (lambda run, _: run.post(URL), True),
    "an earlier run": (continue_after_an_undoable_step, True),
    "a child that refuses": (lambda _, pack: pack.run("p", "refuses"), False),
    "a child that refuses, in a step": (lambda run, pack: run.step(pack.run, "p", "refuses"), False),
    "a child that is started, and refuses": (start_and_await, False),
    "a child that leaves work": (lambda run, pack: run.step(pack.run, "p", "leaves work, refuses"), True),
    "a child that succeeds": (lambda _, pack: pack.run("p", ""), True),
    "a child with an undo": (lambda run, pack: run.step(pack.run, "p", "", undo=nothing), False),
    "a workflow that goes on": (lambda _, pack: pack.start("p"), True),
    "a workflow that is cancelled": (lambda run, pack: start_in_a_step(run, pack, "waits"), False),
    "one that leaves work then": (lambda run, pack: start_in_a_step(run, pack, "leaves work, waits"), True),
    "an undo cannot cover a child that was rolled back": (await_in_own_step, True),
    "a step that refuses after a start": (start_and_refuse, True),
    "a saga that is undone": (lambda run, _: run.step(run_a_saga, False, undo=nothing), False),
    "a saga that is undone, in a step without an undo": (lambda run, _: run.step(run_a_saga, False), True),
    "a saga that leaves work": (lambda run, _: run.step(run_a_saga, True, undo=nothing), True),
}


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("name", BODIES)
@virtually
async def test_a_refusal_after(name: str) -> None:
    body, expected = BODIES[name]
    flows, order, _ = shop(body)
    async with Process(World(), flows):
        assert await may_be_committed(order) is expected
        assert await may_be_committed(order) is expected, "a retry"


@virtually
async def test_the_refusal_of_a_participant_also_speaks_for_earlier_attempts() -> None:
    async def order(run: Run) -> None:
        await run.post(URL)

    world = World()
    world.answers[URL] = [Reply(503, ""), Reply(409, "no")]
    async with running(world, order) as flow:
        assert await may_be_committed(flow) is False


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize(("waits_in", "expected"), [("step", True), ("sleep", False)])
@virtually
async def test_a_cancel_during(waits_in: str, expected: bool, crashes: bool) -> None:
    """A plain step is not in the journal until it has ended."""

    async def order(run: Run) -> None:
        await run.step(nothing, undo=nothing)
        await (run.step(asyncio.sleep, 60) if waits_in == "step" else run.sleep(60))

    world = World()
    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(1)
        if crashes:
            flow.process.kill()
        await world.cancel("1")
        await asyncio.sleep(1)
    async with running(world, order) as flow:
        assert await may_be_committed(flow) is expected


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("crashes", [False, True])
@virtually
async def test_a_start_after_the_cancel_is_not_in_the_journal_but_counts(crashes: bool) -> None:
    async def body(run: Run, pack) -> None:
        await run.step(nothing, undo=partial(asyncio.sleep, 5))
        try:
            await run.sleep(60)
        finally:
            await pack.start("p")

    world, (flows, order, _) = World(), shop(body)
    async with Process(world, flows) as process:
        await order.start("1")
        await asyncio.sleep(1)
        await world.cancel("1")
        await asyncio.sleep(1 if crashes else 10)
        process.kill()
    flows, order, pack = shop(body)
    async with Process(world, flows):
        assert await may_be_committed(order) is True
        assert await pack.status("p")


@virtually
async def test_a_worker_that_reports_nothing_proves_nothing(monkeypatch) -> None:
    async def order(run: Run) -> None:
        await run.step(refuse)

    monkeypatch.setattr(Journal, "report_effects", lambda *_, **__: None)
    async with running(World(), order) as flow:
        assert await may_be_committed(flow)


@pytest.mark.parametrize(("how", "expected"), [("refuses", False), ("leaves work, refuses", True)])
@virtually
async def test_a_replay_gets_the_same_answer_for_a_child(how: str, expected: bool) -> None:
    seen = []

    async def body(run: Run, pack) -> None:
        try:
            await pack.run("p", how)
        except RolledBack as error:
            seen.append(error.may_be_committed)
        await run.sleep(5)

    world = World()
    for _ in range(2):
        flows, order, _ = shop(body)
        async with Process(world, flows):
            await order.start("1")
            await asyncio.sleep(2)
    assert seen == [expected, expected]


# --- a step that is cut short before it has done anything ---


async def start_by_own_step(run: Run, pack) -> None:
    async def begin(gid: str) -> None:
        await pack.start(gid)

    async def end(gid: str) -> None:
        await pack.cancel(gid)

    await run.step(begin, "p", undo=end)


def unpack(gid: str, *, result: None) -> None:
    raise LookupError("there is no parcel")


STARTS = {
    "start": lambda run, pack: run.step(pack.start, "p", undo=pack.cancel),
    "start with arguments": lambda run, pack: run.step(pack.start, "p", "waits", 3, 4, undo=pack.cancel),
    "own step": start_by_own_step,
    "run": lambda run, pack: run.step(pack.run, "p", undo=unpack),
    "run and cancel": lambda run, pack: run.step(pack.run, "p", undo=pack.cancel),
}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("name", STARTS)
@pytest.mark.parametrize("event", ["begun", "begun is stored", "request or child", "start"])
@virtually
async def test_a_rollback_ends_and_no_child_starts_late(name: str, event: str, diary: Diary) -> None:
    async def body(run: Run, pack) -> None:
        await run.step(diary.write, "charge", undo=diary.strike)
        await run.sleep(1)
        await STARTS[name](run, pack)
        await run.sleep(3600)

    async def cancel(_: Process) -> None:
        world.hooks.clear()
        await world.cancel("1")
        flows.worker.refresh("1")
        is_cancelled.set()
        if event == "start":  # it is lost, and a copy arrives much later
            late.extend(each for each in world.batches[-1] if each["do"] == "start")
            raise OutcomeUnknown("", "no answer")

    world, late, is_cancelled = World(), [], asyncio.Event()
    flows, order, _ = shop(body)
    async with Process(world, flows) as process:
        await order.start("1")
        await asyncio.sleep(0.5)
        world.hooks = dict.fromkeys(event.split(" or "), cancel)
        await is_cancelled.wait()
        if late:
            process.kill()
    flows, order, _ = shop(body)
    async with Process(world, flows):
        with pytest.raises(RolledBack):
            await order.run("1")
        assert not diary.standing
        if late:
            batch = json.dumps({"service": "shop", "process": "old", "commands": late})
            assert (await world.request("batch", batch)).status == 200
        await asyncio.sleep(5)
        assert await world.status("p") in (None, "failed")


@pytest.mark.slow
@virtually
async def test_a_mistyped_id_in_the_undo_of_a_finished_step_still_needs_attention() -> None:
    async def body(run: Run, pack) -> None:
        async def cancel_another(gid: str) -> None:
            await pack.cancel("q")

        await run.step(pack.start, "p", undo=cancel_another)

    flows, order, _ = shop(body)
    async with Process(world := World(), flows):
        await order.start("1")
        await asyncio.sleep(300)
        assert WorkflowNotFound.__name__ in await world.attention("1")
        assert await world.status("q") is None


@pytest.mark.parametrize("is_bound", [False, True])
@virtually
async def test_the_cancel_of_a_client_gets_the_id_of_its_start(is_bound: bool) -> None:
    async def body(run: Run, pack) -> None:
        if is_bound:
            await run.step(partial(client.start, "pack"), "p", undo=client.cancel)
        else:
            await run.step(client.start, "pack", "p", "waits", 3, undo=client.cancel)

    flows, order, _ = shop(body)
    async with connected(world := World()) as client, Process(world, flows):
        await may_be_committed(order)
        assert await world.status("p") == "failed"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("sleep_s", [0, 60], ids=["in memory", "suspended"])
@virtually
async def test_a_warning_reaches_the_caller_once_through_any_parents(world: World, sleep_s: int) -> None:
    async def order(run: Run, depth: int, is_continued: bool = False) -> None:
        if depth:
            await flow.run(f"{run.id}c", depth - 1)
        if not is_continued:
            await run.continue_as_new(0, True)
        await run.sleep(sleep_s)
        raise Refused("no stock")

    async with running(world, order) as flow:
        for gid, depth in ("1", 2), ("1c", 1), ("1cc", 0):
            with pytest.raises(RolledBack) as raised:
                await flow.run(gid, depth)
            assert (raised.value.reason, raised.value.may_be_committed) == (
                f"no stock; {WORK_MAY_STAND}",
                True,
            )
    reasons = [(await world.coordinator.get(gid)).rollback_reason for gid in ("1cc", "1c")]
    assert reasons == ["no stock", f"no stock; {WORK_MAY_STAND}"]


@virtually
async def test_a_patch_does_not_hide_a_step_that_older_code_has_begun(world: World) -> None:
    def version(is_patched: bool):
        async def order(run: Run) -> None:
            if is_patched and await run.patched("check"):
                await run.step(nothing, undo=nothing)
            await run.step(asyncio.sleep, 500)

        return order

    await run_for(1, world, version(is_patched=False))
    await act(world, "rollback?")
    async with running(world, version(is_patched=True)) as order:
        assert await may_be_committed(order)
