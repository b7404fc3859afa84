"""Checks the changes, leases and locks that clients observed against the store's complete change log.

A watch of every key from the beginning yields the whole history, and is self-checking: revisions have no
gaps, and each put carries the version of its key. So an event that is missing, duplicated or out of order
contradicts the others.

Everything else is compared with that history: other watches, reads, acknowledged writes, the keys of leases
that ended, and who was the first to ask for a lock.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby, zip_longest

from kvstore.checking.changes import Change


class Past:
    """The keys of a store, replayed revision by revision."""

    def __init__(self, revision: int = 1, leased: bytes = b"\xff") -> None:
        """Start with no keys. `leased` is the prefix of keys that are deleted only when their lease ends."""
        self.revision = revision
        self.keys: dict[bytes, Change] = {}
        self._leased = leased
        self._ended: set[int] = set()

    def follow(self, changes: Sequence[Change]) -> Iterator[str]:
        """Apply the changes of the next revision, and yield what is wrong with them."""
        revision = changes[0].revision
        if revision != self.revision + 1:
            yield f"revision {revision} came after {self.revision}"
        self.revision = revision
        before = {change.key: self.keys.get(change.key) for change in changes}
        if len(before) < len(changes):
            yield f"revision {revision} changes a key twice"
        for change in changes:
            yield from self._check_change(change, before[change.key])
        yield from self._leases_ended(revision, [old for old in before.values() if old is not None])

    def _check_change(self, change: Change, old: Change | None) -> Iterator[str]:
        if change.value is None:
            if self.keys.pop(change.key, None) is None:
                yield f"revision {change.revision} deletes {change.key!r}, which was not there"
            return
        created, version = (change.revision, 1) if old is None else (old.create_revision, old.version + 1)
        if (change.create_revision, change.version) != (created, version):
            yield (
                f"revision {change.revision} is version {change.version} of {change.key!r}, created at "
                f"{change.create_revision}, but should be version {version}, created at {created}"
            )
        if change.lease in self._ended:
            yield f"revision {change.revision} gives {change.key!r} a lease that has ended"
        self.keys[change.key] = change

    def _leases_ended(self, revision: int, old: Sequence[Change]) -> Iterator[str]:
        """Check that a lease that ended at this revision deleted all of its keys."""
        ended = {one.lease for one in old if one.key.startswith(self._leased) and one.key not in self.keys}
        if not ended:
            return
        self._ended |= ended
        for change in self.keys.values():
            if change.lease in ended:
                yield f"{change.key!r} outlived the end of its lease at revision {revision}"

    def first(self, name: bytes) -> Change | None:
        """Return the oldest key below `name`: the holder of that lock, or the elected leader."""
        candidates = (change for key, change in self.keys.items() if key.startswith(name + b"/"))
        return min(candidates, key=lambda change: change.create_revision, default=None)


def by_revision(changes: Sequence[Change]) -> Iterator[list[Change]]:
    """Yield the changes grouped by revision."""
    for _, group in groupby(changes, key=lambda change: change.revision):
        yield list(group)


def difference(received: Sequence[Change], expected: Sequence[Change]) -> str | None:
    """Return the first difference between what a watch received and what happened, or None."""
    for position, (one, other) in enumerate(zip_longest(received, expected)):
        if one == other:
            continue
        if one is not None and one in received[:position]:
            return f"{_named(one)} came twice"
        if other is None:
            return f"{_named(one)} never happened"
        if other not in received[position:]:
            return f"{_named(other)} is lost"
        return f"{_named(one)} came before {_named(other)}"
    return None


def _named(change: Change) -> str:
    return f"{'the delete' if change.value is None else 'the put'} of {change.key!r} at {change.revision}"
