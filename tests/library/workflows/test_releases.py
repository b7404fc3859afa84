"""A worker that is too far from the coordinator's release gets no lease and no workflow, and says so."""

import asyncio
import json

import pytest
from pydantic import BaseModel

from coordinator.workflows.watchdog import UNSERVED_GRACE_S
from quorumlog import NeedsAttention, Rejected, Run
from quorumlog._protocol.entries import FORMAT, FORMAT_FINGERPRINTS, FORMAT_SHAPES
from quorumlog._protocol.release import RELEASE
from quorumlog.workflows.worker import worker
from tests.library.workflows.clients import connected, serving
from tests.library.workflows.world import PATIENCE_S, World, outcome, run_for, running, virtually

SENDER = {"service": "shop", "process": "w1"}


async def order(run: Run) -> None:
    await run.event("go")


async def start(world: World, function: str = "order") -> str:
    """Return the kind of answer that the worker gets to a start."""
    command = {"do": "start", "gid": "1", "function": function, "arguments": "[[], {}]"}
    reply = await world.request("batch", json.dumps(SENDER | {"commands": [command]}))
    return json.loads(reply.text)["answers"][0]["is"]


@pytest.mark.parametrize(
    ("named", "is_served"),
    [
        ({}, True),
        ({"format": 6}, True),
        ({"release": RELEASE + 1}, True),
        ({"format": 5}, False),
        ({"release": RELEASE + 2, "format": 6}, False),
    ],
)
@virtually
async def test_who_gets_a_lease(world: World, caplog, named: dict[str, int], is_served: bool) -> None:
    await world.start()
    poll = json.dumps(SENDER | {"host": "h7", "patience_ms": 5_000, **named})
    for _ in range(3):
        reply = await world.request("poll", poll)
    assert (reply.status, await start(world)) == ((200, "claimed") if is_served else (400, "busy"))
    if not is_served:
        assert "the worker w1 of shop on h7 runs release" in reply.text and "install" in reply.text
        assert caplog.text.count("the worker w1 of shop on h7") == 1


@virtually
async def test_a_refused_worker_does_not_start(world: World, monkeypatch) -> None:
    monkeypatch.setattr(worker, "RELEASE", RELEASE + 2)
    with pytest.raises(Rejected, match="install quorumlog-client"):
        async with running(world, order):
            pytest.fail("it has started")


@virtually
async def test_a_running_worker_reports_it_once_and_does_not_spin(world: World, monkeypatch, caplog) -> None:
    async with running(world, order):
        releases, asked = world.coordinator.releases, []
        check = releases.check_worker
        monkeypatch.setattr(releases, "check_worker", lambda *args: asked.append(args) or check(*args))
        monkeypatch.setattr(worker, "RELEASE", RELEASE + 2)
        await asyncio.sleep(30)
    assert 1 < len(asked) <= 30 / (PATIENCE_S / 4)
    assert caplog.text.count("the coordinator rejected this worker: 400: the worker") == 1


async def fetch_both(run: Run) -> None:
    await asyncio.gather(*(run.step(lambda key: None, key) for key in ("a.pdf", "b.pdf")))
    await run.event("go")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_killed", [True, False])
@virtually
async def test_a_journal_waits_for_a_worker_that_reads_its_format(world, monkeypatch, is_killed) -> None:
    async with connected(world) as shop:
        async with serving(world, fetch_both, suspend_after_s=600 if is_killed else 1) as newer:
            await shop.start(fetch_both, "1")
            await asyncio.sleep(5)
            if is_killed:
                newer.kill()
        claims = world.state("1").starts
        with monkeypatch.context() as patch:
            patch.setattr(worker, "FORMAT", FORMAT_FINGERPRINTS - 1)
            async with serving(world, fetch_both):
                await shop.send("1", "go")
                await asyncio.sleep(PATIENCE_S + 2 * UNSERVED_GRACE_S)
                assert "no running worker can read its journal" in await world.attention("1")
                with pytest.raises(NeedsAttention):
                    await asyncio.wait_for(shop.result("1"), 60)
        assert world.state("1").starts == claims
        async with serving(world, fetch_both):
            await asyncio.sleep(5)
        assert await world.status("1") == "succeed"


async def fetch_one(run: Run) -> None:
    await run.step(lambda name: None, "a.pdf")
    await run.event("go")


@pytest.mark.parametrize(
    ("named", "answer"),
    [({}, "busy"), ({"format": FORMAT_FINGERPRINTS - 1}, "busy"), ({"format": FORMAT}, "claimed")],
)
@virtually
async def test_only_a_worker_that_reads_fingerprints_gets_a_journal_with_one(world, named, answer) -> None:
    async with running(world, fetch_one) as flow:
        await flow.start("1")
        await asyncio.sleep(5)
    await world.request("poll", json.dumps(SENDER | {"patience_ms": 5_000, **named}))
    assert await start(world, "fetch_one") == answer


class Patch(BaseModel):
    name: str = ""


async def takes_a_patch(run: Run, patch: Patch) -> None:
    await run.event("go")


async def gets_a_tuple(run: Run) -> None:
    await run.step(tuple)
    await run.event("go")


async def continues_with_a_tuple(run: Run, pair: tuple | None = None) -> None:
    await (run.event("go") if pair else run.continue_as_new((1, 2)))


@pytest.mark.parametrize(
    ("function", "arguments", "needed"),
    [
        (takes_a_patch, [Patch(name="a")], 0),
        (takes_a_patch, [Patch()], FORMAT_SHAPES),
        (gets_a_tuple, [], FORMAT_SHAPES),
        (continues_with_a_tuple, [], FORMAT_SHAPES),
    ],
)
@virtually
async def test_a_shape_needs_a_worker_that_reads_it(world: World, function, arguments, needed: int) -> None:
    await run_for(5, world, function, *arguments)
    assert world.state("1").format == needed


async def pair(run: Run) -> tuple:
    await run.sleep(5)
    return 1, 2


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("has_older_worker", [False, True])
@virtually
async def test_a_childs_result_has_its_shape_only_if_all_workers_read_it(world, has_older_worker) -> None:
    """A worker that follows the OpenAPI file may announce an older format, and must still get the parent."""
    async with running(world, pair, service="pairs") as child:

        async def order(run: Run) -> None:
            seen.append(await child.run("p"))
            await run.event("go")

        seen: list[object] = []
        await run_for(1, world, order)
        if has_older_worker:
            poll = {"patience_ms": 60_000, "format": FORMAT_FINGERPRINTS, "functions": {"order": [0, 0]}}
            assert (await world.request("poll", json.dumps(SENDER | poll))).status == 200
        await asyncio.sleep(10)
        await world.send("1", "other")  # any change of the parent brings the outcome of its child
        for _ in range(2):
            await run_for(1, world, order)
        assert await child.result("p") == (1, 2)
    assert seen == [[1, 2] if has_older_worker else (1, 2)] * 2


@virtually
async def test_a_client_in_another_language_gets_a_result_as_json(world: World) -> None:
    assert await outcome(world, pair) == (1, 2)
    reply = await world.request("batch", json.dumps(SENDER | {"commands": [{"do": "result", "gid": "1"}]}))
    assert json.loads(reply.text)["answers"][0]["text"] == "[1, 2]"
