"""Claims a consumer's messages so that each partition runs one at a time, in order, in whichever process.

A process claims a *run*: the next messages of one partition. As with a key, it leases the first of them, and
the others are its successors. It has one run at a time, and serves the partitions round robin.

A run skips a message that is *failing*, which means that it has a reason, and the later ones of its key. A
failing message without a key ends the run instead. So does any other message that cannot be attempted yet.

The processes share a `_Position` for each partition, in a row of the barrier's table. They change it by
compare-and-swap, together with the claim or with its results. It makes runs exclusive, and spares them the
search, since no index has the pending rows of a partition. Those after its cursor are read by their numbers.
Those before it have been skipped. The scanner finds them when they are due, and a run then begins there.

A row without a partition was stored for a consumer that orders only keys. It may be from any partition, so it
takes its place in all of them, and blocks only its key.
"""

from __future__ import annotations

import json
import secrets
import time
from collections import OrderedDict
from collections.abc import Sequence
from heapq import nsmallest
from itertools import takewhile
from typing import Final, NamedTuple

from ...barrier_batches import read_state, swap_state
from ...databases import Database
from ...databases.statements import listed
from ..metadata import PARTITION_PREFIX, Metadata, begins_with, partition_prefix
from ..names import UNREADABLE_URL, partition_name
from ..results import AttemptResult, Verdict
from ..table import FINAL_STATES, MESSAGE_COLUMNS, Message, now_ms, oldest_of_key, payload_bytes
from . import leases
from .fairness import SHARE_BYTES, URL_SHARES, Candidate
from .scanner import INTERRUPTED, PAGE_ROWS

MESSAGES_MAX: Final = URL_SHARES
"""Up to this, a run has twice as many messages as the last one has attempted. A process begins with one, so a
few restarts single out a message that ends it."""
BYTES_MAX: Final = URL_SHARES * SHARE_BYTES
SCANNED_ROWS_MAX: Final = 10_000
"""How many rows of the table a claim passes in its search for those of a partition."""


class _Position(NamedTuple):
    """How far a partition has come."""

    cursor: int = 0
    """The number of a row. Up to there, all pending rows of the partition have been skipped."""
    cursor_id: str = ""
    """The id of that row. Once it is deleted, SQLite may use its number again."""
    current: int = 0
    """The number of the row that has the turn. While it is pending, every run begins with it."""
    version: str = ""

    def past(self, number: int, message_id: str) -> _Position:
        return self._replace(cursor=number, cursor_id=message_id) if number > self.cursor else self


class _Row(NamedTuple):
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


class _Plan(NamedTuple):
    """What to do with some consecutive rows of a partition."""

    skipped: list[_Row]
    """Those before the first of the run."""
    chosen: list[_Row]
    stop: _Row | None
    """The first that can neither be skipped nor run now."""


class Run(NamedTuple):
    """What a claim in one partition has found."""

    partition: str = ""
    stored: str = ""
    """Its position, as the table has it now."""
    first: Message | None = None
    """The message that was claimed, with its successors."""
    has_more: bool = False
    """Without a message: whether another claim may find one at once."""


