"""The result types of commands, which kvstore.interpreter returns and Raft passes to the proposer.

    command            result
    PUT                its `Revision`, or a `PutResponse` if that has a previous value
    DELETE_RANGE       `DeleteRangeResponse`, or `DeferredDelete` for many keys
    TXN                `TxnResponse`; likewise for OVERLAPPING_TXN
    PUTS               `FirstRevision`
    TXNS               a list with a `PlainOutcome` for each txn
    WRITES             a list with the result of each write
    SESSION            the result of the write that it wraps; for a batch, always a list
    CHECKED            the result of the command that it wraps
    LEASE              `Renewed` for a renewal, otherwise the store's `Revision`
    ALARM              `AlarmResponse`
    any other          the store's `Revision`

A failed command, or a failed request in a batch, changes no keys and has an `ApiError` as its result.
A caller that waits only for the leader's disk gets `LeaderAcked`.
"""

from collections.abc import Iterable
from itertools import count, repeat
from typing import Final, NamedTuple

from kvstore.commands import CommandKind
from kvstore.errors import ApiError
from kvstore.pb.rpc_pb2 import AlarmResponse, DeleteRangeResponse, PutResponse, TxnResponse

Revision = int
WriteResponse = PutResponse | DeleteRangeResponse | TxnResponse

RESPONSE_TYPES: Final[dict[int, type[WriteResponse]]] = {
    CommandKind.PUT: PutResponse,
    CommandKind.DELETE_RANGE: DeleteRangeResponse,
    CommandKind.TXN: TxnResponse,
}

PUT, DELETED, NOT_FOUND = range(3)
"""The outcomes of an op in a plain txn. The compiled code uses the same numbers."""


class FirstRevision(int):
    """The result of a batch of puts: the first put's revision. The rest follow consecutively."""


class LeaderAcked:
    """Placeholder result for a write that only the leader has acknowledged. It may never be applied."""


class PlainOutcome(NamedTuple):
    """The outcome of a plain txn: one that only compares, puts and deletes single keys."""

    before: int
    """The store's revision before the txn."""
    outcomes: bytes
    """One byte for whether the comparisons succeeded, then one per op: PUT, DELETED or NOT_FOUND."""

    @property
    def succeeded(self) -> bool:
        return bool(self.outcomes[0])

    @property
    def revision(self) -> int:
        """The store's revision after the txn."""
        return self.before + (self.outcomes.count(NOT_FOUND, 1) < len(self.outcomes) - 1)

    def response(self) -> TxnResponse:
        response = TxnResponse(succeeded=self.succeeded)
        revision = self.before
        for outcome in self.outcomes[1:]:
            op_response = response.responses.add()
            if outcome == PUT:
                revision = self.before + 1
                op_response.response_put.header.revision = revision
                continue
            if outcome == DELETED:
                revision = self.before + 1
                op_response.response_delete_range.deleted = 1
            op_response.response_delete_range.header.revision = revision
        response.header.revision = revision
        return response


class DeferredDelete(NamedTuple):
    """The result of a large delete that took effect. `Store.deleted` returns its key count."""

    revision: int


class Renewed(NamedTuple):
    """The result of a lease renewal."""

    revision: int
    ttls_s: tuple[int, ...]
    """Lease TTLs in command order; 0 for leases that do not exist."""


type Result = (
    Revision
    | FirstRevision
    | LeaderAcked
    | WriteResponse
    | PlainOutcome
    | DeferredDelete
    | Renewed
    | AlarmResponse
    | ApiError
    | list["Result"]
)


def split_result(result: Result) -> Iterable[Result]:
    """Return the result of each request in a command, in order. The iterable may be infinite."""
    if isinstance(result, FirstRevision):
        return count(result)
    return result if isinstance(result, list) else repeat(result)


def revision_of(result: Result) -> Revision:
    """Return the store's revision after a single request that has succeeded."""
    if isinstance(result, Revision):
        return result
    if isinstance(result, PlainOutcome | DeferredDelete | Renewed):
        return result.revision
    assert not isinstance(result, ApiError | LeaderAcked | list)
    return result.header.revision
