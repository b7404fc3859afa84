"""A workflow that only waits leaves its worker, and is replayed when its wait is over."""

import asyncio
import threading
from contextlib import contextmanager, suppress
from math import inf

import anyio
import pytest
import uvloop

from coordinator import coordinator
from coordinator.api.views import ServiceView
from coordinator.scope import Scope
from coordinator.storage import records
from quorumlog import RolledBack, Run, Workflows
from quorumlog.workflows.worker import suspension
from tests.library.workflows.world import (
    PATIENCE_S,
    SUSPEND_AFTER_S,
    Process,
    outcome,
    running,
    until,
    virtually,
    with_a_fault_anywhere,
    worker_with,
)
from tests.support.coordinator.world import saga

pytestmark = pytest.mark.usefixtures("early_suspension")
LONG_S = 3 * SUSPEND_AFTER_S


def now_s() -> float:
    return asyncio.get_running_loop().time()


async def suspended(world, *gids: str) -> None:
    index = world.coordinator.workflows.index
    await until(lambda: all(index.find(gid) and world.state(gid).is_suspended for gid in gids))
    await asyncio.sleep(0.1)


async def approval(run: Run) -> object:
    return await run.receive("approval")


# --- what wakes a workflow ----------------------------------------------------------------------------------

WAITS = {
    "message": (approval, lambda flow: flow.send_message("1", "approval", "yes")),
    "event": (
        lambda run: run.event("approval", timeout_s=500),
        lambda flow: flow.send("1", "approval", "yes"),
    ),
}


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("kind", WAITS)
@virtually
async def test_a_message_or_an_event_wakes_it(world, diary, kind, restarts) -> None:
    wait, send = WAITS[kind]

    async def order(run: Run) -> object:
        await run.step(diary.write, "reserve")
        return await wait(run)

    async with running(world, order) as flow:
        await flow.start("1")
        await suspended(world, "1")
        assert not flow.process.flows.worker.executions
        assert world.coordinator.workflows.location("1").waits_for == "wait"
        await (world.restart() if restarts else asyncio.sleep(0))
        await asyncio.sleep(LONG_S)
        assert world.state("1").starts == 1
        began_s = now_s()
        await send(flow)
        assert await flow.result("1") == "yes"
        assert now_s() - began_s < 0.2
    assert diary.lines == ["reserve"]


@pytest.mark.parametrize("restarts", [False, True])
@virtually
async def test_its_timer_wakes_it_on_time(world, restarts) -> None:
    async def trial(run: Run) -> None:
        await run.sleep(LONG_S)

    async with running(world, trial) as flow:
        began_s = now_s()
        await flow.start("1")
        await suspended(world, "1")
        await (world.restart() if restarts else asyncio.sleep(0))
        await flow.result("1")
        assert LONG_S <= now_s() - began_s < LONG_S + (5 if restarts else 0.2)


@with_a_fault_anywhere
async def test_it_is_suspended_and_woken_repeatedly(world, diary) -> None:
    async def trial(run: Run) -> str:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.sleep(LONG_S)
        with suppress(TimeoutError):
            await run.receive("never", timeout_s=LONG_S)
        return await run.step(diary.write, "b")

    assert await outcome(world, trial) == "b!"
    assert diary.once == ["a", "b"]
    assert world.events.count("suspend") >= 2 or world.fault


