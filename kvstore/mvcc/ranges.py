"""Executes Range requests: selects keys at a revision, and filters, sorts and limits them.

The rules are those of etcd 3.5, including its quirks, since clients rely on them:

* `count` is the number of keys in the range, regardless of `limit` and the revision filters.
* With filters or an explicit order, every key is read and the limit is applied afterwards. An order of NONE
  with a target other than KEY sorts ascending, but only the first limit + 1 keys in key order.
* Equal sort values stay in key order, ascending or descending. (etcd leaves their order unspecified.)

Unlike in etcd, a response has a size limit. A *page*, which is a Range request with a `limit`, is truncated
at that size and sets `more`. Any other read that exceeds the limit fails. A page is never truncated for any
other reason, since many etcd clients assume that a short page is the last one.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from heapq import merge
from itertools import accumulate, chain, islice
from typing import Any, NamedTuple

from kvstore import accelerated
from kvstore.errors import COMPACTED, FUTURE_REVISION, RESPONSE_TOO_LARGE, TOO_MANY_REQUESTS
from kvstore.mvcc.history import (
    COUNT_CHUNK,
    alive_at,
    count_all,
    gap_end,
    lookup,
    read_payload,
)
from kvstore.mvcc.keys import (
    HEADER_BYTES,
    REVISION_BYTES,
    Span,
    index_key,
    request_span,
    unpack_header,
)
from kvstore.mvcc.pages import PageCache
from kvstore.mvcc.response_limits import ResponseShare
from kvstore.mvcc.scans import ALL, Scan, drained, in_slices
from kvstore.mvcc.view import SnapshotView, View
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.slices import Sliced

type Item = tuple[bytes, bytes]
"""A key and its payload (header and value). With keys_only, the value is omitted."""

RESPONSE_BYTES_MAX = 512 * 1024 * 1024
"""The limit on the keys and values in one response. Protobuf allows 2 GiB, and sending a response takes
three copies in memory. Not configurable: a txn that exceeds it must fail on every member."""

SORT_RUN = 2048

PAGE_UNITS_MAX = 1024
"""The cap on the minimum budget of a `KeyDiff`, which is one work unit per key of the page. Even a range
with few keys may have a long history (kvstore.mvcc.pages)."""

ITEM_BYTES = 64
"""The overhead that is charged per item, in addition to its bytes."""


class Budget:
    """The remaining size limit of one response. All ranges of a txn share one budget. With a budget each, a
    hundred ranges could exhaust the memory of every member that applies the txn, and would do so again at
    each replay."""

    __slots__ = ("_left_bytes", "share")

    def __init__(self, share: ResponseShare | None = None) -> None:
        self._left_bytes = RESPONSE_BYTES_MAX
        self.share = share

    def charge(self, size_bytes: int) -> None:
        self._left_bytes -= size_bytes
        if self._left_bytes < 0:
            raise RESPONSE_TOO_LARGE.error()


class RangeResult(NamedTuple):
    items: list[Item]
    count: int  # type: ignore[assignment]  # tuple.count is shadowed on purpose
    more: bool
    revision: int
    """The view's revision (not the requested one), for the response header."""


def check_revision(view: View, revision: int) -> None:
    """Raise etcd's error if `revision` (<= 0: now) is in the future or compacted."""
    if revision > view.revision:
        raise FUTURE_REVISION.error()
    if 0 < revision < view.compact_revision:
        raise COMPACTED.error()


