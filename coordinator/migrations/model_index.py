"""One-time backfill of the index of transactions by model.

Old transactions, whose request lacks the `listed` field, may be missing from this index, and the index may
still have entries for removed transactions. The primary executor reconciles it with the status index, and
then sets the `models` key to mark it complete. Until then, searches by model do not use the index. A new
cluster goes through the same steps.
"""

import asyncio
import logging
from typing import Final

from coordinator.dependencies import Dependencies
from coordinator.errors import Unreadable
from coordinator.execution.bulk import write_all
from coordinator.execution.membership import Epoch
from coordinator.models import MODELS
from coordinator.storage import encoding, keys, records
from coordinator.storage.index_cursors import IntersectionCursor, UnionCursor
from coordinator.storage.kv import KV, KVUnavailable, Write
from coordinator.transaction import Status

logger = logging.getLogger(__name__)

RETRY_S: Final = 5.0
BATCH: Final = 64

_PREFIXES: Final = [keys.model_prefix(model) for model in MODELS]


async def complete(deps: Dependencies, epoch: Epoch) -> None:
    """Repair the model index, unless it is known to be complete."""
    kv = deps.kv
    while not epoch.is_lost:
        try:
            if await records.is_model_index_complete(kv):
                return
            await _reconcile(kv, epoch)
            await kv.write(Write(puts={keys.MODELS: keys.MODELS_COMPLETE}))
            return
        except KVUnavailable as error:
            logger.info("cannot repair the index of transactions by model, will retry: %s", error)
        await asyncio.sleep(RETRY_S)


async def _reconcile(kv: KV, epoch: Epoch) -> None:
    end = keys.age(0) + "~"
    statuses = [keys.status_prefix(status) for status in Status]
    # An IntersectionCursor throttles the scan by sleeping for as long as it has run. Use only one, since two
    # would count each other's sleep as running time.
    stored = (position async for position, _ in IntersectionCursor([UnionCursor(kv, statuses, end)]).scan(""))
    indexed = UnionCursor(kv, _PREFIXES, end)
    stored_at, indexed_at = await anext(stored, None), await indexed.next("")
    mismatches = []
    while stored_at is not None or indexed_at is not None:
        position = min(position for position in (stored_at, indexed_at) if position is not None)
        if stored_at != indexed_at:
            mismatches.append(position)
        if stored_at == position:
            stored_at = await anext(stored, None)
        if indexed_at == position:
            indexed_at = await indexed.next(position)
        if len(mismatches) == BATCH:
            await _correct(mismatches, kv, epoch)
            mismatches.clear()
    await _correct(mismatches, kv, epoch)


async def _correct(positions: list[str], kv: KV, epoch: Epoch) -> None:
    if await write_all([await _correction(kv, position) for position in positions], kv, epoch):
        raise KVUnavailable("the store rejected an index entry", may_be_applied=False)


async def _correction(kv: KV, position: str) -> Write:
    """Return the write that adds a missing entry, or deletes the entry of a removed transaction."""
    gid = keys.gid_of(position)
    try:
        stored = await records.read(kv, gid)
    except encoding.UnknownVersion, Unreadable:  # a newer release maintains its own index entries
        return Write()
    if stored is None or stored.was_removed or keys.position(stored.transaction) != position:
        return Write(deletes=[prefix + position for prefix in _PREFIXES])
    return Write({keys.state_key(gid): stored.revision}, {keys.model_entry(stored.transaction): b""})
