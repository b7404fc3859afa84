"""What operators see of workers and queues: the lists, and the search by function and state."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from coordinator.api.messages import Request
from coordinator.errors import BadRequest
from coordinator.scope import UNBOUND, Scope
from coordinator.storage import index_cursors
from coordinator.storage.workflows import RunState, Schedule
from coordinator.workflows.watchdog import NO_WORKER_GRACE_S
from quorumlog import Run, WorkflowClient
from tests.library.workflows.clients import connected, serving
from tests.library.workflows.world import PATIENCE_S, Process, World, until, virtually


async def work(run: Run) -> None:
    await run.step(asyncio.sleep, 500)


async def wait(run: Run) -> object:
    return await run.receive("go")


async def nap(run: Run) -> None:
    await run.sleep(30)


async def unstorable(run: Run) -> object:
    return object()


async def get(world: World, url: str, scope: Scope = UNBOUND) -> dict:
    path, _, query = url.partition("?")
    request = Request("GET", path, query=query)
    request.scope = scope
    return json.loads((await world._handlers[path](request)).body)


async def functions(world: World, query: str = "") -> dict[str, dict]:
    """Return what is not zero or false."""
    found = (await get(world, f"/v1/functions?{query}"))["functions"]
    return {
        f"{each.pop('service')}/{each.pop('function')}": {
            name: value for name, value in each.items() if value
        }
        for each in found
    }


async def search(world: World, query: str, scope: Scope = UNBOUND) -> list[str]:
    return sorted(
        each["gid"] for each in (await get(world, f"/v1/transactions?{query}", scope))["transactions"]
    )


@asynccontextmanager
async def busy_shop(world: World) -> AsyncIterator[tuple[WorkflowClient, Process]]:
    """It has workflows in every state. The id of each begins with that state."""
    async with (
        connected(world) as shop,
        serving(world, wait, unstorable, suspend_after_s=1) as other,
        serving(world, work, limits={"at_once": 2}, grace_s=0),
    ):
        for gid in "running-1", "running-2", "queued-1":
            await shop.start(work, gid)
            await asyncio.sleep(0.1)
        for gid in "waiting-1", "waiting-2", "ended":
            await shop.start(wait, gid)
        await shop.start(unstorable, "halted-1")
        await shop.start("wiat", "queued-2")
        await shop.send_message("ended", "go", 1)
        await asyncio.sleep(5)
        yield shop, other


@virtually
async def test_workflows_are_counted_by_function_and_state(world: World) -> None:
    expected = {
        "shop/unstorable": {"workers": 1, "halted": 1},
        "shop/wait": {"workers": 1, "waiting": 2},
        "shop/wiat": {"unserved": True, "queued": 1},
        "shop/work": {"workers": 1, "running": 2, "queued": 1, "at_once": 2},
    }
    async with busy_shop(world):
        assert await functions(world) == expected
        await world.restart()
        assert await functions(world) == expected
        assert [*await functions(world, "unserved=true")] == ["shop/wiat"]
        assert await functions(world, "service=bank") == {}
        assert [(await get(world, f"/v1/functions?limit={n}"))["more"] for n in (3, 4)] == [True, False]


@virtually
async def test_a_search_by_function_and_state(world: World) -> None:
    async with busy_shop(world):
        everything = await search(world, "")
        for state in RunState:
            found = (await get(world, f"/v1/transactions?state={state}"))["transactions"]
            assert sorted(each["gid"] for each in found) == [gid for gid in everything if state in gid]
            assert {each["runs_in"]["state"] for each in found} == {state}
        assert await search(world, "function=wait") == ["ended", "waiting-1", "waiting-2"]
        assert await search(world, "function=wait&state=waiting") == ["waiting-1", "waiting-2"]
        assert await search(world, "function=work&state=queued&service=shop") == ["queued-1"]
        assert await search(world, "function=wait&status=succeed") == ["ended"]
        for query in "function=wai&state=waiting", "state=queued&status=succeed", "service=bank":
            assert await search(world, query) == []
        assert await search(world, "state=running", Scope("bank")) == []
        with pytest.raises(BadRequest, match="state must be one of running, waiting, queued, halted"):
            await search(world, "state=sleeping")


@pytest.mark.parametrize("order", ["newest", "oldest"])
@virtually
async def test_a_search_by_state_has_pages(world: World, order: str, monkeypatch) -> None:
    monkeypatch.setattr(index_cursors, "FILTERED_KEYS", 2)
    monkeypatch.setattr(index_cursors, "PAGE_KEYS", 2)
    async with connected(world) as shop:
        for number in range(20):
            await shop.start("other" if number % 3 else "rare", str(number))
            await asyncio.sleep(0.01)
        found, page = [], {"next_cursor": ""}
        while not found or page["next_cursor"]:
            query = f"function=rare&state=queued&order={order}&limit=3&cursor={page['next_cursor']}"
            page = await get(world, f"/v1/transactions?{query}")
            found += [int(each["gid"]) for each in page["transactions"]]
        assert found == sorted(range(0, 20, 3), reverse=order == "newest")


@virtually
async def test_workers_are_listed_with_their_hosts(world: World) -> None:
    async with busy_shop(world) as (_, other):
        found = (await get(world, "/v1/workers"))["workers"]
        assert sorted((each["functions"], each["running"], each["host"]) for each in found) == [
            (["unstorable", "wait"], 0, socket.gethostname()),
            (["work"], 2, socket.gethostname()),
        ]
        assert world.coordinator.workflows.location("running-1").host == socket.gethostname()
        assert len((await get(world, "/v1/workers?function=work"))["workers"]) == 1
        for path in "workers", "functions":
            assert (await get(world, f"/v1/{path}", Scope("bank")))[path] == []
        other.kill()
        await asyncio.sleep(PATIENCE_S + 1)
        assert [each["functions"] for each in (await get(world, "/v1/workers"))["workers"]] == [["work"]]


@virtually
async def test_the_last_worker_of_an_idle_cluster_is_not_listed_forever(world: World) -> None:
    async with serving(world, wait) as worker:
        assert await functions(world) == {"shop/wait": {"workers": 1}}
        worker.kill()
        await asyncio.sleep(PATIENCE_S + 1)
        assert (await get(world, "/v1/workers"))["workers"] == []
        assert await functions(world) == {}


@virtually
async def test_without_workers_what_could_go_on_is_queued(world: World) -> None:
    async with connected(world) as shop, serving(world, work, nap, suspend_after_s=1) as worker:
        await shop.start(work, "works")
        await shop.start(nap, "naps")
        await until(lambda: world.state("naps").is_suspended)
        worker.kill()
        await asyncio.sleep(PATIENCE_S + 1)
        assert await functions(world) == {
            "shop/nap": {"unserved": True, "waiting": 1},
            "shop/work": {"unserved": True, "queued": 1},
        }
        await asyncio.sleep(30)
        assert await search(world, "state=queued") == ["naps", "works"]
        assert await search(world, "state=waiting") == []


@virtually
async def test_a_schedule_needs_a_worker_unless_it_is_paused(world: World) -> None:
    await world.start()
    schedules = world.coordinator.workflows.schedules
    await schedules.put("nightly", Schedule("shop", "report", "[[], {}]", "0 3 * * *", "UTC", "last"))
    assert await functions(world) == {"shop/report": {"unserved": True, "schedules": 1}}
    await schedules.pause("nightly", "ada")
    assert await functions(world) == {}


@virtually
async def test_workflows_need_attention_while_no_worker_runs(world: World) -> None:
    async def needing_attention() -> list[str]:
        return await search(world, "attention=true")

    async with connected(world) as shop:
        async with serving(world, work, wait, nap, suspend_after_s=1) as worker:
            for function in work, wait, nap:
                await shop.start(function, function.__name__)
            await until(lambda: world.state("nap").is_suspended and world.state("wait").is_suspended)
            worker.kill()
        await shop.start(work, "new")
        await asyncio.sleep(NO_WORKER_GRACE_S - 5)
        assert await needing_attention() == []
        await asyncio.sleep(15)
        assert await needing_attention() == ["new", "work"]
        assert "no running worker of shop has a workflow called work" in await world.attention("new")
        await asyncio.sleep(30)
        assert await needing_attention() == ["nap", "new", "work"]
        async with serving(world, work, wait, nap, limits={"at_once": 1}, grace_s=0):
            await asyncio.sleep(5)
            assert await needing_attention() == []


@virtually
async def test_a_halted_workflow_keeps_its_error_while_no_worker_runs(world: World) -> None:
    async with connected(world) as shop:
        async with serving(world, unstorable):
            await shop.start(unstorable, "1")
            await until(lambda: world.state("1").tried)
            error = await world.attention("1")
        await asyncio.sleep(NO_WORKER_GRACE_S + 10)
        attention = await world.attention("1")
        assert attention.startswith("no running worker") and attention.endswith(f"Before that: {error}")
