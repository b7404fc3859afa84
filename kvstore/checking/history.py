"""The data model of histories: client requests, the cluster's responses, and their timing.

The rules follow etcd's robustness tests and Jepsen:

* A client process has one request outstanding at a time.
* A write that returned an error is `info`: it may have been applied, or may be applied later or never. It is
  `fail` only if the server proved that it had no effect. If unknown writes counted as failed, a checker
  would accept a store that loses or duplicates writes.
* Such a write is `ok` if its error reports that it was applied and at which revision, and its response is
  predictable, as for a put that does not request the previous value.
* A read that returned an error proves nothing and is dropped.
* Written values are unique, so that a value in the store identifies the write that put it there.

Requests and results here are plain values, not protobuf messages: the checkers must not depend on how a
history was obtained. docs/reference/fault-testing.md explains this for users.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter, eq, gt, lt, ne
from typing import Final, Literal, NamedTuple

from kvstore.checking.changes import Change

Outcome = Literal["ok", "fail", "info"]
Target = Literal["value", "create", "mod", "version", "lease"]
Operator = Literal["=", "!=", "<", ">"]

_OPERATORS: Final = {"=": eq, "!=": ne, "<": lt, ">": gt}
_FIELDS: Final = {"create": "create_revision", "mod": "mod_revision"}


class Kv(NamedTuple):
    """A key-value pair with its etcd metadata."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Put:
    key: bytes
    value: bytes
    prev_kv: bool = False
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Delete:
    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


@dataclass(frozen=True, slots=True)
class RangeOptions:
    """How a read filters, sorts and limits its keys. History files do not support these options."""

    limit: int = 0
    sort_field: str = "key"
    is_descending: bool = False
    keys_only: bool = False
    count_only: bool = False
    mod_revisions: tuple[int, int] = (0, 0)
    create_revisions: tuple[int, int] = (0, 0)
    """The (lowest, highest) bounds, where 0 means unbounded."""


@dataclass(frozen=True, slots=True)
class Range:
    key: bytes
    range_end: bytes = b""
    serializable: bool = False
    options: RangeOptions | None = None


@dataclass(frozen=True, slots=True)
class Compare:
    """A comparison of `expected` with the `target` field of `key`, or of each key in a range. For a missing
    key, numeric fields are 0 and no value matches. History files support only "=" on single keys."""

    key: bytes
    target: Target
    expected: bytes | int
    operator: Operator = "="
    range_end: bytes = b""


@dataclass(frozen=True, slots=True)
class Txn:
    compares: tuple[Compare, ...]
    success: tuple[Put | Delete | Range, ...]
    failure: tuple[Put | Delete | Range, ...] = ()


@dataclass(frozen=True, slots=True)
class Grant:
    ttl_s: int


@dataclass(frozen=True, slots=True)
class Renew:
    lease: int


@dataclass(frozen=True, slots=True)
class Revoke:
    lease: int


@dataclass(frozen=True, slots=True)
class LeaseEnd:
    """The deletion of a lease's keys. The checkers add it; no client requests it, so no file contains it."""

    lease: int


@dataclass(frozen=True, slots=True)
class Watch:
    key: bytes
    range_end: bytes
    start_revision: int
    """The first revision that the watch must receive."""


LeaseRequest = Grant | Renew | Revoke
type Request = Put | Delete | Range | Txn | LeaseRequest | LeaseEnd | Watch


@dataclass(frozen=True, slots=True)
class PutResult:
    prev: Kv | None = None


@dataclass(frozen=True, slots=True)
class DeleteResult:
    deleted: int
    prev: tuple[Kv, ...] = ()


@dataclass(frozen=True, slots=True)
class RangeResult:
    kvs: tuple[Kv, ...]
    count: int | None = None
    """For a read with options: the number of keys in its range."""


@dataclass(frozen=True, slots=True)
class TxnResult:
    succeeded: bool
    results: tuple[PutResult | DeleteResult | RangeResult, ...]


