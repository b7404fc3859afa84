"""A service for release 0.3.0: workflows, a queue, a schedule, a barrier, an outbox and a reservation."""

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import flask
from aiohttp import web
from aiohttp.test_utils import RawTestServer

import quorumlog
from quorumlog import Barrier, Refused, Run, Schedule, Workflows, outbox, reservations
from tests.compatibility.programs import FIFTY_YEARS_S, assert_equal, reason_of_rollback, until

PHASE, DIRECTORY, COORDINATOR, PORT = sys.argv[1:]
APPLES = {"taken": "apples"}

flows = Workflows("shop", COORDINATOR)
packed: set[str] = set()
"""The orders whose step `pack` has returned in this process."""


def connect():
    return sqlite3.connect(Path(DIRECTORY, "shop.db"), timeout=60)


def query(statement, *parameters):
    with closing(connect()) as connection, connection:
        return [row[0] for row in connection.execute(statement, parameters)]


def effects(gid):
    return query("SELECT name FROM effect WHERE gid = ? ORDER BY rowid", gid)


def note(gid, name):
    query("INSERT INTO effect VALUES (?, ?)", gid, name)


def take(cursor, gid):
    cursor.execute("INSERT INTO effect VALUES (?, 'take')", [gid])
    return APPLES


def put_back(cursor, gid, *, result):
    cursor.execute("INSERT INTO effect VALUES (?, ?)", [gid, f"put back {result['taken']}"])


def save_stamp(gid, stamp):
    query("INSERT INTO stamp VALUES (?, ?)", gid, stamp)


def stamps(gid):
    return query("SELECT stamp FROM stamp WHERE gid = ?", gid)


def refuse():
    raise Refused("no money")


@flows.workflow
async def order(run: Run, kind: str, *, count: int = 1) -> list:
    async def pack(run: Run):
        await run.step(note, run.id, "pack")
        packed.add(run.id)

    async def payment(run: Run):
        return await run.event("paid") if kind == "waits" else None

    taken = await run.transaction(connect, take, run.id, undo=put_back)
    stamp = f"{await run.uuid()} {(await run.now()).isoformat()}"
    await run.sleep(0.01)
    await run.step(save_stamp, run.id, stamp)
    _, paid = await run.gather(pack, payment)
    if kind == "sleeps":
        await run.sleep(FIFTY_YEARS_S)
    if kind == "refused":
        await run.step(refuse)
    await run.step(note, run.id, "send")
    return [taken, count, paid, stamp]


@flows.workflow(at_once=1)
async def queued(run: Run) -> str:
    await run.step(note, run.id, "begin")
    return await run.event("go")


def take_behind_a_barrier():
    Barrier("saga", "saga", "01", "action").call(connect, lambda cursor: take(cursor, "saga"))


def reserve(op):
    """Send a call of a TCC for four apples, and return how many are free after it."""
    app = flask.Flask("stock")
    app.post("/stock")(quorumlog.flask_reservations(connect, "stock", key="item", column="free"))
    call = {"op": op, "gid": "tcc", "branch_id": "01", "trans_type": "tcc"}
    response = app.test_client().post("/stock", query_string=call, json={"key": "apples", "amount": 4})
    assert_equal(response.status_code, 200)
    return query("SELECT free FROM stock")[0]


async def relay(count):
    """Deliver so many messages of the outbox, and return their payloads."""
    payloads = []

    async def consume(request):
        payloads.append(await request.json())
        return web.Response()

    async with RawTestServer(consume, port=int(PORT)):
        with outbox.Relay(connect):
            await until(lambda: len(payloads) >= count and not outbox.status(connect).waiting)
    return payloads


async def begin():
    query("CREATE TABLE effect (gid, name)")
    query("CREATE TABLE stamp (gid, stamp)")
    query("CREATE TABLE stock AS SELECT 'apples' AS item, 10 AS free")
    for owner in (quorumlog, outbox, reservations):
        owner.create_table(connect)
    take_behind_a_barrier()
    assert_equal(reserve("try"), 6)
    with closing(connect()) as connection, connection:
        for number in (1, 2, 3):
            outbox.add(connection, f"http://127.0.0.1:{PORT}/ship", {"number": number}, key="apples")
    async with flows:
        await order.start("waits", "waits")
        await order.start("sleeps", "sleeps")
        await queued.start("first")
        await until(lambda: packed == {"waits", "sleeps"} and effects("first"))
        await queued.start("second")
        await queued.send("second", "go", "early")
        await order.schedule("leap-day", Schedule("0 3 29 2 *", zone="Europe/Berlin"), "plain")
        await order.run("done", "plain", count=3)
        await reason_of_rollback(order.run("refused", "refused"))


async def finish():
    take_behind_a_barrier()
    assert_equal(reserve("cancel"), 10)
    assert_equal(await relay(3), [{"number": 1}, {"number": 2}, {"number": 3}])
    async with flows:
        await order.send("waits", "paid", 7)
        assert_equal(await order.run("waits", "waits"), [APPLES, 1, 7, *stamps("waits")])
        assert_equal(await order.run("done", "plain", count=3), [APPLES, 3, None, *stamps("done")])
        assert "no money" in await reason_of_rollback(order.run("refused", "refused"))
        await order.cancel("sleeps", "too long")
        assert "too long" in await reason_of_rollback(order.run("sleeps", "sleeps"))
        assert_equal(effects("second"), [])
        await queued.send("first", "go", "late")
        assert_equal([await queued.run("first"), await queued.run("second")], ["late", "early"])
    sent, undone = ["take", "pack", "send"], ["take", "pack", "put back apples"]
    expected = {"saga": ["take"], "first": ["begin"], "second": ["begin"]}
    expected |= {"done": sent, "waits": sent, "refused": undone, "sleeps": undone}
    assert_equal({gid: effects(gid) for gid in expected}, expected)
    command = [sys.executable, "-m", "quorumlog", "tx", "schedules", "--coordinator", COORDINATOR]
    schedules = subprocess.check_output(command, text=True)
    assert "leap-day" in schedules and "Europe/Berlin" in schedules, schedules


asyncio.run({"begin": begin, "finish": finish}[PHASE]())
