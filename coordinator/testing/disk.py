"""An in-memory stand-in for the replicated store, which all simulated nodes share."""

from __future__ import annotations

from bisect import bisect_left

from coordinator.storage.kv import Change, Item, Receiver, Write


class Disk:
    def __init__(self) -> None:
        self.items: dict[str, Item] = {}
        self.revision = 1
        self.followers: list[tuple[str, Receiver, tuple[str, ...]]] = []
        """The subscribers to changes, each with its prefix, its callback, and the prefixes that it
        ignores."""

    def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        keys = sorted(self.items)
        found = keys[bisect_left(keys, start) : bisect_left(keys, end)]
        found = found[::-1] if backwards else found
        return [self.items[key] for key in (found[:limit] if limit else found)]

    def install(self, snapshot: Disk) -> None:
        """Take over the state of another disk. The followers learn only that they have missed changes."""
        self.items, self.revision = dict(snapshot.items), snapshot.revision
        for _, receive, _ in tuple(self.followers):
            receive(None)

    def write(self, write: Write) -> int | None:
        for key, revision in write.conditions.items():
            if (self.items[key].revision if key in self.items else 0) != revision:
                return None
        self.revision += 1
        deletes = [key for key in write.deletes if key in self.items]
        for start, end in write.deleted_ranges:
            deletes += [key for key in self.items if start <= key < end]
        assert not set(deletes) & set(write.puts), "etcd refuses to change a key twice"
        changes = [Change(key, value, self.revision) for key, value in write.puts.items()]
        changes += [Change(key, None, self.revision) for key in deletes]
        for key, value, revision in changes:
            if value is None:
                del self.items[key]
            else:
                self.items[key] = Item(key, value, revision)
        for prefix, receive, ignored in tuple(self.followers):
            below = [change for change in changes if change.key.startswith(prefix)]
            if told := [change for change in below if not change.key.startswith(ignored)]:
                receive(told)
        return self.revision
