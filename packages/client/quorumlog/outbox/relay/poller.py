"""One poll of the table: record the results of attempts, find due messages, and claim those that may start.

A queued candidate may be stale. The claim succeeds only if the row still has the due time that was read, and
every claim or result changes that time, so only one relay gets the row.

A small message takes less than a delivery slot (`fairness.py`), and may be sent with its *successors*, the
next messages of its key. They need no lease, since a relay claims only the oldest pending message of a key.

A poll is one transaction. If it fails although the database is healthy, the poll is repeated with one
transaction per row, so that an unreadable or unwritable row affects only itself.
"""

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from ...databases import Database, transact
from ...databases.errors import RowExists
from ..results import AttemptResult, ResultKind
from ..table import Message, to_ascii
from ..throttled_log import ThrottledLog
from . import leases
from .fairness import SHARE_BYTES, SLOT, Candidate, FairQueue
from .outages import Outages
from .partitions import Partitions, Run
from .scanner import Receiver, Scanner

LEASE_MARGIN_S: Final = 20.0
"""A lease outlasts the attempt's timeout by this much, so that even a busy database can store the result."""
SUCCESSORS_MIN: Final = 3
"""If there is room for fewer successors per message, none are added: the destination is busy enough."""

logger = logging.getLogger("quorumlog.outbox")


