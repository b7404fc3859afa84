"""Writes with authentication at a real member, which learns of each change long after it was acknowledged.

Time is virtual, so every run is the same, and durations count round trips.
"""

from itertools import count

import pytest

import ngrpc
from kvstore.mvcc.keys import unpack_header
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.pb.lock_pb2 import UnlockRequest
from kvstore.server.requests.calls import SESSION_KEY
from raft import AckPolicy
from tests.cluster_simulator.world.loop import now_s, until
from tests.sites.cluster import ONE_WAY_S, Sites, on_sites
from tests.support.kvstore.auth import PASSWORD, READWRITE, grant, new_password, revoke, user
from tests.support.kvstore.replicas import GENERAL_PATH, command_of

KEY = b"a/1"
PUT = pb.PutRequest(key=KEY)
TXN = pb.TxnRequest(success=[{"request_put": PUT}, {"request_range": {"key": KEY}}])
LEASE = LeaseCommand(grant={"id": 7, "ttl_s": 1000})
WRITES = {
    "fast path": ("/etcdserverpb.KV/Put", PUT, ()),
    "general path": ("/etcdserverpb.KV/Put", PUT, GENERAL_PATH),
    "large": ("/etcdserverpb.KV/Put", pb.PutRequest(key=KEY, value=bytes(20_000)), ()),
    "first key of a lease": ("/etcdserverpb.KV/Put", pb.PutRequest(key=KEY, lease=7), ()),
    "lease and session": ("/quorumlogpb.Sessions/Put", pb.PutRequest(key=KEY, lease=7), ()),
    "ack options": ("/etcdserverpb.KV/Put", PUT, (("x-ack-replicas", "1"),)),
    "range delete": ("/etcdserverpb.KV/DeleteRange", pb.DeleteRangeRequest(key=b"a/", range_end=b"a0"), ()),
    "txn": ("/etcdserverpb.KV/Txn", TXN, ()),
    "put in a session": ("/quorumlogpb.Sessions/Put", PUT, ()),
    "txn in a session": ("/quorumlogpb.Sessions/Txn", TXN, ()),
    "session and ack options": ("/quorumlogpb.Sessions/Put", PUT, (("x-ack-replicas", "1"),)),
    "unlock": ("/v3lockpb.Lock/Unlock", UnlockRequest(key=KEY), ()),
}


class Ada:
    """A user who calls n3, the distant member."""

    def __init__(self, sites: Sites) -> None:
        self._sites, self.member = sites, sites.running["n3"]
        self._login, self._sequence = (), count(1)

    async def call(self, path: str, request, metadata=()) -> bytes:
        session = f"{self.member.node.cluster_id:016x}{1:016x}{1:016x}{next(self._sequence):016x}"
        method = self._sites.channels["n3"].unary_unary(path)
        metadata = (*metadata, *self._login, (SESSION_KEY, session))
        return await method(request.SerializeToString(), timeout=30, metadata=metadata)

    async def enable_authentication(self) -> None:
        await commit(self._sites, *user("root"), *user("ada", (READWRITE, b"a/")))
        await self.call("/etcdserverpb.Auth/AuthEnable", pb.AuthEnableRequest())
        login = pb.AuthenticateRequest(name="ada", password=PASSWORD)
        reply = await self.call("/etcdserverpb.Auth/Authenticate", login)
        self._login = (("token", pb.AuthenticateResponse.FromString(reply).token),)


async def commit(sites: Sites, *requests) -> None:
    for request in requests:
        await sites.leader.node.propose(command_of(request))


@pytest.mark.slow
@on_sites(AckPolicy())
async def test_an_acknowledged_change_applies_to_every_later_write(sites: Sites) -> None:
    ada = Ada(sites)
    await commit(sites, LEASE)
    await ada.enable_authentication()

    async def outcome_after(change, write) -> tuple[str, int]:
        """Return the status of a write, and how often it was applied."""
        await commit(sites, pb.DeleteRangeRequest(key=KEY), PUT, change)
        assert ada.member.store.auth.revision < sites.leader.store.auth.revision, "it does not lag"
        try:
            await ada.call(*write)
            status = "OK"
        except ngrpc.AioRpcError as error:
            status = error.code().name
        await sites.leader.node.read_barrier()
        stored = sites.leader.store.get_nowait(KEY)
        return status, 1 if stored is None else unpack_header(stored)[2] - 1

    for name, write in WRITES.items():
        assert await outcome_after(revoke("ada", b"a/"), write) == ("PERMISSION_DENIED", 0), name
        assert await outcome_after(grant("ada", READWRITE, b"a/"), write) == ("OK", 1), name
        assert await outcome_after(new_password("root"), write) == ("OK", 1), name
    assert await outcome_after(new_password("ada"), WRITES["fast path"]) == ("UNAUTHENTICATED", 0)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("leader", ["n1", "n3"], ids=["at a follower", "at the leader"])
@on_sites(AckPolicy())
async def test_authentication_costs_no_round_trip(sites: Sites, leader: str) -> None:
    await sites.lead(leader)
    ada = Ada(sites)
    await commit(sites, LEASE)

    async def round_trips(write) -> int:
        began_s = now_s()
        await ada.call(*write)
        return round((now_s() - began_s) / (2 * ONE_WAY_S))

    await ada.call(*WRITES["ack options"])  # a member's first write waits at the barrier
    anonymous = {name: await round_trips(write) for name, write in WRITES.items()}
    await ada.enable_authentication()
    assert {name: await round_trips(write) for name, write in WRITES.items()} == anonymous
    assert anonymous["fast path"] == 1
    assert await round_trips(("/etcdserverpb.Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=7))) == 1


@pytest.mark.slow
@on_sites(AckPolicy())
async def test_a_member_without_a_leader_reports_that_nothing_was_applied(sites: Sites) -> None:
    ada = Ada(sites)
    await ada.enable_authentication()
    sites.is_cut = True
    await until(lambda: not ada.member.node.leader, "it notices the cut")
    for name in ("fast path", "lease and session"):
        with pytest.raises(ngrpc.AioRpcError, match="no leader") as caught:
            await ada.call(*WRITES[name])
        assert ("quorumlog-applied", "no") in tuple(caught.value.trailing_metadata())
