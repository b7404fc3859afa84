"""Checks that no lease expired early, and that all its keys were deleted with it.

A lease lasts for its TTL after each renewal. The TTL is counted from when the client sent the renewal, since
the store started counting later. Clients observe a lease's end when a renewal finds no lease, or when a watch
receives a delete that no client requested.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.checking.acknowledged import covers
from kvstore.checking.describe import data_text
from kvstore.checking.history import (
    Delete,
    Grant,
    Kv,
    LeaseEnd,
    LeaseResult,
    Operation,
    Put,
    Renew,
    Request,
    Revoke,
    attached_leases,
    request_ops,
    result_kvs,
)
from kvstore.checking.revision_checker import Violation
from kvstore.checking.watches import group_by_watch, reply_changes

SECOND_NS: Final = 10**9

LEASE_END_ID_MAX: Final = -(2**61)
"""Ids and processes at or below this number denote lease ends."""


def lease_ends(operations: Sequence[Operation], initial: Iterable[Kv]) -> list[Operation]:
    """Model the end of each lease that has keys as a write with an unknown outcome. `check_leases` decides
    whether the lease ended too early."""
    begin_ns = min((call.call_ns for call in operations), default=0)
    first_ns = {kv.lease: begin_ns for kv in initial if kv.lease}
    for operation in operations:
        for lease in attached_leases(operation.request):
            first_ns[lease] = min(operation.call_ns, first_ns.get(lease, operation.call_ns))
    return [
        Operation(LEASE_END_ID_MAX - number, LEASE_END_ID_MAX - number, "", LeaseEnd(lease), call_ns)
        for number, (lease, call_ns) in enumerate(first_ns.items())
    ]


def key_ends(operations: Sequence[Operation], initial: Iterable[Kv]) -> list[Operation]:
    """Like `lease_ends`, but with one delete per leased key, for checkers that examine keys separately."""
    begin_ns = min((call.call_ns for call in operations), default=0)
    leased = [(kv.key, begin_ns) for kv in initial if kv.lease]
    for operation in operations:
        ops = request_ops(operation.request)
        leased += ((op.key, operation.call_ns) for op in ops if isinstance(op, Put) and op.lease)
    return [
        Operation(LEASE_END_ID_MAX - number, LEASE_END_ID_MAX - number, "", Delete(key), call_ns)
        for number, (key, call_ns) in enumerate(leased)
    ]


class _End(NamedTuple):
    """Evidence that a lease has ended."""

    lease: int
    evidence: Operation
    revision: int
    """The keys were deleted at or before this revision; 0 if unknown."""
    survivor: tuple[bytes, Operation] | None = None
    """A key that survived the end, and the reply that showed it with the lease."""


def check_leases(operations: Sequence[Operation], replies: Sequence[Operation]) -> list[Violation]:
    """Return the violations, of the kinds lease-ended-early and outlived-lease."""
    renewals: dict[int, list[tuple[int, Operation]]] = defaultdict(list)
    """Maps each lease to its promised minimum expiry times, each with the response that promised it."""
    granted: Counter[int] = Counter()
    revoked_ns: dict[int, int] = {}
    ends: list[_End] = []
    for operation in operations:
        request, result = operation.request, operation.result
        if isinstance(request, Revoke) and operation.outcome != "fail":
            known_ns = revoked_ns.get(request.lease, operation.call_ns)
            revoked_ns[request.lease] = min(known_ns, operation.call_ns)
            if operation.outcome == "ok":
                ends.append(_End(request.lease, operation, operation.revision))
        elif isinstance(request, Grant | Renew) and isinstance(result, LeaseResult):
            granted[result.lease] += isinstance(request, Grant)
            if result.ttl_s:
                until_ns = operation.call_ns + result.ttl_s * SECOND_NS
                renewals[result.lease].append((until_ns, operation))
            else:
                ends.append(_End(result.lease, operation, 0))
    ends += _ends_seen_by_watches(operations, replies)
    # If an id was granted twice, an end cannot be attributed to either lease.
    ends = [end for end in ends if granted[end.lease] <= 1]
    violations: list[Violation] = []
    for end in ends:
        observed_ns = end.evidence.return_ns or 0
        until_ns, renewal = max(renewals[end.lease], key=lambda pair: pair[0], default=(0, end.evidence))
        if observed_ns < until_ns and revoked_ns.get(end.lease, until_ns) > observed_ns:
            early_s = (until_ns - observed_ns) / SECOND_NS
            text = f"lease {end.lease} ended at least {early_s:.3f} s early"
            violations.append(Violation("lease-ended-early", text, (renewal, end.evidence)))
        if end.survivor is not None:
            key, put = end.survivor
            text = f"{data_text(key)} still exists after its lease {end.lease} ended"
            violations.append(Violation("outlived-lease", text, (put, end.evidence)))
    return violations + list(_check_survivors(operations, ends))


def _ends_seen_by_watches(operations: Sequence[Operation], replies: Sequence[Operation]) -> Iterator[_End]:
    """Yield the lease ends that watches observed: deletes of leased keys that no call could have made."""
    writers = {call.revision for call in operations if call.outcome == "ok" and call.is_applied_write}
    unknown = [(call, op) for call in operations if call.outcome == "info" for op in _deletes(call.request)]
    for watch_replies in group_by_watch(replies):
        leased: dict[bytes, tuple[int, Operation]] = {}
        for reply in watch_replies:
            ended: dict[int, int] = {}
            for change in reply_changes(reply):
                lease, _ = leased.pop(change.key, (0, reply))
                if change.value is not None:
                    leased[change.key] = change.lease, reply
                elif lease and change.revision not in writers:
                    earlier = (delete for call, delete in unknown if call.call_ns < reply.call_ns)
                    if not any(covers(delete, change.key) for delete in earlier):
                        ended[lease] = change.revision
            for lease, revision in ended.items():
                survivor = next(((key, put) for key, (other, put) in leased.items() if other == lease), None)
                yield _End(lease, reply, revision, survivor)


def _deletes(request: Request) -> list[Delete]:
    return [op for op in request_ops(request) if isinstance(op, Delete)]


def _check_survivors(operations: Sequence[Operation], ends: Sequence[_End]) -> Iterator[Violation]:
    """Yield a violation for each key that still existed after its lease ended."""
    first_ends: dict[int, _End] = {}
    for end in ends:
        if end.revision and (end.lease not in first_ends or end.revision < first_ends[end.lease].revision):
            first_ends[end.lease] = end
    for operation in operations if first_ends else ():
        for kv in result_kvs(operation.result):
            if kv.lease in first_ends and operation.revision >= first_ends[kv.lease].revision:
                text = f"{data_text(kv.key)} is attached to lease {kv.lease}, which had already ended"
                yield Violation("outlived-lease", text, (first_ends[kv.lease].evidence, operation))
