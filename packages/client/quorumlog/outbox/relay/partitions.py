"""Claims a consumer's messages so that each partition runs one at a time, in order, in whichever process.

A process claims a run (`runs.py`). As with a key, it leases the first message, and the others are its
successors. It has one run at a time, and serves the partitions round robin.

The processes share a `_Position` for each partition, in a row of the barrier's table. They change it by
compare-and-swap, together with the claim or with its results. It makes runs exclusive, and spares them the
search, since no index has the pending rows of a partition. Those after its cursor are read by their numbers.
Those before it have been skipped. The scanner finds them when they are due, and a run then begins there.
"""

from __future__ import annotations

import json
import secrets
import time
from collections import OrderedDict
from collections.abc import Sequence
from heapq import nsmallest
from typing import Final, NamedTuple

from ...barrier_batches import read_state, swap_state
from ...databases import Database
from ...databases.errors import RowExists
from ...databases.statements import listed
from ..names import partition_name
from ..results import AttemptResult, Verdict
from ..table import FINAL_STATES, Message, now_ms
from . import leases
from .fairness import URL_SHARES, Candidate
from .runs import PartitionRows, Row, successors_in
from .scanner import INTERRUPTED, PAGE_ROWS

MESSAGES_MAX: Final = URL_SHARES
"""Up to this, a run has twice as many messages as the last one has attempted. A process begins with one, so a
few restarts single out a message that ends it."""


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
        due = self._due.setdefault(partition or partition_name(self._url, None), set())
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
        due, may_retry = self._due.get(partition, set()), time.monotonic() >= self._retry_at
        rows = PartitionRows(database, self._url, partition, max(due, default=0))
        position = await _validated(database, _parse(stored))
        current, position = await rows.get(position.current), position._replace(current=0)
        if current and current.due_unix_ms > now_ms():
            return Run(partition, stored)
        if current and current.is_leased and current.was_interrupted:  # twice now, so it counts as failing
            if saved := await _save(database, partition, stored, position):
                await leases.postpone(database, self._candidate(current), INTERRUPTED, self._lease_s)
            return Run(partition, saved, has_more=True)
        start = (
            current.number if current else await self._next_skipped(database, partition, position, may_retry)
        )
        count = 1 if is_alone else self._count
        skipped, chosen, stop = await rows.plan(start or position.cursor + 1, count, retried=start)
        is_exhausted = not start and (stop is not None or not skipped)
        if skipped and not start:
            position = position.past(skipped[-1].number, skipped[-1].id)
        if stop and not chosen and stop.oldest_of_key <= position.cursor:
            # It waits for a skipped row, which the scanner of a large table may find only much later.
            chosen = (await rows.plan(stop.oldest_of_key, count, retried=stop.oldest_of_key)).chosen
        if chosen and chosen[0].has_reason:
            if not may_retry:
                return Run(partition, stored)
            chosen = chosen if current else chosen[:1]  # one that is failing will probably fail again
        if chosen:
            return await self._lease(database, Run(partition, stored), position, chosen)
        if position != _parse(stored):
            stored = await _save(database, partition, stored, position)
        due -= {each for each in due if each > position.cursor} if is_exhausted else {start}
        if not due:
            self._due.pop(partition, None)
        self._has_retried.discard(partition)
        return Run(partition, stored, has_more=bool(due) and may_retry)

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

    async def _lease(self, database: Database, run: Run, position: _Position, chosen: Sequence[Row]) -> Run:
        stored = await _save(database, run.partition, run.stored, position._replace(current=chosen[0].number))
        if not stored:
            return run
        self.chosen = self._candidate(chosen[0])
        claimed = await leases.claim(database, [self.chosen], self._lease_s)
        if not claimed:  # it was dropped, or taken by a process that orders only keys
            await _save(database, run.partition, stored, position)
            return run
        successors = () if chosen[0].is_leased else await successors_in(database, chosen)
        return Run(run.partition, stored, claimed[0]._replace(successors=successors))

    def _candidate(self, row: Row) -> Candidate:
        return Candidate(row.number, row.due_unix_ms, self._url, row.has_reason, is_interrupted=row.is_leased)


async def rewind(database: Database, partition: str) -> None:
    """Let the next run begin with the oldest pending row, since some that were skipped can run now."""
    stored = await read_state(database, partition)
    position = _parse(stored)
    if position.cursor and not await _save(database, partition, stored, _Position(current=position.current)):
        raise RowExists("another process has changed the position")  # so that the transaction is retried


async def _validated(database: Database, position: _Position) -> _Position:
    """Return the position, without its cursor if that row has been deleted."""
    query = f"SELECT id FROM quorumlog_outbox WHERE number = {position.cursor:d}"  # noqa: S608
    if position.cursor and await database.select(query) != [(position.cursor_id,)]:
        return position._replace(cursor=0, cursor_id="")
    return position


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
