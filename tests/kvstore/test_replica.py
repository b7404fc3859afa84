"""What the store asks of a replica that is not a `raft.Node`."""

from __future__ import annotations

from kvstore.commands import CommandKind
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.replica import propose_own


async def test_a_replica_need_not_know_urgent_proposals():
    class Older:
        async def propose_nowait(self, command, *, timeout_s, patience_s, waits_for_acks):
            return "applied"

    assert await propose_own(Older(), CommandKind.PUT, PutRequest(), timeout_s=1, is_urgent=True) == "applied"
