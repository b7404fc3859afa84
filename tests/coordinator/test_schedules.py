"""Each due time begins one workflow, whoever runs, and whoever dies."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import pytest

from coordinator.cron import text_of
from coordinator.errors import BadRequest, Conflict, NotFound, Unavailable
from coordinator.scope import Scope
from coordinator.transaction import Status
from tests.coordinator.samples import TENTH
from tests.coordinator.workflows.worker_requests import append, begin, claim, renew
from tests.support.coordinator.world import World, saga, virtually

PATIENCE_MS = 5_000


def begun(world: World) -> list[str]:
    """Return the ids of all workflows."""
    ids = {key.split("/")[3] for key in world.disk.items if key.startswith("quorumlog/tx/g/")}
    return sorted(ids)


def names(world: World, began_s: int, *numbers: int, pause_s: int = 600) -> list[str]:
    first = began_s // pause_s * pause_s
    return [f"r-{text_of(first + number * pause_s)}" for number in numbers]


async def live(
    world: World, seconds: int, processes: Sequence[str] = ("p1", "p2", "p3"), pause_s: int = 10
) -> None:
    """Let workers of the service run for a while. Each sends its heartbeats to a different node."""
    for _ in range(0, seconds, pause_s):
        nodes = [node for node in world.nodes if not node.is_dead]
        asked = [
            asyncio.create_task(
                nodes[number % len(nodes)].coordinator.workflows.heartbeats.renew(
                    "shop", process, PATIENCE_MS
                )
            )
            for number, process in enumerate(processes)
        ]
        await asyncio.sleep(pause_s)
        for request in asked:  # to a node that has died
            request.cancel()
        await asyncio.gather(*asked, return_exceptions=True)


def now_s(world: World) -> int:
    return world.living.coordinator._deps.unix_ms() // 1000


@pytest.mark.slow
@virtually
async def test_each_due_time_starts_one_workflow_however_many_workers_run() -> None:
    async with World(3) as world:
        began, schedules = now_s(world), world.client.workflows.schedules
        await asyncio.gather(*(schedules.put("r", TENTH) for _ in range(3)))
        await live(world, 1300)
        assert begun(world) == names(world, began, 1, 2)
        await renew(world, "p1")
        run, transaction, _ = await claim(world, "p1", begun(world)[0])
        assert (run.starts, text_of(run.due)) == (1, transaction.gid.removeprefix("r-"))
        assert transaction.tags == ("report", "r")


@pytest.mark.slow
@pytest.mark.parametrize(("missed", "numbers"), [("last", [4]), ("all", [1, 2, 3, 4]), ("none", [])])
@virtually
async def test_what_was_missed_begins_as_the_schedule_says(missed: str, numbers: list[int]) -> None:
    async with World(3) as world:
        began, schedules = now_s(world), world.client.workflows.schedules
        await schedules.put("r", replace(TENTH, missed=missed))
        await asyncio.sleep(4 * 600 - began % 600 + 300)
        await schedules.put("r", replace(TENTH, missed=missed))  # the program starts again
        await live(world, 2)
        assert begun(world) == names(world, began, *numbers)


@pytest.mark.slow
@virtually
async def test_a_node_may_die_at_any_moment() -> None:
    at = 0
    while True:
        async with World(3) as world:
            began, schedules = now_s(world), world.client.workflows.schedules
            await schedules.put("r", replace(TENTH, cron="@every 30s"))
            await asyncio.sleep(30 - began % 30 - 2)
            world.kill_at = len(world.events) + at
            await live(world, 8, ("p1", "p2"), pause_s=1)
            assert begun(world) == names(world, began, 1, pause_s=30)
            if world.kill_at is not None:
                break
            at += 1
    assert at > 5


@pytest.mark.slow
@virtually
async def test_an_operator_pauses_resumes_and_removes() -> None:
    async with World(1) as world:
        began, schedules = now_s(world), world.client.workflows.schedules
        await schedules.put("r", TENTH)
        await schedules.pause("r", "ada")
        await schedules.pause("r", "bob")
        await schedules.put("r", replace(TENTH, arguments="[[1], {}]"))  # a start of the program
        assert (await schedules.all())["r"].paused == "ada"
        await live(world, 1300)
        assert begun(world) == []
        await schedules.resume("r")
        await live(world, 2)
        assert begun(world) == []
        await live(world, 600)
        assert begun(world) == names(world, began, 3)
        await schedules.remove("r")
        await live(world, 1300)
        assert (len(begun(world)), await schedules.all()) == (1, {})
        for change in (schedules.remove("r"), schedules.resume("r"), schedules.pause("r", "ada")):
            with pytest.raises(NotFound):
                await change
        await schedules.remove("r", "shop")  # removing is idempotent


@pytest.mark.slow
@virtually
async def test_a_workflow_that_was_started_by_hand_is_not_started_again() -> None:
    async with World(1) as world:
        began = now_s(world)
        await world.client.workflows.schedules.put("r", TENTH)
        [gid] = names(world, began, 1)
        claimed = await begin(world, gid=gid, function="report", arguments="[[], {}]")
        await append(world, claimed, status=Status.SUCCEED, text="7")
        await live(world, 1300)
        assert begun(world) == names(world, began, 1, 2)
        assert (await claim(world, "p1", gid)).result == "7"


@pytest.mark.slow
@virtually
async def test_another_service_cannot_suppress_a_workflow_by_taking_its_id() -> None:
    async with World(1) as world:
        await world.client.workflows.schedules.put("r", TENTH)
        [gid] = names(world, now_s(world), 1)
        await world.client.submit(saga(gid), Scope("billing"))
        await live(world, 700)
        taken, started = begun(world)
        assert taken == gid and started.startswith(f"{gid}-")


@virtually
async def test_a_clock_that_was_wrong_blocks_no_schedule() -> None:
    async with World(1) as world:
        schedules = world.client.workflows.schedules
        await schedules.put("r", TENTH)
        right = (await schedules.all())["r"].due
        await schedules._change("r", lambda known: replace(known, due=right + 10**8))
        await schedules.put("r", TENTH)
        assert (await schedules.all())["r"].due == right


@virtually
async def test_another_spelling_of_the_same_times_keeps_a_missed_run() -> None:
    async with World(1) as world:
        schedules = world.client.workflows.schedules
        await schedules.put("r", TENTH)
        await schedules._change("r", lambda known: replace(known, cron="0  9 * * sat-7", due=1))
        await schedules.put("r", replace(TENTH, cron="0\t9\t*\t*\tsat-sun"))
        stored = (await schedules.all())["r"]
        assert (stored.cron, stored.due) == ("0 9 * * sat-7", 1)


@virtually
async def test_what_is_refused() -> None:
    async with World(1) as world:
        schedules = world.client.workflows.schedules
        with pytest.raises(BadRequest, match="does not have five fields"):
            await schedules.put("r", replace(TENTH, cron="often"))
        await schedules.put("r", TENTH)
        with pytest.raises(Conflict, match="shop already has a schedule r"):
            await schedules.put("r", replace(TENTH, service="bank"))
        with pytest.raises(Conflict, match="belongs to shop"):
            await schedules.remove("r", "bank")


@pytest.mark.slow
@virtually
async def test_a_node_that_starts_knows_the_schedules() -> None:
    async with World(1) as world:
        began = now_s(world)
        await world.client.workflows.schedules.put("r", TENTH)
        await world.nodes[0].stop()
        await world.nodes[0].start()
        await live(world, 601)
        assert begun(world) == names(world, began, 1)


@pytest.mark.slow
@virtually
async def test_many_due_schedules_do_not_delay_a_heartbeat() -> None:
    """It would lose its workflows."""
    async with World(1) as world:
        schedules, loop = world.client.workflows.schedules, asyncio.get_running_loop()
        for number in range(600):
            await schedules.put(f"r{number}", TENTH)
        await asyncio.sleep(600 - now_s(world) % 600)
        rounds = 0
        while len(begun(world)) < 600:
            asked_s = loop.time()
            await world.client.workflows.heartbeats.renew("shop", "p1", PATIENCE_MS)
            assert loop.time() - asked_s < 1
            rounds += 1
        assert rounds > 1


@virtually
async def test_without_a_majority_the_caller_learns_that_it_can_retry() -> None:
    async with World(1) as world:
        world.nodes[0].is_cut_off = True
        with pytest.raises(Unavailable):
            await world.client.workflows.schedules.put("r", TENTH)
