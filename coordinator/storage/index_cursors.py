"""Cursors over the indexes of transactions, and their unions and intersections.

A transaction has the same *position*, `AGE/GID`, in every index (`coordinator.storage.keys`). So indexes can
be intersected by a leapfrog join: each cursor skips to the furthest position that any other has reached. The
cost depends on the shortest index, and not on how many transactions are stored.
"""

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from itertools import cycle
from typing import Final, Protocol

from coordinator.storage import keys
from coordinator.storage.kv import KV, Change, Item, prefix_end

PAGE_KEYS: Final = 64
FILTERED_KEYS: Final = 512
"""How many keys a `FilteredReader` tests before it yields to the event loop."""
TIME_SLICE_S: Final = 0.002
"""After running this long, a search sleeps for as long as it ran."""
SLEEP_S_MAX: Final = 0.02
"""The longest such sleep. A time slice that took longer was spent waiting, not working."""


class RangeReader(Protocol):
    """A source of index entries: the store, or an index in memory."""

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]: ...


class FilteredReader:
    """A `RangeReader` with only the entries of the transactions whose ids pass a test."""

    def __init__(self, source: RangeReader, test: Callable[[str], bool]) -> None:
        self._source = source
        self._test = test

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        found: list[Item] = []
        while True:
            items = await self._source.range(start, end, limit=FILTERED_KEYS, backwards=backwards)
            found += (item for item in items if self._test(keys.gid_of(item.key)))
            if len(items) < FILTERED_KEYS or 0 < limit <= len(found):
                return found[: limit or None]
            start, end = (start, items[-1].key) if backwards else (items[-1].key + "\0", end)
            await asyncio.sleep(0)


class UnionCursor:
    """The positions that are in any of several indexes."""

    def __init__(
        self, kv: RangeReader, prefixes: Iterable[str], until: str, *, newest_first: bool = True
    ) -> None:
        """The cursor ends at `until`: exclusive if `newest_first`, otherwise inclusive."""
        self._cursors = [_IndexCursor(kv, prefix, until, newest_first) for prefix in prefixes]
        self._pick_next = min if newest_first else max
        self._until, self._newest_first = until, newest_first

    def add_older(self, kv: RangeReader, prefixes: Iterable[str], before_unix_ms: int) -> None:
        """Add from further indexes the transactions that were created before a time."""
        first = keys.age(before_unix_ms - 1)
        self._cursors += [_IndexCursor(kv, each, self._until, self._newest_first, first) for each in prefixes]

    async def next(self, position: str, *, or_equal: bool = False) -> str | None:
        """Return the first position after `position`, or at it if `or_equal`; None at the end. A cursor only
        moves forward, so each call must continue where the last one ended."""
        found = [await cursor.next(position, or_equal) for cursor in self._cursors]
        return self._pick_next((position for position in found if position is not None), default=None)


class IntersectionCursor:
    """The positions common to several cursors. It uses at most about half of the event loop's time."""

    def __init__(self, conditions: Sequence[UnionCursor]) -> None:
        self._conditions = conditions
        self._now_s = asyncio.get_running_loop().time
        self._began_s = self._now_s()

    async def scan(self, position: str) -> AsyncIterator[tuple[str, bool]]:
        """Yield each position after `position` where a cursor stops, and whether all cursors contain it."""
        matched = 0
        for cursor in cycle(self._conditions):
            await self._yield_if_due()
            found = await cursor.next(position, or_equal=matched > 0)
            if found is None:
                return
            if matched and found != position:
                yield position, False
                matched = 0
            position, matched = found, matched + 1
            if matched == len(self._conditions):
                yield position, True
                matched = 0

    async def _yield_if_due(self) -> None:
        worked_s = self._now_s() - self._began_s
        if worked_s > TIME_SLICE_S:
            await asyncio.sleep(min(worked_s, SLEEP_S_MAX))
            self._began_s = self._now_s()


class _IndexCursor:
    def __init__(self, kv: RangeReader, prefix: str, until: str, newest_first: bool, first: str = "") -> None:
        """The cursor ignores positions that sort before `first`."""
        self._kv = kv
        self._first = first
        self._prefix = prefix
        self._until = until
        self._newest_first = newest_first
        self._buffer: deque[str] = deque()
        """Positions that have been read, and not yet passed."""
        self._is_exhausted = False
        """Whether the index has no positions beyond the buffer."""

    async def next(self, position: str, or_equal: bool) -> str | None:
        while True:
            while self._buffer:
                found = self._buffer[0]
                is_after = found > position if self._newest_first else found < position
                if is_after or (or_equal and found == position):
                    return found
                self._buffer.popleft()
            if self._is_exhausted:
                return None
            await self._read_from(position, or_equal)

    async def _read_from(self, position: str, or_equal: bool) -> None:
        if self._newest_first:
            start, end = position if or_equal else position + "\0", self._until
        else:
            start, end = self._until, position + "\0" if or_equal else position
        start, end = self._prefix + max(start, self._first), self._prefix + max(end, self._first)
        items = await self._kv.range(start, end, limit=PAGE_KEYS, backwards=not self._newest_first)
        self._buffer.extend(item.key[len(self._prefix) :] for item in items)
        self._is_exhausted = len(items) < PAGE_KEYS


class UnfinishedIndex:
    """A `RangeReader` with an in-memory copy of the indexes of unfinished transactions.

    A transaction's entry in these indexes is deleted when it finishes, but LevelDB scans must skip each
    deleted key until a compaction drops it. Most transactions finish quickly, so searching the store for
    unfinished ones would skip thousands of deleted keys and stall the node.
    """

    def __init__(self, kv: KV) -> None:
        self._kv = kv
        self._keys: list[str] = []
        """Sorted in descending order, which puts the newest last. Adding and removing recent keys then shifts
        few elements, however many long-running workflows there are."""

    async def load(self) -> None:
        """Reload the indexes from the store. `receive` then keeps them up to date."""
        items = [item for index in keys.UNFINISHED for item in await self._kv.range(index, prefix_end(index))]
        self._keys = sorted((item.key for item in items), reverse=True)

    def receive(self, change: Change) -> None:
        key, value, _ = change
        if not key.startswith(keys.UNFINISHED):
            return
        known = self._keys
        index = bisect_left(known, True, key=key.__ge__)
        is_known = index < len(known) and known[index] == key
        if value is not None and not is_known:
            known.insert(index, key)
        elif value is None and is_known:
            del known[index]

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        """Return the entries in [start, end) as the store does, but without values."""
        first, last = (bisect_left(self._keys, True, key=bound.__gt__) for bound in (end, start))
        if limit:
            first, last = (first, min(last, first + limit)) if backwards else (max(first, last - limit), last)
        return [Item(key, b"", 0) for key in self._keys[first:last][:: 1 if backwards else -1]]
