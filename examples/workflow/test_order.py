"""Whatever fails, the apples that were taken are paid for: `pytest test_order.py`."""

import sqlite3
from functools import partial
from pathlib import Path

import order

from quorumlog import Refused, answer_call, create_table
from quorumlog.testing import Outcome, everywhere


def new_data() -> None:
    Path(order.__file__).with_suffix(".db").unlink(missing_ok=True)
    with order.connect() as database:
        database.execute("CREATE TABLE wallet AS SELECT 10 AS euros")
    create_table(order.connect)


def pay(cursor: sqlite3.Cursor, euros: int) -> None:
    cursor.execute("UPDATE wallet SET euros = euros - ? WHERE euros >= ?", [euros, euros])
    if cursor.rowcount == 0:
        raise Refused("not enough money")


def pay_back(cursor: sqlite3.Cursor, euros: int) -> None:
    cursor.execute("UPDATE wallet SET euros = euros + ?", [euros])


SERVICES = {
    "http://127.0.0.1:8082/pay": partial(answer_call, order.connect, pay),
    "http://127.0.0.1:8082/pay_back": partial(answer_call, order.connect, pay_back),
}


def check(outcome: Outcome) -> None:
    tables = {name for (name,) in order.connect().execute("SELECT name FROM sqlite_master")}
    left = order.connect().execute("SELECT kilos FROM apples").fetchone()[0] if "apples" in tables else 10
    (euros,) = order.connect().execute("SELECT euros FROM wallet").fetchone()
    assert 10 - euros == 2 * (10 - left), f"{10 - left} kg are gone, and {10 - euros} euros"


def test_apples_are_paid() -> None:
    everywhere(order.order, 3, fresh=new_data, check=check, services=SERVICES)
