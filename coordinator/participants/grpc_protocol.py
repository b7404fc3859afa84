"""Converts requests to gRPC calls, and gRPC statuses to call results.

The rules are in `quorumlog._protocol.grpc_calls`, shared with the library. The response message is ignored.
"""

from typing import Final

from coordinator.errors import BadRequest
from coordinator.participants.channels import Status
from coordinator.participants.protocol import RESULTS, ParsedResponse, Request
from coordinator.pb.dtm_pb2 import WorkflowData
from coordinator.transaction import Result, Transaction
from quorumlog._protocol import fingerprints, payload_digests
from quorumlog._protocol.answers import NEVER_CAME
from quorumlog._protocol.grpc_calls import Metadata, describe, method_of, to_metadata, verdict
from quorumlog._protocol.payloads import as_bytes
from quorumlog._protocol.signing import Keys
from quorumlog._protocol.unavailability import RETRY_AFTER_S_MAX

_DONE: Final = ParsedResponse(Result.DONE, None)
_FAILURES: Final = {"UNAVAILABLE": Result.UNREACHABLE, "DEADLINE_EXCEEDED": Result.TIMEOUT}


def build_request(request: Request, method: str, keys: Keys) -> tuple[bytes, Metadata]:
    """Return the message and the metadata of a call, signed with `keys`. Raises ValueError."""
    message = as_bytes(request.payload)
    if request.trans_type == "workflow":
        message = WorkflowData(data=message).SerializeToString()
    params = {
        "gid": request.gid,
        "trans_type": request.trans_type,
        "branch_id": request.branch_id,
        "op": request.op,
        "dtm": "",  # only an initiator names the coordinator
    }
    if request.digest:
        params[payload_digests.PARAMETER] = request.digest
    if request.fingerprint_hash:
        params[fingerprints.PARAMETER] = request.fingerprint_hash
    params.update(request.extra_parameters or ())
    metadata = to_metadata(
        method, params, request.headers, message, keys, is_action_done=request.is_action_done
    )
    metadata += (("x-quorumlog-epoch", str(request.epoch)), ("x-quorumlog-attempt", str(request.attempt)))
    return message, metadata


def parse_status(status: Status) -> ParsedResponse:
    code, details, pushback = status
    if code == "OK":
        return _DONE
    if (code, details) == ("NOT_FOUND", NEVER_CAME):
        return ParsedResponse(Result.BAD_ANSWER, 404, NEVER_CAME)  # the form that an HTTP check-back uses
    result = RESULTS.get(verdict(code, details)) or _FAILURES.get(code, Result.BAD_ANSWER)
    retry_after_s = min(float(pushback) / 1000, RETRY_AFTER_S_MAX) if pushback.isdecimal() else 0.0
    return ParsedResponse(result, None, describe(code, details), "", retry_after_s)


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
