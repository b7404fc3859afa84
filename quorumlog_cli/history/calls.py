"""Makes single calls of a history, and records their outcomes."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from typing import Any

import grpc.aio

from kvstore.checking.history import (
    Compare,
    Delete,
    Operation,
    Put,
    PutResult,
    Range,
    Request,
    Txn,
    is_answer_known,
)
from kvstore.pb import rpc_pb2
from quorumlog_cli.history.messages import result_from
from quorumlog_cli.history.rpc import Rpc, applied, is_certainly_not_applied

_REVISION = re.compile(r"revision (\d+)\)$")
"""Found at the end of the error for a write that is committed but does not yet satisfy the ack policy."""


async def perform(rpc: Rpc, operation: Operation, timeout_s: float) -> None:
    """Make the call, and record its outcome in `operation`."""
    try:
        reply = await _send(rpc, operation.request, timeout_s)
    except grpc.aio.AioRpcError as error:
        _note_error(operation, error)
        return
    operation.return_ns = time.monotonic_ns()
    operation.outcome = "ok"
    operation.revision = reply.header.revision
    operation.result = result_from(reply, operation.request)


def _note_error(operation: Operation, error: grpc.aio.AioRpcError) -> None:
    """Record an error. If it says that a put is committed, the outcome is `ok`, and the error is recorded
    too."""
    fate = applied(error)
    operation.error = f"{error.code().name}: {error.details()} (applied: {fate})"
    told = _REVISION.search(error.details() or "") if fate == "yes" else None
    if told is not None and is_answer_known(operation.request):
        operation.outcome, operation.revision, operation.result = "ok", int(told[1]), PutResult()
    elif is_certainly_not_applied(error) or isinstance(operation.request, Range):
        operation.outcome = "fail"
    else:
        operation.gave_up_ns = time.monotonic_ns()
        return
    operation.return_ns = time.monotonic_ns()


async def _send(rpc: Rpc, request: Request, timeout_s: float) -> Any:
    wire = _wire(request)
    if isinstance(request, Put):
        return await rpc.put(wire, timeout_s)
    if isinstance(request, Delete):
        return await rpc.delete_range(wire, timeout_s)
    if isinstance(request, Range):
        return await rpc.range(wire, timeout_s)
    return await rpc.txn(wire, timeout_s)


def _wire(request: Request) -> Any:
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
        compare=[_wire_compare(compare) for compare in request.compares],
        success=[_wire_op(op) for op in request.success],
        failure=[_wire_op(op) for op in request.failure],
    )


def _wire_op(op: Put | Delete | Range) -> rpc_pb2.RequestOp:
    if isinstance(op, Put):
        return rpc_pb2.RequestOp(request_put=_wire(op))
    if isinstance(op, Delete):
        return rpc_pb2.RequestOp(request_delete_range=_wire(op))
    return rpc_pb2.RequestOp(request_range=_wire(op))


def _wire_compare(compare: Compare) -> rpc_pb2.Compare:
    if isinstance(compare.expected, bytes):
        return rpc_pb2.Compare(target="VALUE", key=compare.key, value=compare.expected)
    wire = rpc_pb2.Compare(target=compare.target.upper(), key=compare.key)
    field = {"create": "create_revision", "mod": "mod_revision", "version": "version"}[compare.target]
    setattr(wire, field, compare.expected)
    return wire


async def past(rpc: Rpc, revisions: Sequence[int]) -> dict[int, dict[bytes, bytes | None]]:
    """Return the changes of each of the revisions, from the store's own history."""
    records = {}
    for revision in revisions:
        before, after = [
            {kv.key: kv for kv in (await rpc.read_all(revision=at)).kvs}
            for at in (max(revision - 1, 1), revision)
        ]
        changed: dict[bytes, bytes | None] = {key: None for key in before.keys() - after.keys()}
        changed.update((key, kv.value) for key, kv in after.items() if kv.mod_revision == revision)
        records[revision] = changed
    return records
