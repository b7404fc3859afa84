"""Range: which keys, as of when, in what order, and how many of them.

The rules are those of etcd 3.5, including its quirks, since clients rely on them:

* `count` is the number of keys in the range, regardless of `limit` and the revision filters.
* With filters or an explicit order, every key is read and the limit is applied afterwards. An order of NONE
  with a target other than KEY sorts ascending, but only the first limit + 1 keys in key order.
* Equal sort values stay in key order, ascending or descending. (etcd leaves their order open.)
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from heapq import merge
from itertools import chain, islice
from typing import Any, NamedTuple, TypeAlias

from kvstore.errors import COMPACTED, FUTURE_REVISION, RESPONSE_TOO_LARGE
from kvstore.extensions import load_apply
from kvstore.mvcc.answer_limits import AnswerShare
from kvstore.mvcc.history import (
    COUNT_CHUNK,
    alive_at,
    changed_since,
    count_all,
    gap_end,
    lookup,
    stored_at,
    version_at,
)
from kvstore.mvcc.keys import (
    HEADER_BYTES,
    LATEST,
    LATEST_END,
    REVISION_BYTES,
    Span,
    index_key,
    request_span,
    unpack_header,
)
from kvstore.mvcc.view import SnapshotView, View
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES, Sliced

compiled = load_apply()

Item: TypeAlias = tuple[bytes, bytes]
"""A key, and header and value as stored. With keys_only the value is cut off."""

RESPONSE_BYTES_MAX = 512 * 1024 * 1024
"""Keys and values in one response. A protobuf message is limited to 2 GiB, and the response exists three
times in memory while it is sent. Not configurable: a txn that exceeds it must fail on every member."""

SORT_RUN = 2048

REWOUND_MAX = 1024
"""A read at an old revision takes the latest versions, and undoes up to this many events."""

PAGE_COUNTS_MAX = 1024
PAGE_KEY_BYTES_MAX = 4096
"""Counts for longer keys, which are rare, are not cached."""

ITEM_BYTES = 64
"""The overhead that is charged per item, in addition to its bytes."""


class Budget:
    """The remaining size limit of one response. All ranges of a txn share one budget: otherwise a hundred of
    them, each below the limit, would exhaust the memory of every member that applies the txn, and again at
    each replay."""

    __slots__ = ("_left_bytes", "share")

    def __init__(self, share: AnswerShare | None = None) -> None:
        """`share`: see `range_over`."""
        self._left_bytes = RESPONSE_BYTES_MAX
        self.share = share

    def charge(self, size_bytes: int) -> None:
        """Raises RESPONSE_TOO_LARGE."""
        self._left_bytes -= size_bytes
        if self._left_bytes < 0:
            raise RESPONSE_TOO_LARGE.error()


class RangeResult(NamedTuple):
    items: list[Item]
    count: int  # type: ignore[assignment]  # tuple.count is shadowed on purpose
    more: bool
    revision: int
    """The revision of the view, not the requested one. It goes into the header."""


def check_revision(view: View, revision: int) -> None:
    """Raise etcd's error if `revision` (<= 0: now) is in the future or compacted."""
    if revision > view.revision:
        raise FUTURE_REVISION.error()
    if 0 < revision < view.compact_revision:
        raise COMPACTED.error()


class PageCounts:
    """A cache of how many keys follow each recently read page, by revision.

    Every response includes the count of its whole range. Without this cache, a paginated read would recount
    the remaining keys for each page.
    """

    def __init__(self) -> None:
        self._counts: dict[tuple[int, Span], int] = {}

    def of(self, revision: int, span: Span) -> int | None:
        """Return how many keys `span` had at `revision`, if it directly follows a remembered page."""
        return self._counts.get((revision, span))

    def note(self, revision: int, span: Span, count: int) -> None:
        if len(span.key) > PAGE_KEY_BYTES_MAX or len(span.end or b"") > PAGE_KEY_BYTES_MAX:
            return
        self._counts[revision, span] = count
        if len(self._counts) > PAGE_COUNTS_MAX:
            del self._counts[next(iter(self._counts))]


