"""Finds out whether a transaction that the caller has left open has written anything.

Drivers begin a transaction at the first statement, so one is often open after a mere SELECT or SET. That one
may be ended. One with uncommitted writes is refused, since only the caller knows whether they are wanted.
"""

from __future__ import annotations

import re
from contextlib import closing, suppress
from typing import Any, Final

from .base import Database, WrongUse
from .drivers import completed, has_failed, is_in_transaction

TRANSACTION_OPEN: Final = "the connection has a transaction open: commit it or roll it back first"
UNCOMMITTED_WRITES: Final = (
    "the connection has a transaction open with uncommitted writes or row locks: commit it or roll it back"
    " first"
)

_MYSQL_IN_TRANSACTION: Final = 1568
_MYSQL_ACCESS_DENIED: Final = 1227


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
    """Return whether the open transaction has written. Raises WrongUse if the database does not tell."""
    if database.is_postgres:
        return bool(await database.select("SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL"))
    if database.is_mysql:
        return await _has_written_to_mysql(database)
    return database.is_sqlite and await _has_written_to_sqlite(database, connection)


async def _has_written_to_mysql(database: Database) -> bool:
    """MySQL has no function for this, and the reliable way needs a privilege that few services have."""
    if not await _count(database, "Handler_write", "Handler_update", "Handler_delete"):
        return False  # this session has never written
    if await database.select("SELECT 1 FROM DUAL WHERE @@log_bin AND @@sql_log_bin"):
        # Each engine in the transaction counts a savepoint. The binary log joins InnoDB at the first write.
        before = await _count(database, "Handler_savepoint")
        await database.execute("SAVEPOINT quorumlog_probe")
        await database.execute("RELEASE SAVEPOINT quorumlog_probe")
        return await _count(database, "Handler_savepoint") - before > 1
    try:  # information_schema.innodb_trx would be simpler, but it is a cache, and may be out of date
        [(_, _, status)] = await database.select("SHOW ENGINE INNODB STATUS")
    except Exception as error:
        if _MYSQL_ACCESS_DENIED not in database.error_codes(error):
            raise
        raise WrongUse(
            f"{TRANSACTION_OPEN}. Without the binary log or the privilege PROCESS, the server does not tell"
            " whether it has written"
        ) from None
    [(thread,)] = await database.select("SELECT CONNECTION_ID()")
    text = status.decode(errors="replace") if isinstance(status, bytes) else status
    return (
        re.search(rf"undo log entries \d+\n\w+ thread id {thread},|\.\.\. truncated\.\.\.", text) is not None
    )


async def _count(database: Database, *counters: str) -> int:
    """Return the sum of some status variables of a MySQL session."""
    names = ", ".join(f"'{name}'" for name in counters)
    rows = await database.select(f"SHOW SESSION STATUS WHERE Variable_name IN ({names})")
    return sum(int(value) for _, value in rows)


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
