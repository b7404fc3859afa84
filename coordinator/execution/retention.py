"""Removes finished transactions after a while, so that a busy coordinator does not fill the store.

    finished     kept in full for the retention period that the operator has set
    removed      a tombstone keeps the id and the outcome for seven more days, to answer late retries
    forgotten    the tombstone is deleted, and the id can be used again

The primary executor does this. The steady clock (`coordinator.steady_clock`) decides when, so a jump of a
wall clock removes nothing early. The wall clock only finds the candidates: the indexes are in Unix time.

The index of finished transactions is ordered by creation time, and most finish soon after they are created.
So the usual scan covers only those that have just become old enough. An occasional full scan finds those that
ran for longer, and those that a wrong wall clock has dated in the future.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from typing import Final

from coordinator.errors import Unreadable
from coordinator.execution.bulk import write_all
from coordinator.execution.calls import Epoch
from coordinator.storage import encoding, keys, records, workflows
from coordinator.storage.kv import Item, KVUnavailable, Write
from coordinator.storage.removal import forgetting_write, removal_write
from coordinator.tools import Tools
from coordinator.transaction import Status

logger = logging.getLogger(__name__)

TOMBSTONE_MS: Final = 7 * 86_400_000
"""How long a tombstone is kept."""
SCAN_INTERVAL_S: Final = 5.0
"""The time between two scans. It is shorter if the retention period is."""
QUICK_MS: Final = 10_000
"""Consecutive scans overlap by this much, so they find every transaction that ran for less time."""
FULL_SCAN_SHARE: Final = 0.01
"""Full scans take at most this fraction of the time, even if millions of transactions must still be kept."""
BATCH: Final = 64
"""How many transactions are removed concurrently, before a short sleep lets other tasks run."""
YIELD_S: Final = 0.005


async def remove_old(tools: Tools, epoch: Epoch, retention_s: int) -> None:
    """Remove old transactions until the epoch is lost."""
    retention = _Retention(tools, epoch, retention_s * 1000)
    while not epoch.is_lost:
        try:
            await retention.remove_finished(tools.unix_ms())
            await retention.forget(tools.clock.steady.at_least())
        except KVUnavailable as error:
            logger.info("cannot remove old transactions, will retry: %s", error)
        await asyncio.sleep(min(SCAN_INTERVAL_S, max(retention_s, 1)))


class _Retention:
    def __init__(self, tools: Tools, epoch: Epoch, retention_ms: int) -> None:
        self._tools = tools
        self._retention_ms = retention_ms
        self._epoch = epoch
        self._scanned_until = 0
        """All that finished before this time are removed, except those that took long."""
        self._full_scan_at = 0.0
        """When the next full scan is due, by the event loop's clock."""
        self._reading_s = 0.0
        self._forgotten_until = 0

    async def remove_finished(self, unix_ms: int) -> None:
        """Remove the transactions whose retention period has ended."""
        loop = asyncio.get_running_loop()
        latest, future = max(unix_ms - self._retention_ms, 0), unix_ms + QUICK_MS
        is_full_scan = loop.time() >= self._full_scan_at
        since = 0 if is_full_scan else max(self._scanned_until - QUICK_MS, 0)
        self._reading_s = 0.0
        for status in Status:
            if not status.is_final:
                continue
            index = keys.status_prefix(status)
            first, end = index + keys.age(latest), index + keys.age(since) + "~"
            async for items in self._read(first, end):
                await self._remove([item for item in items if not latest <= int(item.value) <= future])
            if is_full_scan:
                async for items in self._read(index, index + keys.age(future)):
                    await self._remove(items)
        self._scanned_until = latest
        if is_full_scan:
            self._full_scan_at = loop.time() + self._reading_s / FULL_SCAN_SHARE

    async def forget(self, until: int) -> None:
        """Delete the tombstones that expire before `until`."""
        since = self._forgotten_until if self._forgotten_until <= until else 0  # 0 if the clock went back
        first = keys.timed_key(keys.FORGET, since, "")
        async for items in self._read(first, keys.timed_key(keys.FORGET, until, "")):
            if await write_all(map(forgetting_write, items), self._tools.kv, self._epoch):
                return  # the next scan covers them again
        self._forgotten_until = until

    async def _read(self, first: str, end: str) -> AsyncIterator[Sequence[Item]]:
        """Yield the entries of an index in batches, with a short sleep after each."""
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            items = await self._tools.kv.range(first, end, limit=BATCH)
            self._reading_s += loop.time() - began_s
            if not items:
                return
            yield items
            first = items[-1].key + "\0"
            await asyncio.sleep(YIELD_S)

    async def _remove(self, items: Sequence[Item]) -> None:
        """Remove transactions, given their index entries. The next full scan finds those that are left."""
        kv, removals = self._tools.kv, [await self._removal(item) for item in items]
        if rejected := await write_all(removals, kv, self._epoch):
            large = [item for item, write in zip(items, removals, strict=True) if write in rejected]
            smaller = [await self._removal(item, copies_result=False) for item in large]
            if left := await write_all(smaller, kv, self._epoch):
                logger.warning("the store has rejected the removal of %d transactions; will retry", len(left))

    async def _removal(self, item: Item, *, copies_result: bool = True) -> Write:
        """Return the write that removes a transaction, given its index entry; an empty one if it stays."""
        try:
            return await self._readable_removal(item, copies_result)
        except (encoding.UnknownVersion, Unreadable):
            return Write()  # a newer executor will remove it, or a later scan once it is repaired

    async def _readable_removal(self, item: Item, copies_result: bool) -> Write:
        loop, steady = asyncio.get_running_loop(), self._tools.clock.steady
        began_s = loop.time()
        stored = await records.read(self._tools.kv, keys.gid_of(item.key))
        if stored is None or item.key not in stored.indexes:
            return Write({item.key: item.revision}, deletes=[item.key])  # a stale index entry
        finished_ms = stored.transaction.finished_steady_ms or stored.transaction.finished_unix_ms
        if finished_ms + self._retention_ms > steady.at_least():
            self._reading_s += loop.time() - began_s
            return Write()
        result: str | None = ""
        if stored.transaction.model == "workflow":
            result = await workflows.result(self._tools.kv, stored) if copies_result else None
        return removal_write(stored, steady.now() + TOMBSTONE_MS, result)
