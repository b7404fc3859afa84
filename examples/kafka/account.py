"""The consumer: an account with 10 yuan, which pays the shop's orders."""

import sqlite3
from contextlib import closing
from pathlib import Path

from quorumlog import Refused, create_table, outbox


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


def pay(cursor: sqlite3.Cursor, order: dict[str, int]) -> None:
    cursor.execute("UPDATE account SET yuan = yuan - :yuan WHERE yuan >= :yuan", order)
    if cursor.rowcount == 0:
        raise Refused("not enough money")


if __name__ == "__main__":
    create_table(connect)
    outbox.create_table(connect)
    with closing(connect()) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS account AS SELECT 10 AS yuan")
    cancel = "http://127.0.0.1:8090/cancel"  # in the shop
    outbox.Consumer(connect, "kafka://orders", pay, name="account", reverse=cancel, failures_max=3).serve()
