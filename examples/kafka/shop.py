"""The producer: a shop that commits each order with a message to Kafka, and cancels it if told to."""

import sqlite3
from contextlib import closing
from pathlib import Path

from flask import Flask, request

from quorumlog import create_table, flask_participant, outbox

app = Flask(__name__)


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


@app.post("/buy")
def buy() -> str:
    yuan = int(request.get_data())
    with closing(connect()) as connection, connection:  # commits at the end
        cursor = connection.execute("INSERT INTO orders (yuan, state) VALUES (?, 'ordered')", [yuan])
        outbox.add(connection, "kafka://orders", {"id": cursor.lastrowid, "yuan": yuan}, key="ann")
    return "thank you\n"


@app.post("/cancel")
@flask_participant(connect)
def cancel(cursor: sqlite3.Cursor, order: dict[str, int]) -> None:
    reversal = outbox.Reversal.from_request(request.args, request.headers)
    why = reversal.reason if reversal.cause == "refused" else "please try again later"
    cursor.execute("UPDATE orders SET state = ? WHERE id = ?", [f"cancelled, {why}", order["id"]])
    reversal.record(cursor)  # so that the shop's outbox shows the message as reversed


@app.get("/")
def show() -> str:
    with closing(connect()) as connection:
        orders = connection.execute("SELECT yuan, state FROM orders ORDER BY id").fetchall()
    return "".join(f"{yuan} yuan: {state}\n" for yuan, state in orders)


if __name__ == "__main__":
    create_table(connect)
    outbox.create_table(connect)
    with closing(connect()) as connection:
        connection.execute(
            "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, yuan INTEGER, state TEXT)"
        )
    with outbox.Relay(connect):
        app.run(port=8090)
