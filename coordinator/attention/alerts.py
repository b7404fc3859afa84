"""Notifies recipients of transactions that need attention: once per cause, escalating if the cause persists.

Thousands of transactions may wait for the same participant, so they are grouped by cause
(`causes.py`). For each cause, the store records when it was first seen and who has been notified.
Delivery is at least once. If the primary executor dies before it sends a notice, the next primary sends it.
If it dies after sending but before recording the delivery, the next primary resends it with the same id.

A notice that was not delivered is retried with exponential backoff for as long as its cause lasts. Backoffs
are only in memory, so a new primary executor makes one attempt immediately.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from math import inf
from typing import Any, Final, NamedTuple, Protocol

from coordinator.attention.causes import Cause, workflow_failure
from coordinator.storage import encoding, keys
from coordinator.storage.kv import KV, Write
from coordinator.storage.queries import Page, Query
from coordinator.transaction import Transaction
from quorumlog._protocol.backoff import backoff_s

logger = logging.getLogger(__name__)

SCAN_INTERVAL_S: Final = 15.0
SCAN_TRANSACTIONS_MAX: Final = 500
"""The limit on transactions read per scan. If more need attention, a scan reads the newest ones plus the next
page of the rest."""
CAUSES_MAX: Final = 50
"""Any further causes in a scan are reported together, as `OTHER_CAUSES`."""
OTHER_CAUSES: Final = "other causes"
BACKOFF_S_MAX: Final = 900.0
"""Notices call for action, so a recipient that recovers must get them soon."""
EXAMPLES: Final = 5
RESOLVED_AFTER_MS: Final = 120_000
"""A cause that has been absent for this long is resolved. If it comes back, it is notified again."""


@dataclass(frozen=True, slots=True)
class Recipient:
    after_ms: int
    """How long a cause must persist before this recipient is notified."""
    target: str = field(repr=False)
    secret: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class Notice:
    """A notification about all transactions that need attention for the same cause."""

    notice_id: str
    """Stays the same across retries, so that the recipient can deduplicate."""
    cause: str
    """The failing address or route, or whatever else the transactions have in common."""
    reason: str
    since_unix_ms: int
    count: int
    """The number of transactions with this cause. It is a lower bound if one scan cannot read them all."""
    examples: tuple[str, ...]
    """The ids of a few of these transactions."""


class Undelivered(NamedTuple):
    """A failed delivery, with the backoff that the recipient requested."""

    is_overloaded: bool = False
    """Whether the backoff also applies to the recipient's other notices."""
    retry_after_s: float = 0.0
    """How long to pause all notices to the recipient; infinite to stop them permanently."""


class _Backoff(NamedTuple):
    failures: int = 0
    until_s: float = -inf
    """When the backoff ends, in event loop time."""


class TransactionSource(Protocol):
    """The part of `Coordinator` that alerts use."""

    @property
    def is_primary(self) -> bool: ...

    async def find(self, query: Query) -> Page: ...

    def attention(self, transaction: Transaction) -> str: ...

    def cause(self, transaction: Transaction) -> Cause: ...


Notify = Callable[[Recipient, Notice], Awaitable[Undelivered | None]]
"""Sends a notice. Returns None if it was delivered."""