class Poller:
    """The state that one relay keeps between its polls. Only one call may run at a time."""

    def __init__(
        self,
        timeout_s: float,
        poll_s: float,
        keep_s: float,
        receiver: Receiver | None = None,
        *,
        holds_retries: bool = False,
    ) -> None:
        """With `holds_retries`, a destination that is down gets only probes."""
        self._outages, self._holds_retries = Outages(), holds_retries
        self._urls: dict[int, str] = {}
        """The stored URL of each claimed message. A consumer delivers it to another."""
        self._lease_s = timeout_s + LEASE_MARGIN_S
        self._poll_s = poll_s
        self._keep_s = keep_s
        receiver = receiver or Receiver()
        self._queue = FairQueue(receiver.min_cost)
        self._is_free = receiver.is_free
        self._partitions = Partitions(receiver.url, self._lease_s, self._outages)
        self._scanner = Scanner(self._queue, poll_s, receiver, self._partitions.offer, self._outages)
        self._results: list[tuple[Message, AttemptResult]] = []
        """The unrecorded results. Nothing is claimed until they are recorded, so the list is bounded."""
        self._reserved: list[Candidate] = []
        """Candidates that hold a slot but are not claimed yet."""
        self._new_ids: Sequence[str] = ()
        self._may_claim_more = False
        self._escapes_reasons = False
        """Whether the database has rejected the characters of an error message."""
        self._remove_at = 0.0
        self._can_remove = True
        self._log = ThrottledLog()

    @property
    def has_active_run(self) -> bool:
        """Whether the poller has claimed a partition's messages and is waiting for their results."""
        return self._partitions.has_active_run

    def pause_s(self) -> float:
        """Return the time until the next poll, unless a delivery ends first."""
        return 0.0 if self._may_claim_more else min(self._scanner.pause_s(), self._outages.pause_s())

    def finish(self, message: Message, *results: AttemptResult) -> None:
        """Free a message's slot, and keep the results of its delivery for the next poll to record."""
        if not self._partitions.finish(message, results):
            self._queue.release(message.number)
        url = self._urls.pop(message.number, message.url)
        if not self._holds_retries:
            self._outages.release(message.number)
        elif self._outages.finish(message, url, results):
            self._scanner.rescan()
        self._results += zip((message, *message.successors), results, strict=False)

    async def poll(self, database: Database, *, claims: bool, new_ids: Sequence[str] = ()) -> list[Message]:
        """Record the results, and return newly claimed messages. Raises if the database does not work.

        `new_ids` lists the messages stored since the last poll, if any are known.
        """
        self._new_ids = new_ids
        if claims:
            await self._remove_expired(database)
        try:
            claimed, run = await _transact(database, partial(self._poll_atomically, claims=claims))
        except Exception:
            await _transact(database, leases.check_table)
            claimed, run = await self._poll_row_by_row(database, claims=claims)
        successors = {message.number: len(message.successors) for message in claimed}
        lost = [candidate for candidate in self._reserved if candidate.number not in successors]
        for candidate in self._reserved:
            if count := successors.get(candidate.number):
                self._queue.charge(candidate.number, count * candidate.cost)
        for candidate in lost:
            self._queue.release(candidate.number)
            self._outages.release(candidate.number)
            self._scanner.ignore(candidate, self._lease_s)
        unused = [number for number in self._outages.granted(int) if number not in self._queue]
        for number in unused:
            self._outages.pass_turn(number)
        self._results, self._reserved, self._may_claim_more = [], [], bool(lost or unused or run.has_more)
        if self._partitions.has_finished_fresh_run and run.first is None:
            self._scanner.expect_more()
        self._partitions.committed(run)
        if run.first:
            claimed = [*claimed, run.first]
            if not run.first.is_new:
                self._outages.begin_retry(run.partition, run.first.number, run.first.url)
        self._urls |= {message.number: message.url for message in claimed}
        return claimed

    async def _poll_atomically(self, database: Database, *, claims: bool) -> tuple[list[Message], Run]:
        await self._partitions.release(database)
        await self._record(database, self._results, escapes=self._escapes_reasons)
        if not claims:
            return [], Run()
        await self._find_candidates(database)
        claimed = await self._add_successors(
            database, await leases.claim(database, self._reserved, self._lease_s)
        )
        return claimed, await self._claim_run(partial(self._partitions.claim, database))

    async def _claim_run(self, claim: Callable[[str], Awaitable[Run]]) -> Run:
        has_more = False
        for partition in self._partitions.ready() if self._is_free() else ():
            run = await claim(partition)
            if run.first is None or run.first.is_new:
                self._outages.pass_turn(partition)
            if run.first:
                return run
            has_more |= run.has_more
        return Run(has_more=has_more)

    async def _add_successors(self, database: Database, claimed: list[Message]) -> list[Message]:
        """Add successors to the claimed messages, using up to half of each destination's free capacity."""
        costs = {candidate.number: candidate.cost for candidate in self._reserved}
        groups: dict[tuple[str, int], list[Message]] = {}
        for message in claimed:
            if costs[message.number] < SLOT and message.message_key != message.id:
                groups.setdefault((message.url, costs[message.number]), []).append(message)
        extended: dict[int, Message] = {}
        for (url, cost), heads in groups.items():
            shares = sum(unit * len(group) for (other, unit), group in groups.items() if other == url)
            count = self._queue.capacity(heads[0].number) // 2 // shares
            if count >= SUCCESSORS_MIN:
                messages = await leases.with_successors(database, heads, count, cost * SHARE_BYTES)
                extended |= {message.number: message for message in messages}
        return [extended.get(message.number, message) for message in claimed]

    async def _poll_row_by_row(self, database: Database, *, claims: bool) -> tuple[list[Message], Run]:
        with suppress(Exception):  # on failure, the run ends once its first message finishes or is due again
            await _transact(database, self._partitions.release)
        for message, result in self._results:
            await self._record_one(database, message, result)
        if not claims:
            return [], Run()
        await _transact(database, self._find_candidates)
        claimed = [
            message for candidate in self._reserved for message in await self._claim_one(database, candidate)
        ]
        return claimed, await self._claim_run(partial(self._claim_single_run, database))

    async def _find_candidates(self, database: Database) -> None:
        """Fill the queue, and take the candidates for which there are slots."""
        unfinished_keys = {
            message.message_key: message.number
            for message, result in self._results
            if message.message_key != message.id or result.kind is not ResultKind.SUCCEEDED
        }
        await self._scanner.find_oldest(database, "number", list(unfinished_keys.values()))
        await self._scanner.find_oldest(database, "id", self._new_ids)
        await self._scanner.scan(database)
        if self._outages.grant_turns():
            self._scanner.rescan()
        await self._scanner.find_oldest(database, "number", self._outages.granted(int))
        while taken := self._queue.take():
            for candidate in taken:
                if self._outages.admit(candidate):
                    self._reserved.append(candidate)
                else:
                    self._queue.release(candidate.number)

    async def _record(
        self, database: Database, results: list[tuple[Message, AttemptResult]], *, escapes: bool
    ) -> None:
        if escapes:
            results = [
                (message, result._replace(reason=to_ascii(result.reason))) for message, result in results
            ]
        await leases.record_results(database, results, self._keep_s)

    async def _record_one(self, database: Database, message: Message, result: AttemptResult) -> None:
        record = partial(self._record, results=[(message, result)])
        if not result.reason.isascii() and not self._escapes_reasons:
            with suppress(Exception):  # the database's encoding may not support a character
                return await _transact(database, partial(record, escapes=False))
        try:
            await _transact(database, partial(record, escapes=True))
            self._escapes_reasons |= not result.reason.isascii()
        except Exception as error:
            _log_row(message.number, "cannot record its result", error)

    async def _claim_one(self, database: Database, candidate: Candidate) -> list[Message]:
        try:
            claim = partial(leases.claim, candidates=[candidate], lease_s=self._lease_s)
            return await _transact(database, claim)
        except Exception as error:
            await self._postpone_failed(database, candidate, error)
            return []

    async def _claim_single_run(self, database: Database, partition: str) -> Run:
        try:
            return await _transact(
                database, partial(self._partitions.claim, partition=partition, is_single=True)
            )
        except Exception as error:
            if self._partitions.chosen:
                await self._postpone_failed(database, self._partitions.chosen, error)
            else:
                text = "the relay cannot claim a partition, and will retry: %s"
                self._log.warn(kind := type(error).__name__, text, kind)
            return Run()

    async def _postpone_failed(self, database: Database, candidate: Candidate, error: Exception) -> None:
        _log_row(candidate.number, "cannot read or claim it", error)
        reason = f"the relay cannot read or claim this row: {type(error).__name__}"
        with suppress(Exception):  # e.g. a locked row. Like any lost claim, it is ignored for a while
            postpone = partial(leases.postpone, candidate=candidate, reason=reason, delay_s=self._lease_s)
            await _transact(database, postpone)

    async def _remove_expired(self, database: Database) -> None:
        """Delete old rows in a separate transaction, so that a failure does not stop deliveries."""
        if time.monotonic() < self._remove_at:
            return
        self._remove_at = time.monotonic() + self._poll_s
        try:
            if await _transact(database, leases.remove_expired) == leases.REMOVE_ROWS:
                self._remove_at = 0.0
            self._can_remove = True
        except Exception as error:
            await _transact(database, leases.check_table)
            if self._can_remove:
                logger.warning(
                    "the relay cannot delete old messages, and will retry: %s", type(error).__name__
                )
            self._can_remove = False


async def _transact[Result](database: Database, body: Callable[[Database], Awaitable[Result]]) -> Result:
    """Run a transaction in which no single row or query plan can hold up the relay for long."""

    async def bounded(database: Database) -> Result:
        await database.limit_lock_waits()
        if database.is_postgres:
            # An outbox is usually empty, and its statistics reflect that. The planner would then sort a whole
            # backlog for each page, or scan it for a list of rows, instead of reading an index.
            await database.select(
                "SELECT set_config('enable_sort', 'off', true),"
                " set_config('enable_seqscan', 'off', true) AS scans"
            )
        try:
            return await body(database)
        except RowExists as error:  # `transact` would retry it, but a relay inserts nothing
            raise ValueError("a constraint or trigger rejected the change") from error

    return await transact(database, bounded)


def _log_row(number: int, problem: str, error: Exception) -> None:
    """Log only the type of the error, since its text may quote the row."""
    logger.warning("outbox row %d: the relay %s, and will retry: %s", number, problem, type(error).__name__)
