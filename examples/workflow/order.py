"""Buy apples at 2 euros a kilo. Kill this program at any time: the next start resumes the order.

python order.py ID KILOS
"""

import asyncio
import sqlite3
import sys
from pathlib import Path

from quorumlog import Refused, RolledBack, Run, Workflows

flows = Workflows("shop")


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


def take(cursor: sqlite3.Cursor, kilos: int) -> int:
    cursor.execute("CREATE TABLE IF NOT EXISTS apples AS SELECT 10 AS kilos")
    cursor.execute("UPDATE apples SET kilos = kilos - ? WHERE kilos >= ?", [kilos, kilos])
    if cursor.rowcount == 0:
        raise Refused("sold out")
    return kilos


def put_back(cursor: sqlite3.Cursor, kilos: int) -> None:
    cursor.execute("UPDATE apples SET kilos = kilos + ?", [kilos])


async def send(kilos: int) -> str:
    return f"a parcel of {kilos} kg"


@flows.workflow
async def order(run: Run, kilos: int) -> str:
    await run.transaction(connect, take, kilos, undo=put_back)
    await run.post("http://127.0.0.1:8082/pay", 2 * kilos, undo="http://127.0.0.1:8082/pay_back")
    await run.sleep(1)  # or for a month
    return await run.step(send, kilos)


async def main() -> None:
    async with flows:  # inside this block, the process is a worker
        try:
            print(await order.run(sys.argv[1], int(sys.argv[2])))
        except RolledBack as error:
            print(error)


if __name__ == "__main__":
    asyncio.run(main())
