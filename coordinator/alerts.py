"""Tells people of transactions that need them: once for each cause, and later others if the cause lasts.

Thousands of transactions may wait for the same participant. So the cause counts, which is the address that
fails. For each cause, the store has its beginning and who was told.

    the executor dies     what is left
    --------------------  ------------------------------------------------------------------------------------
    before somebody is    nothing: the next executor tells him
    told
    after that, before    the same. He is told twice, with the same id
    the store knows
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, Final, Protocol

from coordinator.participants import Participant, route_of
from coordinator.storage import encoding, keys
from coordinator.storage.kv import KV, Write
from coordinator.storage.queries import Page, Query
from coordinator.transaction import Transaction

logger = logging.getLogger(__name__)

LOOK_S: Final = 15.0
LOOKED_AT_MAX: Final = 500
"""At most this many transactions that need somebody are read at once. If there are more, these are the
newest, and in turns a part of the others."""
CAUSES_MAX: Final = 50
EXAMPLES: Final = 5
FORGOTTEN_MS: Final = 120_000
"""A cause that was absent for this long is over. If it comes back, it is a new one."""


@dataclass(frozen=True, slots=True)
class Recipient:
    """Somebody who wants to know."""

    after_ms: int
    """How long a cause must last before he is told."""
    target: str
    secret: str = ""


@dataclass(frozen=True, slots=True)
class Notice:
    """What one of them is told."""

    notice_id: str
    """The same if it is repeated."""
    cause: str
    """The address that fails, or what else they have in common."""
    reason: str
    since_unix_ms: int
    count: int
    """The number of transactions that need somebody because of it. Among thousands, there may be more."""
    examples: tuple[str, ...]
    """Ids of some of them."""


class Knowing(Protocol):
    """What this needs from `Coordinator`."""

    @property
    def is_primary(self) -> bool: ...

    async def find(self, query: Query) -> Page: ...

    def attention(self, transaction: Transaction) -> str: ...

    def waits_for(self, transaction: Transaction) -> Participant | None: ...


Tell = Callable[[Recipient, Notice], Awaitable[bool]]
"""Returns whether he has got it, or never will."""


class Alerts:
    def __init__(
        self,
        kv: KV,
        knowing: Knowing,
        recipients: Sequence[Recipient],
        tell: Tell,
        unix_ms: Callable[[], int],
    ) -> None:
        self._kv = kv
        self._knowing = knowing
        self._recipients = recipients
        self._tell = tell
        self._unix_ms = unix_ms
        self._place = ""
        """Where the next look at the others begins; empty if all were looked at."""
        self._round_ms = self._whole_round_ms = 0
        """When the present round through all of them began, and when the last whole one did."""

    async def run(self) -> None:
        """Look again and again, until cancelled. Only the keeper tells anybody."""
        while True:
            await asyncio.sleep(LOOK_S)
            if self._knowing.is_primary:
                try:
                    await self.look()
                except Exception as error:  # whatever it is, the next look may succeed
                    logger.warning(
                        "cannot look for transactions that need somebody, and will try again: %s", error
                    )

    async def look(self) -> None:
        """Compare the causes with those of the last look, and tell whoever does not know yet."""
        now = self._unix_ms()
        item = await self._kv.get(keys.ALERTS)
        known: dict[str, dict[str, Any]] = encoding.decode(item.value) if item else {}
        found = self._causes(await self._transactions(now))
        for cause in found:
            known.setdefault(cause, {"since": now, "told": []})["seen"] = now
        over_ms = min(now - FORGOTTEN_MS, self._whole_round_ms - 1)
        left = {cause: entry for cause, entry in known.items() if entry["seen"] > over_ms}
        if not found and left == known:
            return
        # Their beginning is part of the id of a notice, so it is stored first.
        revision = await self._store(left, item.revision if item else 0)
        if revision is None:
            return  # another node has looked
        is_news = False
        for cause, transactions in found.items():
            entry = left[cause]
            for recipient in self._recipients:
                name = _name(recipient)
                if name not in entry["told"] and now - entry["since"] >= recipient.after_ms:
                    notice = self._notice(cause, entry["since"], transactions, name)
                    if await self._tell(recipient, notice):
                        entry["told"].append(name)
                        is_news = True
        if is_news:
            await self._store(left, revision)

    async def _store(self, known: Mapping[str, Any], revision: int) -> int | None:
        return await self._kv.write(Write({keys.ALERTS: revision}, {keys.ALERTS: encoding.encode(known)}))

    async def _transactions(self, now: int) -> Iterable[Transaction]:
        """Return the newest that need somebody, and some of the others, the oldest first. So thousands that
        wait for one participant hide no other cause for long."""
        if not self._place:
            self._round_ms = now
        query = Query(needs_attention=True, limit=LOOKED_AT_MAX // 2)
        newest = await self._knowing.find(query)
        found = {transaction.gid: transaction for transaction in newest.transactions}
        self._place, place = "", self._place
        if newest.next_cursor:
            others = await self._knowing.find(replace(query, newest_first=False, cursor=place))
            found |= {transaction.gid: transaction for transaction in others.transactions}
            self._place = others.next_cursor
        if not self._place:
            self._whole_round_ms = self._round_ms
        return found.values()

    def _causes(self, transactions: Iterable[Transaction]) -> Mapping[str, list[Transaction]]:
        found: dict[str, list[Transaction]] = {}
        for transaction in transactions:
            cause = self._cause(transaction)
            if cause in found or len(found) < CAUSES_MAX:
                found.setdefault(cause, []).append(transaction)
        return found

    def _cause(self, transaction: Transaction) -> str:
        participant = self._knowing.waits_for(transaction)
        if participant is not None and participant.failing_since_unix_ms:
            return participant.address
        failures = {key: call.failures for key, call in transaction.calls.items() if call.failures}
        if not failures:
            return "initiators that do not answer"
        return route_of(transaction.url(max(failures, key=lambda key: failures[key])))

    def _notice(self, cause: str, since: int, transactions: Sequence[Transaction], name: str) -> Notice:
        examples = tuple(transaction.gid for transaction in transactions[:EXAMPLES])
        notice_id = sha256(f"{cause} {since} {name}".encode()).hexdigest()[:32]
        reason = self._knowing.attention(transactions[0])
        return Notice(notice_id, cause, reason, since, len(transactions), examples)


def _name(recipient: Recipient) -> str:
    """Return a name for the store, which must have no secrets: a URL may have one."""
    return sha256(f"{recipient.after_ms} {recipient.target}".encode()).hexdigest()[:16]
