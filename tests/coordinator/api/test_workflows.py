"""Workflows of a real worker, which talks to a real coordinator over HTTP."""

import asyncio
import json
import os
import sqlite3
from base64 import b64encode
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from pathlib import Path

import aiohttp
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncConnection, create_async_engine

from kvstore.store import Store
from quorumlog import Refused, Rejected, RolledBack, Run, Schedule, Stopped, Workflows
from tests.support.coordinator.real import coordinator_on
from tests.support.coordinator.serving import SETTINGS, ApiServer


@pytest.fixture
async def url(tmp_path: Path) -> AsyncIterator[str]:
    store = Store(str(tmp_path / "state"))
    async with coordinator_on(store) as coordinator, ApiServer(coordinator, SETTINGS) as api:
        yield str(api.make_url("")).rstrip("/")
    store.close()


def take(cursor: sqlite3.Cursor, count: int) -> str:
    return f"{count} apples"


def put_back(cursor: sqlite3.Cursor, count: int) -> None: ...


def pay(euros: int) -> int:
    if euros > 10:
        raise Refused("not enough money")
    return euros


def shop(url: str, path: Path) -> tuple[Workflows, object]:
    flows = Workflows("shop", url)

    @flows.workflow
    async def order(run: Run, count: int) -> list[str | int]:
        taken = await run.transaction(lambda: sqlite3.connect(path), take, count, undo=put_back)
        return [taken, await run.step(pay, 2 * count)]

    return flows, order


@pytest.mark.slow
async def test_an_asynchronous_database_without_the_table_of_the_barrier(url: str, tmp_path: Path) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'shop.db'}")
    flows = Workflows("shop", url)

    async def add(connection: AsyncConnection, item: str) -> int:
        await connection.execute(text("CREATE TABLE IF NOT EXISTS item (name TEXT)"))
        await connection.execute(text("INSERT INTO item VALUES (:name)"), {"name": item})
        return (await connection.execute(text("SELECT count(*) FROM item"))).scalar_one()

    @flows.workflow
    async def order(run: Run) -> list[int]:
        return [await run.transaction(engine, add, item) for item in ("apple", "pear")]

    async with flows:
        assert await order.run("1") == [1, 2]
    await engine.dispose()


async def test_a_schedule(url: str) -> None:
    flows = Workflows("shop", url)
    due: asyncio.Queue[datetime | None] = asyncio.Queue()

    @flows.workflow(at_once=1)
    async def report(run: Run, city: str) -> str:
        due.put_nowait(run.due)
        return f"{city} {run.id}"

    async with flows, aiohttp.ClientSession(url) as session:
        with pytest.raises(Rejected, match="400: 'soon' does not have five fields"):
            await report.schedule("r", Schedule("soon"), "Berlin")
        await report.schedule("r", Schedule("@every 1s"), "Berlin")
        first = await due.get()
        assert first is not None and first.microsecond == 0
        async with session.post("/v1/schedules/r/pause") as answer:
            [schedule] = (await answer.json())["schedules"]
        assert (schedule["workflow"], schedule["cron"], schedule["next"]) == ("report", "@every 1s", None)
        assert schedule["paused_by"]
        gid = f"r-{first:%Y-%m-%dT%H:%M:%SZ}"
        assert await report.run(gid, "Berlin") == f"Berlin {gid}"
        await report.unschedule("r")
        async with session.get("/v1/schedules") as answer:
            assert await answer.json() == {"schedules": []}


async def test_limits(url: str) -> None:
    flows = Workflows("shop", url)
    running: list[int] = []

    @flows.workflow(at_once=3)
    async def work(run: Run, number: int) -> int:
        running.append(number)
        assert len(running) <= 3
        await run.sleep(0.01)
        running.remove(number)
        return number

    async with flows:
        assert await asyncio.gather(*(work.run(f"{number}", number) for number in range(9))) == [*range(9)]


