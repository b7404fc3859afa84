"""v3lockpb.Lock: Lock and Unlock, for clients that do not build locks themselves."""

from __future__ import annotations

from kvstore.errors import KEY_NOT_PROVIDED
from kvstore.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, RequestOp, TxnRequest
from kvstore.server.requests.calls import Call, Method
from kvstore.server.requests.context import ApiContext
from kvstore.server.services.lock_queue import Candidates


class LockService:
    def __init__(self, context: ApiContext, candidates: Candidates) -> None:
        self._context = context
        self._candidates = candidates

    def methods(self) -> list[Method]:
        return [
            Method("/v3lockpb.Lock/Lock", LockRequest, self.lock, is_endless=True),
            Method("/v3lockpb.Lock/Unlock", UnlockRequest, self.unlock),
        ]

    async def lock(self, request: LockRequest, call: Call) -> LockResponse:
        """Answer when the caller has the lock, however long that takes."""
        self._context.admit(call)
        candidate = await self._candidates.join(request.name, request.lease, b"", call)
        revision = await self._candidates.wait_for_turn(request.name, candidate, call)
        return self._context.with_header(LockResponse(key=candidate.key, token=candidate.revision), revision)

    async def unlock(self, request: UnlockRequest, call: Call) -> UnlockResponse:
        self._context.admit(call)
        if not request.key:
            raise KEY_NOT_PROVIDED.error()
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=request.key))
        done = await self._candidates.change(TxnRequest(success=[delete]), call)
        return self._context.with_header(UnlockResponse(), done.header.revision)
