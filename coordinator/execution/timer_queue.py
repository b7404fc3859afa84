"""The unfinished transactions, and when each needs attention next.

Every node keeps this timer queue up to date from the changes that the store reports. It has the transactions of
all nodes, and hands out those that are this node's own (`coordinator.execution.executor_registry`). So when an executor is
gone, the others know its work at once.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from coordinator.storage import encoding, keys
from coordinator.storage.kv import KV, Change, prefix_end
from coordinator.transaction import Status

BATCH: Final = 64
"""Transactions to read before others get a turn."""


@dataclass(slots=True)
class _Entry:
    """What the store says about a transaction."""

    key: str
    """The key of its index entry."""
    due: int
    revision: int
    """The revision of the write that set `due`."""


class TimerQueue:
    def __init__(self, kv: KV) -> None:
        self.on_change: Callable[[str, int], None] = lambda gid, revision: None
        """Called when a transaction changes while a worker has it, with the revision."""
        self.on_drop: Callable[[str], None] = lambda gid: None
        """Called for a transaction that no worker has if it is finished, or not this node's own."""
        self.is_mine: Callable[[str, int], bool] = lambda gid, owner: True
        """Whether this node executes a transaction, given its owner."""
        self._kv = kv
        self._owners: dict[str, int] = {}
        """Who owns each transaction, as far as somebody does."""
        self._stored: dict[str, _Entry] = {}
        """The entries by transaction id."""
        self._next: dict[str, int] = {}
        """When each transaction needs attention. This may be later than it is due, if nothing can be done
        before."""
        self._heap: list[tuple[int, str]] = []
        """The same times of this node's own transactions, in order. May contain outdated entries."""
        self._taken: dict[str, int] = {}
        """Transactions that a worker has, with the revision that said when they were due."""
        self.updates = 0
        """How often there was news of a transaction."""
        self.changed = asyncio.Event()
        """Set when this node got work, or some became due earlier, or there is the first work of anybody."""

    def __len__(self) -> int:
        return len(self._stored)

    def __iter__(self) -> Iterator[str]:
        return iter(self._stored)

    def __contains__(self, gid: str) -> bool:
        return gid in self._stored

    def by_status(self) -> dict[Status, int]:
        """Return how many transactions have each unfinished status."""
        found = Counter(
            entry.key.removeprefix(keys.STATUS).partition("/")[0] for entry in self._stored.values()
        )
        return {status: found[status] for status in Status if not status.is_final}

    async def load(self) -> None:
        """Read the whole timer queue from the store."""
        items = [item for index in keys.PENDING for item in await self._kv.range(index, prefix_end(index))]
        self._stored.clear()
        self._next.clear()
        self._heap.clear()
        self._owners.clear()
        for number, item in enumerate(items):
            gid = keys.gid_of(item.key)
            state = await self._kv.get(keys.state_key(gid))
            if state is not None and (owner := encoding.owner_of(state.value)):
                self._owners[gid] = owner
            self._update(item.key, item.value, item.revision)
            if number % BATCH == 0:
                await asyncio.sleep(0)

    def reassign(self) -> None:
        """Learn that other transactions are this node's own now."""
        self._heap.clear()
        for gid, at in self._next.items():
            if gid not in self._taken:
                self._set(gid, at)
        self.changed.set()

    def receive(self, change: Change) -> None:
        """Apply a change of an index in `keys.PENDING`."""
        if change.value is not None:
            self._update(change.key, change.value, change.revision)
            return
        gid = keys.gid_of(change.key)
        entry = self._stored.get(gid)
        if entry is not None and entry.key == change.key:  # else the same write has moved it
            del self._stored[gid], self._next[gid]
            self._owners.pop(gid, None)
            if gid not in self._taken:
                self.on_drop(gid)

    def receive_state(self, change: Change) -> None:
        """Learn from a transaction's new state who owns it."""
        gid, owner = keys.gid_of_state(change.key), encoding.owner_of(change.value or b"")
        before = self._owners.pop(gid, 0)
        if owner:
            self._owners[gid] = owner
        if owner != before and gid in self._stored and gid not in self._taken:
            self._set(gid, self._next[gid])

    def _update(self, key: str, value: bytes, revision: int) -> None:
        gid, due = keys.gid_of(key), int(value)
        self.updates += 1
        if not self._stored:
            self.changed.set()
        self._stored[gid] = _Entry(key, due, revision)
        if gid in self._taken:
            self._next[gid] = due
            self.on_change(gid, revision)
        else:
            self._set(gid, due)

    def _set(self, gid: str, at: int) -> None:
        self._next[gid] = at
        if self.is_mine(gid, self._owners.get(gid, 0)):
            heapq.heappush(self._heap, (at, gid))
            self.changed.set()
        else:
            self._next[gid] = self._stored[gid].due  # what this node has waited for concerns it no longer
            self.on_drop(gid)

    def next_at(self) -> int | None:
        """Return when the next of this node's own transactions without a worker is due."""
        while self._heap:
            at, gid = self._heap[0]
            is_current = self._next.get(gid) == at and gid not in self._taken
            if is_current and self.is_mine(gid, self._owners.get(gid, 0)):
                return at
            heapq.heappop(self._heap)
        return None

    def take(self, now: int) -> str | None:
        """Give a worker a transaction that is due; None if there is none. The worker must give it back."""
        at = self.next_at()
        if at is None or at > now:
            return None
        _, gid = heapq.heappop(self._heap)
        self._taken[gid] = self._stored[gid].revision
        return gid

    def reserve(self, gid: str) -> bool:
        """Let a worker create a transaction, which it must give back. Return False if there is one."""
        if gid in self._stored or gid in self._taken:
            return False
        self._taken[gid] = 0
        return True

    def make_due(self, gid: str) -> None:
        """Make a transaction due at once that no worker has."""
        if gid in self._stored:
            self._set(gid, 0)

    def bring_forward(self, by: int) -> None:
        """Make all transactions due earlier by `by`. Those for which there is nothing to do yet come back."""
        for gid in self._stored.keys() - self._taken.keys():
            self._set(gid, self._next[gid] - by)

    def release(self, gid: str, revision: int, at: int) -> None:
        """End the work on a transaction. It is due again at the time `at`, or when the store says if that
        is later.

        `revision`: of the last state that the worker saw; 0 if it saw none. If somebody else has changed
        the transaction since, the store says when it is due.
        """
        revision = max(revision, self._taken.pop(gid))
        if gid in self._stored:
            entry = self._stored[gid]
            self._set(gid, entry.due if entry.revision > revision else max(entry.due, at))
