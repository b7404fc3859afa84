"""Chooses a *run*: the next messages of one partition, which a consumer attempts one at a time.

A run skips a message that is *failing*, which means that it has a reason, and the later ones of its key. A
failing message without a key ends the run instead. So does any other message that cannot be attempted yet.

A row without a partition was stored for a consumer that orders only keys. It may be from any partition, so it
takes its place in all of them, and blocks only its key.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from ...databases import Database
from ...databases.statements import listed
from ..metadata import PARTITION_PREFIX, Metadata, begins_with, partition_prefix
from ..names import UNREADABLE_URL, partition_name
from ..table import MESSAGE_COLUMNS, Message, now_ms, oldest_of_key, payload_bytes
from . import leases
from .fairness import SHARE_BYTES, URL_SHARES
from .scanner import INTERRUPTED, PAGE_ROWS

BYTES_MAX: Final = URL_SHARES * SHARE_BYTES
SCANNED_ROWS_MAX: Final = 10_000
"""How many rows of the table a claim passes in its search for those of a partition."""


class Row(NamedTuple):
    """A pending row."""

    number: int
    id: str
    due_unix_ms: int
    oldest_of_key: int
    has_reason: bool
    is_leased: bool
    was_interrupted: bool
    is_unreadable: bool
    has_partition: bool
    is_keyless: bool
    size: int


class Plan(NamedTuple):
    """What to do with some consecutive rows of a partition."""

    skipped: list[Row]
    """Those before the first of the run."""
    chosen: list[Row]
    stop: Row | None
    """The first that can neither be skipped nor run now."""


class PartitionRows:
    """The pending rows of one partition, in one transaction."""

    def __init__(self, database: Database, url: str, partition: str, last_known: int) -> None:
        """`last_known` is the number of a row that may be pending. No search needs to go further."""
        self._database = database
        self._url = url
        self._partition = partition
        self._is_unknown = partition == partition_name(url, None)
        """Whether it stands for the rows without a partition. They wait for older ones with one."""
        self._last_known = last_known

    async def get(self, number: int) -> Row | None:
        """Return the row with this number; None if it is not pending, and for 0."""
        return next(iter(await self._read(number, number, 1)), None) if number else None

    async def plan(self, start: int, count: int, *, retried: int) -> Plan:
        """Choose up to `count` rows from the number `start` on. No failing one but `retried` may run."""
        for limit in (count, PAGE_ROWS):
            rows = await self._page(start, limit)
            skipped, chosen, stop = _choose(rows, await _failing(self._database, rows), retried)
            if stop or len(rows) < limit or len(chosen) == count:
                break
        if chosen and chosen[0].has_partition and self._is_unknown:
            return Plan(skipped, [], chosen[0])
        return Plan(skipped, chosen[:count], stop)

    async def _page(self, start: int, limit: int) -> list[Row]:
        """Return the first pending rows of a partition from this number on."""
        end = start + SCANNED_ROWS_MAX
        rows = await self._read(start, end, limit)
        if rows or self._last_known <= end:
            return rows
        condition, values = self._condition()
        [(first,)] = await self._database.select(  # it reads all pending rows, and none of the finished ones
            f"SELECT MIN(number + 0) FROM quorumlog_outbox WHERE is_open = 1 AND number + 0 >= {start:d}"  # noqa: S608
            f" AND {condition}",
            *values,
        )
        return await self._read(first, first + SCANNED_ROWS_MAX, limit) if first else []

    async def _read(self, start: int, end: int, limit: int) -> list[Row]:
        """Return the first pending rows of a partition within a range of numbers."""
        condition, values = self._condition()
        keyless = Metadata(partition=self._partition, keyless=True).added_to("")
        rows = await self._database.select(
            f"SELECT number, id, due_unix_ms + 0 AS due, {oldest_of_key(self._database)} AS oldest,"  # noqa: S608
            f" reason <> '' AS has_reason, lease <> '' AS is_leased,"
            f" reason = '{INTERRUPTED}' AS was_interrupted,"
            f" url = '{UNREADABLE_URL}' AS is_unreadable, {begins_with(PARTITION_PREFIX)} AS has_partition,"
            f" {begins_with(keyless)} AS is_keyless, {payload_bytes(self._database)} AS size"
            f" FROM quorumlog_outbox given WHERE number BETWEEN {start:d} AND {end:d} AND is_open + 0 = 1"
            f" AND {condition} ORDER BY number LIMIT {limit:d}",
            *(PARTITION_PREFIX, keyless, *values),
        )
        return list(map(Row._make, rows))

    def _condition(self) -> tuple[str, list[str]]:
        if self._is_unknown:
            return "url = ?", [self._url]
        prefix = partition_prefix(self._partition)
        without = f"url = ? AND NOT {begins_with(PARTITION_PREFIX)}"
        return f"({begins_with(prefix)} OR ({without}))", [prefix, self._url, PARTITION_PREFIX]


def _choose(rows: Sequence[Row], failing: set[int], retried: int) -> Plan:
    """Plan a run. `failing` has the oldest rows of the failing keys."""
    skipped: list[Row] = []
    chosen: dict[int, Row] = {}
    now, size, first = now_ms(), 0, None
    for row in rows:
        if row.oldest_of_key in failing and row.oldest_of_key != retried and not row.is_keyless:
            skipped += [] if chosen else [row]
            continue
        size += row.size
        if first is None:
            fits = row.due_unix_ms <= now
        else:
            is_new = not (row.has_reason or row.is_leased)
            fits = is_new and row.has_partition == first.has_partition and size <= BYTES_MAX
        is_next_of_key = row.oldest_of_key == row.number or row.oldest_of_key in chosen
        if not fits or not is_next_of_key or row.is_unreadable:
            return Plan(skipped, list(chosen.values()), row)
        chosen[row.number], first = row, first or row
    return Plan(skipped, list(chosen.values()), None)


async def _failing(database: Database, rows: Sequence[Row]) -> set[int]:
    """Return the numbers of the oldest rows of these rows' keys, if they have a reason."""
    failing = {row.number for row in rows if row.has_reason}
    if elsewhere := {row.oldest_of_key for row in rows} - {row.number for row in rows}:
        query = f"SELECT number FROM quorumlog_outbox WHERE number IN ({listed(elsewhere)}) AND reason <> ''"  # noqa: S608
        failing |= {number for (number,) in await database.select(query)}
    return failing


async def successors_in(database: Database, chosen: Sequence[Row]) -> tuple[Message, ...]:
    """Read the messages of a run after its first. It ends where another partition has a row of its keys."""
    first, *others = (row.number for row in chosen)
    if not others:
        return ()
    condition = f"number IN ({listed(others)}) AND is_open + 0 = 1"
    if repeated := {row.oldest_of_key for row in chosen if row.oldest_of_key != row.number}:
        condition += (
            f" AND number < (SELECT COALESCE(MIN(number + 0), {others[-1] + 1:d}) FROM quorumlog_outbox"  # noqa: S608
            f" WHERE number BETWEEN {first:d} AND {others[-1]:d} AND is_open + 0 = 1"
            f" AND number NOT IN ({listed([first, *others])}) AND message_key IN"
            f" (SELECT message_key FROM quorumlog_outbox WHERE number IN ({listed(repeated)})))"
        )
    rows = await database.select(f"SELECT {MESSAGE_COLUMNS} FROM quorumlog_outbox WHERE {condition}")  # noqa: S608
    messages = tuple(
        takewhile(lambda each: each.is_new and not each.lease, sorted(Message(*row) for row in rows))
    )
    await leases.note_may_arrive(database, messages)
    return messages