def range_over(
    view: View,
    request: RangeRequest,
    pages: PageCounts | None = None,
    share: AnswerShare | None = None,
    hidden: Span | None = None,
) -> Sliced[RangeResult]:
    """Answer `request` from `view`. Raises ApiError.

    `share`: a read's share of the memory budget for responses. A read may be refused when that budget is
    exhausted, but a command that is being applied may not.
    `hidden`: keys to treat as if they did not exist.
    """
    check_revision(view, request.revision)
    span = request_span(request.key, request.range_end)
    revision = request.revision if 0 < request.revision < view.revision else 0
    # Only for reads: a command must have the same result on members of earlier releases.
    if revision and isinstance(view, SnapshotView) and gap_end(view, revision):
        raise COMPACTED.error()
    if span.is_empty:
        return RangeResult([], 0, False, view.revision)
    as_of = revision or view.revision
    known = changed = None
    if span.overlaps(hidden):
        pages = None  # its counts include the hidden keys
    elif span.end is not None:
        known, changed = yield from _count_by_index(view, span, revision, request.limit)
        if known is None and pages is not None:
            known = pages.of(as_of, span)
    if request.count_only:
        count = (yield from _count_visible(view, span, hidden, revision)) if known is None else known
        return RangeResult([], count, False, view.revision)
    order, target = request.sort_order, request.sort_target
    if order == RangeRequest.ASCEND and target == RangeRequest.KEY:
        order = RangeRequest.NONE
    wanted = _filter(request)
    limit = max(request.limit, 0)
    cut_first = order == RangeRequest.NONE and wanted is None
    if target != RangeRequest.KEY and order == RangeRequest.NONE:
        order = RangeRequest.ASCEND
    sorts = order != RangeRequest.NONE
    by_value = sorts and target == RangeRequest.VALUE
    # "The newest of a million keys" must not collect a million values to keep one.
    late_values = sorts and not by_value and limit > 0 and not revision and not request.keys_only
    headers_only = late_values or (request.keys_only and not by_value)
    fetch = limit + 1 if cut_first and limit else 0
    if changed is None:
        found: Iterator[Item | None] = chain.from_iterable(
            _stored(view, part, revision) for part in span.without(hidden)
        )
    else:
        found = _rewound(view, span, revision, changed)
    items, count = yield from _collect(found, fetch, headers_only, wanted, share)
    if fetch and len(items) == fetch and span.end is not None:
        rest = Span(items[-1][0] + b"\x00", span.end)
        count = count + (yield from _count_visible(view, rest, hidden, revision)) if known is None else known
    if sorts:
        items = yield from _sort(items, target, order == RangeRequest.DESCEND, limit + 1 if limit else 0)
    more = bool(limit) and len(items) > limit
    if more:
        del items[limit:]
        if pages is not None and fetch and not sorts:
            pages.note(as_of, Span(items[-1][0] + b"\x00", span.end), count - limit)
    if late_values:
        items = yield from _with_values(view, items, share)
    elif request.keys_only and by_value:
        items = [(key, stored[:HEADER_BYTES]) for key, stored in items]
    return RangeResult(items, count, more, view.revision)


def _filter(request: RangeRequest) -> Callable[[bytes], bool] | None:
    """Return the test of the min/max revision bounds (0: no bound), or None if there are none."""
    mod_low, mod_high = request.min_mod_revision, request.max_mod_revision
    create_low, create_high = request.min_create_revision, request.max_create_revision
    if not (mod_low or mod_high or create_low or create_high):
        return None

    def wanted(stored: bytes) -> bool:
        create, mod, _, _ = unpack_header(stored)
        if (mod_high and mod > mod_high) or (mod_low and mod < mod_low):
            return False
        return not ((create_high and create > create_high) or (create_low and create < create_low))

    return wanted


# -- finding ------------------------------------------------------------------------------------------


def _collect(
    candidates: Iterator[Item | None],
    fetch: int,
    headers_only: bool,
    wanted: Callable[[bytes], bool] | None,
    share: AnswerShare | None,
) -> Sliced[tuple[list[Item], int]]:
    """Return the first `fetch` (0: all) items that are `wanted`, and how many candidates that took."""
    items: list[Item] = []
    count = collected = shared = worked = 0
    for found in candidates:
        if found is None:
            yield
            continue
        key, stored = found
        count += 1
        worked += len(stored) + RECORD_COST_BYTES
        if worked >= SLICE_BYTES:
            worked = 0
            if share is not None:
                share.grow(collected - shared)
                shared = collected
            yield
        if wanted is not None and not wanted(stored):
            continue
        if headers_only:
            stored = stored[:HEADER_BYTES]
        collected += len(key) + len(stored) + ITEM_BYTES
        if collected > RESPONSE_BYTES_MAX:
            raise RESPONSE_TOO_LARGE.error()
        items.append((key, stored))
        if len(items) == fetch:
            break
    return items, count


def _stored(view: View, span: Span, revision: int) -> Iterator[Item | None]:
    """Yield (key, stored) in key order as of `revision` (0: now); None at yield points."""
    if span.end is None:
        stored = lookup(view, span.key, revision)
        if stored is not None:
            yield span.key, stored
    elif not revision:
        for item in view.latest(*span.latest()):
            yield None if item is None else (item[0][1:], item[1])
    else:
        for version in alive_at(view, *span.latest(), revision):
            if version is None:
                yield None
                continue
            key = index_key(version[:-REVISION_BYTES])
            yield key, stored_at(view, version, key)


def _rewound(view: View, span: Span, revision: int, changed: list[bytes]) -> Iterator[Item | None]:
    """Like `_stored`, but read history only for the keys that have `changed` since `revision`."""
    keys, is_changed = deque(changed), set(changed).__contains__
    for item in chain(view.items(*span.latest()), [(LATEST_END, b"")]):
        while keys and LATEST + keys[0] <= item[0]:
            key = keys.popleft()
            if (stored := lookup(view, key, revision)) is not None:
                yield key, stored
        if item[1] and not is_changed(key := item[0][1:]):
            yield key, item[1]


