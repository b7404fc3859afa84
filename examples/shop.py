"""A shop that sells apples at 2 euros each. Every order is a saga across two databases.

The stock starts with 10 apples, and the wallet with 10 euros. To reset them, delete stock.db and wallet.db
beside this file. For brevity, one process is both the initiator (/buy) and the participants.
"""

import sqlite3
from functools import partial
from pathlib import Path

from aiohttp import web

from quorumlog import Coordinator, Refused, RolledBack, Saga, aiohttp_participant, create_table

HERE = "http://127.0.0.1:8090"
stock = partial(sqlite3.connect, Path(__file__).with_name("stock.db"))
wallet = partial(sqlite3.connect, Path(__file__).with_name("wallet.db"))
coordinator = Coordinator()
routes = web.RouteTableDef()


@routes.post("/take")
@aiohttp_participant(stock)
def take(cursor: sqlite3.Cursor, count: int) -> None:
    [left] = cursor.execute("SELECT count FROM apples").fetchone()
    if count > left:
        raise Refused("not enough apples")
    cursor.execute("UPDATE apples SET count = count - ?", [count])


@routes.post("/put_back")
@aiohttp_participant(stock)
def put_back(cursor: sqlite3.Cursor, count: int) -> None:
    cursor.execute("UPDATE apples SET count = count + ?", [count])


@routes.post("/pay")
@aiohttp_participant(wallet)
def pay(cursor: sqlite3.Cursor, price: int) -> None:
    cursor.execute("UPDATE euros SET count = count - ? WHERE count >= ?", [price, price])
    if cursor.rowcount == 0:
        raise Refused("not enough money")


@routes.post("/buy")
async def buy(request: web.Request) -> web.Response:
    text = (await request.text()).strip()
    if not text.isdecimal() or (count := int(text)) == 0:
        return web.Response(status=400, text="send the number of apples, 1 or more\n")
    order = Saga()
    order.step(f"{HERE}/take", compensate=f"{HERE}/put_back", payload=count)
    order.step(f"{HERE}/pay", payload=2 * count)
    try:
        await coordinator.run(order)
    except RolledBack as error:
        return web.Response(status=409, text=f"{error}\n")
    return web.Response(text="enjoy your apples\n")


for connect, table in (stock, "apples"), (wallet, "euros"):
    create_table(connect)  # the barrier table, with which the decorators make calls idempotent
    connect().execute(f"CREATE TABLE IF NOT EXISTS {table} AS SELECT 10 AS count")
app = web.Application()
app.add_routes(routes)
web.run_app(app, host="127.0.0.1", port=8090)