class Alerts:
    """Periodically scans for transactions that need attention, and notifies the recipients."""

    def __init__(
        self,
        kv: KV,
        coordinator: TransactionSource,
        recipients: Sequence[Recipient],
        notify: Notify,
        unix_ms: Callable[[], int],
    ) -> None:
        self._kv = kv
        self._coordinator = coordinator
        self._recipients = recipients
        self._notify = notify
        self._unix_ms = unix_ms
        self._cursor = ""
        """Where the next scan resumes among the older transactions; empty if the last pass is complete."""
        self._pass_started_ms = self._last_complete_pass_ms = 0
        """When the current pass over all transactions began, and when the last complete pass began."""
        self._backoffs: dict[tuple[str, Recipient], _Backoff] = {}
        """The backoffs of the notices that were not delivered, by cause and recipient."""
        self._paused_until_s: dict[Recipient, float] = {}

    async def run(self) -> None:
        """Scan periodically, until cancelled. Only the primary executor sends notices."""
        while True:
            await asyncio.sleep(SCAN_INTERVAL_S)
            if self._coordinator.is_primary:
                try:
                    await self.scan()
                except Exception as error:  # the next scan may succeed after any error
                    logger.warning("cannot scan for transactions that need attention; will retry: %s", error)

    async def scan(self) -> None:
        """Record the current causes, and send the notices that are due and were not sent yet."""
        now = self._unix_ms()
        item = await self._kv.get(keys.ALERTS)
        stored: dict[str, dict[str, Any]] = encoding.decode(item.value) if item else {}
        by_cause = self._group_by_cause(await self._next_transactions(now))
        for cause in by_cause:
            stored.setdefault(cause, {"since": now, "told": []})["seen"] = now
        resolved_before_ms = min(now - RESOLVED_AFTER_MS, self._last_complete_pass_ms - 1)
        active = {cause: entry for cause, entry in stored.items() if entry["seen"] > resolved_before_ms}
        self._backoffs = {key: backoff for key, backoff in self._backoffs.items() if key[0] in active}
        if not by_cause and active == stored:
            return
        # A cause's start time is part of the notice id, so it must be stored before anything is sent.
        revision = await self._store(active, item.revision if item else 0)
        if revision is None:
            return  # another node has scanned concurrently
        has_notified = False
        for cause, transactions in by_cause.items():
            entry = active[cause]
            for recipient in self._recipients:
                name = _recipient_id(recipient)
                if name not in entry["told"] and now - entry["since"] >= recipient.after_ms:
                    notice = self._notice(cause, entry["since"], transactions, name)
                    if await self._send(recipient, notice):
                        entry["told"].append(name)
                        has_notified = True
        if has_notified:
            await self._store(active, revision)

    async def _send(self, recipient: Recipient, notice: Notice) -> bool:
        """Send a notice, unless it or its recipient is in a backoff. Return whether it was delivered."""
        now_s, key = asyncio.get_running_loop().time, (notice.cause, recipient)
        failures, until_s = self._backoffs.get(key, _Backoff())
        if now_s() < max(until_s, self._paused_until_s.get(recipient, -inf)):
            return False
        undelivered = await self._notify(recipient, notice)
        if undelivered is None:
            return True
        wait_s = backoff_s(failures, first_s=SCAN_INTERVAL_S, max_s=BACKOFF_S_MAX)
        self._backoffs[key] = _Backoff(failures + 1, now_s() + wait_s)
        pause_s = max(undelivered.retry_after_s, wait_s if undelivered.is_overloaded else 0.0)
        self._paused_until_s[recipient] = now_s() + pause_s
        return False

    async def _store(self, causes: Mapping[str, Any], revision: int) -> int | None:
        return await self._kv.write(Write({keys.ALERTS: revision}, {keys.ALERTS: encoding.encode(causes)}))

    async def _next_transactions(self, now: int) -> Iterable[Transaction]:
        """Return the newest transactions that need attention, plus the next page of the rest, oldest first.
        Thousands of transactions blocked on one participant thus cannot hide another cause for long."""
        if not self._cursor:
            self._pass_started_ms = now
        query = Query(needs_attention=True, limit=SCAN_TRANSACTIONS_MAX // 2)
        newest = await self._coordinator.find(query)
        by_id = {transaction.gid: transaction for transaction in newest.transactions}
        self._cursor, cursor = "", self._cursor
        if newest.next_cursor:
            others = await self._coordinator.find(replace(query, newest_first=False, cursor=cursor))
            by_id |= {transaction.gid: transaction for transaction in others.transactions}
            self._cursor = others.next_cursor
        if not self._cursor:
            self._last_complete_pass_ms = self._pass_started_ms
        return by_id.values()

    def _group_by_cause(self, transactions: Iterable[Transaction]) -> Mapping[str, list[Transaction]]:
        by_cause: dict[str, list[Transaction]] = {}
        for transaction in transactions:
            cause = self._coordinator.cause(transaction).name
            has_capacity = cause in by_cause or len(by_cause) < CAUSES_MAX
            by_cause.setdefault(cause if has_capacity else OTHER_CAUSES, []).append(transaction)
        return by_cause

    def _notice(self, cause: str, since: int, transactions: Sequence[Transaction], name: str) -> Notice:
        examples = tuple(transaction.gid for transaction in transactions[:EXAMPLES])
        notice_id = sha256(f"{cause} {since} {name}".encode()).hexdigest()[:32]
        reason = workflow_failure(transactions[0]) or self._coordinator.attention(transactions[0])
        return Notice(notice_id, cause, reason, since, len(transactions), examples)


def _recipient_id(recipient: Recipient) -> str:
    """Return a hash that identifies a recipient in the store. Its URL may contain a secret."""
    return sha256(f"{recipient.after_ms} {recipient.target}".encode()).hexdigest()[:16]
