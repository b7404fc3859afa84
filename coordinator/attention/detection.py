"""Finds the transactions that need attention, that is, an operator's intervention.

A transaction needs attention in two cases:

* Its own calls keep failing. `Transaction.attention` derives this from the transaction's state, and the store
  keeps an index of such transactions.
* It is blocked by a participant that has been failing for a long time. An open circuit breaker lets few calls
  through, so most blocked transactions have no failures of their own. Each node computes this set in memory
  from the executors' reports, because thousands of extra writes would only add load during the outage.

The same background check sorts both kinds into groups by cause.
"""

import asyncio
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final

from coordinator.attention.causes import Cause
from coordinator.attention.groups import Group, Groups
from coordinator.errors import Unreadable
from coordinator.execution.timer_queue import TimerQueue
from coordinator.models import MODELS
from coordinator.participants.reports import Participant, matching
from coordinator.scope import Scope
from coordinator.storage import encoding, keys, records
from coordinator.storage.index_cursors import FilteredReader
from coordinator.storage.kv import KV, Change, Item, prefix_end
from coordinator.transaction import Transaction

FAILURE_THRESHOLD_MS: Final = 300_000
"""A participant needs attention after failing this long. A transaction whose own calls fail needs attention
after about the same time."""
CHECK_INTERVAL_S: Final = 1.0
"""The delay before changed transactions are checked. Most of them finish within this time."""
TIME_SLICE_S: Final = 0.002
"""The longest that a check runs without sleeping."""
SLEEP_S: Final = 0.01
"""Sleep this long after each time slice, so that checking thousands of transactions delays no other task."""
URGENT_CHECKS_MAX: Final = 200
"""How many pending checks a request for the groups makes itself, so that a few are counted at once."""


def waits_for(
    transaction: Transaction, participants: Collection[Participant], now: int
) -> Participant | None:
    """Return the participant that blocks a transaction, if any: the address or route that has been failing
    longest, or else the one with the longest wait queue. `now` is a time of the coordinator's clock."""
    blocking = [state for state in participants if state.failing_since_unix_ms or state.waiting]
    if transaction.status.is_final or not blocking:
        return None
    calls = MODELS[transaction.model].next_calls(transaction, now)
    found = [(key, participant) for key in calls for participant in matching(transaction.url(key), blocking)]
    failing = [participant for _, participant in found if participant.failing_since_unix_ms]
    if failing:
        return min(failing, key=lambda participant: participant.failing_since_unix_ms)
    busy = [participant for key, participant in found if not transaction.call(key).is_running]
    return max(busy, key=lambda participant: participant.waiting, default=None)


def why(transaction: Transaction, participant: Participant | None, unix_ms: int) -> str:
    """Return why a transaction needs attention, or "" if it does not. `participant` is blocking it."""
    if reason := transaction.attention():
        return reason
    if participant is None or not participant.failing_since_unix_ms:
        return ""
    failing_ms = unix_ms - participant.failing_since_unix_ms
    if failing_ms < FAILURE_THRESHOLD_MS:
        return ""
    return f"{participant.address} has been failing for {failing_ms // 60_000} minutes: {participant.reason}"