def range_over(
    view: View,
    request: RangeRequest,
    pages: PageCache | None = None,
    share: ResponseShare | None = None,
    hidden: Span | None = None,
    page_bytes: int = 0,
) -> Sliced[RangeResult]:
    """Execute `request` on `view`. Raises ApiError.

    `share` is a read's reservation in the memory budget for responses. A read may be refused when that budget
    is exhausted, but a command that is being applied may not. Keys in `hidden` are treated as nonexistent. If
    `page_bytes` is not 0, the request is a page, and its result is truncated to that size.
    """
    check_revision(view, request.revision)
    span = request_span(request.key, request.range_end)
    revision = request.revision if 0 < request.revision < view.revision else 0
    # Only reads reject a revision that a restore skipped. Commands cannot, because their effect must never
    # change (kvstore.commands).
    if revision and isinstance(view, SnapshotView) and gap_end(view, revision):
        raise COMPACTED.error()
    if span.is_empty:
        return RangeResult([], 0, False, view.revision)
    order, target = request.sort_order, request.sort_target
    if order == RangeRequest.ASCEND and target == RangeRequest.KEY:
        order = RangeRequest.NONE
    predicate = _revision_filter(request)
    limit = max(request.limit, 0)
    limit_before_sort = order == RangeRequest.NONE and predicate is None
    if target != RangeRequest.KEY and order == RangeRequest.NONE:
        order = RangeRequest.ASCEND
    sorts = order != RangeRequest.NONE
    by_value = sorts and target == RangeRequest.VALUE
    # A query for the newest of a million keys must not load a million values.
    defer_values = sorts and not by_value and limit > 0 and not request.keys_only
    if page_bytes:
        limit_before_sort = limit_before_sort or not sorts
    elif revision:  # the set of txns that fail as too large must never change (kvstore.commands)
        defer_values = False
    headers_only = defer_values or (request.keys_only and not by_value)
    fetch_limit = min(limit + 1, ALL) if limit_before_sort and limit else ALL
    scanned = view.without_values() if headers_only else view
    pages = pages or PageCache()
    parts, needed = [], fetch_limit if predicate is None else ALL
    for visible in span.without(hidden):
        parts.append((yield from _plan(scanned, visible, revision, request.limit, pages, needed)))
    if request.count_only:
        return RangeResult([], (yield from _total_count(view, parts, revision, pages)), False, view.revision)
    candidates = chain.from_iterable([part.items for part in parts])
    items, count, is_truncated = yield from _collect(
        candidates, share, 0 if sorts else page_bytes, fetch_limit, headers_only, predicate
    )
    if is_truncated or (len(items) == fetch_limit and span.end is not None):
        count = yield from _total_count(view, parts, revision, pages)
    if sorts:
        items = yield from _sort(items, target, order == RangeRequest.DESCEND, limit + 1 if limit else 0)
    more = is_truncated or (bool(limit) and len(items) > limit)
    if more:
        del items[limit:]
        if not sorts and predicate is None and not span.overlaps(hidden):
            rest = Span(items[-1][0] + b"\x00", span.end)
            pages.record_count(revision or view.revision, rest, count - len(items))
    if defer_values:
        items, _, is_truncated = yield from _collect(
            in_slices(_load_values(view, items, revision)), share, page_bytes
        )
        more = more or is_truncated
    elif request.keys_only and by_value:
        items = [(key, payload[:HEADER_BYTES]) for key, payload in items]
    return RangeResult(items, count, more, view.revision)


def _revision_filter(request: RangeRequest) -> Callable[[bytes], bool] | None:
    """Return a predicate for the min/max revision bounds (0: no bound), or None if there are none."""
    mod_low, mod_high = request.min_mod_revision, request.max_mod_revision
    create_low, create_high = request.min_create_revision, request.max_create_revision
    if not (mod_low or mod_high or create_low or create_high):
        return None

    def predicate(payload: bytes) -> bool:
        create, mod, _, _ = unpack_header(payload)
        if (mod_high and mod > mod_high) or (mod_low and mod < mod_low):
            return False
        return not ((create_high and create > create_high) or (create_low and create < create_low))

    return predicate


# -- scanning -----------------------------------------------------------------------------------------


class _Part(NamedTuple):
    """A part of a range that has no hidden keys."""

    span: Span
    items: Scan
    key_count: int | None
    """None if the index cannot provide the count."""