@dataclass(frozen=True, slots=True)
class LeaseResult:
    lease: int
    ttl_s: int
    """0 if the lease does not exist or has ended."""


@dataclass(frozen=True, slots=True)
class Events:
    """The events in one reply to a watch."""

    changes: tuple[Change, ...]


type Result = PutResult | DeleteResult | RangeResult | TxnResult | LeaseResult | Events
type State = Mapping[bytes, Kv]
type Effects = dict[bytes, Kv | None]
"""The changes of one revision; None for a deleted key."""


@dataclass(slots=True)
class Operation:
    """One call of one client process. All times are nanoseconds of the same monotonic clock."""

    id: int
    process: int
    node: str
    request: Request
    call_ns: int
    return_ns: int | None = None
    """None if the outcome is unknown, in which case the call may take effect at any later time."""
    outcome: Outcome = "info"
    revision: int = 0
    """The revision in the header of the reply."""
    result: Result | None = None
    error: str = ""
    """The error message. An acknowledged write may have one as well, if it was not applied as requested."""
    gave_up_ns: int | None = None
    """The time at which the caller gave up on a call with an unknown outcome. It is used only for the
    timeline and implies nothing about the call's effect."""
    line: int = field(default=0, compare=False)
    """The call's line number in its file; 0 if it was not read from a file."""

    @property
    def is_applied_write(self) -> bool:
        """Whether the response shows that the call created a revision."""
        return self.result is not None and is_mutation(self.request, self.result)

    def __str__(self) -> str:
        end = f"{self.return_ns}" if self.return_ns is not None else "?"
        answer = f"revision {self.revision}: {self.result}" if self.outcome == "ok" else self.error
        return (
            f"#{self.id} process {self.process} at {self.node} [{self.call_ns}, {end}] "
            f"{self.request} -> {self.outcome} {answer}"
        )


FINAL_READ_ID_MAX: Final = -(2**62)
"""Ids and processes up to this number denote final reads, which were made after the history ended but are
checked as if they were part of it."""


def is_final_read(operation: Operation) -> bool:
    return operation.id <= FINAL_READ_ID_MAX


@dataclass(frozen=True, slots=True)
class Mark:
    """An event in the cluster, for the timeline: a fault or a new leader."""

    at_ns: int
    text: str
    node: str = ""


@dataclass(slots=True)
class History:
    """The operations of one run, in the order in which they were called."""

    operations: list[Operation] = field(default_factory=list)
    marks: list[Mark] = field(default_factory=list)
    first_revision: int = 1
    """The store's revision at the start of the run."""
    initial: dict[bytes, Kv] = field(default_factory=dict)
    """The store's contents at the start of the run."""
    replies: list[Operation] = field(default_factory=list)
    """The replies that watches received, in order. Each is an Operation with its watch's id."""

    def count(self, outcome: Outcome) -> int:
        return sum(operation.outcome == outcome for operation in self.operations)


def selected(state: State, key: bytes, range_end: bytes) -> list[Kv]:
    """Return the keys of `state` that (key, range_end) selects in etcd, in key order."""
    if not range_end:
        return [state[key]] if key in state else []
    return [state[k] for k in sorted(state) if is_in_range(k, key, range_end)]


def is_in_range(key: bytes, first: bytes, range_end: bytes) -> bool:
    return key >= first and (range_end == b"\0" or key < range_end)


def apply(state: State, request: Request, revision: int) -> tuple[Result, Effects]:
    """Execute `request` on `state`. A write creates `revision`.

    This is the simplest possible specification, not a store: the real store is checked against it.
    """
    if isinstance(request, LeaseEnd):
        ended = [key for key, kv in state.items() if kv.lease == request.lease]
        return DeleteResult(len(ended)), dict.fromkeys(ended)
    if not isinstance(request, Txn):
        assert isinstance(request, Put | Delete | Range), "not a key-value request"
        return _apply_one(state, request, revision)
    succeeded = all(_holds(state, compare) for compare in request.compares)
    working = dict(state)
    effects: Effects = {}
    results: list[PutResult | DeleteResult | RangeResult] = []
    for op in request.success if succeeded else request.failure:
        result, changed = _apply_one(working, op, revision)
        results.append(result)
        effects.update(changed)
        update(working, changed)
    return TxnResult(succeeded, tuple(results)), effects


