"""Reports the backlog of an outbox. It reads the pending rows a few times, however many keys are stuck."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple, overload

from .._protocol.redaction import redact
from ..databases import AsyncSource, Database, Source, transact, use
from ..databases.statements import listed
from .metadata import Metadata, partition_prefix
from .names import UNREADABLE_URL
from .table import now_ms, shown_url

STUCK_MAX: Final = 100
"""Stuck messages in one status report."""
_IS_UNREADABLE: Final = f"CASE WHEN url = '{UNREADABLE_URL}' THEN 1 ELSE 0 END"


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
        stuck: For each key, its oldest pending message whose last attempt did not succeed, oldest first. At
            most 100: unreadable records are left out first.
    """

    waiting: int
    oldest_s: float
    stuck: list[Stuck]


class Survey(NamedTuple):
    """What `outbox list` prints."""

    status: Status
    has_more_stuck: bool
    unreadable: int
    """The number of pending records that are unreadable."""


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
        return (await _survey(database)).status

    found: Status | Awaitable[Status] = use(connection, look)
    return found


def survey(connection: Source) -> Any:
    """Return a `Survey`, or an awaitable of it."""
    return use(connection, _survey)


async def _survey(database: Database) -> Survey:
    database.only_reads = True
    return await transact(database, _read)


async def _read(database: Database) -> Survey:
    [(waiting, oldest, unreadable)] = await database.select(
        "SELECT COUNT(*), MIN(created_unix_ms),"  # noqa: S608 - constants
        f" COUNT(CASE WHEN reason <> '' AND url = '{UNREADABLE_URL}' THEN 1 END)"
        " FROM quorumlog_outbox WHERE is_open = 1"
    )
    key = "+message_key" if database.is_sqlite else "message_key"  # by that index, it reads rows at random
    firsts = await database.select(
        f"SELECT MIN(number) FROM quorumlog_outbox WHERE is_open = 1 AND reason <> '' GROUP BY {key}"  # noqa: S608
        f" ORDER BY MIN({_IS_UNREADABLE}), MIN(number) LIMIT {STUCK_MAX + 1}"
    )
    stuck = await _stuck(database, [number for (number,) in firsts[:STUCK_MAX]]) if firsts else []
    age_s = max(0, now_ms() - oldest) / 1000 if waiting else 0.0
    return Survey(Status(waiting, age_s, stuck), len(firsts) > STUCK_MAX, unreadable)


async def _stuck(database: Database, numbers: Sequence[int]) -> list[Stuck]:
    """Describe these rows. The oldest without a key in a partition has all later ones behind it."""
    # SQLite stores any bytes as text, and its driver would fail the whole query for one damaged row.
    texts = "message_key, url, check_back"
    if database.is_sqlite and await database.select("PRAGMA encoding") == [("UTF-8",)]:
        texts = "CAST(message_key AS BLOB), CAST(url AS BLOB), CAST(check_back AS BLOB)"
    rows = await database.select(
        f"SELECT number, id, {texts}, state, failures, reason FROM quorumlog_outbox"  # noqa: S608 - names
        f" WHERE number IN ({listed(numbers)}) AND is_open + 0 = 1 AND reason <> '' ORDER BY number"
    )
    found, blockers = {}, dict[str, int]()
    for row in rows:
        number, message_id, key, url, check_back, state, failures, reason = map(_readable, row)
        key = "" if key == message_id else key
        found[number] = (message_id, key, shown_url(url, check_back), state, failures, redact(reason))
        if (metadata := Metadata.parse(check_back)).keyless:
            blockers.setdefault(partition_prefix(metadata.partition), number)
    behind = await _behind_in_keys(database, numbers) | await _behind_in_partitions(database, blockers)
    return [Stuck(*fields, behind.get(number, 0)) for number, fields in found.items()]


async def _behind_in_keys(database: Database, numbers: Sequence[int]) -> dict[int, int]:
    """Count the later messages of each row's key."""
    join = "CROSS JOIN" if database.is_sqlite else "JOIN"  # which keeps SQLite from beginning with `later`
    counts = await database.select(
        f"SELECT stuck.number, COUNT(*) FROM quorumlog_outbox stuck {join} quorumlog_outbox later"  # noqa: S608
        " ON later.is_open = 1 AND later.message_key = stuck.message_key AND later.number > stuck.number"
        f" WHERE stuck.number IN ({listed(numbers)}) GROUP BY stuck.number"
    )
    return dict(counts)


async def _behind_in_partitions(database: Database, blockers: Mapping[str, int]) -> dict[int, int]:
    """Count the later messages of each row's partition. `blockers` has the rows by their prefixes."""
    counts: dict[int, int] = {}
    for length, group in groupby(sorted(blockers, key=len), len):
        prefixes = list(group)
        cases = " ".join(f"WHEN ? THEN {blockers[prefix]:d}" for prefix in prefixes)
        blocker = f"CASE SUBSTR(check_back, 1, {length}) {cases} END"
        query = (
            f"SELECT blocker, COUNT(*) FROM (SELECT number, {blocker} AS blocker FROM quorumlog_outbox"  # noqa: S608
            " WHERE is_open = 1) pending WHERE number > blocker GROUP BY blocker"
        )
        counts |= await database.select(query, *prefixes)
    return counts


def _readable(value: Any) -> Any:
    return value.decode(errors="replace") if isinstance(value, bytes) else value
