"""Builds the write that replaces a finished transaction by a tombstone.

The tombstone keeps the id and the outcome under the key `state`, so that a late retry of the request gets the
original answer. `coordinator.execution.retention` decides when to remove a transaction, and its tombstone.
"""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.storage.encoding import encode_tombstone
from coordinator.storage.keys import (
    FORGET,
    branch_key,
    group,
    indexes,
    request_key,
    result_key,
    state_key,
    timed_key,
)
from coordinator.storage.kv import Write
from coordinator.storage.records import ATTEMPTS_IN_STATE, Stored
from coordinator.transaction import (
    TWO_PHASE,
)


def removal_write(stored: Stored, forget_unix_ms: int, result: str = "") -> Write:
    """Return the write that replaces a finished transaction by a tombstone, which expires at
    `forget_unix_ms`. `result` is that of a workflow, as JSON."""
    transaction = stored.transaction
    gid = transaction.gid
    key = state_key(gid)
    puts = {key: encode_tombstone(transaction, result), timed_key(FORGET, forget_unix_ms, gid): b""}
    entries = [*indexes(transaction)]
    parts = _other_keys(stored)
    if parts is None:
        return Write({key: stored.revision}, puts, entries, [(group(gid), key)])
    return Write({key: stored.revision}, puts, [*entries, *parts])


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
