"""The checks that a transaction with gRPC methods must pass before it is stored."""

from __future__ import annotations

from coordinator.errors import BadRequest
from coordinator.transaction import Transaction
from quorumlog._protocol.grpc_calls import method_of, to_metadata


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
