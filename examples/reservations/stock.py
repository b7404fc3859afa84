"""A stock that starts with ten apples. Customers can reserve some before they pay."""

import sqlite3
from contextlib import closing
from pathlib import Path

from flask import Flask

from quorumlog import flask_reservations, reservations

app = Flask(__name__)


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


app.post("/stock")(flask_reservations(connect, "stock", key="item", column="free"))

reservations.create_table(connect)
with closing(connect()) as connection, connection:  # commits at the end
    connection.execute("CREATE TABLE IF NOT EXISTS stock (item TEXT PRIMARY KEY, free INTEGER)")
    connection.execute("INSERT OR IGNORE INTO stock VALUES ('apples', 10)")
app.run(port=8089)
