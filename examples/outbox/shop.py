"""A Flask shop with an outbox: an order and its message to the stock commit in one local transaction."""

import sqlite3
from contextlib import closing
from pathlib import Path

from flask import Flask, request

from quorumlog import create_table, flask_participant, outbox

STOCK = "http://127.0.0.1:8088"

app = Flask(__name__)


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


@app.post("/buy")
def buy() -> str:
    apples = int(request.get_data())
    with closing(connect()) as connection, connection:  # commits at the end
        cursor = connection.execute("INSERT INTO orders (apples, state) VALUES (?, 'ordered')", [apples])
        outbox.add(
            connection,
            f"{STOCK}/ship",
            {"order": cursor.lastrowid, "apples": apples},
            key="apples",
            reverse="http://127.0.0.1:8087/cancel",  # the compensation, if the stock refuses
            check_back=f"{STOCK}/was_shipped",
        )
    return "thank you\n"


@app.post("/cancel")
@flask_participant(connect)
def cancel(cursor: sqlite3.Cursor, shipment: dict[str, int]) -> None:
    cursor.execute("UPDATE orders SET state = 'cancelled' WHERE id = ?", [shipment["order"]])


@app.get("/")
def show() -> str:
    with closing(connect()) as connection:
        orders = connection.execute("SELECT apples, state FROM orders ORDER BY id").fetchall()
    return "".join(f"{apples} apples: {state}\n" for apples, state in orders)


if __name__ == "__main__":
    create_table(connect)
    outbox.create_table(connect)
    with closing(connect()) as connection:
        connection.execute(
            "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, apples INTEGER, state TEXT)"
        )
    with outbox.Relay(connect):
        app.run(port=8087)
