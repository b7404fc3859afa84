"""Prevents clients from changing keys under a reserved prefix, which belong to the embedding program.

    a client's write                         without `x-repair: true`          with it
    ---------------------------------------  --------------------------------  -------------------------------
    puts or deletes only within the prefix   rejected                          logged and executed
    deletes a range that extends beyond it   deletes the rest of that range    the same
    attaches a lease to a reserved key       rejected                          rejected

All operations of a txn are checked, whichever branch would run. The checks run before a command is proposed,
so members apply the same changes regardless of their release (ADR 0030).
"""

import logging
from collections.abc import Sequence
from typing import Final, NamedTuple

from google.protobuf.message import Message

from kvstore.commands import CommandKind
from kvstore.errors import ApiError, Code
from kvstore.key_ranges import EVERY_KEY_FROM, prefix_range
from kvstore.mvcc.keys import Span, request_span
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    RequestOp,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from kvstore.results import Result
from kvstore.server.requests.calls import Call
from kvstore.validation import OPS_UNLIMITED, check_txn

logger = logging.getLogger(__name__)

REPAIR_KEY: Final = "x-repair"
"""The metadata key that a client sets to change reserved keys. Its value is `true`."""
SPARED_TRAILER: Final = "quorumlog-spared"
"""The trailer that names the reserved prefix when a delete skipped keys under it."""

LOGGED_WRITES_MAX: Final = 20
LOGGED_KEY_BYTES_MAX: Final = 300
"""Keeps log lines readable: a txn may have thousands of operations, and a key may be a megabyte long."""

type _Write = PutRequest | DeleteRangeRequest


class Narrowed(NamedTuple):
    """A request whose deletes include reserved keys, and the replacement to propose."""

    requested: DeleteRangeRequest | TxnRequest
    proposed: DeleteRangeRequest | TxnRequest

    @property
    def kind(self) -> CommandKind:
        """The kind of command for `proposed`.

        As in etcd, a txn may put a key that it also deletes only if the delete is open-ended. The part of
        such a delete before the prefix is bounded, so the narrowed txn needs its own command kind.
        """
        if isinstance(self.proposed, DeleteRangeRequest):
            return CommandKind.DELETE_RANGE
        try:
            check_txn(self.proposed, OPS_UNLIMITED)
        except ApiError:
            return CommandKind.OVERLAPPING_TXN
        return CommandKind.TXN


