"""What operators do with an outbox: retry or drop messages."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial
from typing import Any, Final, overload

from ..databases import AsyncSource, Database, Source, transact, use
from ..databases.statements import listed
from .metadata import Metadata
from .names import UNREADABLE_URL, consumer_of
from .table import KEEP_S, insert, now_ms, run_transaction

DROP_ROWS: Final = 1_000
"""Unreadable rows that one transaction drops. Other writers of SQLite wait for it."""
_DROP: Final = "UPDATE quorumlog_outbox SET state = 'dropped', is_open = 0, lease = '', due_unix_ms = ?"
_KEPT_COLUMNS: Final = ("id", "message_key", "url", "payload", "check_back", "reverse_url", "failures_max")


@overload
def retry(connection: AsyncSource, message_id: str, *, dropped: bool = False) -> Awaitable[bool]: ...
@overload
def retry(connection: Source, message_id: str, *, dropped: bool = False) -> bool: ...
def retry(connection: Source, message_id: str, *, dropped: bool = False) -> bool | Awaitable[bool]:
    """Skip the backoff of a message, so that a relay retries it at its next poll.

    Args:
        connection: The database: a function that opens a connection, an open connection, a SQLAlchemy engine
            or sessionmaker, a pool of psycopg or asyncpg, or `django.db.connection`. If it is asynchronous,
            await the result.
        message_id: The id that `add` returned, or that `status` lists.
        dropped: Also reopen the message if it was dropped. It goes behind the pending messages of its key,
            and still takes effect only once. One that is unreadable, or whose reversal had begun, stays
            dropped.

    Returns:
        Whether the message is pending now.
    """

    async def make_due(database: Database) -> bool:
        """Make the message due now, unless it is leased: then an attempt is in flight already."""
        if dropped:
            await _reopen(database, message_id)
        await database.execute(
            "UPDATE quorumlog_outbox SET due_unix_ms = ? WHERE id = ? AND is_open = 1 AND lease = ''",
            now_ms(),
            message_id,
        )
        return await _is_open(database, message_id)

    return run_transaction(connection, make_due)


@overload
def drop(connection: AsyncSource, message_id: str) -> Awaitable[bool]: ...
@overload
def drop(connection: Source, message_id: str) -> bool: ...
def drop(connection: Source, message_id: str) -> bool | Awaitable[bool]:
    """Abandon a message without compensation, which unblocks the next one of its key.

    An attempt that is already in flight may still succeed. `retry` can reopen the message until its row is
    deleted, after a week.

    Args:
        connection: The database: a function that opens a connection, an open connection, a SQLAlchemy engine
            or sessionmaker, a pool of psycopg or asyncpg, or `django.db.connection`. If it is asynchronous,
            await the result.
        message_id: The id that `add` returned, or that `status` lists.

    Returns:
        Whether the message was still pending.
    """

    async def abandon(database: Database) -> bool:
        was_open = await _is_open(database, message_id)
        await database.execute(f"{_DROP} WHERE id = ? AND is_open = 1", _expiry_ms(), message_id)
        return was_open

    return run_transaction(connection, abandon)


def drop_unreadable(connection: Source, consumer: str) -> Any:
    """Abandon the unreadable records of a consumer. Return their number, or an awaitable of it.

    It begins with the newest row, so it ends although more arrive. And if it is interrupted, a record of
    several rows still has its first, which `status` lists.
    """
    is_unreadable = f"is_open + 0 = 1 AND url = '{UNREADABLE_URL}'"

    async def drop_page(before: int, database: Database) -> tuple[int, int]:
        """Return how many records were dropped, and where the next page ends; 0 if there is none."""
        await database.limit_lock_waits()
        rows = await database.select(
            f"SELECT number, id, reason FROM quorumlog_outbox WHERE number < ? AND {is_unreadable}"  # noqa: S608
            f" ORDER BY number DESC LIMIT {DROP_ROWS}",
            before,
        )
        own = {number: reason for number, message_id, reason in rows if consumer_of(message_id) == consumer}
        if own:
            update = f"{_DROP} WHERE number IN ({listed(own)}) AND {is_unreadable}"
            await database.execute(update, _expiry_ms())
        return sum(map(bool, own.values())), rows[-1][0] if len(rows) == DROP_ROWS else 0

    async def drop_all(database: Database) -> int:
        total, before = 0, (1 << 63) - 1
        while before:
            count, before = await transact(database, partial(drop_page, before))
            total += count
        return total

    return use(connection, drop_all)


def _expiry_ms() -> int:
    """Return when the row of a message that is dropped now may be deleted."""
    return now_ms() + int(KEEP_S * 1000)


async def _reopen(database: Database, message_id: str) -> None:
    """Store a dropped message anew. Under its old number, it could run beside a later one of its key."""
    dropped = "FROM quorumlog_outbox WHERE state = 'dropped'"
    query = f"SELECT number, {', '.join(_KEPT_COLUMNS)} {dropped} AND id = ?"
    for number, *values in await database.select(query, message_id):
        row = dict(zip(_KEPT_COLUMNS, values, strict=True))
        if row["url"] == UNREADABLE_URL or Metadata.parse(row["check_back"]).cause:
            continue
        if await database.execute(f"DELETE {dropped} AND number = ?", number):  # or another has reopened it
            await insert(database, [row | {"may_have_arrived": 1}])


async def _is_open(database: Database, message_id: str) -> bool:
    rows = await database.select(
        "SELECT number FROM quorumlog_outbox WHERE id = ? AND is_open = 1", message_id
    )
    return bool(rows)
