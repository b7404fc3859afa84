"""A timer queue of all unfinished transactions, ordered by when each is next due.

Every node keeps it up to date from the store's change feed. It tracks the transactions of all nodes, but
hands out only those that this node owns (`coordinator.execution.membership`). So when an executor
fails, the others can take over its work without reading anything first.

A transaction that was handed to a runner is *taken*, and is not due again until the runner releases it.
"""

import asyncio
import heapq
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from sys import intern
from typing import Final

from coordinator.errors import Unreadable
from coordinator.models.workflow import NEVER
from coordinator.storage import encoding, keys
from coordinator.storage.kv import KV, Change, prefix_end
from coordinator.transaction import Status

BATCH: Final = 64


@dataclass(slots=True)
class _Entry:
    """A transaction's entry in an index of pending work (`keys.PENDING`)."""

    key: str
    due: int
    revision: int
    """The revision of the write that set `due`."""


class TimerQueue:
    """Tracks when each unfinished transaction is due, and hands out the due ones that this node owns."""

    def __init__(self, kv: KV) -> None:
        self.on_change: Callable[[str, int], None] = lambda gid, revision: None
        """Called with the id and the new revision when a taken transaction changes."""
        self.on_drop: Callable[[str], None] = lambda gid: None
        """Called when a transaction that is not taken finishes, or turns out to belong to another node."""
        self.on_inconsistent: Callable[[str], None] = lambda gid: None
        """Called when a transaction's index entry may be missing, or inconsistent with its state."""
        self.is_owned_locally: Callable[[str, int], bool] = lambda gid, owner: True
        """Whether this node executes a transaction, given its owner."""
        self._kv = kv
        self._owners: dict[str, int] = {}
        """The number of the executor that owns each transaction, if any."""
        self._entries: dict[str, _Entry] = {}
        self._next_run: dict[str, int] = {}
        """When to run each transaction next. This is later than its stored due time if its last runner found
        that there is nothing to do until later."""
        self._heap: list[tuple[int, str]] = []
        """A heap of those times for this node's own transactions. Stale entries are skipped when read."""
        self._taken: dict[str, int] = {}
        """The taken transactions, each with the revision of its entry at the time it was taken."""
        self._stale: set[str] = set()
        """The transactions that `reschedule` skipped because they were taken."""
        self.updates = 0
        """Counts entry updates, so that activity can be detected even after the queue has emptied."""
        self.changed = asyncio.Event()
        """Set when one of this node's transactions is scheduled, or the queue stops being empty."""

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __contains__(self, gid: str) -> bool:
        return gid in self._entries

    def entry_keys(self, gid: str) -> list[str]:
        return [self._entries[gid].key] if gid in self._entries else []

    def compare(self, gid: str, indexes: Mapping[str, bytes]) -> None:
        """Check a transaction's queue entry, if any, against the index entries that its state implies."""
        entry = self._entries.get(gid)
        if entry is not None and indexes.get(entry.key) != b"%d" % entry.due:
            self.on_inconsistent(gid)

    def by_status(self) -> dict[Status, int]:
        """Return how many transactions have each unfinished status."""
        counts = Counter(
            entry.key.removeprefix(keys.STATUS).partition("/")[0] for entry in self._entries.values()
        )
        return {status: counts[status] for status in Status if not status.is_final}

    async def load(self) -> None:
        items = [item for index in keys.PENDING for item in await self._kv.range(index, prefix_end(index))]
        for gid in self._entries.keys() - {keys.gid_of(item.key) for item in items}:
            self.on_inconsistent(gid)
        self._entries.clear()
        self._next_run.clear()
        self._heap.clear()
        self._owners.clear()
        for number, item in enumerate(items):
            gid = keys.gid_of(item.key)
            with suppress(Unreadable):  # an unreadable transaction goes to the primary
                state = await self._kv.get(keys.state_key(gid))
                if state is None:
                    self.on_inconsistent(gid)
                elif owner := encoding.owner_of(state.value):
                    self._owners[gid] = owner
            self._update(item.key, item.value, item.revision)
            if number % BATCH == 0:
                await asyncio.sleep(0)

    def reassign(self) -> None:
        """Recompute which transactions this node owns. Call this when the executor registry changes."""
        self._heap.clear()
        for gid, at in self._next_run.items():
            if gid not in self._taken:
                self._schedule(gid, at)
        self.changed.set()

    def receive(self, change: Change) -> None:
        """Apply a change of an index in `keys.PENDING`."""
        if change.value is not None:
            self._update(change.key, change.value, change.revision)
            return
        gid = keys.gid_of(change.key)
        entry = self._entries.get(gid)
        if entry is not None and entry.key == change.key:  # a status change has a newer entry
            del self._entries[gid], self._next_run[gid]
            self._owners.pop(gid, None)
            if gid not in self._taken:
                self.on_drop(gid)

    def receive_state(self, change: Change) -> None:
        """Update the owner of a transaction from a change of its state."""
        gid, owner = keys.gid_of_state(change.key), encoding.owner_of(change.value or b"")
        previous_owner = self._owners.pop(gid, 0)
        if owner:
            self._owners[gid] = owner
        if owner != previous_owner and gid in self._entries and gid not in self._taken:
            self._schedule(gid, self._next_run[gid])

    def _update(self, key: str, value: bytes, revision: int) -> None:
        gid, due = intern(keys.gid_of(key)), min(NEVER, int(value))  # many workflows share these objects
        self.updates += 1
        if not self._entries:
            self.changed.set()
        self._entries[gid] = _Entry(key, due, revision)
        if gid in self._taken:
            self._next_run[gid] = due
            self.on_change(gid, revision)
        else:
            self._schedule(gid, due)

    def _schedule(self, gid: str, at: int) -> None:
        self._next_run[gid] = at
        if at >= NEVER:
            return
        if self.is_owned_locally(gid, self._owners.get(gid, 0)):
            heapq.heappush(self._heap, (at, gid))
            self.changed.set()
        else:
            self._next_run[gid] = self._entries[gid].due  # drop any delay that this node added
            self.on_drop(gid)

    def next_at(self) -> int | None:
        """Return the earliest due time among this node's transactions that are not taken."""
        while self._heap:
            at, gid = self._heap[0]
            is_current = self._next_run.get(gid) == at and gid not in self._taken
            if is_current and self.is_owned_locally(gid, self._owners.get(gid, 0)):
                return at
            heapq.heappop(self._heap)
        return None

    def take(self, now: int) -> str | None:
        """Take a due transaction, or return None if there is none. The caller must `release` it."""
        at = self.next_at()
        if at is None or at > now:
            return None
        _, gid = heapq.heappop(self._heap)
        self._taken[gid] = self._entries[gid].revision
        return gid

    def take_early(self, gid: str) -> None:
        """Take an available transaction, even if it is not due yet. The caller must `release` it."""
        self._taken[gid] = self._entries[gid].revision

    def reserve(self, gid: str) -> bool:
        """Take the id of a new transaction, which the caller must `release`. Return False if it is in use."""
        if gid in self._entries or gid in self._taken:
            return False
        self._taken[gid] = 0
        return True

    def make_due(self, gid: str) -> None:
        """Make a transaction due now. It must not be taken."""
        if gid in self._entries:
            self._schedule(gid, 0)

    def reschedule(self, now: int) -> None:
        """Run the submitted transactions that are scheduled for later, so that they recompute their due time.
        Running a transaction early is harmless: its runner finds nothing to do."""
        submitted = keys.status_prefix(Status.SUBMITTED)
        self._stale.update(self._taken)
        for gid, entry in self._entries.items():
            if now < entry.due < NEVER and entry.key.startswith(submitted) and gid not in self._taken:
                self._schedule(gid, now)

    def release(self, gid: str, revision: int, at: int) -> None:
        """Release a taken transaction, to run again at `at` or at its stored due time, whichever is later.

        `revision` is the revision of the last state that the runner saw, or 0 if it saw none. If the
        transaction has changed since then, `at` is ignored.
        """
        revision = max(revision, self._taken.pop(gid))
        if gid in self._entries:
            entry = self._entries[gid]
            at = entry.due if entry.revision > revision else max(entry.due, at)
            self._schedule(gid, 0 if gid in self._stale else at)
        self._stale.discard(gid)
