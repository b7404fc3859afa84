"""A saga participant: a wallet that starts with ten euros. /pay_back is the compensation of /pay."""

import sqlite3
from contextlib import closing
from pathlib import Path

from aiohttp import web

from quorumlog import Refused, aiohttp_participant, create_table


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


@aiohttp_participant(connect)
def pay(cursor: sqlite3.Cursor, euros: int) -> None:
    cursor.execute("UPDATE wallet SET euros = euros - ? WHERE euros >= ?", [euros, euros])
    if cursor.rowcount == 0:
        raise Refused("not enough money")


@aiohttp_participant(connect)
def pay_back(cursor: sqlite3.Cursor, euros: int) -> None:
    cursor.execute("UPDATE wallet SET euros = euros + ?", [euros])


create_table(connect)
with closing(connect()) as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS wallet AS SELECT 10 AS euros")
app = web.Application()
app.add_routes([web.post("/pay", pay), web.post("/pay_back", pay_back)])
web.run_app(app, host="127.0.0.1", port=8082)