def dtm_base(data: bytes | None, **fields: str) -> dict[str, object]:
    """Return what DTM's client in Go sends to begin a workflow, or to resume it."""
    encoded = None if data is None else b64encode(data).decode()
    base = {"gid": "w1", "trans_type": "workflow", "concurrent": False, "protocol": "http"}
    base["query_prepared"] = "http://127.0.0.1:1/w"
    return base | {"custom_data": json.dumps({"data": encoded, "name": "transfer"})} | fields


def dtm_branch(data: str, branch: str = "01", op: str = "action", status: str = "succeed") -> dict[str, str]:
    """Return the request with which that client reports the outcome of a step."""
    step = {"gid": "w1", "trans_type": "workflow"}
    return step | {"data": data, "branch_id": branch, "op": op, "status": status}


def dtm_end(**extra: str) -> dict[str, object]:
    """Return the request with which that client reports the outcome of a workflow."""
    said = {"status": "succeed", "rollback_reason": "", "result": ""} | extra
    return {"gid": "w1", "trans_type": "workflow", "req_extra": said}


@pytest.fixture
async def post(url: str) -> AsyncIterator[Callable]:
    async with aiohttp.ClientSession(f"{url}/api/dtmsvr/") as session:

        async def post(path: str, body: object) -> tuple[int, dict]:
            async with session.post(path, json=body) as answer:
                return answer.status, await answer.json()

        yield post


async def test_a_workflow_of_dtm(post: Callable) -> None:
    begin, done = dtm_base(b'{"amount": 30}'), (200, {"dtm_result": "SUCCESS"})
    status, found = await post("prepareWorkflow", begin)
    assert (status, found["transaction"]["status"], found["progresses"]) == (200, "prepared", [])
    for _ in range(2):
        assert await post("registerBranch", dtm_branch("taken")) == done
    assert (await post("registerBranch", dtm_branch("other")))[0] == 409
    assert await post("registerBranch", dtm_branch("", "02", "rollback")) == done
    _, found = await post("prepareWorkflow", begin)
    first, second = found["progresses"]
    taken = {"branch_id": "01", "op": "action", "status": "succeed", "bin_data": b64encode(b"taken").decode()}
    assert (first, second["op"], second["bin_data"]) == (taken, "rollback", "")
    for _ in range(2):
        assert await post("submit", dtm_end(result="ZG9uZQ==")) == done
    _, found = await post("prepareWorkflow", begin)
    assert (found["transaction"]["status"], found["transaction"]["result"]) == ("succeed", "ZG9uZQ==")
    assert (await post("submit", dtm_end(status="failed", rollback_reason="no")))[0] == 409


async def test_dtm_finds_the_steps_and_the_result_of_a_workflow(post: Callable, url: str) -> None:
    await post("prepareWorkflow", dtm_base(b"1"))
    await post("registerBranch", dtm_branch("taken"))
    await post("registerBranch", dtm_branch("sold out", "02", status="failed"))
    await post("submit", dtm_end(result="ZG9uZQ=="))
    async with aiohttp.request("GET", f"{url}/api/dtmsvr/query?gid=w1") as answer:
        found = await answer.json()
    assert found["transaction"]["result"] == "ZG9uZQ=="
    assert [(row["branch_id"], row["op"], row["status"], row["bin_data"]) for row in found["branches"]] == [
        ("01", "action", "succeed", b64encode(b"taken").decode()),
        ("02", "action", "failed", b64encode(b"sold out").decode()),
    ]


async def test_the_data_of_a_workflow_of_dtm_may_be_no_text(post: Callable, url: str) -> None:
    assert (await post("prepareWorkflow", dtm_base(b"\x08\xff")))[0] == 200
    assert (await post("prepareWorkflow", dtm_base(b"\x08\xfe")))[0] == 409
    async with aiohttp.request("GET", f"{url}/v1/transactions/w1?payloads=true") as answer:
        [call] = (await answer.json())["calls"]
    assert call["payload"].encode("utf-8", "surrogateescape") == b"\x08\xff"
    async with aiohttp.request("GET", f"{url}/api/dtmsvr/query?gid=w1") as answer:
        assert (await answer.json())["transaction"]["status"] == "prepared"


