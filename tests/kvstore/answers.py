"""Compares answers with etcd's where etcd leaves an order open."""

from typing import Any

from kvstore.pb.rpc_pb2 import (
    RangeRequest,
    TxnRequest,
)


def settle_ties(request: Any, ours: Any, theirs: Any) -> None:
    """Make `theirs` agree with `ours` where only the order of equal sort values differs: etcd leaves that
    open."""
    if isinstance(request, RangeRequest):
        if request.sort_target == RangeRequest.KEY:
            return
        mine, yours = ([sort_value(request, kv) for kv in answer.kvs] for answer in (ours, theirs))
        assert mine == yours, request
        if len(set(mine)) == len(mine) and not request.limit:
            return
        if not request.limit:
            assert sorted(kv.key for kv in ours.kvs) == sorted(kv.key for kv in theirs.kvs)
            by_key = {kv.key: kv for kv in theirs.kvs}
            reordered = [by_key[kv.key] for kv in ours.kvs]
            del theirs.kvs[:]
            theirs.kvs.extend(reordered)
            return
        # Which of the equal ones the limit leaves is open too.
        del ours.kvs[:], theirs.kvs[:]
    elif isinstance(request, TxnRequest):
        assert ours.succeeded == theirs.succeeded, request
        ops = request.success if ours.succeeded else request.failure
        assert len(ops) == len(ours.responses) == len(theirs.responses)
        for op, mine, yours in zip(ops, ours.responses, theirs.responses, strict=True):
            kind = op.WhichOneof("request").removeprefix("request_")
            parts = getattr(op, f"request_{kind}"), *(getattr(a, f"response_{kind}") for a in (mine, yours))
            settle_ties(*parts)


def sort_value(request: RangeRequest, kv: Any) -> Any:
    if request.sort_target == RangeRequest.VALUE and request.keys_only:
        return b""
    return (kv.key, kv.version, kv.create_revision, kv.mod_revision, kv.value)[request.sort_target]
