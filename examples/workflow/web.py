"""A Flask shop whose orders are workflows, without asyncio: `python web.py`, then

curl -X POST http://127.0.0.1:8095/orders/web-1/3
"""

import sqlite3
from pathlib import Path

from flask import Flask

from quorumlog import Refused, RolledBack, SyncRun, SyncWorkflows

app = Flask("shop")
flows = SyncWorkflows("web shop")


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


def take(cursor: sqlite3.Cursor, kilos: int) -> int:
    cursor.execute("CREATE TABLE IF NOT EXISTS apples AS SELECT 10 AS kilos")
    cursor.execute("UPDATE apples SET kilos = kilos - ? WHERE kilos >= ?", [kilos, kilos])
    if cursor.rowcount == 0:
        raise Refused("sold out")
    return kilos


@flows.workflow
def order(run: SyncRun, kilos: int) -> str:
    taken = run.transaction(connect, take, kilos)
    run.sleep(1)
    return f"a parcel of {taken} kg"


@app.post("/orders/<gid>/<int:kilos>")
def buy(gid: str, kilos: int) -> tuple[str, int]:
    try:
        return order.submit(gid, kilos).result(timeout=10), 200
    except TimeoutError:
        return "still running: retry the request for the result", 202
    except RolledBack as error:
        return error.reason, 409


if __name__ == "__main__":
    flows.open()  # become a worker now, and resume unfinished workflows before the first request
    app.run(port=8095)
