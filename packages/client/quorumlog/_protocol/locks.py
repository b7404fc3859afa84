"""Locks shared by a service's workflows (`Run.lock` in the library).

A workflow requests keys by writing a *ticket* for each in a single write. That write's revision orders every
key's queue, so two workflows have the same order in all queues and cannot deadlock. A workflow holds its lock
once it heads all its queues, and the revision is its fencing token. Its final write deletes its tickets.

Granting a lock needs no conditional write: later tickets have later revisions, so a workflow that is first in
a prefix of the history stays first. This is the only part of the index that is authoritative.
"""

from collections.abc import Iterable, Iterator
from itertools import islice, pairwise


class Locks:
    """An index of one service's lock queues, built from the tickets in the store."""

    def __init__(self) -> None:
        self._queues: dict[str, dict[str, int]] = {}
        """Maps each key to its queued workflows, in order, with their ticket revisions."""
        self._tickets = 0

    def __len__(self) -> int:
        return self._tickets

    def receive(self, key: str, gid: str, revision: int | None) -> str | None:
        """Add a ticket, or delete it if `revision` is None. Return the workflow now first in the queue."""
        queue = self._queues.setdefault(key, {})
        self._tickets += (revision is not None) - (gid in queue)
        if revision is None:
            queue.pop(gid, None)
        elif queue.get(gid) != revision:
            is_in_order = gid not in queue and revision >= next(reversed(queue.values()), 0)
            queue[gid] = revision
            if not is_in_order:  # changes that arrive while the index is loading are reapplied
                self._queues[key] = queue = dict(sorted(queue.items(), key=lambda ticket: ticket[1]))
        if not queue:
            del self._queues[key]
        return next(iter(queue), None)

    def token(self, gid: str, keys: Iterable[str]) -> int:
        """Return the workflow's fencing token if it heads the queues of all `keys`, otherwise 0."""
        token = 0
        for key in keys:
            first, token = next(iter(self._queues.get(key, {}).items()), ("", 0))
            if first != gid:
                return 0
        return token

    def ahead_of(self, gid: str, keys: Iterable[str]) -> list[str]:
        """Return the other workflows that head the queue of any of `keys`."""
        heads = (next(iter(self._queues.get(key, ())), gid) for key in keys)
        return [*dict.fromkeys(head for head in heads if head != gid)]

    def behind(self, gid: str, keys: Iterable[str], limit: int) -> list[str]:
        """Return the next workflows in the queues that `gid` heads."""
        queues = (queue for key in keys if next(iter(queue := self._queues.get(key, {})), None) == gid)
        return [*dict.fromkeys(other for queue in queues for other in islice(queue, 1, limit + 1))][:limit]

    def firsts(self) -> Iterator[tuple[str, str]]:
        """Yield each key with the workflow at the head of its queue."""
        return ((key, next(iter(queue))) for key, queue in self._queues.items())

    def waits(self) -> Iterator[tuple[str, str]]:
        """Yield each waiting workflow with its predecessor in the queue."""
        return ((later, earlier) for queue in self._queues.values() for earlier, later in pairwise(queue))
