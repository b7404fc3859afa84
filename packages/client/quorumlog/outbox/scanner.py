"""Finds the messages that are due, and the oldest of their keys, with a bounded amount of work per poll.

The table has no index on the URL, so no query can skip the backlog of a destination. Instead the relay reads
pages of rows into its `FairQueue`, which keeps a share for each destination. It finds a message in three
ways:

    successor  When a message has finished, the next one of its key is looked up.
    sweep      A cursor cycles through all pending rows in key order, so it skips the backlog of a key in one
               step. It misses nothing, whatever the order of commits. Usually one page holds all rows.
    newest     If it does not, the rows that became due last are read too, once per poll interval.

The sweep runs without pauses only at the start, after a burst, and while a destination has run out of
candidates. Otherwise it takes a small share of the time, however many rows wait for a dead destination.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from ..databases import Database
from .fairness import Candidate, FairQueue, Route
from .table import markers, now_ms

PAGE_ROWS: Final = 1_000
PAUSE_FACTOR: Final = 20
"""After each page, the sweep pauses this many times as long as the page took, up to the poll interval."""
_IGNORED_MAX: Final = 10_000
"""Most of these rows were claimed by other relays, and need not be remembered."""

_IN_KEY_ORDER: Final = "ORDER BY is_open, message_key, number"
"""All columns of the index, or MySQL would sort."""


class _Row(NamedTuple):
    """A pending row. Texts are read in hex, since one that cannot be decoded would fail the whole page."""

    number: int
    due_unix_ms: int
    url: str
    key: str
    has_key: bool
    is_retry: bool


class Scanner:
    """Fills a queue from the table."""

    def __init__(self, queue: FairQueue, poll_s: float) -> None:
        self._queue = queue
        self._poll_s = poll_s
        self._cursor: int | None = None
        """The last row that the sweep has read; None between two rounds."""
        self._round = 0
        self._urgent: dict[Route | None, int] = {None: 0}
        """For each starved branch, the last round that may hurry for it. None stands for all branches."""
        self._is_one_page = True
        self._newest: set[tuple[int, ...]] = set()
        """The numbers and due times of the newest rows, when they were last read."""
        self._sweep_at = self._newest_at = 0.0
        self._ignored_until: OrderedDict[tuple[int, int], float] = OrderedDict()

    def pause_s(self) -> float:
        """Return the time until the next scan should run."""
        if self._urgent or self._queue.starved:
            return 0.0
        return self._poll_s if self._cursor is None else max(0.0, self._sweep_at - time.monotonic())

    def ignore(self, candidate: Candidate, seconds: float) -> None:
        """Do not queue a row that could not be claimed for this long, unless its due time changes."""
        self._ignored_until[candidate[:2]] = time.monotonic() + seconds
        self._ignored_until.move_to_end(candidate[:2])
        if len(self._ignored_until) > _IGNORED_MAX:
            self._ignored_until.popitem(last=False)

    async def scan(self, database: Database) -> None:
        """Read the next page of the sweep, and the newest rows, if it is time for them."""
        began = time.monotonic()
        for route in self._queue.starved - self._urgent.keys():
            self._hurry(route)
        if self._urgent or began >= self._sweep_at:
            await self._sweep(database)
            now = time.monotonic()
            self._sweep_at = min(now + PAUSE_FACTOR * (now - began), began + self._poll_s)
        if not self._is_one_page and began >= self._newest_at:
            await self._read_newest(database)
            self._newest_at = began + self._poll_s

    async def find_oldest(self, database: Database, numbers: Sequence[int]) -> None:
        """Queue the oldest pending message of the key of each of these rows."""
        if not numbers:
            return
        # With `=`, PostgreSQL may walk the primary key instead, and with `>=` MySQL scans. `>=` finds the
        # oldest message of the next key if this one has none, which does no harm.
        same_key = (
            "message_key >= given.message_key" if database.is_postgres else "message_key = given.message_key"
        )
        found = await database.select(
            f"SELECT (SELECT number FROM quorumlog_outbox WHERE is_open = 1 AND {same_key} {_IN_KEY_ORDER}"  # noqa: S608
            f" LIMIT 1) FROM quorumlog_outbox given WHERE given.number IN ({markers(numbers)})",
            *numbers,
        )
        self._offer(await self._read_unless_queued(database, [number for (number,) in found if number]))

    def _hurry(self, route: Route | None) -> None:
        """Sweep without pauses until every row has been read once more."""
        self._urgent[route] = self._round + (self._cursor is not None)

    async def _sweep(self, database: Database) -> None:
        after = [] if self._cursor is None else [self._cursor]
        # No row has 2. With `=`, MariaDB would start each page at the first key.
        condition = "is_open IN (1, 2)" if database.is_mysql else "is_open = 1"
        if after:
            condition += " AND message_key > (SELECT message_key FROM quorumlog_outbox WHERE number = ?)"
        rows = await _read(database, f"{condition} {_IN_KEY_ORDER} LIMIT {PAGE_ROWS}", *after)
        self._offer(_first_of_each_key(rows))
        self._cursor = rows[-1].number if len(rows) == PAGE_ROWS else None
        self._is_one_page = not after and self._cursor is None
        self._round += self._cursor is None
        self._queue.starved -= {route for route, last in self._urgent.items() if last < self._round}
        self._urgent = {
            route: last
            for route, last in self._urgent.items()
            if last >= self._round and (route is None or route in self._queue.starved)
        }

    async def _read_newest(self, database: Database) -> None:
        newest = await database.select(  # reads only the index
            "SELECT number, due_unix_ms FROM quorumlog_outbox WHERE is_open = 1 AND due_unix_ms <= ?"
            " ORDER BY due_unix_ms DESC LIMIT ?",
            *(now_ms(), PAGE_ROWS),
        )
        rows = await self._read_unless_queued(database, [row[0] for row in newest if row not in self._newest])
        self._offer(row for row in rows if not row.has_key)
        await self.find_oldest(database, [row.number for row in _first_of_each_key(rows) if row.has_key])
        if len(rows) > PAGE_ROWS // 2 and None not in self._urgent:  # a burst: there may be more
            self._hurry(None)
        self._newest = set(newest)

    async def _read_unless_queued(self, database: Database, numbers: Iterable[int]) -> list[_Row]:
        wanted = [number for number in numbers if number not in self._queue]
        return await _read(database, f"number IN ({markers(wanted)})", *wanted) if wanted else []

    def _offer(self, rows: Iterable[_Row]) -> None:
        now = now_ms()
        for row in sorted(rows):
            if row.due_unix_ms <= now and self._ignored_until.get(row[:2], 0.0) < time.monotonic():
                url = bytes.fromhex(row.url).decode(errors="replace")
                self._queue.put(Candidate(row.number, row.due_unix_ms, url, row.is_retry))


async def _read(database: Database, condition: str, *values: int) -> list[_Row]:
    in_hex = "encode(convert_to({}, getdatabaseencoding()), 'hex')" if database.is_postgres else "HEX({})"
    rows = await database.select(
        f"SELECT number, due_unix_ms + 0 AS due, {in_hex.format('url')} AS hex_url,"  # noqa: S608 - no values
        f" {in_hex.format('message_key')} AS hex_key, message_key <> id AS has_key, reason <> '' AS is_retry"
        f" FROM quorumlog_outbox WHERE {condition}",
        *values,
    )
    return list(map(_Row._make, rows))


def _first_of_each_key(rows: Iterable[_Row]) -> Iterable[_Row]:
    first: dict[str, _Row] = {}
    for row in rows:
        first.setdefault(row.key, row)
    return first.values()
