"""Applies Put and Txn to the state.

These functions run while a group of commands is applied, on every member, in log order. Their outcome depends
only on the command and the state. A client error raises ApiError, which becomes the command's result and
changes nothing: a txn validates its chosen branch before running it. A command that fails to read a value
also has no effect, so it can be retried once the value is repaired.

If one command makes several changes, each has its own sub-revision: 0, 1, 2, ... in order.

`txn` applies any txn. `plain_txn` is a shortcut with the same effect for the most common ones, which are also
the only ones that a TXNS command may hold.
"""

from collections.abc import Iterator, Sequence

from kvstore.errors import (
    COMPACTED,
    FUTURE_REVISION,
    KEY_NOT_FOUND,
    LEASE_NOT_FOUND,
)
from kvstore.mvcc.deletes import delete_keys, delete_range, tombstones_bytes
from kvstore.mvcc.history import COUNT_CHUNK
from kvstore.mvcc.keys import (
    HEADER_BYTES,
    LATEST,
    index_prefix,
    lease_meta,
    leased_meta,
    pack_header,
    pack_revision,
    put_event,
    unpack_header,
)
from kvstore.mvcc.ranges import ITEM_BYTES, Budget, RangeResult, fill_kv, fill_response, range_over
from kvstore.mvcc.response_limits import ResponseShare
from kvstore.mvcc.view import Overlay, View
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvstore.results import DELETED, NOT_FOUND, PUT, PlainOutcome
from kvstore.slices import Sliced
from kvstore.validation import is_known

PUTS_AT_ONCE = 64
"""The number of a txn's puts that are applied between yield points."""


def put(state: Overlay, request: PutRequest) -> PutResponse | None:
    """Apply a put and return the response, or None if it would contain only the revision.

    Raises LEASE_NOT_FOUND, KEY_NOT_FOUND.
    """
    key = request.key
    latest = LATEST + key
    old = state.get(latest) if request.prev_kv or request.ignore_value else state.head(latest)
    value = request.value
    lease = request.lease
    if lease and state.get(lease_meta(lease)) is None:
        raise LEASE_NOT_FOUND.error()
    if request.ignore_value or request.ignore_lease:
        if old is None:
            raise KEY_NOT_FOUND.error()
        if request.ignore_value:
            value = old[HEADER_BYTES:]
        if request.ignore_lease:
            lease = unpack_header(old)[3]
    revision = state.base_revision + 1
    if old is None:
        create, version = revision, 1
    else:
        create, _, version, old_lease = unpack_header(old)
        version += 1
        if old_lease and old_lease != lease:
            state.detach_from_lease(old_lease, key)
    if lease:
        state.set(leased_meta(lease, key), b"")
    payload = pack_header(create, revision, version, lease) + value
    packed_revision = pack_revision(revision, state.sub)
    state.change(
        latest, payload, packed_revision, put_event(key, payload), index_prefix(key) + packed_revision
    )
    if old is None or not request.prev_kv:
        return None
    response = PutResponse()
    response.header.revision = revision
    fill_kv(response.prev_kv, key, old)
    return response


# -- plain txns --------------------------------------------------------------------------------------------


def plain_txn(state: Overlay, request: TxnRequest) -> PlainOutcome | None:
    """Apply a txn that compares single keys, and then puts and deletes a few.

    Returns None, with nothing changed, if `request` is not plain or is invalid. The caller must then use
    `txn`. Coordination workloads send plain txns, which need no yield points and no rollback, and so take
    half the time.
    """
    if not is_plain(request):
        return None
    previous_revision = state.base_revision
    if not all(_evaluate_key(state, compare) for compare in request.compare):
        return PlainOutcome(previous_revision, bytes([False]))
    outcomes = bytearray([True])
    for op in request.success:
        if op.request_put.key:
            put(state, op.request_put)
            outcomes.append(PUT)
        elif state.head(LATEST + op.request_delete_range.key) is None:
            outcomes.append(NOT_FOUND)
        else:
            delete_keys(state, (op.request_delete_range.key,))
            outcomes.append(DELETED)
    return PlainOutcome(previous_revision, bytes(outcomes))


def is_plain(request: TxnRequest) -> bool:
    """Whether a txn only compares, puts and deletes single keys, and none twice."""
    if request.failure:
        return False
    for compare in request.compare:
        if not compare.key or compare.range_end or not is_known(compare):
            return False
    changed = set()
    for op in request.success:
        put = op.request_put
        if key := put.key:
            if put.lease or put.prev_kv or put.ignore_value or put.ignore_lease:
                return False
        else:
            delete = op.request_delete_range
            key = delete.key
            if not key or delete.range_end or delete.prev_kv:
                return False
        changed.add(key)
    return len(changed) == len(request.success)


