"""Removes finished transactions, and keeps their ids and outcomes.

Each write deletes some transactions and stores their tombstones, on condition that they and their buckets
(`coordinator.storage.tombstones`) are unchanged. So any node may remove any finished transaction at any time,
and a crash leaves each either whole or removed. Concurrent writes are given different buckets.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from coordinator.dependencies import Dependencies
from coordinator.errors import Unreadable
from coordinator.execution.bulk import try_write, write_all
from coordinator.execution.calls import Epoch
from coordinator.storage import encoding, format_record, keys, tombstones, workflows
from coordinator.storage.kv import KV
from coordinator.storage.records import Stored
from coordinator.storage.removal import deleting_write, removal_write
from coordinator.storage.tombstones import SEGMENT_BYTES_MAX, SEGMENT_IDS_MAX, Bucket

logger = logging.getLogger(__name__)

HELD_BYTES_MAX: Final = 4 << 20
"""About how much of payloads or results is held in memory, and written concurrently."""
CONFLICTS_MAX: Final = 5
"""After this many rounds in which nobody has changed their buckets, the remaining transactions stay."""


class _Removal(NamedTuple):
    stored: Stored
    result: str
    tombstone: bytes

    @property
    def gid(self) -> str:
        return self.stored.transaction.gid


async def remove(tools: Dependencies, finished: Iterable[Stored], epoch: Epoch | None = None) -> int:
    """Remove transactions, as `records.read` has returned them, and return how many are gone.

    Those that are unfinished, damaged or changed since are left alone. An executor passes its `epoch`.
    Raises KVUnavailable.
    """
    removals: list[_Removal] = []
    count = size = 0
    for stored in finished:
        transaction = stored.transaction
        if not (stored.revision and transaction.status.is_final):
            continue
        with suppress(Unreadable, encoding.UnknownVersion):
            result = await workflows.result(tools.kv, stored) if transaction.model == "workflow" else ""
            removals.append(_Removal(stored, result, encoding.encode_tombstone(transaction, result)))
            size += len(result)
        if size > HELD_BYTES_MAX:
            count += await _remove(tools, removals, epoch)
            removals, size = [], 0
    return count + await _remove(tools, removals, epoch) if removals else count


async def _remove(tools: Dependencies, removals: Sequence[_Removal], epoch: Epoch | None) -> int:
    kv, forget_ms = tools.kv, tools.clock.steady.now() + tools.id_retention_s * 1000
    if await format_record.is_packed(kv):
        count, rejected = await _move_to_segments(tools, removals, forget_ms, epoch)
        if not rejected:
            return count
        removals = rejected
    else:
        writes = [removal_write(each.stored, forget_ms, each.result) for each in removals]
        refused = await write_all(writes, kv, epoch)
        count, rejected = 0, [each for each, write in zip(removals, writes, strict=True) if write in refused]
    smaller = []
    for each in rejected:
        write = removal_write(each.stored, forget_ms, None if each.result else "")
        if result := await kv.get(keys.result_key(each.gid, encoding.WORKFLOW)):
            write.conditions = {**write.conditions, result.key: result.revision}  # fails if it is packed
        smaller.append(write)
    if left := await write_all(smaller, kv, epoch):
        logger.warning("the store has rejected the removal of %d transactions; will retry", len(left))
    return count + len(removals) - len(await _unchanged(kv, removals))


async def _move_to_segments(
    tools: Dependencies, removals: Sequence[_Removal], forget_ms: int, epoch: Epoch | None
) -> tuple[int, list[_Removal]]:
    """Return how many transactions were removed, and those whose writes the store has rejected."""
    kv, reader = tools.kv, tombstones.Reader(tools.kv)

    async def write(segment: Sequence[_Removal], buckets: Mapping[str, Bucket]) -> bool | None:
        added = {each.gid: each.tombstone for each in segment}
        adding = tombstones.adding_write(added, buckets, forget_ms, tools.clock.steady.at_least())
        return await try_write([adding, *(deleting_write(each.stored) for each in segment)], kv, epoch)

    count, conflicts, ids_max = 0, 0, SEGMENT_IDS_MAX
    rejected: list[_Removal] = []
    buckets: dict[str, Bucket] = {}
    while removals and conflicts < CONFLICTS_MAX:
        before, buckets = buckets, {each.gid: await reader.bucket(each.gid) for each in removals}
        segments, later = _segments(removals, buckets, ids_max)
        results = await asyncio.gather(*(write(segment, buckets) for segment in segments))
        for segment, is_applied in zip(segments, results, strict=True):
            if is_applied:
                count += len(segment)
            elif is_applied is None and len(segment) == 1:
                rejected += segment
            else:
                later += await _unchanged(kv, segment)
                ids_max = min(ids_max, len(segment) // 2) if is_applied is None else ids_max
        conflicts += buckets == before and all(is_applied is False for is_applied in results)
        removals = later
    return count, rejected


def _segments(
    removals: Iterable[_Removal], buckets: Mapping[str, Bucket], ids_max: int
) -> tuple[list[list[_Removal]], list[_Removal]]:
    """Divide removals among segments that share no bucket. Also return those that must wait for these."""
    segments: list[list[_Removal]] = []
    later: list[_Removal] = []
    size, last_bits = 0, None
    for each in sorted(removals, key=lambda each: buckets[each.gid].bits):
        bits = buckets[each.gid].bits
        if not segments or len(segments[-1]) >= ids_max or size + len(each.tombstone) > SEGMENT_BYTES_MAX:
            if bits == last_bits:
                later.append(each)
                continue
            segments.append([])
            size = 0
        segments[-1].append(each)
        size, last_bits = size + len(each.tombstone), bits
    return segments, later


async def _unchanged(kv: KV, removals: Iterable[_Removal]) -> list[_Removal]:
    """Return the removals whose transactions are still as they were read."""
    found = []
    for each in removals:
        with suppress(Unreadable, encoding.UnknownVersion):
            state = await kv.get(keys.state_key(each.gid))
            if state is not None and state.revision == each.stored.revision:
                found.append(each)
    return found
