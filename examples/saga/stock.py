"""A saga participant: a stock that starts with ten apples. /put_back is the compensation of /take."""

import sqlite3
from contextlib import closing
from pathlib import Path

from aiohttp import web

from quorumlog import Refused, aiohttp_participant, create_table


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


@aiohttp_participant(connect)
def take(cursor: sqlite3.Cursor, count: int) -> None:
    cursor.execute("UPDATE apples SET count = count - ? WHERE count >= ?", [count, count])
    if cursor.rowcount == 0:
        raise Refused("sold out")


@aiohttp_participant(connect)
def put_back(cursor: sqlite3.Cursor, count: int) -> None:
    cursor.execute("UPDATE apples SET count = count + ?", [count])


create_table(connect)
with closing(connect()) as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS apples AS SELECT 10 AS count")
app = web.Application()
app.add_routes([web.post("/take", take), web.post("/put_back", put_back)])
web.run_app(app, host="127.0.0.1", port=8081)
