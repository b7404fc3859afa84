"""Searches for a valid order of the calls on each key, without trusting revisions (Wing, Gong and Lowe).

The revision checker trusts the store's numbering. This checker uses only values and times. It looks for
*some* order of the calls, each placed between its invocation and its return, that a plain register could have
produced. A history is linearizable if and only if its projection to each object is (Herlihy and Wing 1990,
theorem 1), and keys are such objects as long as no call touches two of them. A range read is projected to a
read of each key. Passing is then necessary but not sufficient: the revision checker verifies consistency
across keys.

The algorithm is from Lowe, "Testing for linearizability" (2017): walk a linked list of calls and returns,
linearize the first call that the register allows, backtrack when a return comes first, and memoize pairs of
(set of finished calls, value). The worst case is exponential, so the number of steps is limited and the
search is meant for short histories with few clients.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from kvstore.checking.describe import data_text
from kvstore.checking.history import (
    Compare,
    Delete,
    DeleteResult,
    Kv,
    Operation,
    Put,
    PutResult,
    Range,
    RangeResult,
    Request,
    Result,
    Txn,
    TxnResult,
    apply,
    may_be_stale,
    result_kvs,
    selected,
)
from kvstore.checking.revision_checker import Undecided, Violation, check_processes

STEPS_MAX = 3_000_000
"""The search limit per key, which takes a few seconds of CPU time."""
CALLS_SHOWN = 8

Value = bytes | None
Step = Callable[[Value], tuple[bool, Value]]
"""A register transition: maps the current value to whether the reply is correct and the new value."""


@dataclass(slots=True)
class _Call:
    operation: Operation
    step: Step
    call_ns: int
    return_ns: int | None


class _Node:
    """A linked list node for the call or the return of an operation."""

    __slots__ = ("bit", "call", "match", "next", "prev")

    def __init__(self, call: _Call | None, bit: int, match: _Node | None) -> None:
        self.call = call
        self.bit = bit
        self.match = match
        """For a call node, its return node; None if the outcome is unknown."""
        self.prev: _Node | None = None
        self.next: _Node | None = None


def check_linearizable(
    operations: Sequence[Operation],
    *,
    initial: Mapping[bytes, Kv] | None = None,
    steps_max: int = STEPS_MAX,
    progress: Callable[[int, int], None] | None = None,
) -> list[Violation]:
    """Return a violation for each key whose calls no register could have answered.

    `initial` is the store's contents before the run. `progress` receives the number of finished keys and the
    total. Raises ValueError for a call that cannot be projected to single keys. Raises Undecided if no
    violation was found but `steps_max` was too low for some key.
    """
    check_processes(operations)
    violations = []
    undecided: list[bytes] = []
    by_key = sorted(_group_by_key(operations, initial or ()).items())
    for number, (key, calls) in enumerate(by_key):
        if progress is not None:
            progress(number, len(by_key))
        kv = (initial or {}).get(key)
        value = kv.value if kv is not None else None
        is_linearizable = _linearizable(calls, steps_max, value)
        if is_linearizable is None:
            undecided.append(key)
        elif not is_linearizable:
            violations.append(_violation(key, _shortest_failing_prefix(calls, steps_max, value), len(calls)))
    if undecided and not violations:
        raise Undecided(
            f"hit the limit of {steps_max} steps on {len(undecided)} keys, e.g. {data_text(undecided[0])}"
        )
    return violations


def _violation(key: bytes, calls: Sequence[_Call], total: int) -> Violation:
    """Return the violation for a key. `calls` is the shortest non-linearizable prefix, in call order."""
    shown = [call.operation for call in calls[-CALLS_SHOWN:]]
    last = max((call for call in calls if call.return_ns is not None), key=lambda call: call.return_ns or 0)
    text = (
        f"no order explains the replies on {data_text(key)} up to call #{last.operation.id} "
        f"({len(calls)} of {total} calls)"
    )
    if last.operation not in shown:
        shown.insert(0, last.operation)
    return Violation("not-linearizable", text, tuple(shown))


def _shortest_failing_prefix(calls: Sequence[_Call], steps_max: int, value: Value) -> Sequence[_Call]:
    """Return the shortest prefix of a non-linearizable history that is itself not linearizable.

    At any instant, pending calls may or may not take effect. A prefix that is not linearizable stays so when
    extended, so the instant can be found by bisection.
    """
    instants = sorted(call.return_ns for call in calls if call.return_ns is not None)

    def prefix_at(at_ns: int) -> list[_Call]:
        return [
            call if call.return_ns is not None and call.return_ns <= at_ns else replace(call, return_ns=None)
            for call in sorted(calls, key=lambda call: call.call_ns)
            if call.call_ns <= at_ns
        ]

    def fails_at(at_ns: int) -> bool:
        return _linearizable(prefix_at(at_ns), steps_max, value) is False

    return prefix_at(instants[bisect_left(instants, True, hi=len(instants) - 1, key=fails_at)])


def _group_by_key(operations: Sequence[Operation], initial: Iterable[bytes]) -> dict[bytes, list[_Call]]:
    keys = set(initial)
    for operation in operations:
        for part in _parts(operation.request):
            if isinstance(part, Range | Delete) and part.range_end:
                continue
            keys.add(part.key)
        keys.update(kv.key for kv in result_kvs(operation.result))
    calls: dict[bytes, list[_Call]] = defaultdict(list)
    for operation in operations:
        request, result = operation.request, operation.result
        if operation.outcome == "fail" or may_be_stale(request):
            continue
        if operation.outcome == "info" and isinstance(request, Range):
            continue
        return_ns = operation.return_ns if operation.outcome == "ok" else None
        if isinstance(request, Range) and request.range_end:
            assert isinstance(result, RangeResult)
            returned = {kv.key: kv for kv in result.kvs}
            everything = {key: Kv(key, b"", 0, 0, 0) for key in keys | set(returned)}
            for kv in selected(everything, request.key, request.range_end):
                key_result = RangeResult((returned[kv.key],) if kv.key in returned else ())
                step = _step(Range(kv.key), key_result, kv.key)
                calls[kv.key].append(_Call(operation, step, operation.call_ns, return_ns))
            continue
        for key, single_request, single_result in _split_by_key(operation):
            step = _step(single_request, single_result, key)
            calls[key].append(_Call(operation, step, operation.call_ns, return_ns))
    return calls


def _split_by_key(operation: Operation) -> list[tuple[bytes, Request, Result | None]]:
    """Project a call to the keys that it touches. A txn without compares affects each key independently; a
    txn with compares must touch only one key."""
    request, result = operation.request, operation.result if operation.outcome == "ok" else None
    parts = _parts(request)
    touched = {part.key for part in parts}
    if any(getattr(part, "range_end", b"") for part in parts):
        raise ValueError(f"writes a range: {operation}")
    if len(touched) == 1:
        return [(parts[0].key, request, result)]
    if not isinstance(request, Txn) or request.compares or len(touched) != len(parts):
        raise ValueError(f"touches more than one key: {operation}")
    results = result.results if isinstance(result, TxnResult) else (None,) * len(request.success)
    return [(op.key, op, part) for op, part in zip(request.success, results, strict=True)]


def _parts(request: Request) -> list[Put | Delete | Range | Compare]:
    if isinstance(request, Txn):
        return [*request.compares, *request.success, *request.failure]
    assert isinstance(request, Put | Delete | Range), "not a key-value request"
    return [request]


def _step(request: Request, result: Result | None, key: bytes) -> Step:
    if isinstance(request, Txn):
        for compare in request.compares:
            if compare.target != "value" and compare.expected != 0:
                raise ValueError(f"compares a revision or version, which a register lacks: {compare}")
    observed = None if result is None else _values_only(result)

    def step(value: Value) -> tuple[bool, Value]:
        state = {} if value is None else {key: Kv(key, value, 1, 1, 1)}
        expected, effects = apply(state, request, 2)
        next_value = effects[key] if key in effects else state.get(key)
        is_legal = observed is None or observed == _values_only(expected)
        return is_legal, next_value.value if next_value else None

    return step


def _values_only(result: Result) -> object:
    if isinstance(result, PutResult):
        return ("put", result.prev.value if result.prev else None)
    if isinstance(result, DeleteResult):
        return ("delete", result.deleted, tuple(kv.value for kv in result.prev))
    if isinstance(result, RangeResult):
        return ("range", tuple(kv.value for kv in result.kvs))
    assert isinstance(result, TxnResult)
    return (result.succeeded, tuple(_values_only(part) for part in result.results))


def _build_event_list(calls: Sequence[_Call]) -> _Node:
    # On equal timestamps a call sorts before a return, so the two overlap, which allows more orders.
    events: list[tuple[int, int, _Node]] = []
    for i, call in enumerate(calls):
        returned = _Node(None, 1 << i, None) if call.return_ns is not None else None
        events.append((call.call_ns, 0, _Node(call, 1 << i, returned)))
        if returned is not None and call.return_ns is not None:
            events.append((call.return_ns, 1, returned))
    events.sort(key=lambda event: event[:2])
    head = last = _Node(None, 0, None)
    for _, _, node in events:
        last.next, node.prev = node, last
        last = node
    return head


def _linearizable(calls: Sequence[_Call], steps_max: int, value: Value) -> bool | None:
    """Return whether `calls` are linearizable from the initial `value`; None if `steps_max` is exceeded."""
    head = _build_event_list(calls)
    remaining = sum(call.return_ns is not None for call in calls)
    unknown = sum(1 << i for i, call in enumerate(calls) if call.return_ns is None)
    done = 0
    seen: dict[tuple[int, Value], list[int]] = defaultdict(list)
    stack: list[tuple[_Node, Value, bool]] = []
    node = head.next
    is_new_state = True
    steps = 0
    while remaining:
        if is_new_state:
            # A matching read, like any call that changes nothing, can be linearized now. No order is lost,
            # so no backtracking is needed.
            while (noop := _find_noop_call(head, value)) is not None:
                stack.append((noop, value, True))
                done |= noop.bit
                remaining -= 1
                _unlink(noop)
            node, is_new_state = head.next, False
            continue
        steps += 1
        if steps > steps_max:
            return None
        if node is not None and node.call is not None:
            is_legal, next_value = node.call.step(value)
            if is_legal and next_value != value and _memoize(seen, done | node.bit, unknown, next_value):
                stack.append((node, value, False))
                done, value = done | node.bit, next_value
                remaining -= node.match is not None
                _unlink(node)
                is_new_state = True
            else:
                node = node.next
            continue
        # We reached a return or the end of the list, so every candidate was tried. Backtrack.
        while True:
            if not stack:
                return False
            node, value, is_noop = stack.pop()
            done &= ~node.bit
            remaining += node.match is not None
            _relink(node)
            if not is_noop:
                break
        node = node.next
    return True


def _find_noop_call(head: _Node, value: Value) -> _Node | None:
    """Return a completed call that may come next, has the correct reply, and leaves `value` unchanged."""
    node = head.next
    while node is not None and node.call is not None:
        if node.match is not None:
            is_legal, next_value = node.call.step(value)
            if is_legal and next_value == value:
                return node
        node = node.next
    return None


def _memoize(seen: dict[tuple[int, Value], list[int]], done: int, unknown: int, value: Value) -> bool:
    """Memoize a search state. Return False if an earlier state subsumes it.

    For the same answered calls and value, a state that used *fewer* unknown calls has all the options of a
    state that used more, since unknown calls are optional.
    """
    used = done & unknown
    tried = seen[(done & ~unknown, value)]
    if any(earlier & used == earlier for earlier in tried):
        return False
    tried.append(used)
    return True


def _unlink(node: _Node) -> None:
    for endpoint in (node, node.match):
        if endpoint is not None:
            assert endpoint.prev is not None
            endpoint.prev.next = endpoint.next
            if endpoint.next is not None:
                endpoint.next.prev = endpoint.prev


def _relink(node: _Node) -> None:
    for endpoint in (node.match, node):
        if endpoint is not None:
            assert endpoint.prev is not None
            endpoint.prev.next = endpoint
            if endpoint.next is not None:
                endpoint.next.prev = endpoint
