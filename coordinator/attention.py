"""Which transactions need a person, and why.

There are two reasons:

    its own calls keep failing    `Transaction.attention` sees that from its state. The store has an index
    it waits for a participant    depends on the participants, which the executor publishes. So each node
    that has failed for long      finds these transactions for itself. Thousands may wait for the same
                                  participant, and writing to all of them would only add to the trouble

A participant that fails gets few calls. So most of the transactions that wait for it have no failures of
their own.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from time import perf_counter
from typing import Final

from coordinator.execution.timer_queue import TimerQueue
from coordinator.models import MODELS
from coordinator.participants import Participant, called_by
from coordinator.storage import encoding, keys, records
from coordinator.storage.kv import KV, Change, Item, prefix_end
from coordinator.transaction import Transaction

FAILING_MS: Final = 300_000
"""When a participant has failed for this long, a person should look. A transaction whose own calls fail needs
one after about the same time."""
LOOK_S: Final = 1.0
"""Time between two looks at changed transactions. Most of them have ended by then."""
TURN_S: Final = 0.002
REST_S: Final = 0.01
"""After the first time of work, the second one belongs to others: thousands of transactions delay nobody."""


def waits_for(
    transaction: Transaction, participants: Collection[Participant], now: int
) -> Participant | None:
    """Return the participant that holds up a transaction, if there is one: the address or the route that has
    failed for longest, or else the one with the longest line. `now`: by the coordinator's clock."""
    troubled = [each for each in participants if each.failing_since_unix_ms or each.waiting]
    if transaction.status.is_final or not troubled:
        return None
    calls = MODELS[transaction.model].next_calls(transaction, now)
    found = [(key, each) for key in calls for each in called_by(transaction.url(key), troubled)]
    failing = [each for _, each in found if each.failing_since_unix_ms]
    if failing:
        return min(failing, key=lambda each: each.failing_since_unix_ms)
    busy = [each for key, each in found if not transaction.call(key).is_running]
    return max(busy, key=lambda each: each.waiting, default=None)


def why(transaction: Transaction, participant: Participant | None, unix_ms: int) -> str:
    """Say why a person should look at a transaction that waits for `participant`; "" if nobody need do so."""
    if reason := transaction.attention():
        return reason
    if participant is None or not participant.failing_since_unix_ms:
        return ""
    failing_ms = unix_ms - participant.failing_since_unix_ms
    if failing_ms < FAILING_MS:
        return ""
    return f"{participant.address} has failed for {failing_ms // 60_000} minutes: {participant.reason}"


class Attention:
    """The transactions that need a person, as this node knows them."""

    def __init__(
        self, kv: KV, timers: TimerQueue, unix_ms: Callable[[], int], why: Callable[[Transaction], str]
    ) -> None:
        """`why` says why a transaction needs a person now; "" if it does not."""
        self._kv = kv
        self._timers = timers
        self._unix_ms = unix_ms
        self.why = why
        self._indexed: set[str] = set()
        """The keys of the index in the store."""
        self._held_up: dict[str, str] = {}
        """Transactions that wait for a participant which has failed for long. By id, the keys that they would
        have in the index."""
        self._held_up_keys: list[str] = []
        """The same keys in order."""
        self._failing_since: dict[str, int] = {}
        """Addresses and routes that fail, with the Unix time of their first failure."""
        self._failing: set[str] = set()
        """The addresses and routes that have failed for long."""
        self._changed: set[str] = set()
        """Transactions to look at."""
        self._news = asyncio.Event()

    def __len__(self) -> int:
        return len(self._indexed) + sum(key not in self._indexed for key in self._held_up_keys)

    async def load(self) -> None:
        """Read everything again. `receive` keeps it up to date."""
        prefix = keys.ATTENTION
        self._indexed = {item.key for item in await self._kv.range(prefix, prefix_end(prefix))}
        self._look_at_all()
        self._news.set()

    def receive(self, change: Change) -> None:
        """Apply a change of the index."""
        (self._indexed.discard if change.value is None else self._indexed.add)(change.key)

    def receive_states(self, changes: Iterable[Change]) -> None:
        """Learn which transactions have changed, after the timer queue has."""
        if not (self._failing or self._held_up):
            return
        for change in changes:
            gid = keys.gid_of_state(change.key)
            if gid in self._timers:
                self._changed.add(gid)
                self._news.set()
            else:
                self._list(gid, None)

    def receive_participants(self, participants: Iterable[Participant]) -> None:
        known = {each.address: each.failing_since_unix_ms for each in participants}
        self._failing_since = {address: since for address, since in known.items() if since}
        if self._failing_since or self._failing:
            self._news.set()

    def _look_at_all(self) -> None:
        self._changed.update(self._held_up)
        if self._failing:
            self._changed.update(self._timers)

    async def run(self) -> None:
        """Keep up with the participants and the transactions, until cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._next_s()):
                    await self._news.wait()
            await asyncio.sleep(LOOK_S)
            self._news.clear()
            failing = {address for address, since in self._failing_since.items() if self._is_long(since)}
            if failing != self._failing:
                self._failing = failing
                self._look_at_all()
            began_s = perf_counter()
            while self._changed:
                await self._look(self._changed.pop())
                if perf_counter() - began_s > TURN_S:
                    await asyncio.sleep(REST_S)
                    began_s = perf_counter()

    def _is_long(self, since_unix_ms: int) -> bool:
        return self._unix_ms() - since_unix_ms >= FAILING_MS

    def _next_s(self) -> float | None:
        """Return when the next participant will have failed for long; None if none will."""
        times = [since for since in self._failing_since.values() if not self._is_long(since)]
        return (min(times) + FAILING_MS - self._unix_ms()) / 1000 if times else None

    async def _look(self, gid: str) -> None:
        key = None
        if self._failing and gid in self._timers:
            with suppress(encoding.UnknownVersion):  # newer nodes know about it
                stored = await records.read(self._kv, gid)
                if stored is not None and gid in self._timers and self.why(stored.transaction):
                    key = keys.ATTENTION + keys.position(stored.transaction)
        self._list(gid, key)

    def _list(self, gid: str, key: str | None) -> None:
        """Note under which key a transaction belongs into the index, if it does."""
        known = self._held_up.pop(gid, None)
        if known is not None:
            del self._held_up_keys[bisect_left(self._held_up_keys, known)]
        if key is not None:
            self._held_up[gid] = key
            insort(self._held_up_keys, key)

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        """Read the index in the store as if it had all these transactions."""
        items = await self._kv.range(start, end, limit=limit, backwards=backwards)
        known = self._held_up_keys
        first, last = bisect_left(known, start), bisect_left(known, end)
        if limit:
            first, last = (max(first, last - limit), last) if backwards else (first, min(last, first + limit))
        found = sorted({item.key for item in items}.union(known[first:last]), reverse=backwards)
        return [Item(key, b"", 0) for key in (found[:limit] if limit else found)]
