"""The services Lock and Election: a real etcd and our server get the same requests and give the same
answers."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.pb.election_pb2 import (
    CampaignRequest,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ResignRequest,
)
from kvstore.pb.lock_pb2 import LockRequest, UnlockRequest
from kvstore.pb.rpc_pb2 import LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest
from tests.kvstore.server.pair import Pair
from tests.support.kvstore.replicas import LocalServer
from tests.support.kvstore.rpc import Client, Failure

LOCK, UNLOCK = "/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock"
ELECTION = "/v3electionpb.Election/"
NUMBERS = itertools.count(1)


@pytest.fixture
def name() -> bytes:
    return b"name%d" % next(NUMBERS)


def leases(pair: Pair, count: int) -> list[int]:
    """Grant leases with the same ids on both."""
    ids = [1000 + next(NUMBERS) for _ in range(count)]
    for lease_id in ids:
        pair.same("Lease/LeaseGrant", LeaseGrantRequest(TTL=600, ID=lease_id))
    return ids


def candidates(client: Client, name: bytes) -> int:
    count: int = client.call("KV/Range", RangeRequest(key=name + b"/", range_end=name + b"0")).count
    return count


def same_lock(pair: Pair, request: LockRequest) -> Any:
    """Compare the answers, but for the fencing token, which etcd does not show."""
    ours, theirs = pair.call(LOCK, request)
    assert (ours.key, ours.header.revision) == (theirs.key, theirs.header.revision)
    return ours


def test_a_lock_goes_to_the_next_one(pair: Pair, name: bytes) -> None:
    first, second = leases(pair, 2)
    held = same_lock(pair, LockRequest(name=name, lease=first))
    assert held.key == name + b"/%x" % first and held.token == held.header.revision
    ours, theirs = pair.call(LOCK, LockRequest(name=name, lease=first))
    assert ours.key == theirs.key == held.key and ours.token == held.token, "it has it already"
    pair.theirs.call("KV/Put", PutRequest(key=name))  # where our server has put the candidate again
    with ThreadPoolExecutor() as threads:
        waiting = [
            threads.submit(client.call, LOCK, LockRequest(name=name, lease=second))
            for client in (pair.ours, pair.theirs)
        ]
        for client in (pair.ours, pair.theirs):
            while candidates(client, name) < 2:
                pass
        assert not any(call.done() for call in waiting)
        pair.same(UNLOCK, UnlockRequest(key=held.key))
        ours, theirs = (call.result() for call in waiting)
    assert ours.key == theirs.key == name + b"/%x" % second
    assert ours.token > held.token
    pair.same(UNLOCK, UnlockRequest(key=ours.key))
    pair.same(UNLOCK, UnlockRequest(key=ours.key))


def test_who_gives_up_is_forgotten(pair: Pair, name: bytes) -> None:
    first, second = leases(pair, 2)
    same_lock(pair, LockRequest(name=name, lease=first))
    for answer in pair.call(LOCK, LockRequest(name=name, lease=second), timeout_s=0.5):
        assert isinstance(answer, Failure)
    for client in (pair.ours, pair.theirs):
        while candidates(client, name) > 1:
            pass


def test_a_candidate_without_its_lease_gets_nothing(pair: Pair, name: bytes) -> None:
    first, second = leases(pair, 2)
    held = same_lock(pair, LockRequest(name=name, lease=first))
    with ThreadPoolExecutor() as threads:
        waiting = [
            threads.submit(client.call, LOCK, LockRequest(name=name, lease=second))
            for client in (pair.ours, pair.theirs)
        ]
        for client in (pair.ours, pair.theirs):
            while candidates(client, name) < 2:
                pass
        pair.same("Lease/LeaseRevoke", LeaseRevokeRequest(ID=second))
        assert waiting[0].result().message == "mutex: session is expired"
        pair.same(UNLOCK, UnlockRequest(key=held.key))  # only now etcd notices it
        assert waiting[0].result()[:2] == waiting[1].result()[:2]


def test_without_a_lease_the_server_grants_one(pair: Pair, name: bytes) -> None:
    for answer in pair.call(LOCK, LockRequest(name=name)):
        assert answer.key.startswith(name + b"/")


@pytest.mark.parametrize(
    ("method", "request_", "code"),
    [
        (UNLOCK, UnlockRequest(), grpc.StatusCode.INVALID_ARGUMENT),
        (LOCK, LockRequest(name=b"x", lease=4711), grpc.StatusCode.NOT_FOUND),
        (ELECTION + "Campaign", CampaignRequest(name=b"x", lease=4711), grpc.StatusCode.NOT_FOUND),
    ],
)
def test_differs_errors_keep_their_code(
    pair: Pair, method: str, request_: Any, code: grpc.StatusCode
) -> None:
    """These services of etcd are clients of the others, and lose the code on the way."""
    ours, theirs = pair.call(method, request_)
    assert ours.message == theirs.message
    assert (ours.code, theirs.code) == (code, grpc.StatusCode.UNKNOWN)


def test_an_election(pair: Pair, name: bytes) -> None:
    first, second = leases(pair, 2)
    pair.same(ELECTION + "Leader", LeaderRequest(name=name))
    elected = pair.same(ELECTION + "Campaign", CampaignRequest(name=name, lease=first, value=b"a")).leader
    pair.same(ELECTION + "Leader", LeaderRequest(name=name))
    pair.same(ELECTION + "Proclaim", ProclaimRequest(leader=elected, value=b"b"))
    assert pair.same(ELECTION + "Leader", LeaderRequest(name=name)).kv.value == b"b"
    again = pair.call(ELECTION + "Campaign", CampaignRequest(name=name, lease=first, value=b"c"))
    assert again[0].leader == again[1].leader == elected  # etcd's header is that of before the new value
    assert pair.same(ELECTION + "Leader", LeaderRequest(name=name)).kv.value == b"c"
    other = LeaderKey(name=name, key=elected.key, rev=elected.rev + 1, lease=second)
    pair.same(ELECTION + "Proclaim", ProclaimRequest(leader=other, value=b"d"))
    pair.same(ELECTION + "Resign", ResignRequest(leader=other))
    pair.same(ELECTION + "Resign", ResignRequest(leader=elected))
    pair.same(ELECTION + "Leader", LeaderRequest(name=name))
    pair.same(ELECTION + "Proclaim", ProclaimRequest(value=b"d"))
    pair.same(ELECTION + "Resign", ResignRequest())


def test_observing(pair: Pair, name: bytes) -> None:
    """From before the first leader on, each one and each value."""
    first, second = leases(pair, 2)
    streams = [
        client.channel.unary_stream(ELECTION + "Observe")(
            LeaderRequest(name=name).SerializeToString(), timeout=20
        )
        for client in (pair.ours, pair.theirs)
    ]

    def same_news() -> LeaderResponse:
        ours, theirs = (LeaderResponse.FromString(next(stream)) for stream in streams)
        assert ours.kv == theirs.kv
        return ours

    elected = pair.same(ELECTION + "Campaign", CampaignRequest(name=name, lease=first, value=b"a")).leader
    assert same_news().kv.value == b"a"
    pair.same(ELECTION + "Proclaim", ProclaimRequest(leader=elected, value=b"b"))
    assert same_news().kv.value == b"b"
    pair.same("KV/Put", PutRequest(key=elected.key + b"0", value=b"later", lease=second))
    pair.same(ELECTION + "Resign", ResignRequest(leader=elected))
    assert same_news().kv.value == b"later"
    for stream in streams:
        stream.cancel()


@pytest.mark.slow
def test_who_waits_is_sent_away_when_the_server_stops(tmp_path: Path) -> None:
    server = LocalServer(str(tmp_path))
    client = Client(server.port)
    client.call(LOCK, LockRequest(name=b"l"))
    observer = client.channel.unary_stream(ELECTION + "Observe")(b"", timeout=20)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(client.call, LOCK, LockRequest(name=b"l"))
        while candidates(client, b"l") < 2:
            pass
        server.run(server.grpc_server.stop(20))
        assert waiting.result()[:2] == (grpc.StatusCode.UNAVAILABLE, "etcdserver: server stopped")
        with pytest.raises(grpc.RpcError, match="server stopped"):
            next(observer)
    client.close()
    server.stop()
