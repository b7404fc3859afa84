"""Schedules of real processes, which are killed at random."""

import asyncio
import random
import sqlite3
import sys
from pathlib import Path

import pytest

from kvstore.store import Store
from tests.support import ROOT
from tests.support.coordinator.real import coordinator_on
from tests.support.coordinator.serving import SETTINGS, ApiServer
from tests.support.outbox_producer import until

KILLS = 12


@pytest.mark.slow
async def test_every_second_is_noted_once(tmp_path: Path) -> None:
    database, dice = tmp_path / "noted.db", random.Random(1)
    with sqlite3.connect(database) as connection:
        connection.execute("CREATE TABLE noted (second)")

    def noted() -> list[int]:
        return [second for (second,) in connection.execute("SELECT second FROM noted ORDER BY second")]

    store = Store(str(tmp_path / "state"))
    async with coordinator_on(store) as coordinator, ApiServer(coordinator, SETTINGS) as api:
        url = str(api.make_url("")).rstrip("/")

        async def start() -> asyncio.subprocess.Process:
            module = "tests.library.workflows.clockwork"
            return await asyncio.create_subprocess_exec(
                sys.executable, "-m", module, url, str(database), cwd=ROOT
            )

        processes = [await start() for _ in range(2)]
        try:
            for _ in range(KILLS):
                await asyncio.sleep(dice.uniform(0.5, 1.5))  # chance decides where it dies
                process = processes.pop(0)
                process.kill()
                await process.wait()
                processes.append(await start())
            await until(lambda: len(noted()) > KILLS / 2)
            last = int((await coordinator.workflows.schedules.all())["tick"].due)
            # Those before it may come later: their processes have died.
            await until(lambda: last in (found := noted()) and {*range(found[0], last)} <= {*found})
        finally:
            for process in processes:
                process.kill()
                await process.wait()
    store.close()
    seconds = noted()
    assert [second for second in seconds if second <= last] == [*range(seconds[0], last + 1)]
    assert len(seconds) == len({*seconds})
