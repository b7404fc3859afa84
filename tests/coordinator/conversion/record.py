"""Runs the programs with the library of release 7a785aa on virtual time, and writes what it does."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import logging
import sys
import tempfile
from pathlib import Path

from tests.coordinator.conversion.programs import SCRIPTS, Programs
from tests.coordinator.conversion.stage import GID, Stage, Surroundings, now_ms, staged
from tests.support.releases import BEFORE_JOURNALS
from tests.support.virtual_loop import run_virtually

RECORDED = Path(__file__).with_name("recorded.jsonl")


class Recorder:
    """Stands in for the library's connections, and adds each write to the log as [time, route, body]."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._seen: set[str] = set()

    async def tell(self, path: str, fields: dict):
        route = path.rpartition("/")[2]
        reply = await self._stage.request(route, fields)
        # A start or a claim matters only if it is new, or is answered with a new claim.
        effect = json.dumps([fields.get("gid"), json.loads(reply.text).get("claim")])
        is_repeated = route in ("begin", "claim") and effect in self._seen
        if reply.status == 200 and route not in ("renew", "event") and not is_repeated:
            self._seen.add(effect if route in ("begin", "claim") else "")
            kept = {
                name: value for name, value in fields.items() if value and name not in ("service", "claim")
            }
            self._stage.log.append([now_ms(), route, kept])
        return reply


async def record(library, name: str) -> list[list]:
    async with staged() as stage:
        recorder = Recorder(stage)

        async def start_worker(process: str, *, is_fixed: bool) -> Programs:
            programs = Programs(library, is_fixed=is_fixed)
            journal = library.workflows.journal.HttpJournal(recorder, recorder, "shop", process, 5)
            await programs.flows.open(journal, Surroundings(stage))
            return programs

        programs = await start_worker("old1", is_fixed=False)
        await programs.workflows[name].start(GID)
        for at_s, action, *event in SCRIPTS[name]:
            await asyncio.sleep(at_s - now_ms() / 1000)
            if action == "deploy":
                await programs.flows.close()
                programs = await start_worker("old2", is_fixed=True)
            else:
                await stage.act(action, *event)
                stage.log.append([now_ms(), "act", action, *event])
        assert (await stage.coordinator.wait(GID, 1000)).status.is_final, name
        await asyncio.sleep(1)
        log = [*stage.log]
        await programs.flows.close()
        return log


def main() -> None:
    logging.disable()
    with tempfile.TemporaryDirectory() as directory:
        BEFORE_JOURNALS.unpack(Path(directory))
        spec = importlib.util.spec_from_file_location(
            "released", f"{directory}/coordinator/client/__init__.py"
        )
        library = sys.modules["released"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(library)
        lines = [[name, run_virtually(record(library, name))] for name in SCRIPTS]
    RECORDED.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))


if __name__ == "__main__":
    main()