class ReservedKeys:
    """Rejects or rewrites the client writes that touch the reserved prefix."""

    def __init__(self, prefix: bytes) -> None:
        """Reserve the keys under `prefix`. An empty prefix reserves nothing."""
        self.prefix = prefix
        self.prefixes = (prefix,) if prefix else ()
        """The prefix as a tuple, for `key.startswith`."""
        self.end = prefix_range(prefix)[1]
        self.span = Span(prefix, self.end) if prefix else None

    def guard(self, request: Message | None, call: Call) -> Narrowed | None:
        """Return a replacement for a client's request, or None to propose it unchanged. Raises ApiError."""
        writes = self._reserved_writes(request) if self.prefix else ()
        if not writes:
            return None
        if call.metadata(REPAIR_KEY) == "true":
            if any(isinstance(write, PutRequest) and write.lease for write in writes):
                raise self._refusal("They cannot have a lease, since its expiry would delete them")
            logger.warning("a client requested a repair of reserved keys: %s", _describe(writes))
            return None
        if any(isinstance(write, PutRequest) or not self._split(write) for write in writes):
            raise self._refusal(f"To repair one, pass --repair (gRPC metadata {REPAIR_KEY}: true)")
        if isinstance(request, TxnRequest):
            return Narrowed(request, self._narrow_txn(request))
        assert isinstance(request, DeleteRangeRequest)
        parts = self._split(request)
        return Narrowed(request, parts[0] if len(parts) == 1 else TxnRequest(success=_delete_ops(parts)))

    def result(self, narrowed: Narrowed, result: Result) -> tuple[Result, bool]:
        """Convert the proposed request's result to the original request's result. Also return whether a
        narrowed delete was executed."""
        if not isinstance(result, TxnResponse):
            return result, True
        if isinstance(narrowed.requested, TxnRequest):
            return result, self._merge_responses(narrowed.requested, result)
        return _merge_deletes(result.responses), True

    def _refusal(self, advice: str) -> ApiError:
        text = f"etcdserver: keys that begin with {self.prefix.decode()} are reserved. {advice}"
        return ApiError(Code.PERMISSION_DENIED, text)

    def _reserved_writes(self, request: Message | None) -> list[_Write]:
        """Return the puts and deletes of a request, in all branches, that may change a reserved key."""
        if isinstance(request, (PutRequest, DeleteRangeRequest)):
            return [request] if self._may_change(request) else []
        if not isinstance(request, TxnRequest):
            return []
        writes = []
        for branch in (request.success, request.failure):
            for op in branch[:]:  # iterating over a list is faster
                if (kind := op.WhichOneof("request")) and kind != "request_range":
                    writes += self._reserved_writes(getattr(op, kind))
        return writes

    def _may_change(self, write: _Write) -> bool:
        if isinstance(write, PutRequest) or not write.range_end:
            return write.key.startswith(self.prefix)
        start = max(write.key, self.prefix)
        return start < self.end and (write.range_end == EVERY_KEY_FROM or start < write.range_end)

    def _split(self, delete: DeleteRangeRequest) -> list[DeleteRangeRequest]:
        """Return the parts of an overlapping delete that lie before and after the prefix."""
        return [
            DeleteRangeRequest(key=part.key, range_end=part.end or EVERY_KEY_FROM, prev_kv=delete.prev_kv)
            for part in request_span(delete.key, delete.range_end).without(self.span)
        ]

    def _replacement(self, op: RequestOp) -> list[RequestOp]:
        """Return the operations to propose in place of one txn operation."""
        if op.HasField("request_txn"):
            return [RequestOp(request_txn=self._narrow_txn(op.request_txn))]
        return _delete_ops(self._split(op.request_delete_range)) if self._hits_prefix(op) else [op]

    def _hits_prefix(self, op: RequestOp) -> bool:
        return op.HasField("request_delete_range") and self._may_change(op.request_delete_range)

    def _narrow_txn(self, txn: TxnRequest) -> TxnRequest:
        return TxnRequest(
            compare=txn.compare,
            success=[part for op in txn.success for part in self._replacement(op)],
            failure=[part for op in txn.failure for part in self._replacement(op)],
        )

    def _merge_responses(self, original: TxnRequest, response: TxnResponse) -> bool:
        """Merge responses to one per operation of `original`. Return whether any operation was narrowed."""
        responses, was_narrowed = response.responses, False
        for index, op in enumerate(original.success if response.succeeded else original.failure):
            if op.HasField("request_txn"):
                was_narrowed |= self._merge_responses(op.request_txn, responses[index].response_txn)
            elif self._hits_prefix(op):
                end = index + len(self._split(op.request_delete_range))
                responses[index].response_delete_range.CopyFrom(_merge_deletes(responses[index:end]))
                del responses[index + 1 : end]
                was_narrowed = True
        return was_narrowed


def _delete_ops(deletes: Sequence[DeleteRangeRequest]) -> list[RequestOp]:
    return [RequestOp(request_delete_range=delete) for delete in deletes]


def _merge_deletes(responses: Sequence[ResponseOp]) -> DeleteRangeResponse:
    merged = DeleteRangeResponse()
    for response in responses:
        merged.MergeFrom(response.response_delete_range)  # appends `prev_kvs`, and keeps the last revision
    merged.deleted = sum(response.response_delete_range.deleted for response in responses)
    return merged


def _describe(writes: Sequence[_Write]) -> str:
    """Describe the operations and their keys, without values."""
    descriptions = []
    for write in writes[:LOGGED_WRITES_MAX]:
        words = ("put", write.key) if isinstance(write, PutRequest) else ("del", write.key, write.range_end)
        keys = (repr(key[:LOGGED_KEY_BYTES_MAX])[1:] for key in words[1:] if key)
        descriptions.append(" ".join((words[0], *keys)))
    more = len(writes) - len(descriptions)
    return ", ".join(descriptions) + (f", and {more} more" if more else "")
