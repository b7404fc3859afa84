"""The writes that a `transact` function makes directly, with a client or a nested `transact`.

Such a write to a key that the run has read makes the run conflict with itself, however often it is repeated.
A write belongs to a function if it is made in the function's context, which the tasks that it starts inherit,
and other tasks and threads do not.
"""

from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from kvstore.key_ranges import KeyRange
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnRequest


class OwnWrite(NamedTuple):
    cluster_id: int
    revision: int
    keys: KeyRange


RECORDERS: Final[ContextVar[tuple[Callable[[OwnWrite], None], ...]]] = ContextVar("recorders", default=())
"""A callback for each `transact` function that the current code runs in."""


def record(request: Message, response: Any) -> None:
    """Tell the enclosing functions which keys a put, a delete or a txn has changed."""
    for keys in _changed(request, response):
        for recorder in RECORDERS.get():
            recorder(OwnWrite(response.header.cluster_id, response.header.revision, keys))


def _changed(request: Message, response: Any) -> Iterator[KeyRange]:
    if isinstance(request, PutRequest):
        yield request.key, b""
    elif isinstance(request, DeleteRangeRequest) and response.deleted:
        yield request.key, request.range_end
    elif isinstance(request, TxnRequest):
        branch = request.success if response.succeeded else request.failure
        for operation, result in zip(branch, response.responses, strict=False):
            kind = operation.WhichOneof("request")
            yield from _changed(
                getattr(operation, kind), getattr(result, kind.replace("request", "response"))
            )
