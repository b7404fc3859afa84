"""Builds the write that replaces a finished transaction by a tombstone.

The tombstone keeps the id and the outcome, so that a late retry of the request gets the original answer. It
goes into a segment (`coordinator.storage.tombstones`), or under the key `state` until the cluster has
switched to packed transactions. `coordinator.execution.retention` decides when to remove a transaction, and
its tombstone.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from coordinator.errors import Unreadable
from coordinator.storage.encoding import WORKFLOW, UnknownVersion, encode_tombstone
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
from coordinator.storage.kv import KV, Item, Write
from coordinator.storage.records import ATTEMPTS_IN_STATE, Stored
from coordinator.transaction import (
    TWO_PHASE,
    Transaction,
)

_HAS_RESULT: Final = b"result"
"""The index entry of a tombstone whose result has its own key."""


def removal_write(stored: Stored, forget_steady_ms: int, result: str | None = "") -> Write:
    """Return the write that replaces a finished transaction by a tombstone under `state`, which expires at
    `forget_steady_ms`. `result` is that of a workflow, as JSON. If it is None, the result stays under its own
    key: with the escapes that it needs in a tombstone, it may be too large for a write."""
    transaction = stored.transaction
    gid = transaction.gid
    key = state_key(gid)
    expiry = timed_key(FORGET, forget_steady_ms, gid)
    puts = {key: encode_tombstone(transaction, result or ""), expiry: _HAS_RESULT if result is None else b""}
    write = deleting_write(stored)
    write.puts, write.deletes = puts, [each for each in write.deletes if each != key]
    if result is None:
        kept = result_key(gid, WORKFLOW)
        write.deleted_ranges = [(group(gid), kept), (kept + "\0", key)]
    return write


def deleting_write(stored: Stored) -> Write:
    """Return the write that deletes all keys of a transaction. If that has finished, combine it with the
    write of its tombstone."""
    gid = stored.transaction.gid
    key = state_key(gid)
    deletes = [*{**indexes(stored.transaction), **stored.indexes}, key]
    parts = _other_keys(stored)
    if parts is None:
        return Write({key: stored.revision}, {}, deletes, [(group(gid), key)])
    return Write({key: stored.revision}, {}, [*deletes, *parts, packed_key(gid)])


def trimmed_range(transaction: Transaction) -> tuple[str, str]:
    """Return the range of a finished transaction's keys that its tombstone will not need."""
    gid = transaction.gid
    return group(gid), result_key(gid, WORKFLOW) if transaction.model == "workflow" else state_key(gid)


async def forgetting_write(kv: KV, expiry: Item) -> Write:
    """Return the write that deletes a tombstone under `state`, given its entry in the index of those."""
    gid = gid_of(expiry.key)
    try:
        revision = state.revision if (state := await kv.get(state_key(gid))) else 0
    except Unreadable as error:
        revision = error.revision
    with suppress(Unreadable, UnknownVersion):
        if await kv.get(request_key(gid)) is None:  # after a repair, another transaction may have the id
            result = [result_key(gid, WORKFLOW)] if expiry.value == _HAS_RESULT else []
            return Write({state_key(gid): revision}, deletes=[expiry.key, state_key(gid), *result])
    return Write()


def _other_keys(stored: Stored) -> Sequence[str] | None:
    """Return the keys of a transaction other than its state; None if there are many. The store deletes a few
    keys much faster than a range."""
    transaction, gid = stored.transaction, stored.transaction.gid
    parts = [request_key(gid), *(result_key(gid, branch_id) for branch_id in stored.results)]
    if transaction.model == "workflow":
        return None
    if transaction.model in TWO_PHASE:
        parts += [branch_key(gid, branch.branch_id) for branch in transaction.branches]
    return parts if max(len(parts), transaction.attempts) <= ATTEMPTS_IN_STATE else None
