"""Keeps clients from changing the keys below a reserved prefix, which belong to the program around the store.

    a client's write                         without `x-repair: true`          with it
    ---------------------------------------  --------------------------------  -------------------------------
    puts or deletes only within the prefix   refused                           logged, and carried out
    deletes a range that reaches beyond it   deletes the rest of that range    the same
    attaches a lease to a reserved key       refused                           refused

A txn is judged by all its operations, whichever branch would run. Everything is decided before a command is
proposed, so members apply the same changes whatever their release (ADR 0030).
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias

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
"""The metadata with which a client asks to change reserved keys. Its value is `true`."""
SPARED_TRAILER: Final = "quorumlog-spared"
"""Names the reserved prefix, if a delete has left out keys below it."""

LOGGED_WRITES_MAX: Final = 20
LOGGED_KEY_BYTES_MAX: Final = 300
"""A txn may have thousands of operations, and a key a megabyte. Its line in the log must stay readable."""

_Write: TypeAlias = PutRequest | DeleteRangeRequest


class Narrowed(NamedTuple):
    """A request whose deletes include reserved keys, and what to propose instead."""

    asked: DeleteRangeRequest | TxnRequest
    proposed: DeleteRangeRequest | TxnRequest

    @property
    def kind(self) -> CommandKind:
        """The kind of command for `proposed`.

        Like etcd, members let a txn put a key that it also deletes only if the delete has an open end. The
        part of such a delete before the prefix has none, so that txn needs a command of its own.
        """
        if isinstance(self.proposed, DeleteRangeRequest):
            return CommandKind.DELETE_RANGE
        try:
            check_txn(self.proposed, OPS_UNLIMITED)
        except ApiError:
            return CommandKind.OVERLAPPING_TXN
        return CommandKind.TXN


class ReservedKeys:
    def __init__(self, prefix: bytes) -> None:
        """An empty `prefix` reserves nothing."""
        self.prefix = prefix
        self.prefixes = (prefix,) if prefix else ()
        """For `key.startswith`."""
        self.end = prefix_range(prefix)[1]
        self.span = Span(prefix, self.end) if prefix else None

    def guard(self, request: Message | None, call: Call) -> Narrowed | None:
        """Return what to propose instead of a client's request; None to propose it as it is. Raises
        ApiError."""
        writes = self._reaching(request) if self.prefix else ()
        if not writes:
            return None
        if call.metadata(REPAIR_KEY) == "true":
            if any(isinstance(write, PutRequest) and write.lease for write in writes):
                raise self._refusal("They cannot have a lease, whose end would delete them")
            logger.warning("a client asks to repair reserved keys: %s", _described(writes))
            return None
        if any(isinstance(write, PutRequest) or not self._parts(write) for write in writes):
            raise self._refusal(f"To repair one, pass --repair (gRPC metadata {REPAIR_KEY}: true)")
        if isinstance(request, TxnRequest):
            return Narrowed(request, self._narrowed(request))
        assert isinstance(request, DeleteRangeRequest)
        parts = self._parts(request)
        return Narrowed(request, parts[0] if len(parts) == 1 else TxnRequest(success=_ops(parts)))

    def result(self, narrowed: Narrowed, result: Result) -> tuple[Result, bool]:
        """Turn the result of what was proposed into that of what was asked. Also return whether a narrowed
        delete was executed."""
        if not isinstance(result, TxnResponse):
            return result, True
        if isinstance(narrowed.asked, TxnRequest):
            return result, self._merge_responses(narrowed.asked, result)
        return _merged(result.responses), True

    def _refusal(self, advice: str) -> ApiError:
        text = f"etcdserver: keys that begin with {self.prefix.decode()} are reserved. {advice}"
        return ApiError(Code.PERMISSION_DENIED, text)

    def _reaching(self, request: Message | None) -> list[_Write]:
        """Return the puts and deletes of a request, in all branches, that may change a reserved key."""
        if isinstance(request, (PutRequest, DeleteRangeRequest)):
            return [request] if self._reaches(request) else []
        if not isinstance(request, TxnRequest):
            return []
        found = []
        for branch in (request.success, request.failure):
            for op in branch[:]:  # a list is iterated faster
                if (kind := op.WhichOneof("request")) and kind != "request_range":
                    found += self._reaching(getattr(op, kind))
        return found

    def _reaches(self, write: _Write) -> bool:
        """Return whether a write may change a reserved key."""
        if isinstance(write, PutRequest) or not write.range_end:
            return write.key.startswith(self.prefix)
        start = max(write.key, self.prefix)
        return start < self.end and (write.range_end == EVERY_KEY_FROM or start < write.range_end)

    def _parts(self, delete: DeleteRangeRequest) -> list[DeleteRangeRequest]:
        """Return the parts before and after the prefix of a delete that reaches it."""
        return [
            DeleteRangeRequest(key=part.key, range_end=part.end or EVERY_KEY_FROM, prev_kv=delete.prev_kv)
            for part in request_span(delete.key, delete.range_end).without(self.span)
        ]

    def _replacement(self, op: RequestOp) -> list[RequestOp]:
        """Return the operations that are proposed for one of a txn."""
        if op.HasField("request_txn"):
            return [RequestOp(request_txn=self._narrowed(op.request_txn))]
        return _ops(self._parts(op.request_delete_range)) if self._is_narrowed(op) else [op]

    def _is_narrowed(self, op: RequestOp) -> bool:
        return op.HasField("request_delete_range") and self._reaches(op.request_delete_range)

    def _narrowed(self, txn: TxnRequest) -> TxnRequest:
        return TxnRequest(
            compare=txn.compare,
            success=[part for op in txn.success for part in self._replacement(op)],
            failure=[part for op in txn.failure for part in self._replacement(op)],
        )

    def _merge_responses(self, asked: TxnRequest, response: TxnResponse) -> bool:
        """Leave one response for each operation of `asked`. Return whether any was narrowed."""
        responses, was_narrowed = response.responses, False
        for at, op in enumerate(asked.success if response.succeeded else asked.failure):
            if op.HasField("request_txn"):
                was_narrowed |= self._merge_responses(op.request_txn, responses[at].response_txn)
            elif self._is_narrowed(op):
                end = at + len(self._parts(op.request_delete_range))
                responses[at].response_delete_range.CopyFrom(_merged(responses[at:end]))
                del responses[at + 1 : end]
                was_narrowed = True
        return was_narrowed


def _ops(deletes: Sequence[DeleteRangeRequest]) -> list[RequestOp]:
    return [RequestOp(request_delete_range=delete) for delete in deletes]


def _merged(responses: Sequence[ResponseOp]) -> DeleteRangeResponse:
    """Return the response of a delete from those of its parts."""
    merged = DeleteRangeResponse()
    for response in responses:
        merged.MergeFrom(response.response_delete_range)  # appends `prev_kvs`, and keeps the last revision
    merged.deleted = sum(response.response_delete_range.deleted for response in responses)
    return merged


def _described(writes: Sequence[_Write]) -> str:
    """Return the operations and their keys, without values."""
    descriptions = []
    for write in writes[:LOGGED_WRITES_MAX]:
        words = ("put", write.key) if isinstance(write, PutRequest) else ("del", write.key, write.range_end)
        keys = (repr(key[:LOGGED_KEY_BYTES_MAX])[1:] for key in words[1:] if key)
        descriptions.append(" ".join((words[0], *keys)))
    more = len(writes) - len(descriptions)
    return ", ".join(descriptions) + (f", and {more} more" if more else "")
