"""The link from a workflow that has ended to its parent, and whether the parent still needs its record.

A parent that has stopped waiting for a child asks how that has ended only when it is rolled back, which may
be at any later time. One without a worker asks when it is resumed. So such a child must not be removed.
"""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.errors import Unreadable
from coordinator.storage import encoding, journals, records
from coordinator.storage.kv import KV
from coordinator.transaction import Transaction
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.rewinds import without_void


async def parent_of(kv: KV, gid: str) -> str:
    """Return the parent of a workflow that has ended; "" if it had none, or has been removed."""
    item = await kv.get(journals.parent_key(gid))
    return "" if item is None else item.value.decode(errors="replace")


class Parents:
    """What the parents of one batch of finished transactions need. Each journal is read once."""

    def __init__(self, kv: KV) -> None:
        self._kv = kv
        self._unsettled: dict[str, set[str]] = {}

    async def need(self, finished: Transaction) -> bool:
        """Return whether a transaction has an unfinished parent that has not recorded its outcome."""
        try:
            parent = await parent_of(self._kv, finished.gid) if finished.model == "workflow" else ""
            if parent and parent not in self._unsettled:
                stored = await records.read(self._kv, parent)
                is_over = stored is None or stored.transaction.status.is_final
                journal = [] if is_over else await journals.read_all(self._kv, parent)
                self._unsettled[parent] = _unsettled_children(journal)
        except (encoding.UnknownVersion, Unreadable):
            return True
        return bool(parent) and finished.gid in self._unsettled[parent]


def _unsettled_children(journal: Sequence[Entry]) -> set[str]:
    """Return the children without an outcome, including those that `continue_as_new` has handed on."""
    entries = without_void(journal)
    ended = {entry.id for entry in entries if entry.kind in ("done", "refused", "ended")}
    children = [entry for entry in entries if entry.kind == "child"]
    handed_on = {entry.name for entry in entries if entry.kind == "request" and not entry.id}
    settled = {entry.name for entry in children if entry.id in ended}
    return handed_on.union(entry.name for entry in children) - settled
