"""Claims a consumer's messages so that each partition runs serially and in order across processes.

A process claims a *run*: the next messages of one partition. As with a key, it leases the first, and the
others are its successors. It has one run at a time, and serves the partitions round robin.

The processes share a `_Position` for each partition, stored in a row of the barrier table. They update it by
compare-and-swap, in the transaction that claims a run or records its results, so only one run is active. Its
cursor also avoids a search, since no index covers a partition's pending rows. Rows after the cursor are read
by number. Pending rows before it were skipped; the scanner finds them when they are due, and a run then
starts there.

A run skips a *failing* message (one with an error in its `reason` column) and the later messages of its key.
A failing message without a key ends the run instead, as does any other message that cannot be attempted yet.

A row has no partition if it was stored by a consumer that orders only keys. It could belong to any partition,
so it is ordered within all of them. If it fails, it blocks only its own key.
"""

import json
import secrets
import time
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from heapq import nsmallest
from itertools import takewhile
from typing import Final, NamedTuple

from ...barrier_batches import read_state, swap_state
from ...databases import Database
from ...databases.errors import RowExists
from ...databases.statements import sql_list
from ..metadata import PARTITION_PREFIX, Metadata, has_prefix, partition_prefix
from ..names import UNREADABLE_URL, partition_name
from ..results import AttemptResult, ResultKind
from ..table import FINAL_STATES, MESSAGE_COLUMNS, RETRY_NOW, Message, now_ms, oldest_of_key, payload_bytes
from . import leases
from .fairness import SHARE_BYTES, URL_SHARES, Candidate
from .outages import Outages
from .scanner import INTERRUPTED, PAGE_ROWS

MESSAGES_MAX: Final = URL_SHARES
"""The maximum run length. Each run may be twice as long as the part of the previous run that was attempted. A
process starts with runs of one message, so a few restarts isolate a message that crashes it."""

BYTES_MAX: Final = URL_SHARES * SHARE_BYTES
SCANNED_ROWS_MAX: Final = 10_000
"""The number of table rows that a claim scans in search of a partition's rows."""
_FAILURES: Final = 2
"""The failures with which a partition waits for its turn: it is no newcomer, and waits only in an outage."""


class _Position(NamedTuple):
    """How far a partition has been processed."""

    cursor: int = 0
    """Every row of the partition up to this number has been either finished or skipped."""
    cursor_id: str = ""
    """The id of that row, since SQLite may reuse the number once the row is deleted."""
    current: int = 0
    """The number of the row that must run next. While that row is pending, every run starts with it."""
    version: str = ""

    def advance(self, number: int, message_id: str) -> _Position:
        return self._replace(cursor=number, cursor_id=message_id) if number > self.cursor else self


class Run(NamedTuple):
    """The result of claiming a partition's next messages."""

    partition: str = ""
    stored: str = ""
    """The partition's position as currently stored."""
    first: Message | None = None
    """The message that was claimed, with its successors."""
    has_more: bool = False
    """If no message was claimed: whether an immediate second claim may find one."""


