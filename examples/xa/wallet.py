"""An XA participant: a wallet in PostgreSQL that starts with ten euros."""

import psycopg
from aiohttp import web

from quorumlog import Refused, aiohttp_participant, create_table

connect = psycopg.connect  # configured by PGHOST, PGUSER and PGDATABASE


@aiohttp_participant(connect)
def pay(cursor: psycopg.Cursor, euros: int) -> None:
    cursor.execute("UPDATE wallet SET euros = euros - %s WHERE euros >= %s", [euros, euros])
    if cursor.rowcount == 0:
        raise Refused("not enough money")


create_table(connect)
with connect() as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS wallet AS SELECT 10 AS euros")
app = web.Application()
app.add_routes([web.post("/pay", pay)])
web.run_app(app, host="127.0.0.1", port=8092)
