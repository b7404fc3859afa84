"""Removes finished transactions after their retention period, so that they do not fill the store.

    finished     kept in full for the retention period that the operator has set, and while a parent needs it
    removed      a tombstone keeps the id and the outcome for a further period, to answer late retries
    forgotten    the tombstone is deleted, and the id can be used again

Retention runs on the primary executor. Expiry is measured on the steady clock (`clocks/clock.py`), so a wall
clock jump cannot remove anything early. The wall clock only selects candidates, as the indexes use Unix time.

The index of finished transactions is ordered by creation time, and most transactions finish quickly. A normal
scan therefore covers only the entries that have just passed the retention period. An occasional full scan
finds long-running transactions, and those whose timestamps are in the future because a wall clock was wrong.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final

from coordinator.dependencies import Dependencies
from coordinator.errors import Unreadable
from coordinator.execution.bulk import try_write, write_all
from coordinator.execution.membership import Epoch, Membership
from coordinator.execution.removals import BATCH_BYTES_MAX, remove, tombstone_deletion
from coordinator.storage import encoding, keys, records, tombstones
from coordinator.storage.journals import Parents
from coordinator.storage.kv import Item, KVUnavailable, Write, prefix_end
from coordinator.storage.records import Stored
from coordinator.storage.tombstones import SEGMENTS_BATCH

logger = logging.getLogger(__name__)

SCAN_INTERVAL_S: Final = 5.0
"""The interval between scans, unless the retention period is shorter."""
SCAN_OVERLAP_MS: Final = 10_000
"""Consecutive scans overlap by this much, so they miss no transaction that finished within this time."""
FULL_SCAN_DUTY_CYCLE: Final = 0.01
"""Full scans take at most this fraction of the time, even with millions of retained transactions."""
BATCH: Final = 64
"""How many records to read before yielding to the event loop."""
REMOVAL_BATCH: Final = 16 * tombstones.SEGMENT_IDS_MAX
"""How many transactions are removed concurrently. A busy coordinator finishes hundreds during one write."""
YIELD_S: Final = 0.005

OVERDUE_AFTER_SCANS: Final = 2
"""A removal is overdue after this many scan intervals."""
OVERDUE_BACKOFF_S_MAX: Final = 3_600.0
"""The cap on the backoff between wake-ups for overdue removals. A record that cannot be removed, such as a
corrupt one, stays overdue forever, and must not keep an idle cluster busy."""


async def enforce_retention(deps: Dependencies, epoch: Epoch, retention_s: int) -> None:
    retention = _Retention(deps, epoch, retention_s * 1000)
    while not epoch.is_lost:
        try:
            await retention.remove_finished(deps.unix_ms())
            await retention.forget(deps.clock.steady.at_least())
        except KVUnavailable as error:
            logger.info("cannot remove old transactions, will retry: %s", error)
        await asyncio.sleep(min(SCAN_INTERVAL_S, max(retention_s, 1)))


class _Retention:
    def __init__(self, deps: Dependencies, epoch: Epoch, retention_ms: int) -> None:
        self._deps = deps
        self._retention_ms = retention_ms
        self._epoch = epoch
        self._scanned_until = 0
        """All transactions that finished before this time have been removed, except long-running ones."""
        self._full_scan_at = 0.0
        """When the next full scan is due, by the event loop's clock."""
        self._scan_time_s = 0.0
        self._forgotten_until = 0

    async def remove_finished(self, unix_ms: int) -> None:
        loop = asyncio.get_running_loop()
        cutoff_ms, future = max(unix_ms - self._retention_ms, 0), unix_ms + SCAN_OVERLAP_MS
        is_full_scan = loop.time() >= self._full_scan_at
        since = 0 if is_full_scan else max(self._scanned_until - SCAN_OVERLAP_MS, 0)
        self._scan_time_s = 0.0
        for index in keys.FINISHED:
            first, end = index + keys.age(cutoff_ms), index + keys.age(since) + "~"
            async for items in self._read(first, end, REMOVAL_BATCH):
                await self._remove([item for item in items if not cutoff_ms <= int(item.value) <= future])
            if is_full_scan:
                async for items in self._read(index, index + keys.age(future)):
                    await self._remove(items)
        self._scanned_until = cutoff_ms
        if is_full_scan:
            self._full_scan_at = loop.time() + self._scan_time_s / FULL_SCAN_DUTY_CYCLE

    async def forget(self, until: int) -> None:
        """Delete the tombstones that expire before `until`."""
        kv, reader = self._deps.kv, tombstones.Reader(self._deps.kv)
        since = self._forgotten_until if self._forgotten_until <= until else 0  # 0 if the clock went back
        is_complete = True
        async for items in self._read(*_expiry_range(keys.FORGET, since, until)):
            if await write_all([await tombstone_deletion(kv, item) for item in items], kv, self._epoch):
                is_complete = False
                break
        async for items in self._read(*_expiry_range(keys.REMOVED, since, until), SEGMENTS_BATCH):
            await write_all(await reader.bucket_deletions(items, until), kv, self._epoch)
            is_complete &= bool(await try_write([Write(deletes=[i.key for i in items])], kv, self._epoch))
        if is_complete:  # after a failure, the next scan covers the same range
            self._forgotten_until = until

    async def _read(self, first: str, end: str, limit: int = BATCH) -> AsyncIterator[Sequence[Item]]:
        """Yield the entries of an index in batches, with a short sleep after each."""
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            items = await self._deps.kv.range(first, end, limit=limit)
            self._scan_time_s += loop.time() - began_s
            if not items:
                return
            yield items
            first = items[-1].key + "\0"
            await asyncio.sleep(YIELD_S)

    async def _remove(self, items: Sequence[Item]) -> None:
        """Remove transactions, given their index entries. The next full scan retries any that are skipped."""
        loop, kv, steady = asyncio.get_running_loop(), self._deps.kv, self._deps.clock.steady
        due: list[Stored] = []
        stale, characters, parents = [], 0, Parents(kv)
        for number, item in enumerate(items, 1):
            if number % BATCH == 0:
                await asyncio.sleep(0)
            began_s = loop.time()
            try:
                stored = await records.read(kv, keys.gid_of(item.key))
            except encoding.UnknownVersion, Unreadable:
                continue  # a newer executor will remove it, or a later scan once it is repaired
            if stored is None or item.key not in stored.indexes:
                stale.append(Write({item.key: item.revision}, deletes=[item.key]))
                continue
            transaction = stored.transaction
            finished_ms = transaction.finished_steady_ms or transaction.finished_unix_ms
            if finished_ms + self._retention_ms > steady.at_least() or await parents.need(transaction):
                self._scan_time_s += loop.time() - began_s
                continue
            due.append(stored)
            characters += len(transaction.custom_data) + sum(len(b.payload) for b in transaction.branches)
            if characters > BATCH_BYTES_MAX:
                await remove(self._deps, due, self._epoch)
                due, characters = [], 0
        await remove(self._deps, due, self._epoch)
        await write_all(stale, kv, self._epoch)


