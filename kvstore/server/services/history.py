"""quorumlogpb.History: history queries that etcd's API does not offer. Responses reveal no keys."""

from collections.abc import Callable
from functools import partial

from kvstore.errors import COMPACTED, FUTURE_REVISION
from kvstore.mvcc.history import event_records
from kvstore.mvcc.keys import key_of_event
from kvstore.mvcc.view import View
from kvstore.pb.history_pb2 import (
    HistoryReadableRequest,
    HistoryReadableResponse,
    HistorySourceRequest,
    HistorySourceResponse,
)
from kvstore.server.requests.calls import Call, Method
from kvstore.server.requests.context import ApiContext
from kvstore.slices import Sliced

_SLICE_EVENTS = 256
"""The number of events checked between yield points."""


class HistoryService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context

    def methods(self) -> list[Method]:
        return [
            Method("/quorumlogpb.History/Readable", HistoryReadableRequest, self.readable),
            Method("/quorumlogpb.History/Source", HistorySourceRequest, self.source),
        ]

    async def source(self, request: HistorySourceRequest, call: Call) -> HistorySourceResponse:
        context = self._context
        context.admit(call)
        cluster_id, revision = context.restored_from
        response = HistorySourceResponse(cluster_id=cluster_id, revision=revision)
        return context.with_header(response, context.store.revision)

    async def readable(self, request: HistoryReadableRequest, call: Call) -> HistoryReadableResponse:
        context, access = self._context, self._context.access
        context.admit(call)
        await context.read_barrier(call)
        allows = partial(access.allows_key, access.permissions(call, may_have_expired=True), is_write=False)
        readable = await context.store.read(partial(_allows_all_keys, allows, request.revision))
        return context.with_header(HistoryReadableResponse(readable=readable), context.store.revision)


def _allows_all_keys(allows: Callable[[bytes], bool], revision: int, view: View) -> Sliced[bool]:
    if revision > view.revision:
        raise FUTURE_REVISION.error()
    if revision <= max(view.compact_revision, 0):
        raise COMPACTED.error()
    for records in event_records(view.without_values(), revision, revision - 1):
        for checked, (_, event) in enumerate(records, 1):
            if not allows(key_of_event(event)):
                return False
            if not checked % _SLICE_EVENTS:
                yield
        yield
    return True
