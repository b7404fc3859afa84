"""A coordinator in memory. It stores transactions but calls no services: the tests decide how
transactions end."""

from __future__ import annotations

import time

from coordinator.acks import no_policy
from coordinator.errors import Conflict, NotFound
from coordinator.participants import Participant
from coordinator.runtime import State
from coordinator.scope import Scope
from coordinator.storage.queries import Page, Query
from coordinator.storage.topics import Topic
from coordinator.transaction import (
    TWO_PHASE,
    Attempt,
    Branch,
    CallKey,
    Result,
    Status,
    Transaction,
    TransactionOutcome,
)
from coordinator.workflows import Whereabouts, Workflows

CLOCK_BEHIND_MS = 5_000
"""The difference between Unix time and the coordinator's clock, which is behind."""


class FakeCoordinator:
    def __init__(self) -> None:
        self.transactions: dict[str, Transaction] = {}
        self.timelines: dict[str, list[Attempt]] = {}
        self.subscribers: dict[str, dict[str, str]] = {}
        self.queries: list[Query] = []
        self.waits_s: list[float] = []
        self.repairs: list[tuple[str, ...]] = []
        self.is_paused = True
        self.ack_barrier = no_policy
        self.workflows: Workflows | None = None
        self.held_up: set[str] = set()
        """Transactions that wait for a participant."""
        self.places: dict[str, Whereabouts] = {}
        """Where workflows run."""

    def state(self) -> State:
        began_ms = 1_767_225_600_000
        failing = ("connection refused", began_ms, began_ms + 30_000)
        participant = Participant("http://a.example:80", False, 1, 64, 5, 3, *failing)
        return State("n1", self.is_paused, ("n2", 7), ("n2", "n1"), 1, 0, (participant,))

    def unix_ms(self, at: int) -> int:
        return at and at + CLOCK_BEHIND_MS

    def attention(self, transaction: Transaction) -> str:
        return transaction.attention()

    def whereabouts(self, transaction: Transaction) -> Whereabouts | None:
        return self.places.get(transaction.gid)

    def waits_for(self, transaction: Transaction) -> Participant | None:
        return self.state().participants[0] if transaction.gid in self.held_up else None

    def _save(self, transaction: Transaction, status: Status) -> None:
        transaction.created_unix_ms = transaction.updated_unix_ms = time.time_ns() // 1_000_000
        transaction.began = transaction.due = transaction.created_unix_ms - CLOCK_BEHIND_MS
        transaction.status = status
        self.transactions[transaction.gid] = transaction

    def _find(self, gid: str) -> Transaction:
        if gid not in self.transactions:
            raise NotFound(f"there is no transaction {gid}")
        return self.transactions[gid]

    def _move(self, gid: str, allowed: set[Status], status: Status) -> Transaction:
        found = self._find(gid)
        if found.status not in allowed | {status}:
            raise Conflict(f"transaction {gid} is {found.status}")
        found.status = status
        return found

    async def prepare(self, transaction: Transaction, scope: Scope) -> None:
        if transaction.gid in self.transactions:
            self._move(transaction.gid, set(), Status.PREPARED)
        else:
            self._save(transaction, Status.PREPARED)

    async def submit(self, transaction: Transaction, scope: Scope) -> None:
        if transaction.gid in self.transactions or transaction.model in TWO_PHASE:
            if transaction.branches and transaction.branches != self._find(transaction.gid).branches:
                raise Conflict(f"there is another transaction {transaction.gid}")
            self._move(transaction.gid, {Status.PREPARED}, Status.SUBMITTED)
        else:
            self._save(transaction, Status.SUBMITTED)

    async def abort(self, gid: str, model: str, reason: str, scope: Scope) -> None:
        self._move(gid, {Status.PREPARED}, Status.ABORTING).rollback_reason = reason

    async def register(self, gid: str, model: str, branch: Branch, scope: Scope) -> None:
        self._move(gid, set(), Status.PREPARED).branches.append(branch)

    async def get(self, gid: str) -> Transaction | None:
        return self.transactions.get(gid)

    async def timeline(self, gid: str) -> list[Attempt]:
        return self.timelines.get(gid, [])

    async def find(self, query: Query) -> Page:
        """Return the page at the cursor, which is a number here. Only two of the filters work."""
        self.queries.append(query)
        found = [
            transaction
            for transaction in self.transactions.values()
            if query.status in (None, transaction.status)
            and transaction.gid in (query.gids or [transaction.gid])
        ]
        begin = int(query.cursor or 0)
        end = begin + query.limit
        return Page(found[begin:end], str(end) if len(found) > end else "")

    async def wait(self, gid: str, timeout_s: float) -> TransactionOutcome:
        self.waits_s.append(timeout_s)
        found = self._find(gid)
        return TransactionOutcome(
            found.status, found.rollback_reason, found.status.is_final or found.is_decided
        )

    async def retry(self, gid: str, by: str, reason: str = "") -> None:
        self._act("retry", gid, by)

    async def roll_back(self, gid: str, by: str, reason: str = "") -> None:
        self._move(gid, {Status.PREPARED, Status.SUBMITTED}, Status.ABORTING).rollback_reason = reason
        self._act("rollback", gid, by)

    async def stop(self, gid: str, by: str, reason: str = "") -> None:
        self._move(gid, {Status.PREPARED, Status.SUBMITTED, Status.ABORTING}, Status.FAILED)
        self._act("stop", gid, by)

    async def repair(self, gid: str, key: CallKey, how: str, by: str, reason: str, url: str = "") -> None:
        self._find(gid)
        self.repairs.append((gid, str(key), how, reason, url))

    def _act(self, op: str, gid: str, by: str) -> None:
        timeline = self.timelines.setdefault(gid, [])
        number = len(timeline) + 1
        now = self._find(gid).created_unix_ms
        timeline.append(Attempt(number, "", op, "n1", 7, now, 0, Result.DONE, detail=f"by {by}"))

    async def unreadable(self) -> dict[str, str]:
        return {}

    async def resume(self, by: str) -> None:
        self.is_paused = False

    async def add_topic_url(self, topic: str, url: str, remark: str) -> None:
        urls = self.subscribers.setdefault(topic, {})
        if url in urls:
            raise Conflict("this url exists")
        urls[url] = remark

    async def remove_topic_url(self, topic: str, url: str) -> None:
        if url not in self.subscribers.get(topic, {}):
            raise NotFound("no such url")
        del self.subscribers[topic][url]

    async def remove_topic(self, topic: str) -> None:
        if topic not in self.subscribers:
            raise NotFound("no such topic")
        del self.subscribers[topic]

    async def topics(self) -> list[Topic]:
        return [Topic(name, urls, len(urls)) for name, urls in sorted(self.subscribers.items())]
