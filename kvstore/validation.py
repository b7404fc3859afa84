"""Validates and classifies requests by their content alone, before anything is proposed or read.

A txn is checked as a whole, both branches and all children, since none of it may be applied if any part is
invalid. The order of the checks is etcd's: it decides which of two errors the client gets.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence

from kvstore.errors import (
    DUPLICATE_KEY,
    INVALID_COMPARE_OPTION,
    INVALID_SORT_OPTION,
    KEY_NOT_FOUND,
    KEY_NOT_PROVIDED,
    LEASE_PROVIDED,
    TOO_MANY_OPS,
    UNSUPPORTED_RANGE_STREAM,
    VALUE_PROVIDED,
)
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest

OPS_UNLIMITED = 2**31

_SORT_ORDERS = frozenset(RangeRequest.SortOrder.values())
_SORT_TARGETS = frozenset(RangeRequest.SortTarget.values())
_COMPARE_RESULTS = frozenset(Compare.CompareResult.values())
_COMPARE_TARGETS = frozenset(Compare.CompareTarget.values())


def check_range(request: RangeRequest) -> None:
    if not request.key:
        raise KEY_NOT_PROVIDED.error()
    # etcd 3.5 accepts an unknown order, or panics; 3.6 returns this error.
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise INVALID_SORT_OPTION.error()


def check_range_stream(request: RangeRequest) -> None:
    check_range(request)
    is_in_key_order = request.sort_target == RangeRequest.KEY and request.sort_order != RangeRequest.DESCEND
    if not is_in_key_order or _has_filter(request):
        raise UNSUPPORTED_RANGE_STREAM.error()


def is_plain_get(request: RangeRequest) -> bool:
    """True if `request` is a get of one key's latest version, without options."""
    return not (
        request.range_end
        or request.revision > 0
        or request.keys_only
        or request.count_only
        or _has_filter(request)
    )


