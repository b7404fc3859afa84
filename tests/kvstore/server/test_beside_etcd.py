"""A real etcd and our server get the same requests and give the same answers.

Both keep their state over all examples, so a later example meets what earlier ones left. Some answers are
left out or compared loosely: where etcd leaves the order open (equal sort values), and where we differ on
purpose. These are in `test_differs_*`, each with its reason.
"""

import random
from collections.abc import Container, Iterator
from typing import Any

import grpc
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from kvstore.pb.rpc_pb2 import (
    AlarmRequest,
    AuthenticateRequest,
    AuthStatusRequest,
    CompactionRequest,
    Compare,
    DefragmentRequest,
    DeleteRangeRequest,
    HashKVRequest,
    HashRequest,
    MemberListRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    StatusRequest,
    TxnRequest,
)
from tests.kvstore import strategies
from tests.kvstore.server.pair import Pair
from tests.support.etcd import etcd_release
from tests.support.kvstore.rpc import Failure

TWINS = settings(phases=[Phase.explicit, Phase.generate], database=None)


METHODS = {
    PutRequest: "KV/Put",
    DeleteRangeRequest: "KV/DeleteRange",
    RangeRequest: "KV/Range",
    TxnRequest: "KV/Txn",
}


def operations(txn: TxnRequest) -> Iterator[RequestOp]:
    for op in (*txn.success, *txn.failure):
        yield op
        yield from operations(op.request_txn)


def may_crash_etcd(request: Any) -> bool:
    """etcd 3.5.1 panics if a txn deletes a key by a range, and then puts it with its old value or lease."""
    ops = [*operations(request)] if isinstance(request, TxnRequest) else []
    kept = [op.request_put.key for op in ops if op.request_put.ignore_value or op.request_put.ignore_lease]
    deleted = [(op.request_delete_range.key, op.request_delete_range.range_end) for op in ops]
    return any(start <= key and (key < end or end == b"\0") for key in kept for start, end in deleted)


@pytest.mark.slow
@TWINS
@given(
    requests=st.lists(
        st.one_of(strategies.writes(), strategies.writes(), strategies.ranges(), strategies.read_txns()),
        min_size=1,
        max_size=20,
    )
)
def test_random_requests(pair: Pair, requests: list[Any]) -> None:
    for request in requests:
        if not may_crash_etcd(request):
            pair.same(METHODS[type(request)], request)


def put(key: bytes, **fields: Any) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, **fields))


def delete(key: bytes, end: bytes = b"") -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=end))


def get(key: bytes, **fields: Any) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, **fields))


def child(then: list[RequestOp], otherwise: list[RequestOp] | None = None) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(success=then, failure=otherwise or []))


def nested(depth: int) -> list[RequestOp]:
    ops = [put(b"deep")]
    for _ in range(depth):
        ops = [child(ops)]
    return ops


TXNS = {
    "empty": [],
    "op unset": [RequestOp()],
    "same key put twice": [put(b"x"), put(b"x")],
    "put under a delete": [put(b"b"), delete(b"a", b"c")],
    "put of a deleted key": [delete(b"b"), put(b"b")],
    "delete to the open end over a put": [put(b"b"), delete(b"a", b"\x00")],
    "delete of all over a put": [put(b"b"), delete(b"\x00", b"\x00")],
    "reversed delete over a put": [put(b"c"), delete(b"c", b"a")],
    "two deletes": [delete(b"a", b"c"), delete(b"b")],
    "put and range": [put(b"x"), get(b"x"), get(b"x", revision=1)],
    "children put the same": [child([put(b"x")]), child([put(b"x")])],
    "branches of a child put the same": [child([put(b"x")], [put(b"x")])],
    "child's put, later child's delete": [child([put(b"b")]), child([delete(b"b")])],
    "child's delete, later child's put": [child([delete(b"b")]), child([put(b"b")])],
    "child's delete, own put": [child([], [delete(b"b")]), put(b"b")],
    "child's put, own put": [child([], [put(b"b")]), put(b"b")],
    "empty key in a put": [put(b"")],
    "empty key in a range": [get(b"")],
    "empty key in a delete": [delete(b"")],
    "empty key in an untaken child": [child([], [put(b"")])],
    "value given and ignored": [put(b"x", value=b"v", ignore_value=True)],
    "lease given and ignored": [put(b"x", lease=1, ignore_lease=True)],
    "ignore_value of a missing key": [put(b"missing", ignore_value=True)],
    "lease unknown": [put(b"x", lease=99)],
    "missing key before unknown lease": [put(b"missing", ignore_value=True), put(b"x", lease=99)],
    "future revision after a put": [put(b"x"), get(b"x", revision=1 << 40)],
    "revision -1": [get(b"x", revision=-1)],
    "revision -2": [get(b"x", revision=-2)],
    "128 ops": [put(b"%d" % i) for i in range(128)],
    "129 ops": [put(b"%d" % i) for i in range(129)],
    "children share the budget": [child([put(b"%d" % i) for i in range(64)]) for _ in range(65)],
    "depth 40": nested(40),
}