# -- any txn -----------------------------------------------------------------------------------------------


def txn(state: Overlay, request: TxnRequest) -> Sliced[TxnResponse]:
    """Apply a txn that may write. Raises ApiError, in which case nothing has changed."""
    branch_path = yield from _choose_branches(state, request)
    _check_branch(state, request, iter(branch_path))
    response = TxnResponse()
    state.begin()
    try:
        yield from _run_branch(state, request, response, iter(branch_path), state, Budget())
    except Exception:
        state.rollback()
        raise
    response.header.revision = state.revision
    return response


def deletes_range(request: TxnRequest) -> bool:
    """True if any op of `request`, children included, may delete many keys."""
    return any(
        (op.HasField("request_delete_range") and bool(op.request_delete_range.range_end))
        or (op.HasField("request_txn") and deletes_range(op.request_txn))
        for branch in (request.success, request.failure)
        for op in branch
    )


def copies_or_deletes(request: TxnRequest) -> bool:
    """Whether a txn may write more bytes than the request contains: see `extra_bytes`."""
    return any(
        op.request_put.ignore_value
        or op.HasField("request_delete_range")
        or (op.HasField("request_txn") and copies_or_deletes(op.request_txn))
        for branch in (request.success, request.failure)
        for op in branch
    )


def extra_bytes(view: View, request: TxnRequest) -> Sliced[int]:
    """Return an upper bound on what a txn writes beyond its own size: copied values, and tombstones."""
    branches = [0, 0]
    for number, branch in enumerate((request.success, request.failure)):
        for op in branch:
            if op.HasField("request_txn"):
                branches[number] += yield from extra_bytes(view, op.request_txn)
            elif op.request_put.ignore_value:
                branches[number] += 2 * len(view.get(LATEST + op.request_put.key) or b"")
                yield
            elif op.HasField("request_delete_range"):
                delete = op.request_delete_range
                branches[number] += yield from tombstones_bytes(view, delete.key, delete.range_end)
    return max(branches)


def value_reads(request: object) -> Iterator[RangeRequest]:
    """Yield ranges that read all the values that applying a request may need, whichever branch it takes."""
    if isinstance(request, RangeRequest):
        yield request
    elif isinstance(request, PutRequest) and (request.prev_kv or request.ignore_value):
        yield RangeRequest(key=request.key)
    elif isinstance(request, DeleteRangeRequest) and request.prev_kv:
        yield RangeRequest(key=request.key, range_end=request.range_end)
    elif isinstance(request, TxnRequest):
        for compare in request.compare:
            if compare.target == Compare.VALUE or compare.range_end:
                yield RangeRequest(key=compare.key, range_end=compare.range_end)
        for op in (*request.success, *request.failure):
            if kind := op.WhichOneof("request"):
                yield from value_reads(getattr(op, kind))


def read_txn(view: View, request: TxnRequest, share: ResponseShare | None = None) -> Sliced[TxnResponse]:
    """Run a read-only txn (`validation.is_read_only`). See `range_over` for `share`. Raises ApiError."""
    branch_path = yield from _choose_branches(view, request)
    _check_branch(view, request, iter(branch_path))
    response = TxnResponse()
    yield from _run_branch(view, request, response, iter(branch_path), None, Budget(share))
    response.header.revision = view.revision
    return response


def _choose_branches(view: View, request: TxnRequest) -> Sliced[list[bool]]:
    """Return the branch taken by the txn and, in order, by each nested txn that will run.

    All comparisons use the state before the txn, so a branch's writes cannot affect a nested comparison.
    """
    succeeded = True
    for compare in request.compare:
        holds = yield from _evaluate(view, compare)
        if not holds:
            succeeded = False
            break
    path = [succeeded]
    for op in _branch(request, succeeded):
        if op.HasField("request_txn"):
            path += yield from _choose_branches(view, op.request_txn)
    return path


def _branch(request: TxnRequest, succeeded: bool) -> Sequence[RequestOp]:
    return request.success if succeeded else request.failure


def _evaluate(view: View, compare: Compare) -> Sliced[bool]:
    """True if the comparison holds for every key of its range.

    A missing key compares as 0. However, every value comparison fails for it, even NOT_EQUAL: on the wire an
    empty value and no value look the same.
    """
    if not compare.range_end:
        return _evaluate_key(view, compare)
    result = yield from range_over(view, RangeRequest(key=compare.key, range_end=compare.range_end))
    if not result.items:
        return _evaluate_payload(compare, None)
    for position, (_, payload) in enumerate(result.items, 1):
        if not _compare(compare, payload):
            return False
        if not position % COUNT_CHUNK:
            yield
    return True


