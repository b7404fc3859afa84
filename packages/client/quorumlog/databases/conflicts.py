"""Runs a transaction and retries it after conflicts, which it recognizes by the drivers' error codes."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Final

from .._protocol.backoff import backoff_s
from ..io import BlockingIo, LoopIo
from .base import Database, Result, RowExists, cleaning_up
from .replication import commit_and_check

ATTEMPTS_MAX: Final = 16
BACKOFF_S_MIN: Final = 0.002
BACKOFF_S_MAX: Final = 0.25
"""With this limit, all attempts together back off for about a second. Most callers time out after three."""

_CONFLICTS: Final = frozenset(
    {
        1020,  # MariaDB: a row was changed after this transaction had read (`innodb_snapshot_isolation`)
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


async def transact(database: Database, body: Callable[[Database], Awaitable[Result]]) -> Result:
    """Run `body` in a new transaction, commit, and return its result. Any error rolls the transaction back.

    After a conflict with another transaction, it is retried with backoff. That includes inserting a row that
    the other one has just stored: the retry finds that row. So no statement needs to ignore duplicates, for
    which every database has its own syntax.

    Raises NotReplicated if the transaction has changed rows, and a synchronous standby may lack its commit.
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
    """Return whether another transaction has caused the error, so that an immediate retry may succeed."""
    return isinstance(error, RowExists) or not _CONFLICTS.isdisjoint(database.error_codes(error))


def is_wrong_type(database: Database, error: BaseException) -> bool:
    """Return whether the error says that a value does not match the type of its column."""
    return any(
        code in _WRONG_TYPES or (isinstance(code, str) and re.fullmatch("22...", code))
        for code in database.error_codes(error)
    )