class Partitions:
    """One process's view of the partitions of a consumer and source. Calls must not overlap."""

    def __init__(self, url: str, lease_s: float, outages: Outages) -> None:
        self._outages = outages
        self._url = url
        self._lease_s = lease_s
        self._due: OrderedDict[str, dict[int, int]] = OrderedDict()
        """For each partition, the due times of the rows that were due and the oldest of their key when they
        were scanned, by number."""
        self._has_retried: set[str] = set()
        """Partitions whose last run was a failed retry. New messages run next, to avoid starvation."""
        self._retry_at = 0.0
        """No retry starts before this time. A failed retry delays the next one by its own duration."""
        self._claimed_at = 0.0
        self._run_length = 1
        self._run: Run | None = None
        self._results: Sequence[AttemptResult] = ()
        self.chosen: Candidate | None = None
        """The first message of the last claim, even if the claim failed."""

    @property
    def has_active_run(self) -> bool:
        return self._run is not None and not self._results

    @property
    def has_finished_fresh_run(self) -> bool:
        """Whether a run that was not a retry has just finished."""
        return bool(self._results and self._run and self._run.partition not in self._has_retried)

    def offer(self, partition: str, number: int, due_unix_ms: int) -> None:
        """Note that a row is due, and the oldest of its key. `partition` is "" if it has none."""
        due = self._due.setdefault(partition or partition_name(self._url, None), {})
        due[number] = due_unix_ms
        if len(due) > 2 * PAGE_ROWS:
            _discard(due, due.keys() - {*nsmallest(PAGE_ROWS, due, key=due.__getitem__), max(due)})

    def ready(self) -> list[str]:
        """Return the partitions that may have a run, in the order in which to try them."""
        return [] if self.has_active_run else list(dict.fromkeys([*self._outages.granted(str), *self._due]))

    def finish(self, first: Message, results: Sequence[AttemptResult]) -> bool:
        """If `first` is the run's first message, keep the results for `release` and return True."""
        if self._run is None or self._run.first is None or self._run.first.number != first.number:
            return False
        self._run, self._results, partition = self._run._replace(first=first), results, self._run.partition
        if first.is_new or results[0].kind is ResultKind.SUCCEEDED:
            self._has_retried.discard(partition)
            self._run_length = min(max(2 * len(results), self._run_length // 2), MESSAGES_MAX)
        else:
            self._has_retried.add(partition)
            self._retry_at = 2 * time.monotonic() - self._claimed_at
        attempted = _messages(first)[: len(results)]
        _discard(self._due.setdefault(partition, {}), [message.number for message in attempted])
        self._due.move_to_end(partition)  # keep it even without a hint, since it may have new rows
        return True

    async def release(self, database: Database) -> None:
        """End the run if it has its results, in the transaction that records them."""
        if self._run is None or self._run.first is None or not self._results:
            return
        position = _parse(self._run.stored)._replace(current=0)
        for message, result in zip(_messages(self._run.first), self._results, strict=False):
            if result.kind is ResultKind.SUCCEEDED:
                position = position.advance(message.number, message.id)
            elif _stays_current(message, result):
                position = position._replace(current=message.number)
        await _save(database, self._run.partition, self._run.stored, position)

    def committed(self, run: Run) -> None:
        """Record that a poll committed, releasing the last run and claiming `run`."""
        if self._results:
            self._run, self._results = None, ()
        if run.first:
            self._run, self._claimed_at = run, time.monotonic()

    async def claim(self, database: Database, partition: str, *, is_single: bool = False) -> Run:
        """Claim the next run of a partition, if it has one. `is_single` limits it to one message."""
        self.chosen, stored = None, await read_state(database, partition)
        due, may_retry = self._due.get(partition, {}), time.monotonic() >= self._retry_at
        rows = PartitionRows(database, self._url, partition, max(due, default=0))
        position = await _validate_cursor(database, _parse(stored))
        current, position = await rows.get(position.current), position._replace(current=0)
        if current and current.due_unix_ms > now_ms():
            return Run(partition, stored)
        if current and current.is_leased and current.was_interrupted:  # the second interruption in a row
            if saved := await _save(database, partition, stored, position):
                await leases.postpone(database, self._candidate(current), INTERRUPTED, self._lease_s)
            return Run(partition, saved, has_more=True)
        start, may_retry = (
            (current.number, may_retry)
            if current
            else await self._next_skipped(database, partition, position, may_retry)
        )
        count = 1 if is_single else self._run_length
        skipped, chosen, stop = await rows.plan(start or position.cursor + 1, count, retried=start)
        is_exhausted = not start and (stop is not None or not skipped)
        if skipped and not start:
            position = position.advance(skipped[-1].number, skipped[-1].id)
        if stop and not chosen and stop.oldest_of_key <= position.cursor:
            # `stop` is blocked by a skipped row. In a large table the scanner may be slow to find that row.
            chosen = (await rows.plan(stop.oldest_of_key, count, retried=stop.oldest_of_key)).chosen
        if chosen and chosen[0].has_reason:
            if not may_retry or not self._has_turn(partition, chosen[0].due_unix_ms):
                return Run(partition, stored)
            chosen = chosen if current else chosen[:1]  # a failing message will probably fail again
        if chosen:
            return await self._lease(database, Run(partition, stored), position, chosen)
        if position != _parse(stored):
            stored = await _save(database, partition, stored, position)
        _discard(due, [number for number in due if number > position.cursor] if is_exhausted else [start])
        if not due:
            self._due.pop(partition, None)
        self._has_retried.discard(partition)
        return Run(partition, stored, has_more=bool(due) and may_retry)

    async def _next_skipped(
        self, database: Database, partition: str, position: _Position, may_retry: bool
    ) -> tuple[int, bool]:
        """Return the number of the most overdue row up to the cursor that may run, or 0, and whether retries
        may run. New messages do not wait for a retry that is held."""
        due = self._due.get(partition, {})
        skipped = {number for number in due if number <= position.cursor}
        if not skipped or partition in self._has_retried:
            return 0, may_retry
        rows = await database.select(
            f"SELECT due_unix_ms + 0, number, reason = '' FROM quorumlog_outbox"  # noqa: S608
            f" WHERE number IN ({sql_list(skipped)}) AND is_open + 0 = 1 AND due_unix_ms + 0 <= {now_ms():d}"
        )
        _discard(due, skipped - {number for _, number, _ in rows})
        if may_retry and (retries := [due_unix_ms for due_unix_ms, _, is_new in rows if not is_new]):
            may_retry = self._has_turn(partition, min(retries))
        return int(next((number for _, number, is_new in sorted(rows) if is_new or may_retry), 0)), may_retry

    def _has_turn(self, partition: str, due_unix_ms: int) -> bool:
        """Return whether the consumer's circuit breaker lets a partition's retry run."""
        return due_unix_ms == RETRY_NOW or self._outages.has_turn(
            partition, self._url, due_unix_ms, _FAILURES
        )

    async def _lease(self, database: Database, run: Run, position: _Position, chosen: Sequence[Row]) -> Run:
        stored = await _save(database, run.partition, run.stored, position._replace(current=chosen[0].number))
        if not stored:
            return run
        self.chosen = self._candidate(chosen[0])
        claimed = await leases.claim(database, [self.chosen], self._lease_s)
        if not claimed:  # it was dropped, or taken by a process that orders only keys
            await _save(database, run.partition, stored, position)
            return run
        successors = () if chosen[0].is_leased else await read_successors(database, chosen)
        return Run(run.partition, stored, claimed[0]._replace(successors=successors))

    def _candidate(self, row: Row) -> Candidate:
        return Candidate(row.number, row.due_unix_ms, self._url, row.has_reason, is_interrupted=row.is_leased)


async def rewind(database: Database, partition: str) -> None:
    """Make the next run start at the oldest pending row, since some skipped rows can now run."""
    stored = await read_state(database, partition)
    position = _parse(stored)
    if position.cursor and not await _save(database, partition, stored, _Position(current=position.current)):
        raise RowExists("another process has changed the position")  # makes `transact` retry


async def _validate_cursor(database: Database, position: _Position) -> _Position:
    """Return the position, without its cursor if that row has been deleted."""
    query = f"SELECT id FROM quorumlog_outbox WHERE number = {position.cursor:d}"  # noqa: S608
    if position.cursor and await database.select(query) != [(position.cursor_id,)]:
        return position._replace(cursor=0, cursor_id="")
    return position


def _stays_current(message: Message, result: AttemptResult) -> bool:
    """Return whether a message keeps its turn: it hit an outage, or a check-back or reversal is next."""
    return result.is_outage or leases.next_state(message, result) not in (message.state, *FINAL_STATES)


def _discard(due: dict[int, int], numbers: Iterable[int]) -> None:
    for number in numbers:
        due.pop(number, None)


def _messages(first: Message) -> list[Message]:
    return [first, *first.successors]


def _parse(stored: str) -> _Position:
    return _Position(*json.loads(stored or "[]"))


async def _save(database: Database, partition: str, stored: str, position: _Position) -> str:
    """Swap the stored position. Return the new stored value, or "" if another process changed it first."""
    new = json.dumps(position._replace(version=secrets.token_hex(8)))
    return new if await swap_state(database, partition, stored, new) else ""


class Row(NamedTuple):
    """The properties of a pending row that are needed to plan a run."""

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
    """A plan for consecutive rows of a partition."""

    skipped: list[Row]
    """The rows that precede the run."""
    chosen: list[Row]
    stop: Row | None
    """The first row that can neither be skipped nor run now."""


class PartitionRows:
    """The pending rows of one partition, in one transaction."""

    def __init__(self, database: Database, url: str, partition: str, last_known: int) -> None:
        """Create a reader. Searches need not go beyond row `last_known`, which may be pending."""
        self._database = database
        self._url = url
        self._partition = partition
        self._is_unpartitioned = partition == partition_name(url, None)
        """True for the pseudo-partition of unpartitioned rows, which wait for older partitioned rows."""
        self._last_known = last_known

    async def get(self, number: int) -> Row | None:
        """Return the row with this number, or None if it is not pending or `number` is 0."""
        return next(iter(await self._read(number, number, 1)), None) if number else None

    async def plan(self, start: int, count: int, *, retried: int) -> Plan:
        """Choose up to `count` rows starting at number `start`. The only failing row allowed is `retried`."""
        for limit in (count, PAGE_ROWS):
            rows = await self._page(start, limit)
            skipped, chosen, stop = _choose(rows, await _find_failing(self._database, rows), retried)
            if stop or len(rows) < limit or len(chosen) == count:
                break
        if chosen and chosen[0].has_partition and self._is_unpartitioned:
            return Plan(skipped, [], chosen[0])
        return Plan(skipped, chosen[:count], stop)

    async def _page(self, start: int, limit: int) -> list[Row]:
        """Return the first pending rows of a partition starting at `start`."""
        end = start + SCANNED_ROWS_MAX
        rows = await self._read(start, end, limit)
        if rows or self._last_known <= end:
            return rows
        condition, values = self._condition()
        [(first,)] = await self._database.select(  # scans all pending rows, but no finished ones
            f"SELECT MIN(number + 0) FROM quorumlog_outbox WHERE is_open = 1 AND number + 0 >= {start:d}"  # noqa: S608
            f" AND {condition}",
            *values,
        )
        return await self._read(first, first + SCANNED_ROWS_MAX, limit) if first else []

    async def _read(self, start: int, end: int, limit: int) -> list[Row]:
        """Return the first pending rows of a partition within a range of numbers."""
        condition, values = self._condition()
        keyless = Metadata(partition=self._partition, keyless=True).merge_into("")
        rows = await self._database.select(
            f"SELECT number, id, due_unix_ms + 0 AS due, {oldest_of_key(self._database)} AS oldest,"  # noqa: S608
            f" reason <> '' AS has_reason, lease <> '' AS is_leased,"
            f" reason = '{INTERRUPTED}' AS was_interrupted,"
            f" url = '{UNREADABLE_URL}' AS is_unreadable, {has_prefix(PARTITION_PREFIX)} AS has_partition,"
            f" {has_prefix(keyless)} AS is_keyless, {payload_bytes(self._database)} AS size"
            f" FROM quorumlog_outbox given WHERE number BETWEEN {start:d} AND {end:d} AND is_open + 0 = 1"
            f" AND {condition} ORDER BY number LIMIT {limit:d}",
            *(PARTITION_PREFIX, keyless, *values),
        )
        return list(map(Row._make, rows))

    def _condition(self) -> tuple[str, list[str]]:
        if self._is_unpartitioned:
            return "url = ?", [self._url]
        prefix = partition_prefix(self._partition)
        without = f"url = ? AND NOT {has_prefix(PARTITION_PREFIX)}"
        return f"({has_prefix(prefix)} OR ({without}))", [prefix, self._url, PARTITION_PREFIX]


def _choose(rows: Sequence[Row], failing: set[int], retried: int) -> Plan:
    """Plan a run. `failing` has the numbers of the failing rows, whose keys are skipped unless `retried`."""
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


async def _find_failing(database: Database, rows: Sequence[Row]) -> set[int]:
    """Return the numbers of the failing rows among `rows` and the oldest rows of their keys."""
    failing = {row.number for row in rows if row.has_reason}
    if elsewhere := {row.oldest_of_key for row in rows} - {row.number for row in rows}:
        numbers = sql_list(elsewhere)
        query = f"SELECT number FROM quorumlog_outbox WHERE number IN ({numbers}) AND reason <> ''"  # noqa: S608
        failing |= {number for (number,) in await database.select(query)}
    return failing


async def read_successors(database: Database, chosen: Sequence[Row]) -> tuple[Message, ...]:
    """Read the rest of a run's messages, stopping at any row of another partition with the same key."""
    first, *others = (row.number for row in chosen)
    if not others:
        return ()
    condition = f"number IN ({sql_list(others)}) AND is_open + 0 = 1"
    if repeated := {row.oldest_of_key for row in chosen if row.oldest_of_key != row.number}:
        condition += (
            f" AND number < (SELECT COALESCE(MIN(number + 0), {others[-1] + 1:d}) FROM quorumlog_outbox"  # noqa: S608
            f" WHERE number BETWEEN {first:d} AND {others[-1]:d} AND is_open + 0 = 1"
            f" AND number NOT IN ({sql_list([first, *others])}) AND message_key IN"
            f" (SELECT message_key FROM quorumlog_outbox WHERE number IN ({sql_list(repeated)})))"
        )
    rows = await database.select(f"SELECT {MESSAGE_COLUMNS} FROM quorumlog_outbox WHERE {condition}")  # noqa: S608
    messages = tuple(
        takewhile(lambda message: message.is_new and not message.lease, sorted(Message(*row) for row in rows))
    )
    await leases.mark_maybe_delivered(database, messages)
    return messages
