"""Caches that keep a paginated list linear in cost, although each page reports the count of remaining keys.

A client reads all pages at one revision, possibly from different members, while other clients keep writing.
A member serves a page in one of two ways, and caches enough that the next page need not start from scratch:

    from current versions   The key index counts the current keys, and a `KeyDiff` adjusts the count for keys
                            created or deleted since the revision. Each event is read only once per list.
    from history            Used if there is no index, or if reading the events would cost more. It counts
                            only the keys between the nearest earlier page and this one.

The cached entries describe fixed revisions, so no write invalidates them.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from kvstore.mvcc.history import lookup
from kvstore.mvcc.keys import EVENT, Span, event_payload, key_of_event, pack_revision, unpack_header
from kvstore.mvcc.scans import Record
from kvstore.mvcc.view import SnapshotView
from kvstore.slices import Sliced

COUNTS_MAX: Final = 1024
DIFFS_MAX: Final = 128
DIFF_BYTES_MAX: Final = 256 * 1024
"""Size limit of one diff (a few thousand keys). All diffs together take at most 32 MiB."""
KEY_OVERHEAD_BYTES: Final = 48
BOUND_BYTES_MAX: Final = 4096
"""Ranges with longer bounds are rare, and are not cached."""

EVENT_UNIT_BYTES: Final = 2048
"""Reading a history record or an event costs one work unit. An event costs another per this many bytes."""
SLICE_UNITS: Final = 256


class KeyDiff(NamedTuple):
    """The keys of `span` that exist at only one of two revisions. Shared by concurrent reads."""

    span: Span
    old_revision: int
    new_revision: int
    units_left: int
    """The remaining budget for reading events. Once it is spent, reading from history is cheaper."""
    created: Sequence[bytes] = ()
    deleted: Sequence[bytes] = ()
    """`created` and `deleted` are sorted."""
    size_bytes: int = 0

    def advanced(self, view: SnapshotView) -> Sliced[KeyDiff | None]:
        """Extend the diff to the revision of `view`, or return None if that takes too much time or memory. No
        range tombstone may overlap the span, because its delete events may not be written yet."""
        if view.revision - self.new_revision > self.units_left:
            return None
        created, deleted, size_bytes = [*self.created], [*self.deleted], self.size_bytes
        first, end = self.span
        units, pause_at = 0, SLICE_UNITS
        bounds = (EVENT + pack_revision(main + 1, 0) for main in (self.new_revision, view.revision))
        for _, event in view.without_values().items(*bounds):
            key = key_of_event(event)
            if first <= key and (not end or key < end):
                if not (payload := event_payload(event, key)):
                    size_bytes += _add_to_diff(key, deleted, opposite=created)
                elif unpack_header(payload)[2] == 1:  # the key's first version
                    size_bytes += _add_to_diff(key, created, opposite=deleted)
            units += 1 + len(event) // EVENT_UNIT_BYTES
            if units > self.units_left or size_bytes > DIFF_BYTES_MAX:
                return None
            if units >= pause_at:
                pause_at = units + SLICE_UNITS
                yield
        units_left = self.units_left - units
        return KeyDiff(self.span, self.old_revision, view.revision, units_left, created, deleted, size_bytes)

    def growth(self, first: bytes) -> int:
        """Return the net change in the number of keys >= `first`."""
        created, deleted = (len(keys) - bisect_left(keys, first) for keys in (self.created, self.deleted))
        return created - deleted

    def old_items(self, view: SnapshotView, first: bytes, needed: int) -> Iterator[Record | None]:
        """Yield each key >= `first` with its header and value as of `old_revision`, and None at yield points.
        `view` must be at `new_revision`. History is read only for keys that have changed."""
        revision = self.old_revision
        deleted = [*reversed(self.deleted[bisect_left(self.deleted, first) :])]

        def from_history(key: bytes) -> Iterator[Record | None]:
            if (payload := lookup(view, key, revision)) is not None:
                yield key, payload
            yield None

        for record, payload in chain.from_iterable(view.scan(*Span(first, self.span.end).latest(), needed)):
            key = record[1:]
            while deleted and deleted[-1] < key:
                yield from from_history(deleted.pop())
            if unpack_header(payload)[1] <= revision:
                yield key, payload
            else:
                yield from from_history(key)
        yield from chain.from_iterable(map(from_history, reversed(deleted)))


def _add_to_diff(key: bytes, keys: list[bytes], opposite: list[bytes]) -> int:
    """Remove `key` from `opposite` if it is there, or else add it to `keys`. Return the change in bytes."""
    index = bisect_left(opposite, key)
    if index < len(opposite) and opposite[index] == key:
        del opposite[index]
        return -len(key) - KEY_OVERHEAD_BYTES
    insort(keys, key)
    return len(key) + KEY_OVERHEAD_BYTES


class PageCache:
    """Cached counts and diffs of recent paginated lists, keyed by revision and range."""

    def __init__(self) -> None:
        self._counts: dict[tuple[int, Span], int] = {}
        self._diffs: dict[tuple[int, bytes | None], KeyDiff | None] = {}
        """None means that the diff exceeded its budget, so the rest of the list is read from history."""

    def diff(
        self, view: SnapshotView, span: Span, revision: int, units: int, *, has_more: bool
    ) -> Sliced[KeyDiff | None]:
        """Return a diff from `revision` to `view` that covers `span`, as `KeyDiff.advanced` does.

        `units` is the budget for a new diff. `has_more` says whether more pages are likely to be requested.
        """
        cache_key, empty = (revision, span.end), KeyDiff(span, revision, revision, units)
        diff = self._diffs.get(cache_key, empty)
        if diff is None:
            return None
        if span.key < diff.span.key or view.revision < diff.new_revision:
            diff = empty
        elif view.has_range_tombstone(*diff.span.latest()):  # a large delete covers an earlier page
            diff = diff._replace(span=span)
        diff = yield from diff.advanced(view)
        if (has_more or cache_key in self._diffs) and _has_short_bounds(span):
            _cache_put(self._diffs, cache_key, diff, DIFFS_MAX)
        return diff

    def nearest_count(self, revision: int, span: Span) -> tuple[bytes, int] | None:
        """Return the first key and the count of the smallest cached range that has `span` as its suffix."""
        if (count := self._counts.get((revision, span))) is not None:
            return span.key, count
        earlier = (
            (key, count)
            for (counted_at, (key, end)), count in self._counts.items()
            if counted_at == revision and end == span.end and key < span.key
        )
        return max(earlier, default=None)

    def record_count(self, revision: int, span: Span, count: int) -> None:
        if _has_short_bounds(span):
            _cache_put(self._counts, (revision, span), count, COUNTS_MAX)


def _has_short_bounds(span: Span) -> bool:
    return max(len(span.key), len(span.end or b"")) <= BOUND_BYTES_MAX


def _cache_put[Key, Value](cache: dict[Key, Value], cache_key: Key, value: Value, count_max: int) -> None:
    """Insert a cache entry, evicting the least recently inserted one if the cache is full."""
    cache.pop(cache_key, None)
    cache[cache_key] = value
    if len(cache) > count_max:
        del cache[next(iter(cache))]
