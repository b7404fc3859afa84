"""A service that notes each second in a database.

python -m tests.library.workflows.clockwork URL DATABASE
"""

import asyncio
import sqlite3
import sys

from quorumlog import Run, Schedule, Workflows

URL, DATABASE = sys.argv[1:]
flows = Workflows("clockwork", URL, patience_s=2)


def connect() -> sqlite3.Connection:
    return sqlite3.connect(DATABASE, timeout=20)


def note(cursor: sqlite3.Cursor, second: int) -> None:
    cursor.execute("INSERT INTO noted VALUES (?)", [second])


@flows.workflow
async def tick(run: Run) -> None:
    assert run.due is not None
    await run.transaction(connect, note, int(run.due.timestamp()))


async def main() -> None:
    async with flows:
        await tick.schedule("tick", Schedule("@every 1s", missed="all"))
        await asyncio.Event().wait()


asyncio.run(main())
