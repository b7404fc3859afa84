"""Builds the write that replaces a finished transaction by a tombstone.

The tombstone keeps the id and the outcome under the key `state`, so that a late retry of the request gets the
original answer. `coordinator.execution.retention` decides when to remove a transaction, and its tombstone.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordinator.storage.encoding import WORKFLOW, encode_tombstone
from coordinator.storage.keys import (
    FORGET,
    branch_key,
    gid_of,
    group,
    indexes,
    request_key,
    result_key,
    state_key,
    timed_key,
)
from coordinator.storage.kv import Item, Write
from coordinator.storage.records import ATTEMPTS_IN_STATE, Stored
from coordinator.transaction import (
    TWO_PHASE,
    Transaction,
)

_HAS_RESULT: Final = b"result"
"""The index entry of a tombstone whose result has its own key."""


def removal_write(stored: Stored, forget_steady_ms: int, result: str | None = "") -> Write:
    """Return the write that replaces a finished transaction by a tombstone, which expires at
    `forget_steady_ms`. `result` is that of a workflow, as JSON. If it is None, the result stays under its own
    key: with the escapes that it needs in a tombstone, it may be too large for a write."""
    transaction = stored.transaction
    gid = transaction.gid
    key = state_key(gid)
    expiry = timed_key(FORGET, forget_steady_ms, gid)
    puts = {key: encode_tombstone(transaction, result or ""), expiry: _HAS_RESULT if result is None else b""}
    entries = [*{**indexes(transaction), **stored.indexes}]
    if result is None:
        kept = result_key(gid, WORKFLOW)
        return Write({key: stored.revision}, puts, entries, [(group(gid), kept), (kept + "\0", key)])
    parts = _other_keys(stored)
    if parts is None:
        return Write({key: stored.revision}, puts, entries, [(group(gid), key)])
    return Write({key: stored.revision}, puts, [*entries, *parts])


def trimmed_range(transaction: Transaction) -> tuple[str, str]:
    """Return the range of a finished transaction's keys that its tombstone will not need."""
    gid = transaction.gid
    return group(gid), result_key(gid, WORKFLOW) if transaction.model == "workflow" else state_key(gid)


def forgetting_write(expiry: Item) -> Write:
    """Return the write that deletes a tombstone, given its entry in the index of tombstones."""
    gid = gid_of(expiry.key)
    result = [result_key(gid, WORKFLOW)] if expiry.value == _HAS_RESULT else []
    is_unused = {request_key(gid): 0}  # after a repair, another transaction may have the id
    return Write(is_unused, deletes=[expiry.key, state_key(gid), *result])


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
