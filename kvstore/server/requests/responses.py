"""Builds the responses to writes and gets, for both the fast path (fast_path.py) and the general path."""

from typing import Final, cast

from kvstore.commands import CommandKind
from kvstore.errors import SESSION_EXPIRED, ApiError
from kvstore.mvcc.ranges import encoded_items
from kvstore.pb.rpc_pb2 import PutResponse, RangeResponse
from kvstore.results import RESPONSE_TYPES, DeferredDelete, LeaderAcked, Result, Revision, WriteResponse
from kvstore.server.requests.ack_metadata import policy_unmet
from kvstore.server.requests.context import ApiContext
from raft import PolicyUnmet

_COUNT_OF_ONE: Final = RangeResponse(count=1).SerializeToString()


def write_response(context: ApiContext, kind: CommandKind, result: Result) -> WriteResponse:
    """Return the response to a put, delete or txn. Raises ApiError."""
    response_type = RESPONSE_TYPES[kind]
    if isinstance(result, Revision) and response_type is PutResponse:
        return context.with_header(response_type(), result)
    if isinstance(result, response_type):
        return context.with_header(result)
    if isinstance(result, LeaderAcked):
        return context.with_header(response_type())
    raise SESSION_EXPIRED.error()  # the session stored this result for a different method


def encoded_write_response(context: ApiContext, kind: CommandKind, result: Result) -> bytes:
    """Like `write_response`, but serialized. A plain put's response is only a header."""
    if isinstance(result, Revision) and kind == CommandKind.PUT:
        return context.encoded_header(result)
    return write_response(context, kind, result).SerializeToString()


def unmet_write_error(context: ApiContext, kind: CommandKind, error: PolicyUnmet) -> ApiError:
    """Return the error for a put, delete or txn that missed the ack policy. It includes the response."""
    result = cast(Result, error.result)
    if isinstance(result, DeferredDelete):  # its keys are still being counted
        return policy_unmet(error, result)
    try:
        return policy_unmet(error, result, write_response(context, kind, result))
    except ApiError as refusal:
        return refusal


def get_response(context: ApiContext, key: bytes) -> bytes:
    """Return the response to a single-key read of the current state. Raises ValueUnavailable."""
    header, stored = context.encoded_header(context.store.revision), context.store.get_nowait(key)
    return header if stored is None else header + encoded_items([(key, stored)]) + _COUNT_OF_ONE


def small_range_response(context: ApiContext, request: bytes) -> bytes | None:
    """Return the response to a serialized RangeRequest on the current state; None if it needs a scan."""
    body = context.store.range_nowait(request)
    return None if body is None else context.encoded_header(context.store.revision) + body
