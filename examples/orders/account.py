"""The account service, which keeps the customers' wallets."""

import sqlite3
from dataclasses import dataclass
from pathlib import Path

from flask import Flask

from quorumlog import Refused, create_table, flask_participant

app = Flask(__name__)
DATABASE = Path(__file__).with_suffix(".db")


@dataclass
class Payment:
    customer: str
    yuan: int


def connect() -> sqlite3.Connection:
    return sqlite3.connect(DATABASE)


def create_tables() -> None:
    create_table(connect)
    connect().executescript("CREATE TABLE wallets AS SELECT 'ann' AS customer, 10 AS yuan")


@app.post("/pay")
@flask_participant(connect)
def pay(cursor: sqlite3.Cursor, payment: Payment) -> None:
    update = "UPDATE wallets SET yuan = yuan - :yuan WHERE customer = :customer AND yuan >= :yuan"
    if cursor.execute(update, vars(payment)).rowcount == 0:
        raise Refused("not enough money")


@app.post("/refund")
@flask_participant(connect)
def refund(cursor: sqlite3.Cursor, payment: Payment) -> None:
    cursor.execute("UPDATE wallets SET yuan = yuan + :yuan WHERE customer = :customer", vars(payment))