def _plan(view: View, span: Span, revision: int, limit: int, pages: PageCache, needed: int) -> Sliced[_Part]:
    """Choose how to read `span` as of `revision` (0: now); see kvstore.mvcc.pages."""
    count = None if span.end is None else view.count(*span.latest())
    if count is None or not revision:
        return _Part(span, _scan_span(view, span, revision, needed), count)
    # A command replayed after a crash may see events that its own deletes wrote ahead.
    if isinstance(view, SnapshotView):
        units = max(count, min(limit, PAGE_UNITS_MAX))
        diff = yield from pages.diff(view, span, revision, units, has_more=0 < limit < count)
        if diff is not None:
            items = in_slices(diff.old_items(view, span.key, needed), needed)
            return _Part(span, items, count - diff.growth(span.key))
    return _Part(span, _scan_span(view, span, revision, needed), None)


def _collect(
    candidates: Scan,
    share: ResponseShare | None,
    page_bytes: int,
    fetch_limit: int = ALL,
    headers_only: bool = False,
    predicate: Callable[[bytes], bool] | None = None,
) -> Sliced[tuple[list[Item], int, bool]]:
    """Return the first `fetch_limit` items that match `predicate`, the number of candidates read, and whether
    the page was truncated. A truncated page has at least one item, and more items follow it."""
    items: list[Item] = []
    count = collected_bytes = 0
    bytes_max = page_bytes or RESPONSE_BYTES_MAX
    for chunk in candidates:
        count += len(chunk)
        if predicate is not None:
            chunk = [item for item in chunk if predicate(item[1])]
        del chunk[fetch_limit - len(items) :]
        if headers_only:
            chunk = [(key, payload[:HEADER_BYTES]) for key, payload in chunk]
        sizes = [len(key) + len(payload) + ITEM_BYTES for key, payload in chunk]
        fitting = len(chunk)
        if collected_bytes + sum(sizes) > bytes_max:
            if not page_bytes:
                raise RESPONSE_TOO_LARGE.error()
            fitting = max(bisect_right([*accumulate(sizes)], bytes_max - collected_bytes), 0 if items else 1)
        size_bytes = sum(sizes[:fitting])
        if share is not None and not share.try_grow(size_bytes):
            raise TOO_MANY_REQUESTS.error()
        collected_bytes += size_bytes
        items += chunk[:fitting]
        if fitting < len(chunk) or len(items) == fetch_limit:
            return items, count, fitting < len(chunk)
        yield
    return items, count, False


def _scan_span(view: View, span: Span, revision: int, needed: int) -> Scan:
    """Scan (key, payload) pairs as of `revision` (0: now)."""
    if span.end is None:
        payload = lookup(view, span.key, revision)
        if payload is not None:
            yield [(span.key, payload)]
    elif not revision:
        for records in view.latest(*span.latest(), needed):
            yield [(record[1:], payload) for record, payload in records]
    else:
        yield from in_slices(_scan_history(view, span, revision), needed)


def _scan_history(view: View, span: Span, revision: int) -> Iterator[Item | None]:
    for version in alive_at(view, *span.latest(), revision):
        if version is None:
            yield None
            continue
        key = index_key(version[:-REVISION_BYTES])
        yield key, read_payload(view, version, key)


def _total_count(view: View, parts: list[_Part], revision: int, pages: PageCache) -> Sliced[int]:
    """Return the number of keys in all parts. Scan only what neither the index nor earlier pages counted."""
    total, as_of = 0, revision or view.revision
    for span, _, count in parts:
        if span.end is None:
            count = int(lookup(view, span.key, revision) is not None)
        elif count is None:
            view = view.without_values()
            if (nearest := pages.nearest_count(as_of, span)) is None:
                count = yield from _count(view, span, revision)
            else:
                first, count = nearest
                if first < span.key:
                    count -= yield from _count(view, Span(first, span.key), revision)
            pages.record_count(as_of, span, count)
        total += count
    return total


