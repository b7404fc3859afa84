"""Repairs the index of transactions by model. This is needed because of release 0.2.0.

That release does not know the index. Its nodes create transactions without an entry, and its executor removes
transactions without deleting their entries. Therefore:

* Any write to a transaction that has no entry adds one (`coordinator.storage.records`).
* The key `models` holds the epoch in which the index is known to be complete. Each change of the executor
  registry carries this forward to the new epoch. An executor of 0.2.0 does not, so after it the two epochs
  differ. The primary executor then compares the index with the status index, and corrects it.

Until that is done, searches by model do not use this index. A new cluster has no key `models` either, so its
first primary makes the same comparison once.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from coordinator.errors import Unreadable
from coordinator.execution.bulk import write_all
from coordinator.execution.calls import Epoch
from coordinator.models import MODELS
from coordinator.storage import encoding, keys, records
from coordinator.storage.index_cursors import IntersectionCursor, UnionCursor
from coordinator.storage.kv import KV, KVUnavailable, Write
from coordinator.tools import Tools
from coordinator.transaction import Status

logger = logging.getLogger(__name__)

RETRY_S: Final = 5.0
BATCH: Final = 64
"""How many corrections are written together."""

_PREFIXES: Final = [keys.model_prefix(model) for model in MODELS]


async def complete(tools: Tools, epoch: Epoch) -> None:
    """Repair the model index, unless it is known to be complete."""
    kv = tools.kv
    while not epoch.is_lost:
        try:
            if await records.lists_models(kv):
                return
            await _compare(kv, epoch)
            if await kv.write(Write({keys.REGISTRY: epoch.revision}, listed_in(epoch.number))) is not None:
                return
            continue  # the registry has changed in the meantime
        except KVUnavailable as error:
            logger.info("cannot repair the index of transactions by model, will retry: %s", error)
        await asyncio.sleep(RETRY_S)


async def inherit(kv: KV, last: int, number: int) -> dict[str, bytes]:
    """Return the puts that carry "the index is complete" from epoch `last` to epoch `number`, if it was."""
    listed = await kv.get(keys.MODELS)
    return listed_in(number) if listed is not None and encoding.decode(listed.value) == last else {}


def listed_in(epoch: int) -> dict[str, bytes]:
    return {keys.MODELS: encoding.encode(epoch)}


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
    """Return the write that adds a missing entry, or deletes that of a transaction that is gone."""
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