class Attention:
    """Tracks the transactions that need attention: those in the index, and those blocked by an outage."""

    def __init__(
        self,
        kv: KV,
        timers: TimerQueue,
        unix_ms: Callable[[], int],
        why: Callable[[Transaction], str],
        cause: Callable[[Transaction], Cause],
    ) -> None:
        """`why` returns a transaction's reason for attention, as the API shows it, and `cause` its cause."""
        self._kv = kv
        self._timers = timers
        self._unix_ms = unix_ms
        self.why = why
        self.cause = cause
        self._groups = Groups()
        self._ungrouped: set[str] = set()
        """The ids that may need attention, and have not been checked yet."""
        self._indexed: set[str] = set()
        """The keys of the index in the store."""
        self._blocked: dict[str, str] = {}
        """Maps the id of each transaction that is blocked by a long-failing participant to the key that it
        would have in the index."""
        self._blocked_keys: list[str] = []
        """The values of `_blocked`, sorted."""
        self._only_blocked: set[str] = set()
        """The values of `_blocked` that are not in the index."""
        self._failing_since: dict[str, int] = {}
        """The failing addresses and routes, with the Unix time of their first failure."""
        self._long_failing: set[str] = set()
        """The addresses and routes that have been failing for at least `FAILURE_THRESHOLD_MS`."""
        self._outages: set[tuple[str, int, bool]] = set()
        """What the failing addresses and routes contribute to causes."""
        self._grouped_outages = self._outages
        """The same when the groups were last checked."""
        self._dirty: set[str] = set()
        """The transactions to check next."""
        self._wake = asyncio.Event()

    def __len__(self) -> int:
        return len(self._indexed) + len(self._only_blocked)

    async def load(self) -> list[str]:
        """Reload the index from the store, and return its ids. `receive` keeps it up to date."""
        prefix = keys.ATTENTION
        self._indexed = {item.key for item in await self._kv.range(prefix, prefix_end(prefix))}
        self._only_blocked = {*self._blocked_keys} - self._indexed
        self._ungrouped = {*map(keys.gid_of, self._indexed)}
        self._check_all()
        self._wake.set()
        return [*map(keys.gid_of, self._indexed)]

    def receive(self, change: Change) -> None:
        key, gid = change.key, keys.gid_of(change.key)
        if change.value is not None:
            self._indexed.add(key)
            self._only_blocked.discard(key)
            self._ungrouped.add(gid)
            self._dirty.add(gid)
            self._wake.set()
            return
        self._indexed.discard(key)
        self._ungrouped.discard(gid)
        if self._blocked.get(gid) == key:
            self._only_blocked.add(key)
        else:
            self._groups.discard(gid)

    def receive_states(self, changes: Iterable[Change]) -> None:
        """Mark changed transactions for a check. The timer queue must have received the changes first."""
        if not (self._long_failing or self._groups):
            return
        for change in changes:
            gid = keys.gid_of_state(change.key)
            if gid not in self._timers:
                self._set_blocked(gid, None)
                self._groups.discard(gid)
            elif self._long_failing or gid in self._groups:
                self._dirty.add(gid)
                self._wake.set()

    def receive_participants(self, participants: Iterable[Participant]) -> None:
        failing = [each for each in participants if each.failing_since_unix_ms]
        self._failing_since = {each.address: each.failing_since_unix_ms for each in failing}
        self._outages = {(each.address, each.failing_since_unix_ms, each.is_service_down) for each in failing}
        if self._outages or self._grouped_outages:
            self._wake.set()

    def _check_all(self) -> None:
        self._dirty.update(self._groups.gids(), self._ungrouped)
        if self._long_failing:
            self._dirty.update(self._timers)
            self._ungrouped.update(gid for gid in self._timers if gid not in self._groups)

    async def run(self) -> None:
        """Check transactions again whenever they or their participants change, until cancelled."""
        now_s = asyncio.get_running_loop().time
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._time_to_threshold_s()):
                    await self._wake.wait()
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._wake.clear()
            failing = {address for address, since in self._failing_since.items() if self._is_prolonged(since)}
            if failing != self._long_failing:
                self._long_failing = failing
                self._check_all()
            if self._outages != self._grouped_outages:
                self._grouped_outages = self._outages
                self._dirty.update(self._groups.gids())
            began_s = now_s()
            while self._dirty:
                await self._check(self._dirty.pop())
                if now_s() - began_s > TIME_SLICE_S:
                    await asyncio.sleep(SLEEP_S)
                    began_s = now_s()

    def _is_prolonged(self, since_unix_ms: int) -> bool:
        return self._unix_ms() - since_unix_ms >= FAILURE_THRESHOLD_MS

    def _time_to_threshold_s(self) -> float | None:
        """Return the seconds until the next participant has been failing for too long; None if never."""
        times = [since for since in self._failing_since.values() if not self._is_prolonged(since)]
        return (min(times) + FAILURE_THRESHOLD_MS - self._unix_ms()) / 1000 if times else None

    async def _check(self, gid: str) -> None:
        may_be_blocked, stored = bool(self._long_failing) and gid in self._timers, None
        if may_be_blocked or gid in self._ungrouped or gid in self._groups:
            with suppress(encoding.UnknownVersion, Unreadable):  # reported by newer nodes or `doctor`
                stored = await records.read(self._kv, gid)
        self._ungrouped.discard(gid)
        key = keys.ATTENTION + keys.position(stored.transaction) if stored else ""
        # The transaction may have finished during the read.
        is_listed = key in self._indexed or (may_be_blocked and gid in self._timers)
        if stored is not None and is_listed and self.why(stored.transaction):
            self._set_blocked(gid, key if may_be_blocked else None)
            self._groups.add(stored.transaction, self.cause(stored.transaction))
        else:
            self._set_blocked(gid, None)
            self._groups.discard(gid)

    async def groups(self, scope: Scope) -> tuple[list[Group], bool]:
        """Return the groups that a token may see, and whether all that need attention have been counted."""
        for _ in range(URGENT_CHECKS_MAX):
            if not self._dirty:
                break
            await self._check(self._dirty.pop())
        return self._groups.within(scope), not self._ungrouped

    def with_cause(self, name: str) -> OneCause:
        return OneCause(self, name, lambda gid: self._groups.may_have_cause(gid, name))

    def _set_blocked(self, gid: str, key: str | None) -> None:
        """Record the index key of a blocked transaction. None means that it is no longer blocked."""
        previous = self._blocked.pop(gid, None)
        if previous is not None:
            del self._blocked_keys[bisect_left(self._blocked_keys, previous)]
            self._only_blocked.discard(previous)
        if key is not None:
            self._blocked[gid] = key
            insort(self._blocked_keys, key)
            if key not in self._indexed:
                self._only_blocked.add(key)

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        """Read a range of the stored index, merged with the blocked transactions that are only in memory."""
        items = await self._kv.range(start, end, limit=limit, backwards=backwards)
        blocked = self._blocked_keys
        first, last = bisect_left(blocked, start), bisect_left(blocked, end)
        if limit:
            first, last = (max(first, last - limit), last) if backwards else (first, min(last, first + limit))
        found = sorted({item.key for item in items}.union(blocked[first:last]), reverse=backwards)
        return [Item(key, b"", 0) for key in (found[:limit] if limit else found)]


class OneCause(FilteredReader):
    """The part of `Attention` that has one cause, for a search."""

    def __init__(self, attention: Attention, name: str, may_have_cause: Callable[[str], bool]) -> None:
        super().__init__(attention, may_have_cause)
        self._attention = attention
        self._name = name

    def why(self, transaction: Transaction) -> str:
        reason = self._attention.why(transaction)
        return reason if reason and self._attention.cause(transaction).name == self._name else ""
