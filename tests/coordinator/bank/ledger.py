"""A bank that takes part in transactions.

A request moves money on one or more accounts. Each move has its own barrier call, as if the accounts were
in different databases. So a request may be refused after half of its moves.
"""

import json
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from typing import Any, NamedTuple

from quorumlog import Barrier, Refused, create_table
from quorumlog.databases import Source

ACCOUNTS = 3
START = 1_000
"""The initial balance of each account."""

type Connection = Any
"""A connection to SQLite, PostgreSQL or MariaDB."""

type Move = tuple[int, int]
"""An account, and the amount added to it. A negative amount is taken from it."""


class Effect(NamedTuple):
    """A bank's work for one call. `move` counts the moves of a request from 0."""

    gid: str
    branch_id: str
    op: str
    move: int


def open_bank(connection: Connection, accounts: int = ACCOUNTS) -> None:
    """Create the tables and the accounts if they do not exist."""
    create_table(connection)
    with closing(connection.cursor()) as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS account (id INTEGER PRIMARY KEY, balance INTEGER)")
        # There is no unique key, so an effect that occurs twice has two rows.
        names = "gid VARCHAR(128), branch_id VARCHAR(128), op VARCHAR(45)"
        cursor.execute(f"CREATE TABLE IF NOT EXISTS effect ({names}, move INTEGER)")
        if not select(connection, "SELECT id FROM account"):
            for number in range(accounts):
                execute(cursor, "INSERT INTO account VALUES (?, ?)", number, START)
    connection.commit()


def execute(cursor: Any, sql: str, *values: str | int) -> None:
    """Run a statement with a `?` for each value, as SQLite writes it."""
    cursor.execute(sql if isinstance(cursor, sqlite3.Cursor) else sql.replace("?", "%s"), values)


def select(connection: Connection, sql: str) -> list[tuple[Any, ...]]:
    with closing(connection.cursor()) as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall())


def answer(connection: Source, query: Mapping[str, str], body: str) -> tuple[int, str]:
    """Execute the coordinator's request. Return the status and the body of the answer."""
    if query["op"] == "msg":
        was_committed = Barrier.from_query(query).was_committed(connection)
        return (200, "") if was_committed else (409, "not committed")
    try:
        carry_out(connection, query, json.loads(body))
    except Refused as refusal:
        return 409, str(refusal)
    return 200, ""


def commit(connection: Source, gid: str, moves: Sequence[Move]) -> None:
    """Execute the local transaction of a message. Raises Refused."""
    carry_out(connection, {"gid": gid, "trans_type": "msg", "branch_id": "00", "op": "msg"}, moves)


def carry_out(connection: Source, query: Mapping[str, str], moves: Sequence[Move]) -> None:
    barrier = Barrier.from_query(query)
    for number, move in enumerate(moves):
        barrier.call(connection, work(Effect(query["gid"], query["branch_id"], query["op"], number), move))


def work(effect: Effect, move: Move) -> Callable[[Any], None]:
    """Return the function that makes one move, for a barrier."""
    account, amount = move
    change = _change(effect.op, amount)

    def run(cursor: Any) -> None:
        execute(cursor, "UPDATE account SET balance = balance + ? WHERE id = ?", change, account)
        execute(cursor, "SELECT balance FROM account WHERE id = ?", account)
        (balance,) = cursor.fetchone()
        if change < 0 and balance < 0 and effect.op in ("action", "try", "msg"):
            raise Refused(f"account {account} has too little")
        execute(cursor, "INSERT INTO effect VALUES (?, ?, ?, ?)", *effect)

    return run


def _change(op: str, amount: int) -> int:
    """Return the change of the account for an operation. A try takes money, and only the confirmation
    gives any."""
    return {
        "action": amount,
        "msg": amount,
        "then": amount,
        "compensate": -amount,
        "try": min(amount, 0),
        "confirm": max(amount, 0),
        "cancel": -min(amount, 0),
    }[op]


def missing(banks: Iterable[Connection]) -> int:
    """Return the money that all banks lack in comparison with the beginning."""
    balances = [balance for bank in banks for (balance,) in select(bank, "SELECT balance FROM account")]
    return START * len(balances) - sum(balances)


def effects(connection: Connection) -> Counter[Effect]:
    """Return the number of times that each effect occurred."""
    return Counter(Effect(*row) for row in select(connection, "SELECT gid, branch_id, op, move FROM effect"))
