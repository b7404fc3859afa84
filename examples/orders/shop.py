"""A shop whose orders are workflows. Each paid order goes to Kafka, where a consumer awards points for it."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from flask import Flask

from quorumlog import SyncRun, SyncWorkflowClient, SyncWorkflows, create_table, outbox

app = Flask(__name__)
flows, client = SyncWorkflows("shop"), SyncWorkflowClient("shop")
DATABASE = Path(__file__).with_suffix(".db")
ACCOUNT = "http://127.0.0.1:8091"


@dataclass
class Order:
    id: int
    customer: str
    yuan: int


def connect() -> sqlite3.Connection:
    return sqlite3.connect(DATABASE)


def create_tables() -> None:
    create_table(connect)
    outbox.create_table(connect)
    connect().executescript(
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT); CREATE TABLE points (customer, points)"
    )


@app.post("/buy/<customer>/<int:yuan>")
def buy(customer: str, yuan: int) -> str:
    with closing(connect()) as db, db:  # commits the order and its start, or neither
        [order_id] = db.execute("INSERT INTO orders (state) VALUES ('placed') RETURNING id").fetchone()
        client.start_in_transaction(db, checkout, f"order-{order_id}", Order(order_id, customer, yuan))
    return "thank you\n"


def accept(cursor: sqlite3.Cursor, order: Order) -> None:
    cursor.execute("UPDATE orders SET state = 'accepted' WHERE id = ?", [order.id])


def cancel(cursor: sqlite3.Cursor, order: Order) -> None:
    cursor.execute("UPDATE orders SET state = 'cancelled' WHERE id = ?", [order.id])


def confirm(cursor: sqlite3.Cursor, order: Order) -> None:
    cursor.execute("UPDATE orders SET state = 'paid' WHERE id = ?", [order.id])
    outbox.add(cursor, "kafka://orders", order, key=order.customer)


@flows.workflow
def checkout(run: SyncRun, order: Order) -> str:
    run.transaction(connect, accept, order, undo=cancel)
    run.post(f"{ACCOUNT}/pay", {"customer": order.customer, "yuan": order.yuan}, undo=f"{ACCOUNT}/refund")
    run.sleep(30 * 60)  # the customer may still cancel
    run.point_of_no_return()
    run.transaction(connect, confirm, order)
    return "paid"


def add_points(cursor: sqlite3.Cursor, order: Order) -> None:
    """The function of the `outbox.Consumer` of kafka://orders."""
    cursor.execute("INSERT INTO points VALUES (?, ?)", [order.customer, order.yuan])
