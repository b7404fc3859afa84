"""Reads the indexes of transactions side by side.

Each index lists its transactions by age: `AGE/GID` follows its prefix. This text is the *place* of a
transaction, and every index that has the transaction has it there. So whoever looks for transactions that are
in several indexes can skip all places that one of them lacks. The time depends on the shortest index, and not
on all that is stored.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import cycle
from time import perf_counter
from typing import Final, Protocol

from coordinator.storage.kv import Item

PAGE_KEYS: Final = 64
"""How many keys are read from an index at a time."""
TIME_SLICE_S: Final = 0.002
"""After this time of work, others get a turn."""
SLEEP_S_MAX: Final = 0.02
"""What took longer was no work, but waiting."""


class RangeReader(Protocol):
    """What has indexes: the store, or who knows more than it does."""

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]: ...


class UnionCursor:
    """The places in one or several indexes together."""

    def __init__(
        self, kv: RangeReader, prefixes: Iterable[str], until: str, *, newest_first: bool = True
    ) -> None:
        """`until` ends the places: they are smaller, or not smaller if the oldest come first."""
        self._cursors = [_IndexCursor(kv, prefix, until, newest_first) for prefix in prefixes]
        self._nearest = min if newest_first else max

    async def next(self, position: str, *, or_equal: bool = False) -> str | None:
        """Return the first place after `place`; `place` itself if it is there and `or_equal`. Each call must
        continue where the last one ended."""
        found = [await cursor.next(position, or_equal) for cursor in self._cursors]
        return self._nearest((position for position in found if position is not None), default=None)


class IntersectionCursor:
    """The places that meet several conditions. Reading them leaves the event loop to others half of the
    time."""

    def __init__(self, conditions: Sequence[UnionCursor]) -> None:
        self._conditions = conditions
        self._began_s = perf_counter()

    async def next(self, position: str) -> str | None:
        """Return the first place after `place`. Each call must continue where the last one ended."""
        agreeing = 0
        for cursor in cycle(self._conditions):
            await self._yield_if_due()
            found = await cursor.next(position, or_equal=agreeing > 0)
            agreeing = agreeing + 1 if found == position else 1
            if found is None or agreeing == len(self._conditions):
                return found
            position = found
        return None

    async def _yield_if_due(self) -> None:
        worked_s = perf_counter() - self._began_s
        if worked_s > TIME_SLICE_S:
            await asyncio.sleep(min(worked_s, SLEEP_S_MAX))
            self._began_s = perf_counter()


class _IndexCursor:
    """The places in a single index."""

    def __init__(self, kv: RangeReader, prefix: str, until: str, newest_first: bool) -> None:
        self._kv = kv
        self._prefix = prefix
        self._until = until
        self._newest_first = newest_first
        self._buffer: deque[str] = deque()
        """Places that were read and not passed."""
        self._is_exhausted = False
        """Whether there are no others."""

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
        prefix = self._prefix
        items = await self._kv.range(
            prefix + start, prefix + end, limit=PAGE_KEYS, backwards=not self._newest_first
        )
        self._buffer.extend(item.key[len(prefix) :] for item in items)
        self._is_exhausted = len(items) < PAGE_KEYS
