"""A service for release 0.5.0, whose workflow has a journal of format 2.

It has called a child, given up a request for a lock, stored integer keys, and passed a point of no return.
"""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from quorumlog import Rejected, Run, WorkflowClient, Workflows
from tests.compatibility.programs import assert_equal

PHASE, DIRECTORY, COORDINATOR, _ = sys.argv[1:]
EFFECTS = Path(DIRECTORY, "effects.txt")

flows = Workflows("depot", COORDINATOR)


def note(name: str) -> None:
    with EFFECTS.open("a") as file:
        file.write(f"{name}\n")


def count_shelves():
    note("count")
    return {7: "apples"}


@flows.workflow
async def unload(run: Run) -> None:
    await run.lock("ramp")
    await run.set_progress("waiting")
    await run.event("go")


@flows.workflow
async def pack(run: Run) -> str:
    await run.step(note, "pack")
    return "parcel"


@flows.workflow
async def ship(run: Run) -> list:
    shelves = await run.step(count_shelves)
    parcel = await pack.run("pack")
    with suppress(TimeoutError):
        await asyncio.wait_for(run.lock("ramp"), 1)
        await run.step(note, "ramp")
    await run.point_of_no_return()
    await run.step(note, "ship")
    await run.set_progress("waiting")
    await run.event("go")
    return [*shelves, parcel]


async def begin(client: WorkflowClient) -> None:
    for gid, workflow in (("unload", unload), ("ship", ship)):
        await client.start(workflow, gid)
        while await client.progress(gid) != "waiting":  # noqa: ASYNC110 (the condition is in the cluster)
            await asyncio.sleep(0.05)


async def finish(client: WorkflowClient) -> None:
    with suppress(Rejected):
        await client.cancel("ship", "too late")
        raise AssertionError("the workflow was cancelled after its point of no return")
    await client.send("unload", "go", True)
    await client.result("unload")
    await client.send("ship", "go", True)
    assert_equal(await client.result("ship"), [7, "parcel"])
    assert_equal(EFFECTS.read_text().split(), ["count", "pack", "ship"])


async def main() -> None:
    async with flows, WorkflowClient("depot", COORDINATOR) as client:
        await {"begin": begin, "finish": finish}[PHASE](client)


asyncio.run(main())
