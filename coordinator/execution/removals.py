"""Replaces finished transactions with tombstones.

A tombstone keeps the id and the outcome, so that a late retry gets the original response. Tombstones are
stored in batches called segments, and are found through hash buckets (`coordinator.storage.tombstones`).
Until the cluster has switched to the packed format, a tombstone overwrites the transaction's `state` key
instead. `coordinator.execution.retention` decides when transactions and tombstones expire.

Each write atomically deletes some transactions and stores their tombstones, provided that the transactions
and their buckets are unchanged. Any node may therefore remove any finished transaction at any time.
Concurrent writes use different buckets.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from coordinator.dependencies import Dependencies
from coordinator.errors import Unreadable
from coordinator.execution.bulk import try_write, write_all
from coordinator.execution.membership import Epoch
from coordinator.storage import encoding, format_record, keys, records, tombstones, workflows
from coordinator.storage.encoding import WORKFLOW, UnknownVersion, encode_tombstone
from coordinator.storage.journals import Parents, parent_of
from coordinator.storage.keys import (
    FORGET,
    branch_key,
    gid_of,
    group,
    indexes,
    packed_key,
    request_key,
    result_key,
    state_key,
    timed_key,
)
from coordinator.storage.kv import KV, Item, KVUnavailable, Write
from coordinator.storage.queries import Page
from coordinator.storage.records import ATTEMPTS_IN_STATE, Stored
from coordinator.storage.tombstones import SEGMENT_BYTES_MAX, SEGMENT_IDS_MAX, Bucket
from coordinator.transaction import (
    TWO_PHASE,
    Transaction,
)

logger = logging.getLogger(__name__)

BATCH_BYTES_MAX: Final = 4 << 20
"""The approximate limit on payloads or results that are held in memory and written concurrently."""
CONFLICTS_MAX: Final = 5
"""The limit on rounds in which every write fails its conditions although no bucket has changed. After that
many, the remaining transactions are skipped."""

_HAS_RESULT: Final = b"result"
"""The value of a tombstone's expiry index entry if its result is stored under a separate key."""


class _Removal(NamedTuple):
    stored: Stored
    result: str
    tombstone: bytes

    @property
    def gid(self) -> str:
        return self.stored.transaction.gid


async def remove(deps: Dependencies, finished: Iterable[Stored], epoch: Epoch | None = None) -> int:
    """Remove transactions that `records.read` returned, and return how many were removed.

    Unfinished, corrupt and since-modified transactions are skipped. An executor passes its `epoch`. Raises
    KVUnavailable.
    """
    removals: list[_Removal] = []
    count = size = 0
    for stored in finished:
        transaction = stored.transaction
        if not (stored.revision and transaction.status.is_final):
            continue
        with suppress(Unreadable, encoding.UnknownVersion):
            result = await workflows.result(deps.kv, stored) if transaction.model == "workflow" else ""
            removals.append(_Removal(stored, result, encoding.encode_tombstone(transaction, result)))
            size += len(result)
        if size > BATCH_BYTES_MAX:
            count += await _remove(deps, removals, epoch)
            removals, size = [], 0
    return count + await _remove(deps, removals, epoch) if removals else count


async def _remove(deps: Dependencies, removals: Sequence[_Removal], epoch: Epoch | None) -> int:
    kv, forget_ms = deps.kv, deps.clock.steady.now() + deps.id_retention_s * 1000
    if await format_record.is_packed(kv):
        count, rejected = await _move_to_segments(deps, removals, forget_ms, epoch)
        if not rejected:
            return count
        removals = rejected
    else:
        writes = [removal_write(removal.stored, forget_ms, removal.result) for removal in removals]
        refused = await write_all(writes, kv, epoch)
        count = 0
        rejected = [removal for removal, write in zip(removals, writes, strict=True) if write in refused]
    fallback_writes = []
    for removal in rejected:
        write = removal_write(removal.stored, forget_ms, None if removal.result else "")
        if result := await kv.get(keys.result_key(removal.gid, encoding.WORKFLOW)):
            write.conditions = {**write.conditions, result.key: result.revision}  # fails if it is packed
        fallback_writes.append(write)
    if failed := await write_all(fallback_writes, kv, epoch):
        logger.warning("the store rejected the removal of %d transactions; will retry", len(failed))
    return count + len(removals) - len(await _filter_unchanged(kv, removals))


