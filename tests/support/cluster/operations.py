"""Sends the operations of a history to a member."""

from typing import Any

from kvstore.checking.history import Compare, Delete, Operation, Put, Range, Request, Txn
from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc, record_outcome


async def perform(rpc: Rpc, operation: Operation, timeout_s: float) -> None:
    """Make the call, and record its outcome in `operation`."""
    await record_outcome(operation, _send(rpc, operation.request, timeout_s))


async def _send(rpc: Rpc, request: Request, timeout_s: float) -> Any:
    message = _to_protobuf(request)
    if isinstance(request, Put):
        return await rpc.put(message, timeout_s)
    if isinstance(request, Delete):
        return await rpc.delete_range(message, timeout_s)
    if isinstance(request, Range):
        return await rpc.range(message, timeout_s)
    return await rpc.txn(message, timeout_s)


def _to_protobuf(request: Request) -> Any:
    if isinstance(request, Put):
        return rpc_pb2.PutRequest(key=request.key, value=request.value, prev_kv=request.prev_kv)
    if isinstance(request, Delete):
        return rpc_pb2.DeleteRangeRequest(
            key=request.key, range_end=request.range_end, prev_kv=request.prev_kv
        )
    if isinstance(request, Range):
        return rpc_pb2.RangeRequest(
            key=request.key, range_end=request.range_end, serializable=request.serializable
        )
    assert isinstance(request, Txn), type(request).__name__
    return rpc_pb2.TxnRequest(
        compare=[_compare_to_protobuf(compare) for compare in request.compares],
        success=[_op_to_protobuf(op) for op in request.success],
        failure=[_op_to_protobuf(op) for op in request.failure],
    )


def _op_to_protobuf(op: Put | Delete | Range) -> rpc_pb2.RequestOp:
    if isinstance(op, Put):
        return rpc_pb2.RequestOp(request_put=_to_protobuf(op))
    if isinstance(op, Delete):
        return rpc_pb2.RequestOp(request_delete_range=_to_protobuf(op))
    return rpc_pb2.RequestOp(request_range=_to_protobuf(op))


def _compare_to_protobuf(compare: Compare) -> rpc_pb2.Compare:
    if isinstance(compare.expected, bytes):
        return rpc_pb2.Compare(target="VALUE", key=compare.key, value=compare.expected)
    message = rpc_pb2.Compare(target=compare.target.upper(), key=compare.key)
    field = {"create": "create_revision", "mod": "mod_revision", "version": "version"}[compare.target]
    setattr(message, field, compare.expected)
    return message
