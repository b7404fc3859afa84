"""A current worker resumes each recorded workflow from each point at which the old one could have died."""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import pytest

from coordinator.storage import keys
from coordinator.storage.kv import Write
from coordinator.workflows.requests import Worker
from quorumlog._protocol.stored_text import split_stored
from tests.coordinator.conversion.programs import SCRIPTS, Programs
from tests.coordinator.conversion.stage import GID, Stage, Surroundings, now_ms, staged
from tests.support.virtual_loop import run_virtually

LOGS = dict(map(json.loads, Path(__file__).with_name("recorded.jsonl").read_text().splitlines()))
SLACK_MS = 4_500
"""Restarts repeat the steps that were running. A timer that began anew would take longer than this."""


class Link:
    """The `Transport` of a current worker."""

    def __init__(self, stage: Stage, world: Surroundings) -> None:
        self._stage, self._world = stage, world
        self.process = ""

    async def post(self, route: str, body: str, gid: str = ""):
        await self._world.unless_dead()
        fields = json.loads(body)
        self.process = fields["process"]
        return await self._stage.request(route, fields)

    async def close(self) -> None:
        pass


async def sleep_until(at_ms: float) -> None:
    await asyncio.sleep((at_ms - now_ms()) / 1000)


async def play(stage: Stage, log: list[list], until_ms: int) -> None:
    """Store what the old workers stored. Then they are gone."""
    heartbeats = stage.coordinator.workflows.heartbeats
    for process in ("old1", "old2"):
        await heartbeats.renew("shop", process, 3_600_000)
    for entry in log:
        at_ms, route, *rest = entry
        await sleep_until(at_ms - 2)
        if route == "call":
            stage.log.append(entry)
            continue
        for changes in rest[1]:
            puts = {keys.PREFIX + key: value.encode() for key, value in changes.items() if value is not None}
            deletes = [keys.PREFIX + key for key, value in changes.items() if value is None]
            await stage.coordinator.kv.write(Write(puts=puts, deletes=deletes))
    await sleep_until(until_ms)
    for process in ("old1", "old2"):
        await heartbeats.release("shop", process)


async def act(stage: Stage, log: list[list]) -> None:
    for at_ms, route, *rest in log:
        if route == "act":
            await sleep_until(at_ms)
            await stage.act(*rest[0])


async def resume(
    log: list[list], cut: int, *, is_late: bool, downtime_s: int, crash_after: int, cancel_after: int
):
    """Return the workflow's outcome and all calls. The old worker dies before the entry `cut`, just before it
    if `is_late`. The first new one dies, or the workflow is cancelled, after so many calls; -1 for never."""
    async with staged() as stage:
        await play(stage, log[:cut], log[cut][0] - 20 if is_late else 0)
        others, resumed, workers = asyncio.create_task(act(stage, log[cut:])), len(stage.log), []

        async def start_worker():
            world, flows = Surroundings(stage), Programs().flows
            await flows.open(link := Link(stage, world), world)
            workers.append(flows)
            return world, link

        async def after(calls: int) -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(3):
                    while len(stage.log) < resumed + calls:
                        stage.called.clear()
                        await stage.called.wait()
            await asyncio.sleep(0.02)

        await asyncio.sleep(downtime_s)
        if cancel_after == 0:
            await stage.act("cancel")
        world, link = await start_worker()
        if crash_after >= 0:
            await after(crash_after)
            world.is_dead = True
            await asyncio.sleep(0.01)
            await stage.coordinator.workflows.heartbeats.release("shop", link.process)
        if cancel_after > 0:
            await after(cancel_after * (crash_after < 0))
            await stage.act("cancel")
        if crash_after >= 0:
            await start_worker()
        await stage.coordinator.wait(GID, log[-1][0] / 1000 + downtime_s + 12 - now_ms() / 1000)
        ended_ms, found = now_ms(), await stage.coordinator.workflows.claim(Worker("shop", "nobody"), GID)
        assert hasattr(found, "result"), f"it has not ended: {found}"
        others.cancel()
        await asyncio.gather(*(flows.close() for flows in workers))
        return found, ended_ms, stage.log[:resumed], stage.log[resumed:]


def check(log: list[list], cut: int, *, is_late=False, downtime_s=0, crash_after=-1, cancel_after=-1) -> None:
    found, ended_ms, before, after = run_virtually(
        resume(
            log,
            cut,
            is_late=is_late,
            downtime_s=downtime_s,
            crash_after=crash_after,
            cancel_after=cancel_after,
        )
    )
    ids, last_op = {}, {}
    for _, _, gid, name, step_id, op, refuses in before + after:
        assert ids.setdefault((gid, name), step_id) == step_id, f"{name} has two ids"
        if gid == GID and not refuses:
            last_op[name] = op
    stored = {
        (body["gid"], body["branch"], body["op"]) for _, route, body, *_ in log[:cut] if route == "step"
    }
    assert not stored & {(gid, step_id, op) for _, _, gid, _, step_id, op, _ in after}, "a step ran again"
    status = found.transaction.status
    assert {*last_op.values()} <= {"action" if status == "succeed" else "compensate"}, f"{status}: {last_op}"
    if downtime_s:  # timers have expired meanwhile, so races may end differently
        return
    assert ended_ms < log[-1][0] + SLACK_MS * (2 if crash_after >= 0 else 1), "it has ended late"
    if cancel_after < 0:
        end = next(each[2] for each in reversed(log) if each[1] == "end" and each[2]["gid"] == GID)
        assert status == end["status"]
        assert status == "failed" or json.loads(split_stored(found.result)[0]) == json.loads(end["data"])
        called_ms = {each[3]: each[0] for each in reversed(log) if each[1] == "call"}
        for at_ms, _, _, name, _, op, _ in after:
            assert op != "action" or at_ms > called_ms.get(name, 1e9) - SLACK_MS, f"{name} is not due"


def failures(name: str, variants: list[dict]) -> list[str]:
    log, found = LOGS[name], []
    for cut in range(1, len(log)):
        for variant in variants:
            try:
                check(log, cut, **variant)
            except AssertionError as error:
                found.append(f"{cut} {variant}: {str(error).splitlines()[0]}")
    return found


def test_every_program_is_recorded() -> None:
    assert [*LOGS] == [*SCRIPTS]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["race_won_by_sleep", "branch_that_awaits_no_step", "asyncio_gather_with_sleep", "halted"],
)
def test_a_few_programs(name: str) -> None:
    assert not failures(name, [{}, {"cancel_after": 0}])


@pytest.mark.slow
@pytest.mark.parametrize("name", SCRIPTS)
def test_every_point(name: str) -> None:
    faults = [
        {},
        {"crash_after": 1},
        {"cancel_after": 0},
        {"cancel_after": 1},
        {"crash_after": 1, "cancel_after": 1},
    ]
    later = [{"is_late": True}, {"is_late": True, "cancel_after": 0}, {"downtime_s": 12, "crash_after": 1}]
    assert not failures(name, [*faults, *later])