async def _move_to_segments(
    deps: Dependencies, removals: Sequence[_Removal], forget_ms: int, epoch: Epoch | None
) -> tuple[int, list[_Removal]]:
    """Store the tombstones in segments. Return the number removed, and the removals that were rejected."""
    kv, reader = deps.kv, tombstones.Reader(deps.kv)

    async def write(segment: Sequence[_Removal], buckets: Mapping[str, Bucket]) -> bool | None:
        added = {removal.gid: removal.tombstone for removal in segment}
        insert = tombstones.segment_write(added, buckets, forget_ms, deps.clock.steady.at_least())
        return await try_write([insert, *(deletion_write(removal.stored) for removal in segment)], kv, epoch)

    count, conflicts, ids_max = 0, 0, SEGMENT_IDS_MAX
    rejected: list[_Removal] = []
    buckets: dict[str, Bucket] = {}
    while removals and conflicts < CONFLICTS_MAX:
        previous_buckets = buckets
        buckets = {removal.gid: await reader.bucket(removal.gid) for removal in removals}
        segments, deferred = _segments(removals, buckets, ids_max)
        results = await asyncio.gather(*(write(segment, buckets) for segment in segments))
        for segment, is_applied in zip(segments, results, strict=True):
            if is_applied:
                count += len(segment)
            elif is_applied is None and len(segment) == 1:
                rejected += segment
            else:
                deferred += await _filter_unchanged(kv, segment)
                ids_max = min(ids_max, len(segment) // 2) if is_applied is None else ids_max
        conflicts += buckets == previous_buckets and all(is_applied is False for is_applied in results)
        removals = deferred
    return count, rejected


def _segments(
    removals: Iterable[_Removal], buckets: Mapping[str, Bucket], ids_max: int
) -> tuple[list[list[_Removal]], list[_Removal]]:
    """Partition removals into segments that share no bucket. Also return those deferred to a later round."""
    segments: list[list[_Removal]] = []
    deferred: list[_Removal] = []
    size, last_bits = 0, None
    for removal in sorted(removals, key=lambda removal: buckets[removal.gid].bits):
        bits = buckets[removal.gid].bits
        if not segments or len(segments[-1]) >= ids_max or size + len(removal.tombstone) > SEGMENT_BYTES_MAX:
            if bits == last_bits:
                deferred.append(removal)
                continue
            segments.append([])
            size = 0
        segments[-1].append(removal)
        size, last_bits = size + len(removal.tombstone), bits
    return segments, deferred


async def _filter_unchanged(kv: KV, removals: Iterable[_Removal]) -> list[_Removal]:
    unchanged = []
    for removal in removals:
        with suppress(Unreadable, encoding.UnknownVersion):
            state = await kv.get(keys.state_key(removal.gid))
            if state is not None and state.revision == removal.stored.revision:
                unchanged.append(removal)
    return unchanged


def removal_write(stored: Stored, forget_steady_ms: int, result: str | None = "") -> Write:
    """Return the write that replaces a finished transaction with a tombstone under `state`, expiring at
    `forget_steady_ms`. `result` is a workflow's result as JSON. None leaves the result under its own key,
    since escaping it into the tombstone could exceed the write size limit."""
    transaction = stored.transaction
    gid = transaction.gid
    key = state_key(gid)
    expiry = timed_key(FORGET, forget_steady_ms, gid)
    puts = {key: encode_tombstone(transaction, result or ""), expiry: _HAS_RESULT if result is None else b""}
    write = deletion_write(stored)
    write.puts, write.deletes = puts, [each for each in write.deletes if each != key]
    if result is None:
        kept = result_key(gid, WORKFLOW)
        write.deleted_ranges = [(group(gid), kept), (kept + "\0", key)]
    return write


def deletion_write(stored: Stored) -> Write:
    """Return the write that deletes all keys of a transaction. For a finished transaction, combine it with
    the tombstone write."""
    gid = stored.transaction.gid
    key = state_key(gid)
    deletes = [*{**indexes(stored.transaction), **stored.indexes}, key]
    parts = _record_keys(stored)
    if parts is None:
        return Write({key: stored.revision}, {}, deletes, [(group(gid), key)])
    return Write({key: stored.revision}, {}, [*deletes, *parts, packed_key(gid)])


def trimmed_range(transaction: Transaction) -> tuple[str, str]:
    """Return the range of a finished transaction's keys that its tombstone will not need."""
    gid = transaction.gid
    return group(gid), result_key(gid, WORKFLOW) if transaction.model == "workflow" else state_key(gid)


async def tombstone_deletion(kv: KV, expiry: Item) -> Write:
    """Return the write that deletes a tombstone under `state`, given its entry in the expiry index."""
    gid = gid_of(expiry.key)
    try:
        revision = state.revision if (state := await kv.get(state_key(gid))) else 0
    except Unreadable as error:
        revision = error.revision
    with suppress(Unreadable, UnknownVersion):
        if await kv.get(request_key(gid)) is None:  # a repair may have let the id be reused
            result = [result_key(gid, WORKFLOW)] if expiry.value == _HAS_RESULT else []
            return Write({state_key(gid): revision}, deletes=[expiry.key, state_key(gid), *result])
    return Write()


def _record_keys(stored: Stored) -> Sequence[str] | None:
    """Return the keys of a transaction other than its state; None if there are many. The store deletes a few
    keys much faster than a range."""
    transaction, gid = stored.transaction, stored.transaction.gid
    parts = [request_key(gid), *(result_key(gid, branch_id) for branch_id in stored.results)]
    if transaction.model == "workflow":
        return None
    if transaction.model in TWO_PHASE:
        parts += [branch_key(gid, branch.branch_id) for branch in transaction.branches]
    return parts if max(len(parts), transaction.attempts) <= ATTEMPTS_IN_STATE else None


class Purge(NamedTuple):
    """The result of purging one page of a search."""

    purged: list[str]
    """The ids of the transactions that were removed or, in a dry run, would have been."""
    kept: list[str]
    """The ids of matching transactions that are still needed, have just changed, or cannot be removed."""
    next_cursor: str


async def purge(deps: Dependencies, page: Page, *, is_dry_run: bool) -> Purge:
    """Remove the transactions of a page, which must be finished. Raises KVUnavailable, UnknownVersion."""
    removable: list[Stored] = []
    kept: list[str] = []
    parents = Parents(deps.kv)
    for transaction in {each.gid: each for each in page.transactions}.values():
        stored = await _reread(deps.kv, transaction)
        if stored is not None and not stored.indexes:
            continue  # it was removed before
        if stored is None or await _is_needed(deps.kv, stored.transaction, parents):
            kept.append(transaction.gid)
        else:
            removable.append(stored)
    remaining = set()
    if not is_dry_run:
        try:
            if await remove(deps, removable) < len(removable):
                for stored in removable:
                    current = await _reread(deps.kv, stored.transaction)
                    if current is None or current.indexes:
                        remaining.add(stored.transaction.gid)
        except KVUnavailable as error:  # some of the writes may have succeeded
            raise KVUnavailable(str(error), may_be_applied=True) from error
    purged = [stored.transaction.gid for stored in removable if stored.transaction.gid not in remaining]
    return Purge(purged, [*kept, *sorted(remaining)], page.next_cursor)


async def _is_needed(kv: KV, finished: Transaction, parents: Parents) -> bool:
    """Return whether a finished transaction must be kept: it has a call in flight, its parent has yet to read
    its outcome, or it has an unfinished parent in another service. Such a parent may read the outcome only
    while the child records it as the parent, and a tombstone does not."""
    if finished.running() or await parents.need(finished):
        return True
    try:
        gid = await parent_of(kv, finished.gid) if finished.model == "workflow" else ""
        stored = await records.read(kv, gid) if gid else None
    except Unreadable:
        return True
    parent = stored.transaction if stored else None
    return parent is not None and not parent.status.is_final and parent.service != finished.service


async def _reread(kv: KV, transaction: Transaction) -> Stored | None:
    """Reread a transaction. Return None if it is corrupt, gone, or replaced by another with the same id."""
    with suppress(Unreadable):
        stored = await records.read(kv, transaction.gid)
        if stored is not None and stored.transaction.created_unix_ms == transaction.created_unix_ms:
            return stored
    return None
