"""An XA participant: a stock in PostgreSQL that starts with ten apples."""

import psycopg
from aiohttp import web

from quorumlog import Refused, aiohttp_participant, create_table

connect = psycopg.connect  # configured by PGHOST, PGUSER and PGDATABASE


@aiohttp_participant(connect)
def take(cursor: psycopg.Cursor, count: int) -> None:
    cursor.execute("UPDATE apples SET count = count - %s WHERE count >= %s", [count, count])
    if cursor.rowcount == 0:
        raise Refused("sold out")


create_table(connect)
with connect() as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS apples AS SELECT 10 AS count")
app = web.Application()
app.add_routes([web.post("/take", take)])
web.run_app(app, host="127.0.0.1", port=8091)