async def test_a_workflow_of_dtm_that_another_host_resumes(post: Callable) -> None:
    """Its function has one step, and no data. That is null at first, and "" when the service was called."""
    assert (await post("prepareWorkflow", dtm_base(None)))[0] == 200
    assert (await post("registerBranch", dtm_branch("sold out", "", status="failed")))[0] == 200
    moved = dtm_base(b"", query_prepared="http://127.0.0.1:2/w")
    status, found = await post("prepareWorkflow", moved)
    [step] = found["progresses"]
    assert (status, step["branch_id"], step["status"]) == (200, "", "failed")
    assert (await post("submit", dtm_end(status="failed", rollback_reason="sold out")))[0] == 200
    _, found = await post("prepareWorkflow", moved)
    assert found["transaction"]["rollback_reason"] == "sold out"


async def test_an_error_response_does_not_crash_a_dtm_client(post: Callable) -> None:
    """It reads `transaction` whatever the status, and reports an error only if that is not an object."""
    assert (await post("prepareWorkflow", dtm_base(b"1")))[0] == 200
    status, said = await post("prepareWorkflow", dtm_base(b"2"))
    assert (status, said["transaction"]) == (409, "there is another transaction with the id w1")


async def test_an_event(url: str) -> None:
    flows = Workflows("shop", url)

    @flows.workflow
    async def wait(run: Run) -> object:
        return await run.event("paid")

    async with flows:
        await wait.start("1")
        await wait.send("1", "paid", {"euros": 3})
        await wait.send("1", "paid", {"euros": 3})
        assert await wait.run("1") == {"euros": 3}
        await wait.start("2")
        await wait.cancel("2", "no need")
        with pytest.raises(RolledBack, match="cancelled: no need"):
            await wait.run("2")
        await wait.start("3")
        async with aiohttp.ClientSession() as session, session.post(f"{url}/v1/transactions/3/stop"):
            pass
        with pytest.raises(Stopped):
            await wait.run("3")
        await wait.send("1", "paid", {"euros": 3})  # a retry of one that it has received
        with pytest.raises(Rejected, match="cannot receive events: it has ended"):
            await wait.send("1", "shipped")


async def test_an_order(url: str, tmp_path: Path) -> None:
    flows, order = shop(url, tmp_path / "shop.db")
    async with flows:
        assert await order.run("order-1", 3) == ["3 apples", 6]
        with pytest.raises(RolledBack, match="rolled back: not enough money"):
            await order.run("order-2", 6)
        with pytest.raises(Rejected, match="409: there is another transaction with the id order-1"):
            await order.run("order-1", 4)
    flows, order = shop(url, tmp_path / "shop.db")
    async with flows:
        assert await asyncio.gather(order.run("order-1", 3), order.run("order-1", 3)) == [["3 apples", 6]] * 2


async def test_operators_see_the_steps_of_a_journal(url: str, tmp_path: Path) -> None:
    flows = Workflows("shop", url)

    @flows.workflow
    async def order(run: Run) -> None:
        await run.transaction(lambda: sqlite3.connect(tmp_path / "shop.db"), take, 1, undo=put_back)
        with pytest.raises(TimeoutError):
            await run.event("paid", timeout_s=0)
        await run.step(pay, 11)

    async with flows:
        with pytest.raises(RolledBack):
            await order.run("1")
    async with aiohttp.request("GET", f"{url}/v1/transactions/1") as answer:
        shown = await answer.json()
    assert [(call["branch"], call["op"], call["url"], call["attempts"]) for call in shown["calls"]] == [
        ("01", "compensate", "put_back", 1),
        ("01", "action", "take", 1),
        ("03", "action", "paid", 1),
        ("04", "action", "pay", 1),
    ]
    assert [each["result"] for each in shown["timeline"]] == ["done", "done", "refused", "done"]
    assert {each["node"].partition("-")[0] for each in shown["timeline"]} == {str(os.getpid())}