def _evaluate_key(view: View, compare: Compare) -> bool:
    read = view.get if compare.target == Compare.VALUE else view.head
    return _evaluate_payload(compare, read(LATEST + compare.key))


def _evaluate_payload(compare: Compare, payload: bytes | None) -> bool:
    """Like `_evaluate`, for one key. `payload` is None if the key is missing."""
    if payload is None:
        return compare.target != Compare.VALUE and _compare(compare, bytes(HEADER_BYTES))
    return _compare(compare, payload)


def _compare(compare: Compare, payload: bytes) -> bool:
    # As in etcd, a target_union whose type does not match `target` reads as its default (0 or empty).
    create, mod, version, lease = unpack_header(payload)
    difference: int
    if compare.target == Compare.VALUE:
        value = payload[HEADER_BYTES:]
        difference = (value > compare.value) - (value < compare.value)
    elif compare.target == Compare.VERSION:
        difference = version - compare.version
    elif compare.target == Compare.CREATE:
        difference = create - compare.create_revision
    elif compare.target == Compare.MOD:
        difference = mod - compare.mod_revision
    elif compare.target == Compare.LEASE:
        difference = lease - compare.lease
    else:
        return False
    if compare.result == Compare.EQUAL:
        return difference == 0
    if compare.result == Compare.GREATER:
        return difference > 0
    if compare.result == Compare.LESS:
        return difference < 0
    return compare.result == Compare.NOT_EQUAL and difference != 0


def _check_branch(view: View, request: TxnRequest, path: Iterator[bool]) -> None:
    """Raise the first error that the chosen ops would hit. As in etcd, puts are checked first."""
    ops = list(_ops_on_path(request, path))
    for op in ops:
        if op.HasField("request_put"):
            _check_put(view, op.request_put)
    for op in ops:
        if op.HasField("request_range"):
            revision = op.request_range.revision
            if revision > view.revision:
                raise FUTURE_REVISION.error()
            # As in etcd, a negative revision counts as compacted in a txn, but as current in a Range.
            if revision and revision < view.compact_revision:
                raise COMPACTED.error()


def _check_put(view: View, request: PutRequest) -> None:
    if request.ignore_value or request.ignore_lease:
        if view.head(LATEST + request.key) is None:
            raise KEY_NOT_FOUND.error()
    if request.lease and view.get(lease_meta(request.lease)) is None:
        raise LEASE_NOT_FOUND.error()


def _ops_on_path(request: TxnRequest, path: Iterator[bool]) -> Iterator[RequestOp]:
    for op in _branch(request, next(path)):
        if op.HasField("request_txn"):
            yield from _ops_on_path(op.request_txn, path)
        else:
            yield op


def _run_branch(
    view: View,
    request: TxnRequest,
    response: TxnResponse,
    path: Iterator[bool],
    state: Overlay | None,
    budget: Budget,
) -> Sliced[None]:
    """Run the chosen branch. `state` is the view itself if writing is allowed.

    As in etcd, a nested txn's response has an empty header, and op headers contain only a revision.
    """
    response.succeeded = next(path)
    response.header.SetInParent()
    for op in _branch(request, response.succeeded):
        op_response = response.responses.add()
        kind = op.WhichOneof("request")
        if kind == "request_range":
            result: RangeResult = yield from range_over(view, op.request_range, share=budget.share)
            yield from fill_response(op_response.response_range, result, budget)
        elif kind == "request_txn":
            yield from _run_branch(view, op.request_txn, op_response.response_txn, path, state, budget)
        elif state is None:
            raise AssertionError("a read-only txn contains a write")
        elif kind == "request_put":
            put_response = put(state, op.request_put)
            if op.request_put.ignore_value:
                # The write batch holds a copy of the old value, which takes as much memory as a response.
                budget.charge(len(state.get(LATEST + op.request_put.key) or b""))
            if put_response is not None:
                budget.charge(put_response.ByteSize() + ITEM_BYTES)
                op_response.response_put.CopyFrom(put_response)
            else:
                op_response.response_put.header.revision = state.revision
            if state.sub % PUTS_AT_ONCE == 0:
                yield
        elif kind == "request_delete_range":
            yield from delete_range(state, op.request_delete_range, op_response.response_delete_range, budget)
        else:
            # Only another release can have proposed this invalid op. All members reject it identically.
            raise KEY_NOT_FOUND.error()