def _count(view: View, span: Span, revision: int) -> Sliced[int]:
    count = 0
    if revision:
        for record in alive_at(view, *span.latest(), revision):
            if record is None:
                yield
            else:
                count += 1
        return count
    if (known := view.count(*span.latest())) is not None:
        return known
    return (yield from count_all(view.latest(*span.latest())))


# -- ordering -----------------------------------------------------------------------------------------


def _sort_key(target: int) -> Callable[[Item], Any]:
    if target == RangeRequest.VERSION:
        return lambda item: unpack_header(item[1])[2]
    if target == RangeRequest.CREATE:
        return lambda item: unpack_header(item[1])[0]
    if target == RangeRequest.MOD:
        return lambda item: unpack_header(item[1])[1]
    if target == RangeRequest.VALUE:
        return lambda item: item[1][HEADER_BYTES:]
    return lambda item: item[0]


def _sort(items: list[Item], target: int, descending: bool, count_max: int) -> Sliced[list[Item]]:
    """Return `items`, which come in key order, sorted; only the first `count_max` of them if not 0.

    Runs are sorted and then merged: one sort of a million items would block the loop for a second.
    """
    if target == RangeRequest.KEY:
        if descending:
            items.reverse()
        return items
    key = _sort_key(target)
    runs: list[list[Item]] = []
    for start in range(0, len(items), SORT_RUN):
        runs.append(sorted(items[start : start + SORT_RUN], key=key, reverse=descending))
        yield
    if len(runs) <= 1:
        return runs[0] if runs else []
    merged: Iterator[Item] = merge(*runs, key=key, reverse=descending)
    if count_max:
        # A client's limit may be the largest integer, and islice accepts no larger one.
        merged = islice(merged, min(count_max, len(items)))
    result: list[Item] = []
    while True:
        run = list(islice(merged, COUNT_CHUNK))
        result += run
        if len(run) < COUNT_CHUNK:
            return result
        yield


def _load_values(view: View, items: list[Item], revision: int) -> Iterator[Item]:
    """Yield header-only `items` with their values as of `revision` (0: now)."""
    for key, _ in items:
        payload = lookup(view, key, revision)
        assert payload is not None, "a key vanished from a view"
        yield key, payload


# -- responses ----------------------------------------------------------------------------------------


def fill_response(response: RangeResponse, result: RangeResult, budget: Budget | None = None) -> Sliced[None]:
    """Write `result` into `response`, and only the revision into its header. Empties `result.items`.

    Raises RESPONSE_TOO_LARGE if the items exceed the remaining `budget`.
    """
    budget = budget or Budget()
    response.header.revision = result.revision
    response.count = result.count
    response.more = result.more
    for chunk in drained(result.items):
        budget.charge(sum([len(key) + len(payload) + ITEM_BYTES for key, payload in chunk]))
        add_items(response, chunk)
        yield


def add_items(response: RangeResponse, items: list[Item]) -> None:
    add = response.kvs.add
    for key, payload in items:
        create, mod, version, lease = unpack_header(payload)
        add(
            key=key,
            create_revision=create,
            mod_revision=mod,
            version=version,
            lease=lease,
            value=payload[HEADER_BYTES:],
        )


def fill_kv(kv: KeyValue, key: bytes, payload: bytes) -> None:
    kv.key = key
    kv.create_revision, kv.mod_revision, kv.version, kv.lease = unpack_header(payload)
    kv.value = payload[HEADER_BYTES:]


def encode_items(items: list[Item], parts: list[bytes]) -> Sliced[None]:
    """Append the serialized `kvs` of `items` to `parts`, piece by piece. Empties `items`.

    Protobuf merges concatenated pieces into one message, so a 100 MB response never has to be encoded in one
    loop iteration.
    """
    for chunk in drained(items):
        parts.append(encoded_items(chunk))
        yield


def encoded_items(items: list[Item]) -> bytes:
    """Return a serialized RangeResponse with only `kvs`."""
    if accelerated.routines is not None:
        return accelerated.routines.encode_items(items)
    piece = RangeResponse()
    add_items(piece, items)
    return piece.SerializeToString()