def _has_filter(request: RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def check_put(request: PutRequest) -> None:
    if not request.key:
        raise KEY_NOT_PROVIDED.error()
    if request.ignore_value and request.value:
        raise VALUE_PROVIDED.error()
    if request.ignore_lease and request.lease:
        raise LEASE_PROVIDED.error()


def is_plain_put(request: PutRequest) -> bool:
    """True if `request` has a key and a value, and no options. Such a put is valid, and may be batched."""
    return bool(request.key) and not (
        request.lease or request.prev_kv or request.ignore_value or request.ignore_lease
    )


def check_delete_range(request: DeleteRangeRequest) -> None:
    if not request.key:
        raise KEY_NOT_PROVIDED.error()


TOTAL_OPS_FACTOR = 32
"""Limits the comparisons and operations of a txn with all its children, in all branches, to this multiple of
`ops_max`. Under etcd's rule alone, each child gets its parent's whole remaining budget, so a 0.7 MB request
could hold 74,000 puts, which every member must apply."""


def check_txn(request: TxnRequest, ops_max: int) -> None:
    """Raise ApiError if any part of `request` is invalid. Children share the budget `ops_max`."""
    check_txn_ops(request, ops_max)
    _check_intervals(request.success)
    _check_intervals(request.failure)


def check_txn_ops(request: TxnRequest, ops_max: int) -> None:
    """Like `check_txn`, but accept a txn that changes a key twice."""
    _check_total_ops(request, TOTAL_OPS_FACTOR * ops_max)
    _check_ops(request, ops_max)


def _check_total_ops(request: TxnRequest, budget: int) -> int:
    """Subtract the comparisons and ops of `request` from `budget`, and return the remainder."""
    budget -= len(request.compare) + len(request.success) + len(request.failure)
    if budget < 0:
        raise TOO_MANY_OPS.error()
    for branch in (request.success, request.failure):
        for op in branch:
            if op.HasField("request_txn"):
                budget = _check_total_ops(op.request_txn, budget)
    return budget


def _check_ops(request: TxnRequest, ops_max: int) -> None:
    ops = max(len(request.compare), len(request.success), len(request.failure))
    if ops > ops_max:
        raise TOO_MANY_OPS.error()
    for compare in request.compare:
        if not compare.key:
            raise KEY_NOT_PROVIDED.error()
        if not is_known(compare):
            raise INVALID_COMPARE_OPTION.error()
    for branch in (request.success, request.failure):
        for op in branch:
            _check_op(op, ops_max - ops)


def is_known(compare: Compare) -> bool:
    """Whether this release supports the comparison's operator and target.

    etcd treats an unknown comparison as true. Refusing it is safer than writing on a condition that is not
    understood.
    """
    return compare.result in _COMPARE_RESULTS and compare.target in _COMPARE_TARGETS


def _check_op(op: RequestOp, ops_max: int) -> None:
    kind = op.WhichOneof("request")
    if kind == "request_range":
        check_range(op.request_range)
    elif kind == "request_put":
        check_put(op.request_put)
    elif kind == "request_delete_range":
        check_delete_range(op.request_delete_range)
    elif kind == "request_txn":
        _check_ops(op.request_txn, ops_max)
    else:
        raise KEY_NOT_FOUND.error()


def _check_intervals(ops: Sequence[RequestOp]) -> tuple[set[bytes], IntervalSet]:
    """Return the keys put and the intervals deleted by `ops`; refuse a key that is changed twice.

    This follows etcd step by step. What etcd accepts must be accepted here too, since clients rely on it: a
    child's put that a *later* sibling's delete covers, and a delete with the open end "\0".
    """
    deletes = IntervalSet()
    for op in ops:
        if op.HasField("request_delete_range"):
            delete = op.request_delete_range
            deletes.add(delete.key, delete.range_end or delete.key + b"\x00")
    puts: set[bytes] = set()
    for op in ops:
        if not op.HasField("request_txn"):
            continue
        then_puts, then_deletes = _check_intervals(op.request_txn.success)
        else_puts, else_deletes = _check_intervals(op.request_txn.failure)
        # Only one of the branches runs, so both may put the same key.
        _check_duplicate_keys(then_puts | else_puts, puts, deletes)
        puts |= then_puts | else_puts
        deletes.update(then_deletes)
        deletes.update(else_deletes)
    for op in ops:
        if op.HasField("request_put"):
            key = op.request_put.key
            _check_duplicate_keys((key,), puts, deletes)
            puts.add(key)
    return puts, deletes


def _check_duplicate_keys(keys: Iterable[bytes], puts: set[bytes], deletes: IntervalSet) -> None:
    for key in keys:
        if key in puts or key in deletes:
            raise DUPLICATE_KEY.error()


class IntervalSet:
    """A union of intervals [start, stop) of keys, kept disjoint and sorted.

    A request of 1.5 MiB can hold thousands of nested puts and deletes. Comparing all pairs would block the
    event loop for seconds.
    """

    __slots__ = ("_starts", "_stops")

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._stops: list[bytes] = []

    def add(self, start: bytes, stop: bytes) -> None:
        """Add [start, stop). An empty interval, such as one whose stop is "\0", is ignored."""
        if start >= stop:
            return
        low = bisect_left(self._stops, start)
        high = bisect_right(self._starts, stop)
        if low < high:
            start = min(start, self._starts[low])
            stop = max(stop, self._stops[high - 1])
        self._starts[low:high] = [start]
        self._stops[low:high] = [stop]

    def update(self, other: IntervalSet) -> None:
        for start, stop in zip(other._starts, other._stops, strict=True):
            self.add(start, stop)

    def covers(self, start: bytes, stop: bytes) -> bool:
        index = bisect_right(self._starts, start) - 1
        return index >= 0 and stop <= self._stops[index]

    def __contains__(self, key: bytes) -> bool:
        index = bisect_right(self._starts, key) - 1
        return index >= 0 and key < self._stops[index]


def is_read_only(request: TxnRequest) -> bool:
    """True if no branch of `request`, children included, can write, so it needs no log entry."""
    return all(
        op.HasField("request_range") or (op.HasField("request_txn") and is_read_only(op.request_txn))
        for branch in (request.success, request.failure)
        for op in branch
    )


def may_put(request: TxnRequest) -> bool:
    """True if a branch of `request`, children included, puts anything."""
    return any(
        op.HasField("request_put") or (op.HasField("request_txn") and may_put(op.request_txn))
        for branch in (request.success, request.failure)
        for op in branch
    )


def is_serializable(request: TxnRequest) -> bool:
    """True if all reads of a read-only `request` are serializable, and there is at least one.

    (etcd counts a txn without any op as serializable, and so may compare against old state.)
    """
    ranges = list(_ranges(request))
    return bool(ranges) and all(op.serializable for op in ranges)


def highest_revision(request: TxnRequest) -> int:
    """Return the highest revision at which a read-only `request` reads, children included."""
    return max((op.revision for op in _ranges(request)), default=0)


def _ranges(request: TxnRequest) -> Iterable[RangeRequest]:
    for branch in (request.success, request.failure):
        for op in branch:
            if op.HasField("request_range"):
                yield op.request_range
            else:
                yield from _ranges(op.request_txn)
