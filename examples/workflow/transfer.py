"""Bob is credited 100 euros that are later taken back. A lock keeps him from spending them meanwhile."""

import asyncio
import sqlite3
import tempfile
import uuid
from contextlib import closing

from quorumlog import Refused, RolledBack, Run, Workflows

flows = Workflows("bank")
directory = tempfile.TemporaryDirectory()


def connect() -> sqlite3.Connection:
    return sqlite3.connect(f"{directory.name}/bank.db")


def credit(cursor: sqlite3.Cursor, name: str, euros: int) -> None:
    cursor.execute("UPDATE accounts SET euros = euros + ? WHERE name = ?", [euros, name])


def take_back(cursor: sqlite3.Cursor, name: str, euros: int) -> None:
    credit(cursor, name, -euros)


def debit(cursor: sqlite3.Cursor, name: str, euros: int) -> None:
    cursor.execute(
        "UPDATE accounts SET euros = euros - ? WHERE name = ? AND euros >= ?", [euros, name, euros]
    )
    if not cursor.rowcount:
        raise Refused(f"{name} has too little money")


@flows.workflow
async def transfer(run: Run, source: str, target: str, euros: int) -> None:
    await run.lock(source, target)
    await run.transaction(connect, credit, target, euros, undo=take_back)
    await run.event("checked")  # stands for anything that takes a while
    await run.transaction(connect, debit, source, euros)


@flows.workflow
async def purchase(run: Run, name: str, euros: int) -> None:
    await run.lock(name)
    await run.transaction(connect, debit, name, euros)


def balance(name: str) -> int:
    """Read an account without a lock."""
    with closing(connect()) as db:
        return db.execute("SELECT euros FROM accounts WHERE name = ?", [name]).fetchone()[0]


async def main() -> None:
    with closing(connect()) as db:
        db.executescript("CREATE TABLE accounts AS SELECT 'Ann' name, 0 euros UNION SELECT 'Bob', 0")
    first, second = uuid.uuid4().hex, uuid.uuid4().hex
    async with flows:
        await transfer.start(first, "Ann", "Bob", 100)
        while not balance("Bob"):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        print(f"a reader without a lock sees that Bob has {balance('Bob')} euros")
        await purchase.start(second, "Bob", 100)
        await transfer.send(first, "checked")
        for workflow, gid in ((transfer, first), (purchase, second)):
            try:
                await workflow.result(gid)
            except RolledBack as error:
                print(f"the {workflow.name} is refused: {error.reason}")
    print(f"Bob has {balance('Bob')} euros")


if __name__ == "__main__":
    asyncio.run(main())
