"""A service for release 0.4.0, whose workflows are suspended in each kind of wait.

They use locks, patches, retries, messages, progress, children and races. One of them is blocking.
"""

import asyncio
import json
import sys
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

from quorumlog import Retry, Run, StepFailed, SyncRun, SyncWorkflows, WorkflowClient, Workflows
from tests.compatibility.programs import FIFTY_YEARS_S, assert_equal, reason_of_rollback, until

PHASE, DIRECTORY, COORDINATOR, _ = sys.argv[1:]
EFFECTS = Path(DIRECTORY, "effects.txt")

flows = Workflows("bank", COORDINATOR, suspend_after_s=0.5)
blocking = SyncWorkflows("office", COORDINATOR, suspend_after_s=0.5)


def note(gid: str, name: str) -> str:
    with EFFECTS.open("a") as file:
        file.write(f"{gid} {name}\n")
    return name


def undo(gid: str, name: str, *, result: str | None) -> None:
    note(gid, f"undo-{result}")


def send_mail(gid: str) -> None:
    note(gid, "attempt")
    raise OSError("no mail server")


def effects(gid: str) -> list[str]:
    return [name for owner, name in map(str.split, EFFECTS.read_text().splitlines()) if owner == gid]


@flows.workflow
async def transfer(run: Run) -> int:
    token = await run.lock("account-1", "account-2")
    await run.step(note, run.id, "debit", undo=undo, name="debit")
    if await run.patched("fee"):
        await run.step(note, run.id, "fee")
    with suppress(StepFailed):
        await run.step(send_mail, run.id, retry=Retry(attempts=2, first_s=0.01))
    await run.step(note, run.id, "ask")
    await run.event("approved", timeout_s=FIFTY_YEARS_S)
    return token


@flows.workflow
async def meter(run: Run, readings: list[int]) -> list[int]:
    await run.set_progress(readings)
    if len(readings) == 1:
        await run.step(note, run.id, "pause")
        await run.event("go")
    if len(readings) == 4:
        return readings
    await run.continue_as_new([*readings, await run.receive("reading", returns=int)])


@flows.workflow
async def child(run: Run) -> str:
    await run.step(note, run.id, "pack", undo=undo)
    return await run.receive("label", returns=str)


@flows.workflow
async def parent(run: Run) -> str:
    await run.step(note, run.id, "book", undo=undo)
    return await run.step(child.run, f"{run.id}-child")


@flows.workflow
async def race(run: Run) -> list:
    async def slow(run: Run):
        await run.sleep(FIFTY_YEARS_S)

    async def quick(run: Run):
        await run.step(note, run.id, "quick")

    async for winner, _ in run.as_finished(slow, quick):  # noqa: B007
        break
    both = await asyncio.gather(run.step(lambda: note(run.id, "a")), run.step(lambda: note(run.id, "b")))
    return [winner, *both, await run.event("go")]


@blocking.workflow
def form(run: SyncRun) -> list:
    both = run.gather(lambda run: run.step(note, run.id, "a"), lambda run: run.step(note, run.id, "b"))
    return [*both, run.receive("signature", returns=str)]


def is_suspended(gid: str) -> bool:
    with urlopen(f"{COORDINATOR}/v1/transactions/{gid}") as response:  # noqa: S310
        return (json.load(response)["runs_in"] or {}).get("state") == "waiting"


async def begin(client: WorkflowClient) -> None:
    sys.tracebacklimit = 0  # failed attempts are stored, and must not have the paths of this machine
    EFFECTS.touch()
    await client.start(transfer, "holds")
    await until(lambda: effects("holds"))
    await client.start(transfer, "queues")
    await client.start(meter, "meter", [])
    for reading in (1, 2, 3):
        await client.send_message("meter", "reading", reading, message_id=str(reading))
    await client.start(parent, "ships")
    await client.start(parent, "cancelled")
    await client.start(race, "race")
    await asyncio.to_thread(form.start, "form")
    await until(lambda: effects("meter") and effects("ships-child") and effects("cancelled-child"))
    waiting = ("holds", "queues", "meter", "ships-child", "cancelled-child", "race", "form")
    await until(lambda: all(map(is_suspended, waiting)))


async def finish(client: WorkflowClient) -> None:
    assert_equal(await client.progress("meter"), [1])
    for reading in (3, 4):  # the first is a duplicate
        await client.send_message("meter", "reading", reading, message_id=str(reading))
    await client.send("meter", "go", True)
    assert_equal(await client.result("meter"), [1, 2, 3, 4])

    await client.send("queues", "approved", True)
    await client.send_message("ships-child", "label", "L1")
    assert_equal(await client.result("ships"), "L1")
    await client.cancel("cancelled", "too late")
    assert "too late" in await reason_of_rollback(client.result("cancelled"))
    await client.send("race", "go", 7)
    assert_equal(await client.result("race"), [1, "a", "b", 7])
    await asyncio.to_thread(form.send_message, "form", "signature", "x")
    assert_equal(await asyncio.to_thread(form.run, "form"), ["a", "b", "x"])

    assert_equal(effects("queues"), [])  # it still waits for the lock
    await client.send("holds", "approved", True)
    assert await client.result("holds") < await client.result("queues"), "fencing tokens must grow"

    transferred = ["debit", "fee", "attempt", "attempt", "ask"]
    expected = {"holds": transferred, "queues": transferred, "meter": ["pause"]}
    expected |= {"ships": ["book"], "ships-child": ["pack"]}
    expected |= {"cancelled": ["book", "undo-book"], "cancelled-child": ["pack", "undo-pack"]}
    assert_equal({gid: effects(gid) for gid in expected}, expected)
    assert_equal([sorted(effects("race")), sorted(effects("form"))], [["a", "b", "quick"], ["a", "b"]])


async def main() -> None:
    async with flows, WorkflowClient("bank", COORDINATOR) as client:
        await {"begin": begin, "finish": finish}[PHASE](client)


with blocking:
    asyncio.run(main())