@pytest.mark.sampled(cases=17)
@pytest.mark.parametrize("name", TXNS)
def test_txn_rules(pair: Pair, name: str) -> None:
    pair.same("KV/Txn", TxnRequest(success=TXNS[name]))


MIB = 1024 * 1024
REQUESTS = {
    "put without key": ("KV/Put", PutRequest(value=b"v")),
    "range without key": ("KV/Range", RangeRequest()),
    "delete without key": ("KV/DeleteRange", DeleteRangeRequest()),
    "put value ignored": ("KV/Put", PutRequest(key=b"x", value=b"v", ignore_value=True)),
    "put lease ignored": ("KV/Put", PutRequest(key=b"x", lease=3, ignore_lease=True)),
    "put ignore_value missing": ("KV/Put", PutRequest(key=b"missing", ignore_value=True)),
    "put ignore_lease missing": ("KV/Put", PutRequest(key=b"missing", ignore_lease=True)),
    "put lease unknown": ("KV/Put", PutRequest(key=b"x", lease=3)),
    "put too large": ("KV/Put", PutRequest(key=b"x", value=bytes(MIB * 3 // 2))),
    "put almost too large": ("KV/Put", PutRequest(key=b"x", value=bytes(MIB * 3 // 2 - 4096))),
    "range future": ("KV/Range", RangeRequest(key=b"x", revision=1 << 40)),
    "range negative": ("KV/Range", RangeRequest(key=b"x", revision=-9)),
    "large range request": ("KV/Range", RangeRequest(key=bytes(MIB * 8 // 5))),
    "compare without key": ("KV/Txn", TxnRequest(compare=[Compare(value=b"v")])),
    "129 compares": ("KV/Txn", TxnRequest(compare=[Compare(key=b"x")] * 129)),
    "alarm list": ("Maintenance/Alarm", AlarmRequest()),
    "defragment": ("Maintenance/Defragment", DefragmentRequest()),
    "hashkv future": ("Maintenance/HashKV", HashKVRequest(revision=1 << 40)),
    "unknown method": ("KV/Nothing", RangeRequest()),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_requests(pair: Pair, name: str) -> None:
    pair.same(*REQUESTS[name])


def test_the_limit_cuts_before_an_implied_order(pair: Pair) -> None:
    """Order NONE with a target: the limit takes limit + 1 in key order, sorts them, and cuts. With an
    explicit order it cuts after sorting all."""
    for key in (b"q3", b"q2", b"q1", b"q0"):
        pair.same("KV/Put", PutRequest(key=key))
    request = RangeRequest(key=b"q", range_end=b"r", limit=2, sort_target=RangeRequest.MOD)
    for order, expected in ((RangeRequest.NONE, [b"q2", b"q1"]), (RangeRequest.ASCEND, [b"q3", b"q2"])):
        request.sort_order = order
        ours, theirs = pair.call("KV/Range", request)
        assert [kv.key for kv in ours.kvs] == [kv.key for kv in theirs.kvs] == expected


def test_much_larger_than_the_limit_is_refused_by_grpc(pair: Pair) -> None:
    for answer in pair.call("KV/Put", PutRequest(key=b"x", value=bytes(2 * MIB + 4096))):
        assert answer.code == grpc.StatusCode.RESOURCE_EXHAUSTED


def test_bytes_that_are_no_request(pair: Pair) -> None:
    for answer in pair.call("KV/Put", b"\xff\xff\xff"):
        assert answer.code == grpc.StatusCode.INTERNAL
        assert answer.message.startswith("grpc: error unmarshalling request")


def test_members_and_status_and_hashes(pair: Pair) -> None:
    pair.same("KV/Put", PutRequest(key=b"hashed", value=b"v"))  # this may be the first test of all
    for answer in pair.call("Cluster/MemberList", MemberListRequest(linearizable=True)):
        assert answer.header.revision == 0 and answer.header.raft_term
        assert len(answer.members) == 1 and answer.members[0].ID == answer.header.member_id
    ours, theirs = pair.call("Maintenance/Status", StatusRequest())
    assert ours.version == "3.5.24"
    assert ours.header.revision == theirs.header.revision
    for answer in (ours, theirs):
        assert answer.leader == answer.header.member_id and answer.raftTerm == answer.header.raft_term
        assert answer.dbSize and answer.dbSizeInUse and answer.raftIndex >= answer.raftAppliedIndex > 0
    for method, request in (("HashKV", HashKVRequest()), ("Hash", HashRequest())):
        ours, theirs = pair.call(f"Maintenance/{method}", request)
        assert ours.header.revision == theirs.header.revision
        assert ours.hash and theirs.hash
    ours, theirs = pair.call("Maintenance/HashKV", HashKVRequest())
    assert ours.compact_revision == theirs.compact_revision
    assert etcd_release() < (3, 6) or ours.hash_revision == theirs.hash_revision


def history(pair: Pair) -> int:
    """Write, overwrite and delete a little; return the revision after it."""
    for i in range(30):
        pair.same("KV/Put", PutRequest(key=b"h%d" % (i % 7), value=b"%d" % i))
        if i % 9 == 8:
            pair.same("KV/DeleteRange", DeleteRangeRequest(key=b"h2", range_end=b"h5"))
    revision: int = pair.same("KV/Range", RangeRequest(key=b"h")).header.revision
    return revision


def test_clients_with_a_user_learn_that_there_are_none(pair: Pair) -> None:
    assert pair.same("Auth/Authenticate", AuthenticateRequest(name="root", password="pw"))[1]
    assert not pair.same("Auth/AuthStatus", AuthStatusRequest()).enabled


def test_differs_a_token_is_ignored_while_authentication_is_disabled(pair: Pair) -> None:
    """As from etcd 3.5.10 on. Clients that never log in again keep working after `auth disable`."""
    for method, request in (("KV/Range", RangeRequest(key=b"k")), ("Auth/AuthStatus", AuthStatusRequest())):
        ours, theirs = pair.call(method, request, metadata=(("token", "old"),))
        assert ours == pair.ours.call(method, request)
        assert isinstance(theirs, Failure) == (etcd_release() < (3, 5, 10))


def compare_hashes(pair: Pair, revision: int, bounds: Container[int]) -> None:
    """`bounds`: the revisions at which the history may have been compacted."""
    ours, theirs = pair.call("Maintenance/HashKV", HashKVRequest(revision=revision))
    if etcd_release() >= (3, 5, 5) and revision in bounds and not isinstance(theirs, Failure):
        # etcd remembers the hash that it computed during the compaction, even after later ones.
        assert isinstance(ours, Failure) or ours.compact_revision >= theirs.compact_revision
    elif isinstance(ours, Failure):
        assert isinstance(theirs, Failure) and ours[:2] == theirs[:2], revision
    elif etcd_release() < (3, 6) and 0 < revision == ours.compact_revision:
        assert theirs.message.endswith("required revision has been compacted")
    else:
        assert ours.compact_revision == theirs.compact_revision, revision


@pytest.mark.slow
@pytest.mark.parametrize("physical", [False, True])
def test_compaction(pair: Pair, physical: bool) -> None:
    """Below, at and above the bound, with each kind of read, and before the first compaction."""
    now = history(pair)
    if not physical:
        for revision in (-1, 0, 0):
            pair.same("KV/Compact", CompactionRequest(revision=revision))
    bounds = (now - 25, now - 25, now - 26, now - 12, now + 5, -3)
    for bound in bounds:
        pair.same("KV/Compact", CompactionRequest(revision=bound, physical=physical))
        for revision in (-1, 0, 1, now - 27, now - 26, now - 25, now - 24, now - 12, now - 11, now, now + 1):
            for fields in ({}, {"count_only": True}, {"sort_order": 2, "sort_target": 3, "limit": 3}):
                pair.same("KV/Range", RangeRequest(key=b"h", range_end=b"i", revision=revision, **fields))
            pair.same("KV/Range", RangeRequest(key=b"h3", revision=revision))
            pair.same("KV/Txn", TxnRequest(success=[get(b"h1", revision=revision)]))
            pair.same("KV/Txn", TxnRequest(success=[put(b"h6"), get(b"h1", revision=revision)]))
            compare_hashes(pair, revision, (0, *bounds))
    now = history(pair)  # the deleted keys come back, their versions begin anew
    pair.same("KV/Compact", CompactionRequest(revision=now, physical=physical))
    assert pair.same("KV/Range", RangeRequest(key=b"h", range_end=b"i", revision=now)).count
    pair.same("KV/Range", RangeRequest(key=b"h", range_end=b"i", revision=now - 1))


@pytest.mark.slow
@pytest.mark.hypothesis  # its length depends on the profile
def test_random_requests_with_compactions_between(pair: Pair) -> None:
    random_ = random.Random(6)
    for _ in range(settings.default.max_examples):
        now = history(pair)
        requests: list[tuple[str, Any]] = [
            ("KV/Compact", CompactionRequest(revision=now - random_.randrange(-3, 50), physical=bool(i % 2)))
            for i in range(2)
        ]
        for _ in range(4):
            key, revision = b"h%d" % random_.randrange(7), now - random_.randrange(60)
            requests.append(("KV/Range", RangeRequest(key=key, revision=revision)))
            requests.append(("KV/Range", RangeRequest(key=key, range_end=b"\x00", revision=revision)))
        for request in requests:
            pair.same(*request)


def test_differs_an_unknown_sort_is_refused(pair: Pair) -> None:
    """etcd 3.5 ignores it; 3.6 has this text. Guessing an order would help nobody."""
    ours, theirs = pair.call("KV/Range", RangeRequest(key=b"x", sort_order=7))  # type: ignore[arg-type]
    assert ours[:2] == (grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: invalid sort option")
    assert theirs[:2] == ours[:2] if etcd_release() >= (3, 6) else not isinstance(theirs, Failure)


def test_differs_an_unknown_comparison_is_refused(pair: Pair) -> None:
    """etcd takes it for true and writes."""
    request = TxnRequest(compare=[Compare(key=b"x", result=9)])  # type: ignore[arg-type]
    ours, theirs = pair.call("KV/Txn", request)
    assert ours[:2] == (grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: invalid compare option")
    assert theirs.succeeded


@pytest.mark.slow
def test_differs_nesting_ends_at_a_hundred_messages(pair: Pair) -> None:
    """Here protobuf's own limit applies: 49 nested txns. etcd's budget of operations allows 128. The test
    does not ask etcd, whose answer would be too deep for this client as well."""
    data = RequestOp(request_put=PutRequest(key=b"deep")).SerializeToString()
    for _ in range(60):
        txn = field(2, data)
        data = field(4, txn)
    answer = pair.ours.call("KV/Txn", field(2, data))
    assert answer[:2] == (grpc.StatusCode.INTERNAL, "grpc: error unmarshalling request")


def field(number: int, data: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    length = len(data)
    varint = b""
    while length > 127:
        varint += bytes([length & 127 | 128])
        length >>= 7
    return bytes([number << 3 | 2]) + varint + bytes([length]) + data
