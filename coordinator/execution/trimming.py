"""Frees space in a full store that may accept nothing but unconditional deletes, as etcd does.

Normal retention (`coordinator.execution.retention`) cannot run in such a store, because it has to write
tombstones and register an executor. While the store is full, every node therefore frees space with deletes:

* A transaction past its retention period is *trimmed*: a range delete removes its request, branches and
  journal. Its `state` key then acts as a tombstone, until retention has the space to write a real one.
* An expired segment (a batch of tombstones) is deleted.
* An expired tombstone in a `state` key is deleted, followed by its index entry.

These deletes are not fenced. Trimming is safe because a finished transaction never runs again, and its id
stays in use. Deleting a `state` tombstone could affect a new transaction only if, between the read and the
delete, another node deleted that tombstone, space became available, and a client reused the id.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from typing import Final

from coordinator.dependencies import Dependencies
from coordinator.errors import Unreadable
from coordinator.execution.removals import trimmed_range
from coordinator.execution.retention import BATCH, SCAN_INTERVAL_S, YIELD_S
from coordinator.migrations.records import survives_trimming
from coordinator.storage import encoding, keys, packing, records
from coordinator.storage.journals import Parents
from coordinator.storage.kv import DeleteRange, Item, KVUnavailable, prefix_end
from coordinator.storage.tombstones import SEGMENTS_BATCH

logger = logging.getLogger(__name__)

DUTY_CYCLE: Final = 0.1
PAUSE_S_MAX: Final = 60.0
"""Each scan rereads all previously trimmed transactions, so a long scan is followed by a longer pause."""


class Trimmer:
    """Periodically trims old transactions and deletes expired tombstones while the store is full."""

    def __init__(
        self, deps: Dependencies, delete_range: DeleteRange, retention_s: int, is_needed: Callable[[], bool]
    ) -> None:
        """Trim only while `is_needed` returns True: the store is full, and transactions are not paused."""
        self._kv = deps.kv
        self._deps = deps
        self._delete_range = delete_range
        self._retention_s = retention_s
        self._is_needed = is_needed

    async def run(self) -> None:
        loop, interval_s = asyncio.get_running_loop(), min(SCAN_INTERVAL_S, max(self._retention_s, 1))
        while True:
            began_s = loop.time()
            try:
                trimmed, forgotten = await self._trim_finished(), await self._delete_expired_tombstones()
                if trimmed or forgotten:
                    logger.warning(
                        "the store is full: deleted the records of %d old transactions and %d expired ids. "
                        "Compact and defragment it to reclaim the space",
                        trimmed,
                        forgotten,
                    )
            except KVUnavailable as error:
                logger.info("cannot delete old transactions from the full store, will retry: %s", error)
                began_s = loop.time()  # do not count a timeout as scan time
            await asyncio.sleep(min(max(interval_s, (loop.time() - began_s) / DUTY_CYCLE), PAUSE_S_MAX))

    async def _trim_finished(self) -> int:
        """Trim the transactions whose retention period has ended. Return their count."""
        newest, count = keys.age(max(self._deps.unix_ms() - self._retention_s * 1000, 0)), 0
        for index in keys.FINISHED:
            async for entries in self._read(index + newest, prefix_end(index)):
                parents = Parents(self._kv)
                ranges = [await self._trimmable_range(keys.gid_of(each.key), parents) for each in entries]
                count += await self._delete(ranges)
        return count

    async def _trimmable_range(self, gid: str, parents: Parents) -> tuple[str, str] | None:
        """Return the key range that a transaction no longer needs; None if it must not be trimmed."""
        try:
            stored, state = await records.read(self._kv, gid), await self._kv.get(keys.state_key(gid))
        except encoding.UnknownVersion, Unreadable:
            return None
        if stored is None or state is None or stored.was_removed or await parents.need(stored.transaction):
            return None
        transaction = stored.transaction
        finished_ms = transaction.finished_steady_ms or transaction.finished_unix_ms
        if finished_ms + self._retention_s * 1000 > self._deps.clock.steady.at_least():
            return None
        (raw_state,) = await self._kv.range(state.key, prefix_end(keys.GROUP), limit=1) or [state]
        if packing.is_packed(raw_state.value):  # migrated from our store: only this key exists
            return None
        fields = encoding.decode(state.value)
        may_trim = encoding.is_over(fields) and survives_trimming(fields, transaction)
        return trimmed_range(transaction) if may_trim else None

    async def _delete_expired_tombstones(self) -> int:
        now, count = self._deps.clock.steady.at_least(), 0
        async for segments in self._read(keys.REMOVED, keys.timed_key(keys.REMOVED, now, ""), SEGMENTS_BATCH):
            await self._delete([(each.key, each.key + "\0") for each in segments])
            count += sum(len(packing.unpack(each.value)) for each in segments)
        async for entries in self._read(keys.FORGET, keys.timed_key(keys.FORGET, now, "")):
            readable = {}
            for entry in entries:
                with suppress(encoding.UnknownVersion, Unreadable):  # its entry stays, for a later scan
                    readable[entry.key] = await self._tombstone_range(keys.gid_of(entry.key))
            count += await self._delete([*readable.values()])
            await self._delete([(key, key + "\0") for key in readable])
        return count

    async def _tombstone_range(self, gid: str) -> tuple[str, str] | None:
        """Return the range of a tombstone's keys; None if it is gone, or another transaction has its id."""
        stored = await records.read(self._kv, gid)
        if stored is None or not stored.was_removed or stored.indexes:
            return None
        return keys.group(gid), prefix_end(keys.group(gid))

    async def _read(self, first: str, end: str, limit: int = BATCH) -> AsyncIterator[Sequence[Item]]:
        """Yield the current entries of an index in batches, for as long as the store is full."""
        while self._is_needed():
            await self._kv.catch_up()
            entries = await self._kv.range(first, end, limit=limit)
            if not entries:
                return
            yield entries
            first = entries[-1].key + "\0"
            await asyncio.sleep(YIELD_S)

    async def _delete(self, ranges: Sequence[tuple[str, str] | None]) -> int:
        return len(await asyncio.gather(*(self._delete_range(*each) for each in ranges if each)))
