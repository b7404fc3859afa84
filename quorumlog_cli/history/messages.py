"""Turns etcd's protobuf messages into the requests and results of a history."""

from dataclasses import replace
from typing import Any, Final

from kvstore.checking.history import (
    Compare,
    Delete,
    DeleteResult,
    Kv,
    Operator,
    Put,
    PutResult,
    Range,
    RangeOptions,
    RangeResult,
    Request,
    Result,
    Target,
    Txn,
    TxnResult,
)
from kvstore.pb import rpc_pb2

KeyRequest = rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest | rpc_pb2.RangeRequest | rpc_pb2.TxnRequest

# These tuples are in the order of the protobuf enums.
_TARGETS: Final[tuple[Target, ...]] = ("version", "create", "mod", "value", "lease")
_OPERATORS: Final[tuple[Operator, ...]] = ("=", ">", "<", "!=")
_SORT_FIELDS: Final = ("key", "version", "create_revision", "mod_revision", "value")


class Unsupported(ValueError):
    """A history cannot express the request. The message names its kind."""


def request_from(message: KeyRequest) -> Request:
    """Convert a request. A read of a past revision becomes a serializable one. Raises Unsupported."""
    if isinstance(message, rpc_pb2.TxnRequest):
        success, failure = (
            tuple(_single_request(_oneof_value(op, "request")) for op in branch)
            for branch in (message.success, message.failure)
        )
        return Txn(tuple(map(_compare, message.compare)), success, failure)
    if isinstance(message, rpc_pb2.RangeRequest) and message.revision > 0:
        return replace(_range(message), serializable=True)
    return _single_request(message)


def result_from(response: Any, request: Request) -> Result:
    if not isinstance(request, Txn):
        return _single_result(response, request)
    branch = request.success if response.succeeded else request.failure
    parts = zip(response.responses, branch, strict=True)
    return TxnResult(
        response.succeeded, tuple(_single_result(_oneof_value(part, "response"), op) for part, op in parts)
    )


def kv_from(kv: Any) -> Kv:
    """Convert a protobuf or client KeyValue."""
    return Kv(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _oneof_value(message: Any, oneof: str) -> Any:
    return getattr(message, message.WhichOneof(oneof))


def _single_request(message: KeyRequest) -> Put | Delete | Range:
    if isinstance(message, rpc_pb2.TxnRequest):
        raise Unsupported("a nested txn")
    if isinstance(message, rpc_pb2.DeleteRangeRequest):
        return Delete(message.key, message.range_end, message.prev_kv)
    if isinstance(message, rpc_pb2.PutRequest):
        if message.ignore_value or message.ignore_lease:
            raise Unsupported("a put with ignore_value or ignore_lease")
        return Put(message.key, message.value, message.prev_kv, message.lease)
    if message.revision > 0:
        raise Unsupported("a txn that reads a past revision")
    return _range(message)


def _range(message: rpc_pb2.RangeRequest) -> Range:
    if message.limit > 0 and message.sort_target and not message.sort_order:
        raise Unsupported("a range with a limit and a sort_target, but no sort_order")
    options = RangeOptions(
        limit=max(message.limit, 0),
        sort_field=_SORT_FIELDS[message.sort_target],
        is_descending=message.sort_order == rpc_pb2.RangeRequest.DESCEND,
        keys_only=message.keys_only,
        count_only=message.count_only,
        mod_revisions=(message.min_mod_revision, message.max_mod_revision),
        create_revisions=(message.min_create_revision, message.max_create_revision),
    )
    is_plain = options == RangeOptions()
    return Range(message.key, message.range_end, message.serializable, None if is_plain else options)


def _compare(message: rpc_pb2.Compare) -> Compare:
    target, operator = _TARGETS[message.target], _OPERATORS[message.result]
    return Compare(message.key, target, _oneof_value(message, "target_union"), operator, message.range_end)


def _single_result(response: Any, request: Request) -> PutResult | DeleteResult | RangeResult:
    if isinstance(request, Put):
        return PutResult(kv_from(response.prev_kv) if response.HasField("prev_kv") else None)
    if isinstance(request, Delete):
        return DeleteResult(response.deleted, tuple(map(kv_from, response.prev_kvs)))
    assert isinstance(request, Range), "not a request for keys"
    return RangeResult(tuple(map(kv_from, response.kvs)), response.count if request.options else None)
