"""Finds out whether a transaction that the caller has left open has written anything.

Drivers begin a transaction at the first statement, so one is often open after a mere SELECT or SET. That one
may be ended. One with uncommitted writes is refused, since only the caller knows whether they are wanted.
"""

from __future__ import annotations

from contextlib import closing, suppress
from typing import Any, Final

from . import mysql_writes
from .base import Database, WrongUse
from .drivers import completed, has_failed, is_in_transaction

TRANSACTION_OPEN: Final = "the connection has a transaction open: commit it or roll it back first"
UNCOMMITTED_WRITES: Final = (
    "the connection has a transaction open with uncommitted writes or row locks: commit it or roll it back"
    " first"
)

_MYSQL_IN_TRANSACTION: Final = 1568


async def is_open(database: Database, connection: Any) -> bool:
    """Return whether the driver's connection has a transaction open."""
    if not database.is_mysql:
        return is_in_transaction(connection)
    try:
        await database.execute("SET TRANSACTION READ WRITE")  # allowed only between transactions
    except Exception as error:
        if _MYSQL_IN_TRANSACTION not in database.error_codes(error):
            raise
        return True
    return False


async def refuse_writes(database: Database, connection: Any) -> None:
    """Raise WrongUse if the open transaction has written or failed. It stays as it is."""
    if has_failed(connection):
        raise WrongUse(
            "the connection has a transaction open in which a statement failed: roll it back first"
        )
    if await has_written(database, connection):
        raise WrongUse(UNCOMMITTED_WRITES)


async def has_written(database: Database, connection: Any) -> bool:
    """Return whether the open transaction has written. MySQL does not always tell: see mysql_writes.py."""
    if database.is_postgres:
        return bool(await database.select("SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL"))
    if database.is_mysql:
        return await mysql_writes.has_written(database, connection)
    return database.is_sqlite and await _has_written_to_sqlite(database, connection)


async def _has_written_to_sqlite(database: Database, connection: Any) -> bool:
    """Python does not expose sqlite3_txn_state. But a backup is busy if its source has written."""
    import sqlite3  # only here, since Python can be built without it

    statuses = []

    def stop(status: int, *_: int) -> None:
        statuses.append(status)
        raise InterruptedError

    await database.select("SELECT 1 FROM sqlite_master LIMIT 1")  # after this, no other writer is the cause
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as target, suppress(InterruptedError):
        await completed(connection.backup(target, pages=1, progress=stop))
    return statuses == [sqlite3.SQLITE_BUSY]