class Partitions:
    """The partitions of one consumer and source, as one process knows them. It takes one call at a time."""

    def __init__(self, url: str, lease_s: float) -> None:
        self._url = url
        self._unknown = partition_name(url, None)
        """Stands for a partition when only rows without one are pending. It waits for older ones with one."""
        self._lease_s = lease_s
        self._due: OrderedDict[str, set[int]] = OrderedDict()
        """Rows that were due and the oldest of their keys, by partition. They are only hints."""
        self._has_retried: set[str] = set()
        """Where the last run was a failed retry. New messages go next there, or retries could starve them."""
        self._retry_at = 0.0
        """Until then it begins no retry: for as long as the last one has taken, if that has failed."""
        self._claimed_at = 0.0
        self._count = 1
        self._run: Run | None = None
        self._results: Sequence[AttemptResult] = ()
        self.chosen: Candidate | None = None
        """The first message of the last claim, also if that has failed."""

    @property
    def is_in_run(self) -> bool:
        return self._run is not None and not self._results

    @property
    def has_run_new(self) -> bool:
        """Whether a run has just ended that was no retry."""
        return bool(self._results and self._run and self._run.partition not in self._has_retried)

    def offer(self, partition: str, number: int) -> None:
        """Note that a row is due, and the oldest of its key. `partition` is "" if it has none."""
        due = self._due.setdefault(partition or self._unknown, set())
        due.add(number)
        if len(due) > 2 * PAGE_ROWS:
            due &= {*nsmallest(PAGE_ROWS, due), max(due)}

    def ready(self) -> list[str]:
        """Return the partitions that may have a run, in the order in which to try them."""
        return [] if self.is_in_run else list(self._due)

    def finish(self, first: Message, results: Sequence[AttemptResult]) -> bool:
        """Keep the results for `release` if this is the message of the run, and return whether it is."""
        if self._run is None or self._run.first is None or self._run.first.number != first.number:
            return False
        self._run, self._results, partition = self._run._replace(first=first), results, self._run.partition
        if first.is_new or results[0].verdict is Verdict.SUCCEEDED:
            self._has_retried.discard(partition)
            self._count = min(max(2 * len(results), self._count // 2), MESSAGES_MAX)
        else:
            self._has_retried.add(partition)
            self._retry_at = 2 * time.monotonic() - self._claimed_at
        attempted = _messages(first)[: len(results)]
        self._due.setdefault(partition, set()).difference_update(each.number for each in attempted)
        self._due.move_to_end(partition)  # it stays even without a hint, since it may have grown meanwhile
        return True

    async def release(self, database: Database) -> None:
        """End the run if it has its results, in the transaction that records them."""
        if self._run is None or self._run.first is None or not self._results:
            return
        position = _parse(self._run.stored)._replace(current=0)
        for message, result in zip(_messages(self._run.first), self._results, strict=False):
            if result.verdict is Verdict.SUCCEEDED:
                position = position.past(message.number, message.id)
            elif _keeps_turn(message, result):
                position = position._replace(current=message.number)
        await _save(database, self._run.partition, self._run.stored, position)

    def committed(self, run: Run) -> None:
        """Note that a poll has committed: with the release of the last run, and with this new one."""
        if self._results:
            self._run, self._results = None, ()
        if run.first:
            self._run, self._claimed_at = run, time.monotonic()

    async def claim(self, database: Database, partition: str, *, is_alone: bool = False) -> Run:
        """Claim the next run of a partition, if it has one. With `is_alone`, that has a single message."""
        self.chosen, stored = None, await read_state(database, partition)
        position, current = await self._check(database, partition, _parse(stored))
        if current and current.due_unix_ms > now_ms():
            return Run(partition, stored)
        if current and current.is_leased and current.was_interrupted:  # twice now, so it counts as failing
            if saved := await _save(database, partition, stored, position):
                await leases.postpone(database, self._candidate(current), INTERRUPTED, self._lease_s)
            return Run(partition, saved, has_more=True)
        due, may_retry = self._due.get(partition, set()), time.monotonic() >= self._retry_at
        start = (
            current.number if current else await self._next_skipped(database, partition, position, may_retry)
        )
        count = 1 if is_alone else self._count
        skipped, chosen, stop = await self._plan(database, partition, position, start, count)
        is_exhausted = not start and (stop is not None or not skipped)
        if skipped and not start:
            position = position.past(skipped[-1].number, skipped[-1].id)
        if stop and not chosen and stop.oldest_of_key <= position.cursor:
            # It waits for a skipped row, which the scanner of a large table may find only much later.
            chosen = (await self._plan(database, partition, position, stop.oldest_of_key, count)).chosen
        if chosen and chosen[0].has_reason and not may_retry:
            return Run(partition, stored)
        if chosen:
            return await self._lease(database, Run(partition, stored), position, chosen)
        if position != _parse(stored):
            stored = await _save(database, partition, stored, position)
        due -= {each for each in due if each > position.cursor} if is_exhausted else {start}
        if not due:
            self._due.pop(partition, None)
        self._has_retried.discard(partition)
        return Run(partition, stored, has_more=bool(due) and may_retry)

    async def _check(
        self, database: Database, partition: str, position: _Position
    ) -> tuple[_Position, _Row | None]:
        """Return the position with only a cursor that is still valid, and the row that has the turn."""
        query = f"SELECT id FROM quorumlog_outbox WHERE number = {position.cursor:d}"  # noqa: S608
        if position.cursor and await database.select(query) != [(position.cursor_id,)]:
            position = position._replace(cursor=0, cursor_id="")
        found = (
            await self._read(database, partition, position.current, position.current, 1)
            if position.current
            else []
        )
        return position._replace(current=0), found[0] if found else None

    async def _next_skipped(
        self, database: Database, partition: str, position: _Position, may_retry: bool
    ) -> int:
        """Return the number of the row up to the cursor that has been due for longest; 0 if none is due."""
        due = self._due.get(partition, set())
        skipped = {each for each in due if each <= position.cursor}
        if not skipped or partition in self._has_retried:
            return 0
        found = await database.select(
            f"SELECT due_unix_ms + 0, number, reason = '' FROM quorumlog_outbox"  # noqa: S608
            f" WHERE number IN ({listed(skipped)}) AND is_open + 0 = 1 AND due_unix_ms + 0 <= {now_ms():d}"
        )
        due -= skipped - {number for _, number, _ in found}
        return int(next((number for _, number, is_new in sorted(found) if is_new or may_retry), 0))

    async def _plan(
        self, database: Database, partition: str, position: _Position, start: int, count: int
    ) -> _Plan:
        """Choose up to `count` rows, from the one numbered `start` on, or with 0 after the cursor."""
        for limit in (count, PAGE_ROWS):
            rows = await self._page(database, partition, start or position.cursor + 1, limit)
            skipped, chosen, stop = _choose(rows, await _failing(database, rows), start)
            if len(skipped) < limit:
                break
        if chosen and chosen[0].has_partition and partition == self._unknown:
            return _Plan(skipped, [], chosen[0])
        return _Plan(skipped, chosen[:count], stop)

    async def _page(self, database: Database, partition: str, start: int, limit: int) -> list[_Row]:
        """Return the first pending rows of a partition from this number on."""
        end = start + SCANNED_ROWS_MAX
        rows = await self._read(database, partition, start, end, limit)
        if rows or max(self._due.get(partition) or [0]) <= end:
            return rows
        condition, values = self._in_partition(partition)
        [(first,)] = await database.select(  # it reads all pending rows, and none of the finished ones
            f"SELECT MIN(number + 0) FROM quorumlog_outbox WHERE is_open = 1 AND number + 0 >= {start:d}"  # noqa: S608
            f" AND {condition}",
            *values,
        )
        return await self._read(database, partition, first, first + SCANNED_ROWS_MAX, limit) if first else []

    async def _read(self, database: Database, partition: str, start: int, end: int, limit: int) -> list[_Row]:
        """Return the first pending rows of a partition within a range of numbers."""
        condition, values = self._in_partition(partition)
        keyless = Metadata(partition=partition, keyless=True).added_to("")
        rows = await database.select(
            f"SELECT number, id, due_unix_ms + 0 AS due, {oldest_of_key(database)} AS oldest,"  # noqa: S608
            f" reason <> '' AS has_reason, lease <> '' AS is_leased,"
            f" reason = '{INTERRUPTED}' AS was_interrupted,"
            f" url = '{UNREADABLE_URL}' AS is_unreadable, {begins_with(PARTITION_PREFIX)} AS has_partition,"
            f" {begins_with(keyless)} AS is_keyless, {payload_bytes(database)} AS size"
            f" FROM quorumlog_outbox given WHERE number BETWEEN {start:d} AND {end:d} AND is_open + 0 = 1"
            f" AND {condition} ORDER BY number LIMIT {limit:d}",
            *(PARTITION_PREFIX, keyless, *values),
        )
        return list(map(_Row._make, rows))

    def _in_partition(self, partition: str) -> tuple[str, list[str]]:
        if partition == self._unknown:
            return "url = ?", [self._url]
        prefix = partition_prefix(partition)
        without = f"url = ? AND NOT {begins_with(PARTITION_PREFIX)}"
        return f"({begins_with(prefix)} OR ({without}))", [prefix, self._url, PARTITION_PREFIX]

    async def _lease(self, database: Database, run: Run, position: _Position, chosen: Sequence[_Row]) -> Run:
        stored = await _save(database, run.partition, run.stored, position._replace(current=chosen[0].number))
        if not stored:
            return run
        self.chosen = self._candidate(chosen[0])
        claimed = await leases.claim(database, [self.chosen], self._lease_s)
        if not claimed:  # it was dropped, or taken by a process that orders only keys
            await _save(database, run.partition, stored, position)
            return run
        successors = () if chosen[0].is_leased else await _successors(database, chosen)
        return Run(run.partition, stored, claimed[0]._replace(successors=successors))

    def _candidate(self, row: _Row) -> Candidate:
        return Candidate(row.number, row.due_unix_ms, self._url, row.has_reason, is_interrupted=row.is_leased)


def _choose(rows: Sequence[_Row], failing: set[int], start: int) -> _Plan:
    """Plan a run. `failing` has the oldest rows of the failing keys. That numbered `start` may be retried."""
    skipped: list[_Row] = []
    chosen: dict[int, _Row] = {}
    now, size, first = now_ms(), 0, None
    for row in rows:
        if row.oldest_of_key in failing and row.oldest_of_key != start and not row.is_keyless:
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
            return _Plan(skipped, list(chosen.values()), row)
        chosen[row.number], first = row, first or row
    return _Plan(skipped, list(chosen.values()), None)


async def _failing(database: Database, rows: Sequence[_Row]) -> set[int]:
    """Return the numbers of the oldest rows of these rows' keys, if they have a reason."""
    failing = {row.number for row in rows if row.has_reason}
    if elsewhere := {row.oldest_of_key for row in rows} - {row.number for row in rows}:
        query = f"SELECT number FROM quorumlog_outbox WHERE number IN ({listed(elsewhere)}) AND reason <> ''"  # noqa: S608
        failing |= {number for (number,) in await database.select(query)}
    return failing


async def _successors(database: Database, chosen: Sequence[_Row]) -> tuple[Message, ...]:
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


def _keeps_turn(message: Message, result: AttemptResult) -> bool:
    """Return whether a message that is not finished goes next all the same, since it is not failing."""
    return result.is_outage or leases.next_state(message, result) not in (message.state, *FINAL_STATES)


def _messages(first: Message) -> list[Message]:
    return [first, *first.successors]


def _parse(stored: str) -> _Position:
    return _Position(*json.loads(stored or "[]"))


async def _save(database: Database, partition: str, stored: str, position: _Position) -> str:
    """Replace the stored position, and return the new one as stored; "" if another process has changed it."""
    new = json.dumps(position._replace(version=secrets.token_hex(8)))
    return new if await swap_state(database, partition, stored, new) else ""
