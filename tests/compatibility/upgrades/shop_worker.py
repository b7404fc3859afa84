"""A worker for the library of either release: `shop_worker URLS PARTICIPANT DATABASE NAME RELEASE KIND...`.

It starts workflows and sagas of these kinds until the file DATABASE.enough exists. Each effect is a row.
"""

import asyncio
import sqlite3
import sys
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from quorumlog import Coordinator, Refused, Saga, Schedule, TransactionError, Workflows

URLS, PARTICIPANT, DATABASE, NAME, RELEASE, *KINDS = sys.argv[1:]
flows = Workflows("shop", URLS, suspend_after_s=1)


def connect() -> sqlite3.Connection:
    connection = sqlite3.connect(DATABASE, timeout=60)
    connection.execute("PRAGMA synchronous = OFF")
    return connection


def add(cursor, gid: str, name: str) -> None:
    cursor.execute("INSERT INTO effect VALUES (?, ?, ?)", (gid, name, RELEASE))


def undo(cursor, gid: str, name: str) -> None:
    add(cursor, gid, f"undo {name}")


def undo_child(gid: str, kind: str) -> None:
    """It has no barrier, so it must be idempotent."""
    with closing(connect()) as connection, connection:
        row = (gid.rpartition(".")[0], "undo child")
        if not connection.execute("SELECT 1 FROM effect WHERE gid = ? AND name = ?", row).fetchall():
            add(connection, *row)


def note_start(gid: str) -> None:
    with closing(connect()) as connection, connection:
        connection.execute("INSERT INTO started VALUES (?)", (gid,))


async def do(run, name: str) -> None:
    await run.transaction(connect, add, run.id, name, undo=undo)


async def work(run, kind: str) -> None:
    await do(run, "a")
    await run.gather(lambda run: run.sleep(0.3 if kind == "limited" else 2), lambda run: do(run, "b"))
    if kind == "refused":
        raise Refused("sold out")
    if kind == "regretful":
        await run.step(order.run, f"{run.id}.plain", "plain", undo=undo_child)
        raise Refused("sold out")
    if kind == "caller":
        await order.run(f"{run.id}.plain", "plain")
    if kind in ("event", "cancel", "caller"):
        assert await run.event("go", timeout_s=3600) == run.id
    if kind == "parent":
        await run.step(limited.run, f"{run.id}.limited", "limited")
    await do(run, "c")


@flows.workflow
async def order(run, kind: str) -> None:
    await work(run, kind)


@flows.workflow(at_once=3)
async def limited(run, kind: str) -> None:
    await work(run, kind)


def saga(gid: str, kind: str) -> Saga:
    made = Saga(gid=gid, retry_interval_s=1)
    for name in ("a", "b", "refuse" if kind == "refused_saga" else "c"):
        made.step(f"{PARTICIPANT}/do", compensate=f"{PARTICIPANT}/undo", payload=[gid, name])
    return made


async def insist(method, *arguments) -> None:
    while True:
        try:
            return await method(*arguments)
        except TransactionError as error:
            print(f"{type(error).__name__}: {error}", flush=True)
            await asyncio.sleep(0.2)


async def main() -> None:
    async with flows, Coordinator(URLS) as coordinator:
        await insist(order.schedule, "tick", Schedule("@every 2s"), "plain")
        for number in count():
            if await asyncio.to_thread(Path(f"{DATABASE}.enough").exists):
                break
            kind = KINDS[number % len(KINDS)]
            gid = f"{NAME}-{number}.{kind}"
            if kind.endswith("saga"):
                await insist(coordinator.submit, saga(gid, kind))
            else:
                await insist((limited if kind == "limited" else order).start, gid, kind)
            await asyncio.to_thread(note_start, gid)
            await asyncio.sleep(0.2)
        await insist(order.unschedule, "tick")
        await asyncio.Event().wait()


with suppress(KeyboardInterrupt):
    asyncio.run(main())
