"""The locks of one service's workflows (`Run.lock` in the library).

A workflow that asks for keys writes a *ticket* for each, all in one write. The revision of that write orders
the queue of every key, so no two workflows are in two queues in opposite orders, and none can deadlock. A
workflow has its lock once it is first in all its queues, and the revision is its fencing token. The write
that ends it deletes its tickets.

Being first needs no condition in a write: a later ticket has a later revision, so what is true of a prefix of
the history stays true. That makes this the only part of the index that decides something.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice, pairwise


class Locks:
    def __init__(self) -> None:
        self._queues: dict[str, dict[str, int]] = {}
        """By key: the workflows in their order, each with the revision of its ticket."""
        self._tickets = 0

    def __len__(self) -> int:
        return self._tickets

    def receive(self, key: str, gid: str, revision: int | None) -> str | None:
        """Add a ticket, or with None delete it. Return the workflow that is now first for the key."""
        queue = self._queues.setdefault(key, {})
        self._tickets += (revision is not None) - (gid in queue)
        if revision is None:
            queue.pop(gid, None)
        elif queue.get(gid) != revision:
            is_in_order = gid not in queue and revision >= next(reversed(queue.values()), 0)
            queue[gid] = revision
            if not is_in_order:  # changes that arrive while the index is loaded are applied again
                self._queues[key] = queue = dict(sorted(queue.items(), key=lambda ticket: ticket[1]))
        if not queue:
            del self._queues[key]
        return next(iter(queue), None)

    def token(self, gid: str, keys: Iterable[str]) -> int:
        """Return the fencing token of a workflow that is first for all these keys; otherwise 0."""
        token = 0
        for key in keys:
            first, token = next(iter(self._queues.get(key, {}).items()), ("", 0))
            if first != gid:
                return 0
        return token

    def ahead_of(self, gid: str, keys: Iterable[str]) -> list[str]:
        """Return the other workflows that are first for any of these keys."""
        firsts = (next(iter(self._queues.get(key, ())), gid) for key in keys)
        return [*dict.fromkeys(first for first in firsts if first != gid)]

    def behind(self, gid: str, keys: Iterable[str], limit: int) -> list[str]:
        """Return the next workflows that wait for a key for which this one is first."""
        queues = (queue for key in keys if next(iter(queue := self._queues.get(key, {})), None) == gid)
        return [*dict.fromkeys(other for queue in queues for other in islice(queue, 1, limit + 1))][:limit]

    def firsts(self) -> Iterator[tuple[str, str]]:
        """Yield each key, with the workflow that is first for it."""
        return ((key, next(iter(queue))) for key, queue in self._queues.items())

    def waits(self) -> Iterator[tuple[str, str]]:
        """Yield each workflow that waits for a key, with the one just before it."""
        return ((later, earlier) for queue in self._queues.values() for earlier, later in pairwise(queue))