@virtually
async def test_a_cancel_wakes_it_and_rolls_it_back(world, diary) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await approval(run)

    async with running(world, order) as flow:
        await flow.start("1")
        await suspended(world, "1")
        await flow.cancel("1", "too late")
        with pytest.raises(RolledBack, match="too late"):
            await flow.result("1")
    assert diary.lines == ["a", "not a (a!)"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_step", [True, False])
@virtually
async def test_the_end_of_its_child_wakes_it(world, is_step, restarts) -> None:
    flows, child = worker_with(approval)

    @flows.workflow
    async def parent(run: Run) -> object:
        return await (run.step(child.run, "child") if is_step else child.run("child"))

    async with Process(world, flows):
        await parent.start("1")
        await suspended(world, "1", "child")
        await (world.restart() if restarts else asyncio.sleep(0))
        await asyncio.sleep(LONG_S)
        assert not flows.worker.executions
        await child.send_message("child", "approval", "yes")
        assert await parent.result("1") == "yes"


@virtually
async def test_a_cancel_reaches_the_suspended_child_of_a_suspended_parent(world) -> None:
    flows, child = worker_with(approval)

    @flows.workflow
    async def parent(run: Run) -> None:
        await run.step(child.run, "child")

    async with Process(world, flows):
        await parent.start("1")
        await suspended(world, "1", "child")
        await parent.cancel("1")
        with pytest.raises(RolledBack):
            await parent.result("1")
        assert await world.status("child") == "failed"


@pytest.mark.parametrize("event", ["suspend", "suspend is stored"])
@pytest.mark.parametrize("fault", ["", "loss"])
@virtually
async def test_a_message_that_races_with_the_suspension_is_received(world, event, fault) -> None:
    async def send(_) -> None:
        await world.coordinator.workflows.send_message("shop", "1", "approval", '"yes"', "id")

    world.hooks[event] = send
    if fault:
        world.fault, world.fault_at = fault, "suspend is stored" if event == "suspend" else "claim"
    assert await outcome(world, approval) == "yes"


@virtually
async def test_a_child_that_ends_during_the_suspension_wakes_its_parent(world) -> None:
    flows = Workflows("shop", patience_s=PATIENCE_S)
    child = flows.workflow(suspend=False)(approval)

    @flows.workflow
    async def parent(run: Run) -> None:
        await run.step(child.run, "child")

    world.hooks["suspend"] = lambda _: world.coordinator.stop("child", "ada")
    async with Process(world, flows):
        with pytest.raises(RolledBack):
            await parent.run("1")


# --- what the function sees ---------------------------------------------------------------------------------


@virtually
async def test_finally_and_with_run_and_have_no_effect_on_the_cluster(world, diary) -> None:
    flows, other = worker_with(approval)

    @contextmanager
    def held():
        try:
            yield
        finally:
            diary.write("exit")

    @flows.workflow(suspend=True)
    async def order(run: Run) -> None:
        with held():
            try:
                await approval(run)
            finally:
                try:
                    await run.step(diary.write, "step")
                finally:
                    await other.cancel("other")

    async with Process(world, flows):
        await other.start("other")
        await order.start("1")
        await suspended(world, "1")
        await asyncio.sleep(1)
        assert diary.lines == ["exit"]
        assert await world.status("other") == "submitted"
        await order.send_message("1", "approval")
        await order.result("1")
    assert diary.lines == ["exit", "step", "exit"]


@virtually
async def test_a_blocking_function_gives_up_its_thread(world, diary) -> None:
    threads = []

    def order(run) -> object:
        threads.append(threading.current_thread())
        try:
            return run.receive("approval")
        finally:
            run.step(diary.write, "step")

    async with running(world, order, suspend=True) as flow:
        await flow.start("1")
        await suspended(world, "1")
        threads[0].join(60)
        assert not threads[0].is_alive()
        assert not diary.lines
        await flow.send_message("1", "approval", "yes")
        assert await flow.result("1") == "yes"
    assert diary.lines == ["step"]


# --- which workflows stay -----------------------------------------------------------------------------------


@virtually
async def test_a_function_or_a_worker_can_opt_out(world) -> None:
    async with running(world, approval, suspend=False) as flow:
        await flow.start("1")
        await asyncio.sleep(LONG_S)
    flows = Workflows("shop", suspend_after_s=inf)
    flows.workflow(approval)
    async with Process(world, flows):
        await asyncio.sleep(LONG_S)
        assert "1" in flows.worker.executions
    assert "suspend" not in world.events


@virtually
async def test_it_stays_if_its_timer_is_near_or_a_step_runs(world) -> None:
    async def order(run: Run) -> None:
        await run.sleep(1.8 * SUSPEND_AFTER_S)
        await run.gather(lambda run: run.step(asyncio.sleep, LONG_S), lambda run: run.sleep(LONG_S + 1))

    await outcome(world, order)
    assert "suspend" not in world.events


@virtually
async def test_a_crowded_worker_suspends_the_oldest_early(world, monkeypatch) -> None:
    monkeypatch.setattr(suspension, "WAITING_MAX", 2)
    async with running(world, approval) as flow:
        for gid in "abcde":
            await flow.start(gid)
        await asyncio.sleep(0.9)
        assert [*flow.process.flows.worker.executions] == ["d", "e"]


@virtually
async def test_it_keeps_its_slot(world) -> None:
    async with running(world, approval, at_once=1) as flow:
        await flow.start("1")
        await suspended(world, "1")
        await flow.start("2")
        await world.restart()
        await asyncio.sleep(LONG_S)
        assert world.coordinator.workflows.location("2").waits_for == "turn"
        for gid in "21":
            await flow.send_message(gid, "approval", gid)
        assert [await flow.result(gid) for gid in "12"] == ["1", "2"]


@virtually
async def test_it_does_not_count_as_unfinished_against_the_limit(world, monkeypatch) -> None:
    monkeypatch.setattr("coordinator.runtime.UNFINISHED_MAX", 2)
    async with running(world, approval) as flow:
        for gid in "12":
            await flow.start(gid)
        with pytest.raises(coordinator.TooMany):
            await world.coordinator.submit(saga())
        await suspended(world, "1", "2")
        await flow.start("3")
        await world.coordinator.submit(saga())


@virtually
async def test_the_status_of_a_service_counts_it_without_reading_it(world, monkeypatch) -> None:
    async with running(world, approval) as flow:
        await flow.start("1")
        await suspended(world, "1")
        await flow.start("2")
        read, gids = records.read, set()
        monkeypatch.setattr(records, "read", lambda kv, gid: gids.add(gid) or read(kv, gid))
        view = ServiceView(world.coordinator)
        assert [(await view.scoped_state(Scope(name))).unfinished for name in ("shop", "other")] == [2, 0]
        assert gids == {"2"}


# --- waits that the journal does not know -------------------------------------------------------------------


async def with_wait_for(run: Run, seconds: float) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(run.receive("never"), seconds)


async def with_timeout(run: Run, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await run.receive("never")


async def with_anyio(run: Run, seconds: float) -> None:
    with anyio.move_on_after(seconds):
        await run.receive("never")


async def with_a_task(run: Run, seconds: float) -> None:
    waiting = asyncio.create_task(run.receive("never"))
    await asyncio.sleep(seconds)
    waiting.cancel()


async def with_a_detached_task(run: Run, seconds: float) -> None:
    async def interrupt() -> None:
        await asyncio.sleep(seconds)
        waiting.cancel()

    waiting, detached = asyncio.create_task(run.receive("never")), asyncio.create_task(interrupt())
    await asyncio.gather(waiting, return_exceptions=True)
    await detached


async def in_a_branch(run: Run, seconds: float) -> None:
    await run.gather(lambda run: with_timeout(run, seconds), lambda run: run.sleep(0))


async def with_asyncio_sleep(run: Run, seconds: float) -> None:
    await asyncio.sleep(seconds)


FOREIGN = [with_wait_for, with_timeout, with_anyio, with_a_task, with_a_detached_task, in_a_branch]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("wait", [*FOREIGN, with_asyncio_sleep])
@pytest.mark.parametrize("is_long", [False, True])
@virtually
async def test_it_stays_during_and_after_a_wait_that_a_replay_would_repeat(
    world, wait, is_long, monkeypatch
) -> None:
    monkeypatch.setattr(suspension, "BETWEEN_STEPS_S_MAX", SUSPEND_AFTER_S / 2)
    seconds = SUSPEND_AFTER_S * (2 if is_long else 0.8)

    async def order(run: Run) -> None:
        await wait(run, seconds)
        await run.sleep(LONG_S)

    began_s = now_s()
    await outcome(world, order)
    assert now_s() - began_s < seconds + LONG_S + 0.5


@virtually
async def test_tasks_that_only_wait_for_the_journal_do_not_keep_it(world) -> None:
    async def order(run: Run) -> None:
        await asyncio.gather(run.sleep(LONG_S), run.gather(lambda run: run.sleep(LONG_S)))
        async for _ in run.as_finished(approval, lambda run: run.sleep(LONG_S)):
            break

    await outcome(world, order)
    assert world.events.count("suspend") == 2


@pytest.mark.slow
def test_uvloop_tells_foreign_waits_from_others(world) -> None:
    flows = Workflows("shop", suspend_after_s=0.01)
    plain = flows.workflow(approval)

    @flows.workflow
    async def foreign(run: Run, index: int) -> None:
        await FOREIGN[index](run, 3_600)

    async def main() -> None:
        async with Process(world, flows), asyncio.timeout(60):
            for index in range(len(FOREIGN)):
                await foreign.start(f"foreign-{index}", index)
            for gid in "12":  # by the second one, the others have been checked
                await plain.start(gid)
                await suspended(world, gid)
            assert not any(world.state(f"foreign-{index}").is_suspended for index in range(len(FOREIGN)))

    uvloop.run(main())
