"""A child is kept while its parent needs it, and one that the cluster has forgotten is no proof."""

import asyncio
from contextlib import suppress

import pytest

from coordinator.execution.removals import purge
from coordinator.storage import records
from coordinator.storage.journals import Parents
from coordinator.storage.queries import Page
from quorumlog import Retry, RolledBack, Run, StepFailed, Workflows
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import PATIENCE_S, Process, World, virtually
from tests.support.coordinator import world as coordinator_world

FORGOTTEN_S = 20
ONCE = Retry(attempts=1)


@pytest.fixture(autouse=True)
def short_retention(monkeypatch) -> None:
    monkeypatch.setattr(coordinator_world, "RETENTION_S", 2)
    monkeypatch.setattr(coordinator_world, "ID_RETENTION_S", 2)


def travel(diary: Diary, how: str):
    """Return a worker and its workflow, which gets a room from another one, and then waits."""
    flows = Workflows("travel", patience_s=PATIENCE_S)

    def release(gid: str, *, result: str | None) -> None:
        diary.write(f"release {result}")

    @flows.workflow
    async def hotel(run: Run) -> str:
        await run.sleep(2)
        return await run.step(diary.write, "room")

    async def start_and_fail(gid: str) -> None:
        await hotel.start(gid)
        raise ConnectionError

    @flows.workflow
    async def trip(run: Run, is_continued: bool = False) -> None:
        if not is_continued:
            with suppress(StepFailed):
                if how == "starts":
                    await run.step(start_and_fail, "h", undo=hotel.cancel, retry=ONCE)
                else:
                    timeout_s = 1 if "gives up" in how else 9
                    await run.step(hotel.run, "h", undo=release, timeout_s=timeout_s, retry=ONCE)
            if "continues" in how:
                await run.continue_as_new(True)
        await run.event("departed")

    return flows, trip


async def roll_back(trip) -> bool:
    """Return whether work may be committed."""
    await trip.cancel("1")
    with pytest.raises(RolledBack) as raised:
        await trip.result("1")
    return raised.value.may_be_committed


@virtually
async def test_a_child_is_kept_for_the_rollback_of_its_parent(world: World, diary: Diary) -> None:
    flows, trip = travel(diary, "gives up")
    async with Process(world, flows):
        await trip.start("1")
        await asyncio.sleep(FORGOTTEN_S)
        deps = world.coordinator.workflows.deps
        page = Page([(await records.read(deps.kv, "h")).transaction], "")
        assert (await purge(deps, page, is_dry_run=False)).kept == ["h"]
        assert not await roll_back(trip)
        assert diary.lines == ["room", "release room!"]
    await asyncio.sleep(3 * FORGOTTEN_S)
    assert await world.status("h") is None


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("how", "is_kept"), [("waits", False), ("waits, continues", False), ("gives up, continues", True)]
)
@virtually
async def test_only_a_child_without_an_outcome_is_kept(world: World, diary: Diary, how, is_kept) -> None:
    flows, trip = travel(diary, how)
    async with Process(world, flows):
        await trip.start("1")
        await asyncio.sleep(FORGOTTEN_S)
        assert await world.status("h") == ("succeed" if is_kept else None)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("how", ["gives up", "starts"])
@virtually
async def test_a_forgotten_workflow_may_stand(world: World, diary: Diary, monkeypatch, how: str) -> None:
    monkeypatch.setattr(Parents, "need", lambda *_: asyncio.sleep(0, False))  # as in release 0.12.0
    flows, trip = travel(diary, how)
    async with Process(world, flows):
        await trip.start("1")
        await asyncio.sleep(FORGOTTEN_S)
        assert await world.status("h") is None
        assert await roll_back(trip)
        assert diary.lines == ["room", *["release None"] * (how == "gives up")]