def _expiry_range(prefix: str, since_ms: int, until_ms: int) -> tuple[str, str]:
    return keys.timed_key(prefix, since_ms, ""), keys.timed_key(prefix, until_ms, "")


async def watch_removals(deps: Dependencies, membership: Membership, retention_s: int) -> None:
    """Wake the executors whenever a removal is overdue, until cancelled.

    Only the primary executor removes old transactions, but nodes register only when there is work, and idle
    executors send no heartbeats. After a restart, or the death of an idle primary, nothing would be removed.
    Every idle node therefore checks for overdue removals, and triggers a liveness check of the executors.
    """
    pause_s = interval_s = min(SCAN_INTERVAL_S, max(retention_s, 1))
    grace_ms = round(OVERDUE_AFTER_SCANS * interval_s * 1000)
    while True:
        await asyncio.sleep(pause_s)
        last_s, pause_s = pause_s, interval_s
        with suppress(KVUnavailable):
            if membership.may_lack_primary and await _is_overdue(deps, retention_s * 1000, grace_ms):
                await deps.kv.catch_up()  # raises in an outage, before the backoff grows
                await membership.wake()
                pause_s = min(2 * last_s, OVERDUE_BACKOFF_S_MAX)


async def _is_overdue(deps: Dependencies, retention_ms: int, grace_ms: int) -> bool:
    """Return whether a transaction should have been removed, or an id forgotten, `grace_ms` ago."""
    cutoff_ms = max(deps.unix_ms() - retention_ms - grace_ms, 0)
    for index in keys.FINISHED:
        entries = await deps.kv.range(index + keys.age(cutoff_ms), prefix_end(index), limit=BATCH)
        if any(int(entry.value) <= cutoff_ms for entry in entries):
            return True
    expired_ms = max(deps.clock.steady.now() - grace_ms, 0)
    for index in (keys.FORGET, keys.REMOVED):
        if await deps.kv.range(index, keys.timed_key(index, expired_ms, ""), limit=1):
            return True
    return False
