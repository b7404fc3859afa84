"""A Flask shop with a transactional message: customers get points if and only if their order commits."""

import sqlite3
from contextlib import closing
from pathlib import Path

from flask import Flask, request

from quorumlog import Message, SyncCoordinator, create_table, flask_check_back

app = Flask(__name__)
coordinator = SyncCoordinator()


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


@app.post("/buy")
def buy() -> str:
    euros = int(request.get_data())

    def save(cursor: sqlite3.Cursor) -> None:
        cursor.execute("INSERT INTO orders VALUES (?)", [euros])

    message = Message(check_back="http://127.0.0.1:8085/was_saved")
    message.step("http://127.0.0.1:8086/add", payload=euros)
    coordinator.send(message, connect, save)
    return "thank you\n"


# The check-back: if this process crashes in `send`, the coordinator asks here whether the order committed.
app.get("/was_saved")(flask_check_back(connect))

create_table(connect)
with closing(connect()) as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS orders (euros INTEGER)")
app.run(port=8085)
