"""The consumer of a transactional message: a customer's loyalty points, one for each euro."""

import sqlite3
from contextlib import closing
from pathlib import Path

from aiohttp import web

from quorumlog import aiohttp_participant, create_table


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


@aiohttp_participant(connect)
def add(cursor: sqlite3.Cursor, points: int) -> None:
    cursor.execute("UPDATE account SET points = points + ?", [points])


async def show(request: web.Request) -> web.Response:
    with closing(connect()) as connection:
        [points] = connection.execute("SELECT points FROM account").fetchone()
    return web.Response(text=f"{points} points\n")


create_table(connect)
with closing(connect()) as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS account AS SELECT 0 AS points")
app = web.Application()
app.add_routes([web.post("/add", add), web.get("/", show)])
web.run_app(app, host="127.0.0.1", port=8086)
