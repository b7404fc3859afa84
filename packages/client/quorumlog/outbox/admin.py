"""What operators do with an outbox: inspect its backlog, and retry or drop messages."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final, NamedTuple, overload

from .._protocol.redaction import redact
from ..databases import AsyncSource, Database, Source
from .metadata import Metadata, begins_with, partition_prefix
from .names import UNREADABLE_URL
from .table import KEEP_S, insert, now_ms, run_transaction, shown_url

STUCK_MAX: Final = 100
"""Stuck messages in one status report."""
_KEPT_COLUMNS: Final = ("id", "message_key", "url", "payload", "check_back", "reverse_url", "failures_max")


class Stuck(NamedTuple):
    """A pending message whose last attempt did not succeed. It blocks the later messages of its key.

    If a consumer with the default `concurrency` has received it without a key, it blocks its partition.

    Attributes:
        id: The message id, for `retry` and `drop`.
        key: Its ordering key, or "".
        url: Its destination, with the values of its query masked.
        state: "waiting" (for delivery), "asking" (checking back) or "reversing" (compensating).
        failures: The number of failed attempts in this state.
        reason: The last error.
        behind: How many later messages it blocks.
    """

    id: str
    key: str
    url: str
    state: str
    failures: int
    reason: str
    behind: int


class Status(NamedTuple):
    """The backlog of an outbox.

    Attributes:
        waiting: The number of pending messages.
        oldest_s: The age of the oldest one in seconds; 0 if there is none.
        stuck: The pending messages whose last attempt did not succeed, oldest first, at most 100.
    """

    waiting: int
    oldest_s: float
    stuck: list[Stuck]


@overload
def status(connection: AsyncSource) -> Awaitable[Status]: ...
@overload
def status(connection: Source) -> Status: ...
def status(connection: Source) -> Status | Awaitable[Status]:
    """Return the backlog: how many messages are pending, the age of the oldest, and which are stuck and why.

    Args:
        connection: The database: a function that opens a connection, an open connection, a SQLAlchemy engine
            or sessionmaker, a pool of psycopg or asyncpg, or `django.db.connection`. If it is asynchronous,
            await the result.
    """

    async def look(database: Database) -> Status:
        [(waiting, oldest)] = await database.select(
            "SELECT COUNT(*), MIN(created_unix_ms) FROM quorumlog_outbox WHERE is_open = 1"
        )
        # SQLite stores any bytes as text, and its driver would fail the whole query for one damaged row.
        texts = "message_key, url, check_back"
        if database.is_sqlite and await database.select("PRAGMA encoding") == [("UTF-8",)]:
            texts = "CAST(message_key AS BLOB), CAST(url AS BLOB), CAST(check_back AS BLOB)"
        stuck = await database.select(
            f"SELECT number, id, {texts}, state, failures, reason,"  # noqa: S608 - names
            " (SELECT COUNT(*) FROM quorumlog_outbox later WHERE later.message_key = stuck.message_key"
            " AND later.is_open = 1 AND later.number > stuck.number)"
            " FROM quorumlog_outbox stuck WHERE is_open = 1 AND reason <> '' ORDER BY number LIMIT ?",
            STUCK_MAX,
        )
        age_s = max(0, now_ms() - oldest) / 1000 if waiting else 0.0
        return Status(waiting, age_s, await _with_partitions(database, stuck))

    return run_transaction(connection, look)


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
        await database.execute(
            "UPDATE quorumlog_outbox SET state = 'dropped', is_open = 0, lease = '', due_unix_ms = ?"
            " WHERE id = ? AND is_open = 1",
            now_ms() + int(KEEP_S * 1000),
            message_id,
        )
        return was_open

    return run_transaction(connection, abandon)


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


async def _with_partitions(database: Database, rows: list[tuple[Any, ...]]) -> list[Stuck]:
    """Convert the rows of `status`. The oldest without a key in a partition has all later ones behind it."""
    found, blocked = [], set()
    for number, *row in rows:
        stuck, metadata = _stuck(row), Metadata.parse(_readable(row[3]))
        if metadata.keyless and metadata.partition not in blocked:
            blocked.add(metadata.partition)
            prefix = partition_prefix(metadata.partition)
            query = "SELECT COUNT(*) FROM quorumlog_outbox WHERE is_open = 1 AND number + 0 > ? AND "
            [(behind,)] = await database.select(query + begins_with(prefix), number, prefix)
            stuck = stuck._replace(behind=behind)
        found.append(stuck)
    return found


def _stuck(row: list[Any]) -> Stuck:
    message_id, key, url, check_back, state, failures, reason, behind = map(_readable, row)
    key = "" if key == message_id else key
    return Stuck(message_id, key, shown_url(url, check_back), state, failures, redact(reason), behind)


def _readable(value: Any) -> Any:
    return value.decode(errors="replace") if isinstance(value, bytes) else value


async def _is_open(database: Database, message_id: str) -> bool:
    rows = await database.select(
        "SELECT number FROM quorumlog_outbox WHERE id = ? AND is_open = 1", message_id
    )
    return bool(rows)