def update(state: dict[bytes, Kv], effects: Effects) -> None:
    for key, kv in effects.items():
        if kv is None:
            state.pop(key, None)
        else:
            state[key] = kv


def is_mutation(request: Request, result: Result) -> bool:
    """Return whether the reply `result` means that a revision was created."""
    if isinstance(request, Put):
        return True
    if isinstance(result, DeleteResult):
        return result.deleted > 0
    if isinstance(request, Txn) and isinstance(result, TxnResult):
        branch = request.success if result.succeeded else request.failure
        return any(is_mutation(op, part) for op, part in zip(branch, result.results, strict=True))
    return False


def request_ops(request: Request) -> tuple[Request, ...]:
    """Return the operations in both branches of a txn. Any other request is its own single operation."""
    return (*request.success, *request.failure) if isinstance(request, Txn) else (request,)


def may_be_stale(request: Request) -> bool:
    """Return whether `request` may read an older state: it is a serializable read, or a txn of only those."""
    parts = request_ops(request)
    return bool(parts) and all(isinstance(part, Range) and part.serializable for part in parts)


def attached_leases(request: Request) -> set[int]:
    return {op.lease for op in request_ops(request) if isinstance(op, Put) and op.lease}


def has_predictable_response(request: Request) -> bool:
    """Return whether the response to a successful write is predictable from the request."""
    return isinstance(request, Put) and not request.prev_kv


def written_values(requests: Iterable[Request]) -> set[bytes]:
    """Return every value that some request would write."""
    return {op.value for request in requests for op in request_ops(request) if isinstance(op, Put)}


def result_kvs(result: Result | None) -> list[Kv]:
    if isinstance(result, PutResult):
        return [result.prev] if result.prev else []
    if isinstance(result, DeleteResult):
        return list(result.prev)
    if isinstance(result, RangeResult):
        return list(result.kvs)
    if isinstance(result, TxnResult):
        return [kv for part in result.results for kv in result_kvs(part)]
    return []


def _apply_one(
    state: State, request: Put | Delete | Range, revision: int
) -> tuple[PutResult | DeleteResult | RangeResult, Effects]:
    if isinstance(request, Put):
        old = state.get(request.key)
        new = Kv(
            request.key,
            request.value,
            old.create_revision if old else revision,
            revision,
            old.version + 1 if old else 1,
            request.lease,
        )
        return PutResult(old if request.prev_kv else None), {request.key: new}
    matches = selected(state, request.key, request.range_end)
    if isinstance(request, Range):
        return _with_options(matches, request.options) if request.options else RangeResult(tuple(matches)), {}
    effects: Effects = {kv.key: None for kv in matches}
    return DeleteResult(len(matches), tuple(matches) if request.prev_kv else ()), effects


def _with_options(matches: list[Kv], options: RangeOptions) -> RangeResult:
    def is_within(revision: int, low: int, high: int) -> bool:
        return low <= revision <= (high or revision)

    kvs = [
        kv
        for kv in sorted(matches, key=attrgetter(options.sort_field), reverse=options.is_descending)
        if is_within(kv.mod_revision, *options.mod_revisions)
        and is_within(kv.create_revision, *options.create_revisions)
    ]
    kvs = [] if options.count_only else kvs[: options.limit or None]
    return RangeResult(tuple(kv._replace(value=b"") if options.keys_only else kv for kv in kvs), len(matches))


def _holds(state: State, compare: Compare) -> bool:
    name = _FIELDS.get(compare.target, compare.target)
    actual = [getattr(kv, name) for kv in selected(state, compare.key, compare.range_end)]
    if not actual and compare.target == "value":
        return False
    return all(_OPERATORS[compare.operator](value, compare.expected) for value in actual or [0])
