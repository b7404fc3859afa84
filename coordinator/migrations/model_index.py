"""One-time backfill of the index of transactions by model.

A transaction whose request lacks `listed` may have no entry, and the index may have entries for removed
transactions. The primary executor compares the index with the status index, corrects it, and sets the key
`models`. Until then, searches by model do not use the index. A new cluster runs the same comparison.
"""

from __future__ import annotations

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
"""How many corrections are written together."""

_PREFIXES: Final = [keys.model_prefix(model) for model in MODELS]


async def complete(deps: Dependencies, epoch: Epoch) -> None:
    """Repair the model index, unless it is known to be complete."""
    kv = deps.kv
    while not epoch.is_lost:
        try:
            if await records.lists_models(kv):
                return
            await _compare(kv, epoch)
            await kv.write(Write(puts={keys.MODELS: keys.MODELS_COMPLETE}))
            return
        except KVUnavailable as error:
            logger.info("cannot repair the index of transactions by model, will retry: %s", error)
        await asyncio.sleep(RETRY_S)


async def _compare(kv: KV, epoch: Epoch) -> None:
    end = keys.age(0) + "~"
    statuses = [keys.status_prefix(status) for status in Status]
    # An IntersectionCursor sleeps as long as it has worked. Two would count each other's sleep as work.
    stored = (position async for position, _ in IntersectionCursor([UnionCursor(kv, statuses, end)]).scan(""))
    listed = UnionCursor(kv, _PREFIXES, end)
    stored_at, listed_at = await anext(stored, None), await listed.next("")
    different = []
    while stored_at is not None or listed_at is not None:
        position = min(position for position in (stored_at, listed_at) if position is not None)
        if stored_at != listed_at:
            different.append(position)
        if stored_at == position:
            stored_at = await anext(stored, None)
        if listed_at == position:
            listed_at = await listed.next(position)
        if len(different) == BATCH:
            await _correct(different, kv, epoch)
            different.clear()
    await _correct(different, kv, epoch)


async def _correct(positions: list[str], kv: KV, epoch: Epoch) -> None:
    if await write_all([await _correction(kv, position) for position in positions], kv, epoch):
        raise KVUnavailable("the store has rejected an entry of the index", may_be_applied=False)


async def _correction(kv: KV, position: str) -> Write:
    """Return the write that adds a missing entry, or deletes the entry of a removed transaction."""
    gid = keys.gid_of(position)
    try:
        stored = await records.read(kv, gid)
    except encoding.UnknownVersion:
        return Write()  # a newer release wrote it, and maintains the index
    except Unreadable:
        return Write()
    if stored is None or stored.was_removed or keys.position(stored.transaction) != position:
        return Write(deletes=[prefix + position for prefix in _PREFIXES])
    return Write({keys.state_key(gid): stored.revision}, {keys.model_entry(stored.transaction): b""})
