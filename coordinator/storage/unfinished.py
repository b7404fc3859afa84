"""A copy in memory of the indexes of unfinished transactions.

When a transaction finishes, its entry in these indexes is deleted. But a scan of LevelDB steps over each
deleted key until a compaction drops it. Most transactions finish at once, so a search for unfinished ones in
the store would step over many thousands, and stall its node.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from coordinator.storage import keys
from coordinator.storage.kv import KV, Change, Item, prefix_end
from coordinator.transaction import Status

INDEXES: Final = tuple(keys.status_prefix(status) for status in Status if not status.is_final)


class Unfinished:
    """Implements `coordinator.storage.index_cursors.RangeReader`."""

    def __init__(self, kv: KV) -> None:
        self._kv = kv
        self._keys: list[str] = []
        """In descending order, which puts the newest last. So adding and removing those moves few others,
        however many workflows have been waiting for long."""

    async def load(self) -> None:
        """Read everything again. `receive` keeps it up to date."""
        items = [item for index in INDEXES for item in await self._kv.range(index, prefix_end(index))]
        self._keys = sorted((item.key for item in items), reverse=True)

    def receive(self, change: Change) -> None:
        """Apply a change of an index."""
        key, value, _ = change
        if not key.startswith(INDEXES):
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
