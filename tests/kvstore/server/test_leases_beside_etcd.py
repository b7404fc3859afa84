"""Leases: a real etcd and our server get the same requests and give the same answers."""

import time
from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.mvcc.leases import TTL_S_MAX
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from tests.kvstore.server.pair import Pair
from tests.support.etcd import etcd_release
from tests.support.kvstore.rpc import Client, Failure

GRANT, REVOKE, TIME, ALL = (
    "Lease/LeaseGrant",
    "Lease/LeaseRevoke",
    "Lease/LeaseTimeToLive",
    "Lease/LeaseLeases",
)


@pytest.fixture(autouse=True)
def no_lease_is_left(pair: Pair) -> Iterator[None]:
    yield
    for client in (pair.ours, pair.theirs):
        for lease in client.call(ALL, LeaseLeasesRequest()).leases:
            client.call(REVOKE, LeaseRevokeRequest(ID=lease.ID))


def same_time(pair: Pair, lease_id: int) -> None:
    """Compare what is left of a lease, but not to the second: they were not asked at the same moment."""
    ours, theirs = pair.call(TIME, LeaseTimeToLiveRequest(ID=lease_id))
    assert (ours.ID, ours.grantedTTL) == (theirs.ID, theirs.grantedTTL)
    for answer in (ours, theirs):
        assert 0 <= answer.TTL < answer.grantedTTL if answer.grantedTTL else answer.TTL == -1


def keep_alive(client: Client, *ids: int) -> list[LeaseKeepAliveResponse]:
    """Send these renewals, end the requests, and return all answers."""
    call = client.channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
    requests = (LeaseKeepAliveRequest(ID=lease_id).SerializeToString() for lease_id in ids)
    return [LeaseKeepAliveResponse.FromString(each) for each in call(requests, timeout=20)]


@pytest.mark.sampled(cases=4)
@pytest.mark.parametrize(
    ("ttl_s", "lease_id"),
    [(60, 1), (1, 2), (0, 3), (-5, 4), (TTL_S_MAX, 5), (TTL_S_MAX + 1, 6), (2**63 - 1, 7), (9, -8)],
)
def test_grant(pair: Pair, ttl_s: int, lease_id: int) -> None:
    pair.same(GRANT, LeaseGrantRequest(TTL=ttl_s, ID=lease_id))
    pair.same(GRANT, LeaseGrantRequest(TTL=ttl_s, ID=lease_id))
    same_time(pair, lease_id)
    pair.same(ALL, LeaseLeasesRequest())


def test_the_server_chooses_an_id(pair: Pair) -> None:
    for answer in (
        *pair.call(GRANT, LeaseGrantRequest(TTL=60)),
        *pair.call(GRANT, LeaseGrantRequest(TTL=60)),
    ):
        assert 0 < answer.ID < 2**63 and answer.TTL == 60


@pytest.mark.parametrize("lease_id", [0, 99, -1])
def test_an_unknown_lease(pair: Pair, lease_id: int) -> None:
    pair.same(REVOKE, LeaseRevokeRequest(ID=lease_id))
    same_time(pair, lease_id)
    for client in (pair.ours, pair.theirs):
        [answer] = keep_alive(client, lease_id)
        assert (answer.ID, answer.TTL) == (lease_id, 0)


def test_keep_alive_answers_in_order_and_ends_with_its_requests(pair: Pair) -> None:
    ids = [3, 99, 4, 3, 0, 4]
    for lease_id in (3, 4):
        pair.same(GRANT, LeaseGrantRequest(TTL=lease_id * 10, ID=lease_id))
    revision = pair.same("KV/Put", PutRequest(key=b"x")).header.revision
    for client in (pair.ours, pair.theirs):
        answers = keep_alive(client, *ids)
        assert [(each.ID, each.TTL) for each in answers] == [(i, {3: 30, 4: 40}.get(i, 0)) for i in ids]
        assert {each.header.revision for each in answers} == {revision}


def test_leases_come_in_the_order_of_their_ends(pair: Pair) -> None:
    for lease_id, ttl_s in ((1, 900), (2, 100), (3, 500)):
        pair.same(GRANT, LeaseGrantRequest(TTL=ttl_s, ID=lease_id))
    assert [lease.ID for lease in pair.same(ALL, LeaseLeasesRequest()).leases] == [2, 3, 1]


def put(key: bytes, **fields: Any) -> tuple[str, PutRequest]:
    return "KV/Put", PutRequest(key=key, **fields)


