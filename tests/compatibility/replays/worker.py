"""Begins or finishes all programs, in one service for each scenario.

    CODE=original|deployed PHASE=begin|finish worker.py URL DIRECTORY SCENARIO...

It appends effects and outcomes to files in DIRECTORY, which are named SCENARIO.PROGRAM.END.
"""

import asyncio
import json
import os
import sqlite3
import sys
from contextlib import suppress
from pathlib import Path

import aiohttp

from quorumlog import NeedsAttention, RolledBack, Workflows
from tests.compatibility.replays.programs import PROGRAMS

URL, DIRECTORY = sys.argv[1], Path(sys.argv[2])
PAUSED = DIRECTORY / "paused"
"""For each case, a file with the id of the workflow that waits: the case's own, or its child's."""


class Shop:
    """What the program of one case acts on."""

    def __init__(self, gid, child=None, round=0):
        self.case, self.child, self.round = gid.partition(":")[2], child, round

    def record(self, line):
        with (DIRECTORY / self.case).open("a") as file:
            print(line, file=file)

    def do(self, what):
        self.record(f"do {what}")

    def undo(self, what):
        self.record(f"undo {what}")

    def connect(self):
        return sqlite3.connect(DIRECTORY / "database", timeout=60)

    async def pause(self, run):
        (PAUSED / self.case).write_text(run.id)
        await run.event("go")


def shop_of(gid, child=None, round=0):
    """Return a shop that is shared state. Otherwise it would keep its workflow from being suspended."""
    return SHOPS.setdefault((gid, round, child is None), Shop(gid, child, round))


SHOPS = {}


async def until_shown(session, path, condition):
    while True:
        async with session.get(f"{URL}/v1/transactions{path}") as response:
            if condition(await response.json()):
                return
        await asyncio.sleep(0.1)


async def begin(session, flow, gid):
    """Run a workflow until it pauses, or halts."""
    await flow.start(gid)
    shop = Shop(gid)
    paused = PAUSED / shop.case
    await until_shown(session, f"/{gid}", lambda shown: paused.exists() or shown.get("attention"))
    if not paused.exists():
        return shop.record(NeedsAttention.__name__)
    story = f"/{paused.read_text()}/story"
    await until_shown(session, story, lambda shown: any(step["type"] == "event" for step in shown["steps"]))


async def finish(session, flow, gid):
    shop = Shop(gid)
    await (flow.cancel(gid) if gid.endswith(".cancel") else flow.send((PAUSED / shop.case).read_text(), "go"))
    if gid.endswith("_midnight.cancel"):  # a cancel that arrives while its replay is halting needs a retry
        with suppress(RolledBack, NeedsAttention):
            await flow.result(gid)
        (await session.post(f"{URL}/v1/transactions/{gid}/retry")).release()
    try:
        shop.record(f"returns {json.dumps(await flow.result(gid), sort_keys=True)}")
    except (RolledBack, NeedsAttention) as error:
        shop.record(type(error).__name__)
        if "tx accept" in str(error):
            await accept(session, flow, gid)


async def accept(session, flow, gid):
    """Require that a workflow ends once its difference is accepted. Its further effects are dropped."""
    file = DIRECTORY / Shop(gid).case
    effects = file.read_text()
    async with session.post(f"{URL}/v1/transactions/{gid}/accept?reason=harmless") as response:
        assert response.ok, await response.text()
    with suppress(RolledBack):
        await flow.result(gid)
    file.write_text(effects)


async def serve(session, scenario):
    service = f"{DIRECTORY.name}:{scenario}"
    flows = Workflows(service, URL, patience_s=15, suspend_after_s=0.2 if scenario == "suspension" else 600)

    @flows.workflow
    async def child(run, parent, pauses=False):
        shop = shop_of(parent)
        await run.step(shop.do, "child", undo=shop.undo)
        if pauses:
            await shop.pause(run)

    @flows.workflow
    async def case(run, round=0):
        return await PROGRAMS[run.id.split(".")[-2]](run, shop_of(run.id, child, round))

    @flows.workflow
    async def sentinel(run):
        await run.event("never")

    gids = [f"{service}.{name}.{end}" for name in PROGRAMS for end in ("go", "cancel")]
    gids.remove(f"{service}.child_with_a_random_id.cancel")  # no archive has this case
    async with flows:
        if os.environ["PHASE"] == "begin":
            await asyncio.gather(*(begin(session, case, gid) for gid in gids))
        if scenario == "suspension":  # workflows are suspended in the order in which they began to wait
            await sentinel.start(service)
            query = f"?service={service}&function=sentinel&state=waiting"
            await until_shown(session, query, lambda shown: shown["transactions"])
        if scenario == "suspension" or os.environ["PHASE"] == "finish":
            # Others have halted before their pause, or were added after an archive was recorded.
            paused = [gid for gid in gids if (PAUSED / Shop(gid).case).exists()]
            await asyncio.gather(*(finish(session, case, gid) for gid in paused))


async def main():
    PAUSED.mkdir(parents=True, exist_ok=True)
    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(serve(session, scenario) for scenario in sys.argv[3:]))


if __name__ == "__main__":
    asyncio.run(main())
