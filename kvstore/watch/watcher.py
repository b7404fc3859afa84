"""One watch of a client, and an index that finds the watches that match a changed key."""

from __future__ import annotations

from collections.abc import Hashable
from functools import cache
from typing import TYPE_CHECKING, Any

from kvstore.key_ranges import prefix_range
from kvstore.mvcc.keys import Span
from kvstore.pb.rpc_pb2 import WatchResponse

if TYPE_CHECKING:
    from kvstore.watch.events import Event
    from kvstore.watch.stream import WatchStream


@cache
def _intern(options: Hashable) -> Hashable:
    """Intern a watch's encoding options. There are only a few dozen distinct combinations."""
    return options


class Watcher:
    """The state of one watch. It is kept small, since a member may have a hundred thousand."""

    __slots__ = (
        "allows_fragments",
        "encoding_options",
        "had_events",
        "head",
        "hidden_prefixes",
        "id",
        "is_open",
        "next_revision",
        "span",
        "stream",
        "wants_deletes",
        "wants_previous",
        "wants_progress",
        "wants_puts",
    )

    def __init__(
        self,
        stream: WatchStream,
        id_: int,
        span: Span,
        next_revision: int,
        *,
        wants_puts: bool = True,
        wants_deletes: bool = True,
        wants_previous: bool = False,
        allows_fragments: bool = False,
        wants_progress: bool = False,
        hidden_prefixes: tuple[bytes, ...] = (),
    ) -> None:
        self.stream = stream
        self.id = id_
        self.head = WatchResponse(watch_id=id_).SerializeToString()
        """The serialized prefix of every reply to this watch."""
        self.span = span
        self.next_revision = next_revision
        """The next revision to send. The client has all changes below it, or does not want them."""
        self.wants_puts = wants_puts
        self.wants_deletes = wants_deletes
        self.wants_previous = wants_previous
        """Whether each event includes the key's previous version (etcd: prev_kv)."""
        self.allows_fragments = allows_fragments
        """Whether the client can reassemble a revision split across replies (etcd: fragment)."""
        self.wants_progress = wants_progress
        """Whether the client wants periodic progress notifications (etcd: progress_notify)."""
        self.hidden_prefixes = hidden_prefixes
        """Prefixes of keys whose events the watch's user may not see."""
        self.encoding_options = _intern(
            (wants_puts, wants_deletes, wants_previous, allows_fragments, hidden_prefixes)
        )
        """Watches with equal options get the same replies for the same events."""
        self.had_events = False
        """Whether the watch was sent an event since the last round of progress notifications."""
        self.is_open = True

    def wants(self, event: Event) -> bool:
        """Return whether an event for a watched key passes the filters and has not been sent yet."""
        if self.hidden_prefixes and event.key.startswith(self.hidden_prefixes):
            return False
        return self.next_revision <= event.revision and (
            self.wants_puts if event.is_put else self.wants_deletes
        )


class WatcherGroup:
    """All watches on the same key or range."""

    __slots__ = ("watchers",)

    def __init__(self) -> None:
        self.watchers: dict[Watcher, None] = {}


class WatcherIndex:
    """A set of watches, indexed by key. Iteration is in insertion order.

    Nearly all watches name a key or a prefix. Those are found with a few lookups, regardless of their number.
    Other ranges are checked linearly, once per distinct range.
    """

    def __init__(self) -> None:
        self.all: dict[Watcher, None] = {}
        self._by_key: dict[bytes, WatcherGroup] = {}
        self._by_prefix: dict[bytes, WatcherGroup] = {}
        self._by_range: dict[Span, WatcherGroup] = {}
        self._prefix_sizes: dict[int, int] = {}
        """Number of distinct prefixes of each length."""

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
        groups = [self._by_key[key]] if key in self._by_key else []
        for size in self._prefix_sizes:
            if size <= len(key) and (matched := self._by_prefix.get(key[:size])) is not None:
                groups.append(matched)
        for span, matched in self._by_range.items():
            if span.key <= key and (not span.end or key < span.end):
                groups.append(matched)
        return groups
