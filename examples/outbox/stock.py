"""The consumer of the shop's outbox: a stock that starts with ten apples."""

import sqlite3
from contextlib import closing
from pathlib import Path

from aiohttp import web

from quorumlog import Refused, aiohttp_check_back, aiohttp_participant, create_table


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


@aiohttp_participant(connect)
def ship(cursor: sqlite3.Cursor, shipment: dict[str, int]) -> None:
    count = shipment["apples"]
    cursor.execute("UPDATE apples SET count = count - ? WHERE count >= ?", [count, count])
    if cursor.rowcount == 0:
        raise Refused("sold out")


create_table(connect)
with closing(connect()) as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS apples AS SELECT 10 AS count")
app = web.Application()
app.add_routes([web.post("/ship", ship), web.get("/was_shipped", aiohttp_check_back(connect))])
web.run_app(app, host="127.0.0.1", port=8088)
