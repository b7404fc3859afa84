"""The consumer: an account with 10 yuan, which pays the shop's orders."""

import sqlite3
from contextlib import closing
from pathlib import Path

from flask import Flask

from quorumlog import Refused, create_table, flask_check_back, flask_participant, outbox

app = Flask(__name__)


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


@app.post("/pay")
@flask_participant(connect)
def pay(cursor: sqlite3.Cursor, order: dict[str, int]) -> None:
    cursor.execute("UPDATE account SET yuan = yuan - :yuan WHERE yuan >= :yuan", order)
    if cursor.rowcount == 0:
        raise Refused("not enough money")


app.add_url_rule("/was_paid", view_func=flask_check_back(connect))

if __name__ == "__main__":
    create_table(connect)
    outbox.create_table(connect)
    with closing(connect()) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS account AS SELECT 10 AS yuan")
    with outbox.Consumer(
        connect,
        "kafka://orders",
        "http://127.0.0.1:8091/pay",
        name="account",
        check_back="http://127.0.0.1:8091/was_paid",
        reverse="http://127.0.0.1:8090/cancel",  # in the shop
        failures_max=3,
    ):
        app.run(port=8091)
