"""A Flask shop with a transactional message: customers get points if and only if their order commits.

With --crash, it dies at the worst moment: after an order has committed, and before the message is submitted.
"""

import os
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

from flask import Flask, request

from quorumlog import Message, SyncCoordinator, create_table, flask_check_back

app = Flask(__name__)
coordinator = SyncCoordinator()
DATABASE = Path(__file__).with_suffix(".db")


def connect() -> sqlite3.Connection:
    return sqlite3.connect(DATABASE)


class CrashAfterCommit(sqlite3.Connection):
    def commit(self) -> None:
        super().commit()
        os._exit(137)  # at once and without cleanup, like kill -9


def connect_and_crash() -> sqlite3.Connection:
    return sqlite3.connect(DATABASE, factory=CrashAfterCommit)


@app.post("/buy")
def buy() -> str:
    euros = int(request.get_data())

    def save(cursor: sqlite3.Cursor) -> None:
        cursor.execute("INSERT INTO orders VALUES (?)", [euros])

    message = Message(check_back="http://127.0.0.1:8085/was_saved", timeout_to_fail_s=5)
    message.step("http://127.0.0.1:8086/add", payload=euros)
    coordinator.send(message, connect_and_crash if "--crash" in sys.argv else connect, save)
    return "thank you\n"


# The check-back: if this process crashes in `send`, the coordinator asks here whether the order committed.
app.get("/was_saved")(flask_check_back(connect))

create_table(connect)
with closing(connect()) as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS orders (euros INTEGER)")
app.run(port=8085)