STEPS = {
    "put": [put(b"a", lease=1), put(b"b", lease=1)],
    "put without it": [put(b"a", lease=1), put(b"a")],
    "put with another": [put(b"a", lease=1), put(b"a", lease=2, prev_kv=True)],
    "ignore_lease": [put(b"a", lease=1), put(b"a", value=b"v", ignore_lease=True)],
    "ignore_value": [put(b"a", value=b"v"), put(b"a", lease=1, ignore_value=True)],
    "unknown": [put(b"a", lease=77)],
    "delete and put again": [put(b"a", lease=1), ("KV/DeleteRange", DeleteRangeRequest(key=b"a")), put(b"a")],
    "txn": [
        put(b"a", lease=1),
        (
            "KV/Txn",
            TxnRequest(
                compare=[Compare(key=b"a", target=Compare.LEASE, lease=1)],
                success=[
                    RequestOp(request_put=PutRequest(key=b"b", lease=1)),
                    RequestOp(request_put=PutRequest(key=b"a", lease=2)),
                ],
            ),
        ),
    ],
    "a txn with an unknown one": [
        (
            "KV/Txn",
            TxnRequest(
                success=[
                    RequestOp(request_put=PutRequest(key=b"b", lease=1)),
                    RequestOp(request_put=PutRequest(key=b"a", lease=77)),
                ],
            ),
        ),
    ],
}


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("name", STEPS)
def test_keys_with_leases(pair: Pair, name: str) -> None:
    """Also what is left when one of the leases is revoked, at which revision, and what was there before."""
    everything = RangeRequest(key=b"\x00", range_end=b"\x00")
    pair.same("KV/DeleteRange", DeleteRangeRequest(key=b"\x00", range_end=b"\x00"))
    for lease_id in (1, 2):
        pair.same(GRANT, LeaseGrantRequest(TTL=60, ID=lease_id))
    for step in STEPS[name]:
        pair.same(*step)
    for lease_id in (1, 2):
        # etcd lists the keys in no order.
        ours, theirs = pair.call(TIME, LeaseTimeToLiveRequest(ID=lease_id, keys=True))
        assert list(ours.keys) == sorted(theirs.keys)
    revision = pair.same("KV/Range", everything).header.revision
    pair.same(REVOKE, LeaseRevokeRequest(ID=1))
    pair.same("KV/Range", everything)
    everything.revision = revision
    pair.same("KV/Range", everything)


@pytest.mark.slow
def test_differs_a_read_without_values_has_the_leases(pair: Pair) -> None:
    """etcd 3.7 leaves them out. Programs for its earlier releases may need them."""
    pair.same(GRANT, LeaseGrantRequest(TTL=60, ID=1))
    pair.same(*put(b"a", lease=1))
    answers = pair.call("KV/Range", RangeRequest(key=b"a", keys_only=True))
    assert [each.kvs[0].lease for each in answers] == [1, 0 if etcd_release() >= (3, 7) else 1]


def put_with_a_short_lease(client: Client, *keys: bytes) -> float:
    """Put keys in one revision, and return a time before the grant of their lease. If the lease expires
    before the put, try another: that takes no revision."""
    while True:
        before_s = time.monotonic()
        lease_id = client.call(GRANT, LeaseGrantRequest(TTL=1)).ID  # which becomes 2
        puts = [RequestOp(request_put=PutRequest(key=key, lease=lease_id)) for key in keys]
        answer = client.call("KV/Txn", TxnRequest(success=puts))
        if not isinstance(answer, Failure):
            return before_s
        assert time.monotonic() - before_s >= 2 and "lease not found" in str(answer), answer


@pytest.mark.slow
def test_keys_end_with_their_lease(pair: Pair) -> None:
    """Not before its time, and all in one revision. A lease without keys takes none."""
    revision = pair.same("KV/Put", PutRequest(key=b"c")).header.revision
    pair.same(GRANT, LeaseGrantRequest(TTL=1, ID=1))
    for client in (pair.ours, pair.theirs):
        before_s = put_with_a_short_lease(client, b"a", b"b")
        while client.call("KV/Range", RangeRequest(key=b"a")).count:
            time.sleep(0.05)  # the pause between two looks
        assert time.monotonic() - before_s >= 2
        while client.call(ALL, LeaseLeasesRequest()).leases:
            time.sleep(0.05)
    found = pair.same("KV/Range", RangeRequest(key=b"a", range_end=b"d"))
    assert [kv.key for kv in found.kvs] == [b"c"] and found.header.revision == revision + 2
