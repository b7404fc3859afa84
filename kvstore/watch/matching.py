"""An index that finds the watches that match a changed key, without a scan of all watches.

Nearly all watches name a key or a prefix. Those are found by a few lookups, however many there are. Other
ranges are compared one by one: each range once, however many watches have it.
"""

from __future__ import annotations

from typing import Any

from kvstore.key_ranges import prefix_range
from kvstore.mvcc.keys import Span
from kvstore.watch.watcher import Watcher


class WatcherGroup:
    """All watches on the same key or range."""

    __slots__ = ("watchers",)

    def __init__(self) -> None:
        self.watchers: dict[Watcher, None] = {}


class WatcherIndex:
    """A set of watches, indexed by key. Iteration is in insertion order."""

    def __init__(self) -> None:
        self.all: dict[Watcher, None] = {}
        self._by_key: dict[bytes, WatcherGroup] = {}
        self._by_prefix: dict[bytes, WatcherGroup] = {}
        self._by_range: dict[Span, WatcherGroup] = {}
        self._prefix_sizes: dict[int, int] = {}
        """How many different prefixes there are of each length."""

    def __contains__(self, watcher: Watcher) -> bool:
        return watcher in self.all

    def add(self, watcher: Watcher) -> None:
        self.all[watcher] = None
        by_name, name = self._locate(watcher.span)
        if name not in by_name:
            by_name[name] = WatcherGroup()
            if by_name is self._by_prefix:
                self._prefix_sizes[len(name)] = self._prefix_sizes.get(len(name), 0) + 1
        by_name[name].watchers[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        del self.all[watcher]
        by_name, name = self._locate(watcher.span)
        del by_name[name].watchers[watcher]
        if not by_name[name].watchers:
            del by_name[name]
            if by_name is self._by_prefix:
                self._prefix_sizes[len(name)] -= 1
                if not self._prefix_sizes[len(name)]:
                    del self._prefix_sizes[len(name)]

    def _locate(self, span: Span) -> tuple[dict[Any, WatcherGroup], Any]:
        if span.end is None:
            return self._by_key, span.key
        if span.end == prefix_range(span.key)[1]:
            return self._by_prefix, span.key
        return self._by_range, span

    def matching(self, key: bytes) -> list[WatcherGroup]:
        """Return the groups of watches that match `key`."""
        found = [self._by_key[key]] if key in self._by_key else []
        for size in self._prefix_sizes:
            if size <= len(key) and (matched := self._by_prefix.get(key[:size])) is not None:
                found.append(matched)
        for span, matched in self._by_range.items():
            if span.key <= key and (not span.end or key < span.end):
                found.append(matched)
        return found
