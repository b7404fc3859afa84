"""Runs transactions and retries them after conflicts, which are identified by driver error codes."""

import re
from collections.abc import Awaitable, Callable
from typing import Final

from .._protocol.backoff import backoff_s
from ..io import BlockingIo, LoopIo
from .base import Database, RowExists, cleaning_up
from .replication import commit_and_check

ATTEMPTS_MAX: Final = 16
BACKOFF_S_MIN: Final = 0.002
BACKOFF_S_MAX: Final = 0.25
"""Keeps the total backoff to about a second. Most callers time out after three seconds."""

_CONFLICTS: Final = frozenset(
    {
        1020,  # MariaDB: a row was changed since this transaction's read (`innodb_snapshot_isolation`)
        1213,  # MySQL and MariaDB: a deadlock
        "40001",  # PostgreSQL and others: a serialization failure
        "40P01",  # PostgreSQL: a deadlock
    }
)
"""Errors that roll the transaction back, and after which an immediate retry may succeed."""

_WRONG_TYPES: Final = frozenset(
    {
        1292,  # MySQL and MariaDB: a string that is not a number
        "42883",  # PostgreSQL: a number for a text column. Class 22 covers the opposite
    }
)


async def transact[Result](database: Database, body: Callable[[Database], Awaitable[Result]]) -> Result:
    """Run `body` in a new transaction, commit, and return its result. Any error rolls the transaction back.

    A conflict with another transaction is retried with backoff. This includes inserting a row that the other
    transaction just stored, in which case the retry finds the row. Statements therefore never need to ignore
    duplicates, which has a different syntax in every database.

    Raises NotReplicated if the transaction changed rows and its commit may have missed a synchronous standby.
    """
    io = LoopIo() if database.is_asynchronous else BlockingIo()
    attempts = 0
    while True:
        attempts += 1
        try:
            await database.begin()
            database.has_changed_rows, failure = False, None
            try:
                result = await body(database)
                if database.has_changed_rows:
                    failure = await commit_and_check(database, database.commit)
                else:
                    await database.commit()
            except BaseException as error:
                is_rolled_back = False
                with cleaning_up():
                    await database.rollback()
                    is_rolled_back = True
                if not is_rolled_back or attempts == ATTEMPTS_MAX or not is_conflict(database, error):
                    raise
            else:
                if failure is not None:
                    raise failure
                return result
        finally:
            database.close()
        await io.sleep(backoff_s(attempts - 1, first_s=BACKOFF_S_MIN, max_s=BACKOFF_S_MAX, jitter=1))


def is_conflict(database: Database, error: BaseException) -> bool:
    """Return whether another transaction caused the error, so that an immediate retry may succeed."""
    return isinstance(error, RowExists) or not _CONFLICTS.isdisjoint(database.error_codes(error))


def is_wrong_type(database: Database, error: BaseException) -> bool:
    """Return whether the error reports a mismatch between a value and its column's type."""
    return any(
        code in _WRONG_TYPES or (isinstance(code, str) and re.fullmatch("22...", code))
        for code in database.error_codes(error)
    )
