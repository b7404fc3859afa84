"""Removes finished transactions at an operator's request, as retention would later: their ids and outcomes
stay, so a late retry gets the same answer."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from coordinator.dependencies import Dependencies
from coordinator.errors import Unreadable
from coordinator.execution.removals import remove
from coordinator.storage import records
from coordinator.storage.journals import Parents, parent_of
from coordinator.storage.kv import KV, KVUnavailable
from coordinator.storage.queries import Page
from coordinator.storage.records import Stored
from coordinator.transaction import Transaction


class Purge(NamedTuple):
    """The result for one page of a search."""

    purged: list[str]
    """The ids of the transactions that are gone, or would be after a dry run."""
    kept: list[str]
    """Those that match, but are still needed, have just changed, or cannot be removed."""
    next_cursor: str


async def purge(deps: Dependencies, page: Page, *, is_dry_run: bool) -> Purge:
    """Remove the transactions of a page, which must be finished. Raises KVUnavailable, UnknownVersion."""
    removable: list[Stored] = []
    kept: list[str] = []
    parents = Parents(deps.kv)
    for found in {each.gid: each for each in page.transactions}.values():
        stored = await _read(deps.kv, found)
        if stored is not None and not stored.indexes:
            continue  # it was removed before
        if stored is None or await _is_needed(deps.kv, stored.transaction, parents):
            kept.append(found.gid)
        else:
            removable.append(stored)
    left = set()
    if not is_dry_run:
        try:
            if await remove(deps, removable) < len(removable):
                for stored in removable:
                    current = await _read(deps.kv, stored.transaction)
                    if current is None or current.indexes:
                        left.add(stored.transaction.gid)
        except KVUnavailable as error:  # it takes several writes
            raise KVUnavailable(str(error), may_be_applied=True) from error
    purged = [stored.transaction.gid for stored in removable if stored.transaction.gid not in left]
    return Purge(purged, [*kept, *sorted(left)], page.next_cursor)


async def _is_needed(kv: KV, finished: Transaction, parents: Parents) -> bool:
    """Return whether a transaction has a call in flight, a parent that needs it, or an unfinished parent in
    another service. A tombstone names no parent, so that one could no longer learn how its child ended."""
    if finished.running() or await parents.need(finished):
        return True
    try:
        gid = await parent_of(kv, finished.gid) if finished.model == "workflow" else ""
        stored = await records.read(kv, gid) if gid else None
    except Unreadable:
        return True
    parent = stored.transaction if stored else None
    return parent is not None and not parent.status.is_final and parent.service != finished.service


async def _read(kv: KV, found: Transaction) -> Stored | None:
    """Read a transaction again. Return None if it is damaged, or its id no longer names it."""
    with suppress(Unreadable):
        stored = await records.read(kv, found.gid)
        if stored is not None and stored.transaction.created_unix_ms == found.created_unix_ms:
            return stored
    return None
