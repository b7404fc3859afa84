"""v3lockpb.Lock and v3electionpb.Election, for clients that do not implement locks and elections themselves.

Both services are built on the wait queue in lock_queue.py.
"""

from collections.abc import AsyncGenerator
from typing import Final

from kvstore.errors import KEY_NOT_PROVIDED, Code, Fault
from kvstore.pb.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ProclaimResponse,
    ResignRequest,
    ResignResponse,
)
from kvstore.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.server.requests.calls import AnyMethod, Call, Method, Reply, StreamMethod
from kvstore.server.requests.context import ApiContext
from kvstore.server.services.lock_queue import Candidates, prefix_of

NO_LEADER_KEY: Final = Fault(Code.UNKNOWN, '"leader" field must be provided')
NOT_ELECTED: Final = Fault(Code.UNKNOWN, "election: not leader")
NO_ELECTED_LEADER: Final = Fault(Code.UNKNOWN, "election: no leader")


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
        """Respond once the caller holds the lock, however long that takes."""
        self._context.admit(call)
        candidate = await self._candidates.join(request.name, request.lease, b"", call)
        revision = await self._candidates.wait_for_turn(request.name, candidate, call)
        return self._context.with_header(LockResponse(key=candidate.key, token=candidate.revision), revision)

    async def unlock(self, request: UnlockRequest, call: Call) -> UnlockResponse:
        self._context.admit(call)
        if not request.key:
            raise KEY_NOT_PROVIDED.error()
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=request.key))
        response = await self._candidates.change(TxnRequest(success=[delete]), call)
        return self._context.with_header(UnlockResponse(), response.header.revision)


class ElectionService:
    def __init__(self, context: ApiContext, candidates: Candidates) -> None:
        self._context = context
        self._candidates = candidates

    def methods(self) -> list[AnyMethod]:
        return [
            Method("/v3electionpb.Election/Campaign", CampaignRequest, self.campaign, is_endless=True),
            Method("/v3electionpb.Election/Proclaim", ProclaimRequest, self.proclaim),
            Method("/v3electionpb.Election/Leader", LeaderRequest, self.leader),
            StreamMethod("/v3electionpb.Election/Observe", LeaderRequest, self.observe, is_endless=True),
            Method("/v3electionpb.Election/Resign", ResignRequest, self.resign),
        ]

    async def campaign(self, request: CampaignRequest, call: Call) -> CampaignResponse:
        """Respond once the caller is elected, however long that takes."""
        self._context.admit(call)
        candidate = await self._candidates.join(request.name, request.lease, request.value, call)
        revision = await self._candidates.wait_for_turn(request.name, candidate, call)
        leader = LeaderKey(
            name=request.name, key=candidate.key, rev=candidate.revision, lease=candidate.lease_id
        )
        return self._context.with_header(CampaignResponse(leader=leader), revision)

    async def proclaim(self, request: ProclaimRequest, call: Call) -> ProclaimResponse:
        put = PutRequest(key=request.leader.key, value=request.value, lease=request.leader.lease)
        succeeded, revision = await self._execute_as_leader(request, RequestOp(request_put=put), call)
        if not succeeded:
            raise NOT_ELECTED.error()
        return self._context.with_header(ProclaimResponse(), revision)

    async def resign(self, request: ResignRequest, call: Call) -> ResignResponse:
        """Give up leadership. This does nothing if the caller is no longer the leader."""
        delete = DeleteRangeRequest(key=request.leader.key)
        _, revision = await self._execute_as_leader(request, RequestOp(request_delete_range=delete), call)
        return self._context.with_header(ResignResponse(), revision)

    async def _execute_as_leader(
        self, request: ProclaimRequest | ResignRequest, op: RequestOp, call: Call
    ) -> tuple[bool, int]:
        """Execute `op` if the caller still holds its leader key. Return whether it did, and the revision."""
        self._context.admit(call)
        if not request.HasField("leader"):
            raise NO_LEADER_KEY.error()
        held = Compare(key=request.leader.key, target=Compare.CREATE, create_revision=request.leader.rev)
        response = await self._candidates.change(TxnRequest(compare=[held], success=[op]), call)
        return response.succeeded, response.header.revision

    async def leader(self, request: LeaderRequest, call: Call) -> LeaderResponse:
        self._context.admit(call)
        await self._context.read_barrier(call)
        leader, revision = await self._candidates.first(request.name)
        if leader is None:
            raise NO_ELECTED_LEADER.error()
        return self._context.with_header(LeaderResponse(kv=leader), revision)

    async def observe(self, request: LeaderRequest, call: Call) -> AsyncGenerator[Reply]:
        """Stream each leader and its value. Rapid changes are coalesced, so only the last is sent."""
        self._context.admit(call)
        await self._context.read_barrier(call)
        sent_revision = 0
        while True:
            with self._candidates.waits.on(prefix_of(request.name)) as changed:
                leader, revision = await self._candidates.first(request.name)
                if leader is not None and leader.mod_revision != sent_revision:
                    sent_revision = leader.mod_revision
                    yield self._context.with_header(LeaderResponse(kv=leader), revision)
                await changed.wait()
