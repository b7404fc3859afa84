"""The checks that a transaction with gRPC methods must pass before it is stored."""

from __future__ import annotations

from typing import Final

from coordinator.errors import BadRequest, Unavailable
from coordinator.transaction import Transaction
from quorumlog._protocol.entries import FORMAT_GRPC
from quorumlog._protocol.grpc_calls import method_of, to_metadata

_OLDER_NODE: Final = (
    "a node of release 0.9.0 or earlier can neither call a gRPC method nor send a binary payload: retry once"
    " all nodes are upgraded"
)


def check_metadata(transaction: Transaction) -> None:
    """Raise BadRequest if a transaction has a gRPC method, but its id or headers are not valid metadata."""
    if not any(map(method_of, transaction.urls())):
        return
    # The call that resumes a DTM workflow has the workflow's name as its `op`.
    ops = "".join(op for branch in transaction.branches[:1] for op in branch.urls)
    try:
        to_metadata("", {"gid": transaction.gid, "op": ops}, transaction.options.branch_headers, b"", ())
    except ValueError as error:
        raise BadRequest(str(error)) from None


def refusal_by_format(common_format: int) -> Unavailable | None:
    """Return why a cluster cannot take gRPC methods and binary payloads yet; None if it can."""
    return Unavailable(_OLDER_NODE, "no") if common_format < FORMAT_GRPC else None