def _count_by_index(
    view: View, span: Span, revision: int, limit: int
) -> Sliced[tuple[int | None, list[bytes] | None]]:
    """Return how many keys a range had at `revision` (0: now), and which have changed since. Return None for
    both if that takes a scan."""
    count = view.count(*span.latest())
    if count is None or not revision:
        return count, None
    # Reading an event costs less than reading a key's history.
    changed = changed_since(view, *span.latest(), revision, min(limit if limit > 0 else count, REWOUND_MAX))
    if changed is None:
        return None, None
    for key in changed:
        count += (version_at(view, key, revision) is not None) - (view.get(LATEST + key) is not None)
        yield
    return count, changed


def _count_visible(view: View, span: Span, hidden: Span | None, revision: int) -> Sliced[int]:
    count = 0
    for part in span.without(hidden):
        count += yield from _count(view, part, revision)
    return count


def _count(view: View, span: Span, revision: int) -> Sliced[int]:
    count = 0
    if span.end is None:
        return 0 if lookup(view, span.key, revision) is None else 1
    if revision:
        for record in alive_at(view, *span.latest(), revision):
            if record is None:
                yield
            else:
                count += 1
        return count
    if (known := view.count(*span.latest())) is not None:
        return known
    if view.may_hide(*span.latest()):
        for passed, item in enumerate(view.latest(*span.latest()), 1):
            count += item is not None
            if item is None or not passed % COUNT_CHUNK:
                yield
        return count
    return (yield from count_all(view.keys(*span.latest())))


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


def _sort(items: list[Item], target: int, descending: bool, wanted_max: int) -> Sliced[list[Item]]:
    """Return `items`, which come in key order, sorted; only the first `wanted_max` of them if not 0.

    Runs are sorted and then merged: one sort of a million items would hold the loop for a second.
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
    if wanted_max:
        # A client's limit may be the largest integer, and islice accepts no larger one.
        merged = islice(merged, min(wanted_max, len(items)))
    result: list[Item] = []
    while True:
        run = list(islice(merged, COUNT_CHUNK))
        result += run
        if len(run) < COUNT_CHUNK:
            return result
        yield


def _with_values(view: View, items: list[Item], share: AnswerShare | None) -> Sliced[list[Item]]:
    """Return `items`, of which only the headers were kept, with their values."""
    result: list[Item] = []
    worked = collected = shared = 0
    for key, _ in items:
        stored = view.get(LATEST + key)
        assert stored is not None, "a key vanished from a view"
        result.append((key, stored))
        collected += len(key) + len(stored) + ITEM_BYTES
        worked += len(stored) + RECORD_COST_BYTES
        if collected > RESPONSE_BYTES_MAX:
            raise RESPONSE_TOO_LARGE.error()
        if worked >= SLICE_BYTES:
            worked = 0
            if share is not None:
                share.grow(collected - shared)
                shared = collected
            yield
    return result


# -- answering ----------------------------------------------------------------------------------------


def fill_response(response: RangeResponse, result: RangeResult, budget: Budget | None = None) -> Sliced[None]:
    """Write `result` into `response`, and only the revision into its header. Empties `result.items`.

    Raises RESPONSE_TOO_LARGE if they need more than is left of `budget`.
    """
    budget = budget or Budget()
    response.header.revision = result.revision
    response.count = result.count
    response.more = result.more
    for chunk in _chunks(result.items):
        budget.charge(sum([len(key) + len(stored) + ITEM_BYTES for key, stored in chunk]))
        add_items(response, chunk)
        yield


def add_items(response: RangeResponse, items: list[Item]) -> None:
    add = response.kvs.add
    for key, stored in items:
        create, mod, version, lease = unpack_header(stored)
        add(
            key=key,
            create_revision=create,
            mod_revision=mod,
            version=version,
            lease=lease,
            value=stored[HEADER_BYTES:],
        )


def fill_kv(kv: KeyValue, key: bytes, stored: bytes) -> None:
    """Write a key and its stored version into a message."""
    kv.key = key
    kv.create_revision, kv.mod_revision, kv.version, kv.lease = unpack_header(stored)
    kv.value = stored[HEADER_BYTES:]


def encode_items(items: list[Item], parts: list[bytes]) -> Sliced[None]:
    """Append the serialized `kvs` of `items` to `parts`, piece by piece. Empties `items`.

    The pieces of a message, joined, are the message (protobuf merges them). So an answer of 100 MB is never
    encoded in one turn of the loop.
    """
    for chunk in _chunks(items):
        parts.append(encoded_items(chunk))
        yield


def encoded_items(items: list[Item]) -> bytes:
    """Return a serialized RangeResponse with only `kvs`."""
    if compiled is not None:
        return compiled.encode_items(items)  # type: ignore[no-any-return]
    piece = RangeResponse()
    add_items(piece, items)
    return piece.SerializeToString()


def _chunks(items: list[Item]) -> Iterator[list[Item]]:
    """Empty `items` from the front, in lists of about SLICE_BYTES."""
    items.reverse()
    while items:
        chunk: list[Item] = []
        worked = 0
        while items and worked < SLICE_BYTES:
            item = items.pop()
            worked += len(item[1]) + RECORD_COST_BYTES
            chunk.append(item)
        yield chunk
