"""A participant for the library of either release: `till PORT DATABASE SECRET`.

/plain succeeds without a barrier. /book has one, and each run of its work is a row of `effect`. /held is like
/book, but is "still running" until the file DATABASE.released exists. Each verified call is a row of `call`.
"""

import asyncio
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

from aiohttp import web

from quorumlog import Refused, answer_call, create_table, verify_call

PORT, DATABASE, SECRET = sys.argv[1:]


def connect() -> sqlite3.Connection:
    connection = sqlite3.connect(DATABASE, timeout=60)
    connection.execute("PRAGMA synchronous = OFF")
    return connection


async def handle(request: web.Request) -> web.Response:
    body = await request.read()
    query = verify_call(
        request.method, request.path, request.query, request.headers, body, signing_secret=SECRET
    )
    gid, op = query["gid"], query["op"]

    def book(cursor, payload) -> None:
        if payload == "refuse":
            raise Refused("sold out")
        cursor.execute("INSERT INTO effect VALUES (?, ?, 'till')", (gid, op))

    with closing(connect()) as connection, connection:
        call = gid, query["branch_id"], op, request.headers["webhook-id"]
        connection.execute("INSERT INTO call VALUES (?, ?, ?, ?)", call)
    if request.path == "/held" and not await asyncio.to_thread(Path(f"{DATABASE}.released").exists):
        return web.Response(status=425)
    if request.path == "/plain":
        return web.json_response({})
    status, text, content_type = answer_call(connect, book, query, body)
    return web.Response(status=status, text=text, content_type=content_type)


create_table(connect)
app = web.Application()
app.router.add_post("/{path}", handle)
web.run_app(app, host="127.0.0.1", port=int(PORT))
