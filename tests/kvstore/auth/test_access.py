"""What a user may do, also on a member that lags, and while permissions change."""

import itertools
import logging
import queue
from contextlib import closing, contextmanager
from dataclasses import replace

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st

import ngrpc
from kvstore.commands import CommandKind
from kvstore.key_ranges import prefix_range
from kvstore.mvcc.keys import Span
from kvstore.mvcc.pages import PageCache
from kvstore.mvcc.ranges import range_over
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.pb.command_pb2 import LeaseCommand, PublishRequest
from kvstore.pb.election_pb2 import CampaignRequest, LeaderRequest
from kvstore.pb.lock_pb2 import LockRequest, UnlockRequest
from kvstore.server.services.kv import KvService
from kvstore.slices import run_at_once
from kvstore.store import Store
from raft import NoQuorum
from tests.kvstore import strategies
from tests.support.kvstore.auth import (
    DISABLE,
    ENABLE,
    PASSWORD,
    READ,
    READWRITE,
    RESERVED,
    Server,
    grant,
    new_password,
    revoke,
)
from tests.support.kvstore.helpers import everything, fill
from tests.support.kvstore.replicas import GENERAL_PATH, LocalMember

DENIED, ANONYMOUS, INVALID = "permission denied", "user name is empty", "invalid auth token"
RECORD = RESERVED + b"1"
BOTH_PATHS = pytest.mark.parametrize("path", [(), GENERAL_PATH], ids=["fast", "general"])


def put(key: bytes, **fields) -> pb.PutRequest:
    return pb.PutRequest(key=key, **fields)


def keys_of(response) -> list[bytes]:
    return [kv.key for kv in response.kvs]


def is_allowed(answer) -> bool:
    assert answer == DENIED or not isinstance(answer, str), answer
    return answer != DENIED


@contextmanager
def watching(server: Server, name: str | None, *prefixes: bytes, **fields):
    """Yield the responses of a stream with a watch for each prefix."""
    requests = queue.SimpleQueue()
    for key, end in map(prefix_range, prefixes):
        requests.put(pb.WatchRequest(create_request={"key": key, "range_end": end, **fields}))
    rpc = server.client.channel.stream_stream(
        "/etcdserverpb.Watch/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
    )
    call = rpc(iter(requests.get, None), metadata=server.metadata(name), timeout=60)
    try:
        for _ in prefixes:
            assert not next(call).canceled
        yield call
    finally:
        requests.put(None)
        call.cancel()


def changed_keys(response) -> list[bytes]:
    return [event.kv.key for event in response.events]


# -- permissions ---------------------------------------------------------------------------------------


@pytest.mark.sampled(cases=1)
@BOTH_PATHS
def test_puts_and_gets(server: Server, path) -> None:
    for key, may_read, may_write in ((b"a/1", 1, 1), (b"r/1", 1, 0), (b"w/1", 0, 1), (b"a0", 0, 0)):
        assert is_allowed(server.call("ada", "KV/Put", put(key), *path)) == may_write
        assert (server.store.get_nowait(key) is not None) == may_write
        assert is_allowed(server.call("ada", "KV/Put", put(key, prev_kv=True), *path)) == may_read & may_write
        for serializable in (False, True):
            get = pb.RangeRequest(key=key, serializable=serializable)
            assert is_allowed(server.call("ada", "KV/Range", get, *path)) == may_read


@pytest.mark.skipif(ngrpc.WHY_GRPCIO is not None, reason="only ngrpc has direct calls")
@pytest.mark.parametrize("has_batches", [True, False])
def test_the_direct_path_serves_users(request, monkeypatch: pytest.MonkeyPatch, has_batches: bool) -> None:
    monkeypatch.setattr(KvService, "put", None)
    monkeypatch.setattr(KvService, "range", None)
    server = request.getfixturevalue("server")
    server.replica.command_kinds = (CommandKind.AUTH, CommandKind.PUTS)[: 1 + has_batches]
    assert server.call("ada", "KV/Put", put(b"a/1")).header.revision == 2
    assert keys_of(server.call("ada", "KV/Range", pb.RangeRequest(key=b"a/1"))) == [b"a/1"]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    "op",
    [
        {"request_put": {"key": b"r/1"}},
        {"request_put": {"key": b"w/1", "prev_kv": True}},
        {"request_put": {"key": b"a/1", "lease": 7}},
        {"request_range": {"key": b"w/1"}},
        {"request_range": {"key": b"a/", "range_end": b"\0"}},
        {"request_delete_range": {"key": b"w/1", "prev_kv": True}},
        {"request_txn": {"compare": [{"key": b"a/", "range_end": b"b"}]}},
    ],
    ids=str,
)
def test_a_txn_is_refused_for_any_operation_in_any_branch(server: Server, op) -> None:
    server.apply(LeaseCommand(grant={"id": 7, "ttl_s": 1000}), put(b"r/1", lease=7))
    fine = [{"request_put": {"key": b"a/2"}}]
    nested = {"request_txn": {"failure": [op]}}
    assert is_allowed(server.call("ada", "KV/Txn", pb.TxnRequest(success=fine)))
    for txn in (pb.TxnRequest(success=fine, failure=[op]), pb.TxnRequest(success=[*fine, nested])):
        assert server.call("ada", "KV/Txn", txn) == DENIED
        assert is_allowed(server.call("root", "KV/Txn", txn))


def test_a_txn_with_too_many_operations_is_refused_before_they_are_looked_at(server: Server) -> None:
    txn = pb.TxnRequest(success=[{"request_put": {"key": b"%d" % each}} for each in range(129)])
    assert server.call("nobody", "KV/Txn", txn) == "too many operations in txn request"


def test_a_write_that_requires_a_leader_does_not_wait_for_one(server: Server) -> None:
    server.token("ada")
    server.replica.leader, server.unapplied = 0, [put(b"later")]
    assert server.call("ada", "KV/Put", put(b"a/1"), ("hasleader", "true")) == "no leader"
    assert server.unapplied


def test_a_lease_needs_permission_for_each_of_its_keys(server: Server) -> None:
    lease_id = server.call("ada", "Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=1000)).ID
    listing = pb.LeaseTimeToLiveRequest(ID=lease_id, keys=True)
    assert is_allowed(server.call("ada", "KV/Put", put(b"a/1", lease=lease_id)))
    assert server.call("ada", "Lease/LeaseTimeToLive", listing).keys == [b"a/1"]
    assert is_allowed(server.call("ada", "KV/Put", put(b"w/1", lease=lease_id)))
    assert server.call("ada", "Lease/LeaseTimeToLive", listing) == DENIED
    server.apply(put(b"b", lease=lease_id))
    assert server.call("ada", "Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease_id)) == DENIED
    server.apply(pb.DeleteRangeRequest(key=b"b"))
    assert is_allowed(server.call("ada", "Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease_id)))


def test_locks_and_elections_need_their_prefix(server: Server) -> None:
    key = server.call("ada", "/v3lockpb.Lock/Lock", LockRequest(name=b"a")).key
    assert is_allowed(server.call("ada", "/v3lockpb.Lock/Unlock", UnlockRequest(key=key)))
    assert server.call("ada", "/v3lockpb.Lock/Lock", LockRequest(name=b"w")) == DENIED
    assert server.call("ada", "/v3electionpb.Election/Campaign", CampaignRequest(name=b"r")) == DENIED
    server.apply(put(b"r/1"))
    assert server.call("ada", "/v3electionpb.Election/Leader", LeaderRequest(name=b"r")).kv.key == b"r/1"


# -- the coordinator's records -------------------------------------------------------------------------


def test_only_root_reads_reserved_keys(server: Server) -> None:
    server.apply(put(b"a"), put(RECORD), put(b"z"))
    assert keys_of(server.call("root", "KV/Range", everything())) == [b"a", RECORD, b"z"]
    found = server.call("all", "KV/Range", everything())
    assert (keys_of(found), found.count) == ([b"a", b"z"], 2)
    for method, request in (
        ("KV/Range", pb.RangeRequest(key=RECORD)),
        ("KV/Range", pb.RangeRequest(key=RESERVED, range_end=prefix_range(RESERVED)[1])),
        ("KV/Txn", pb.TxnRequest(success=[{"request_range": everything()}])),
        ("KV/Txn", pb.TxnRequest(compare=[{"key": b"a", "range_end": b"z"}])),
        ("KV/Put", put(RECORD)),
        ("/v3electionpb.Election/Leader", LeaderRequest(name=b"q")),
    ):
        assert server.call("all", method, request) == DENIED, request
    delete = pb.DeleteRangeRequest(key=b"\0", range_end=b"\0", prev_kv=True)
    assert server.call("all", "KV/DeleteRange", delete, ("x-repair", "true")) == DENIED
    assert [kv.key for kv in server.call("all", "KV/DeleteRange", delete).prev_kvs] == [b"a", b"z"]
    assert keys_of(server.call("root", "KV/Range", everything())) == [RECORD]


def test_the_count_of_a_later_page_leaves_out_reserved_keys(server: Server) -> None:
    server.apply(*map(put, (b"a", b"b", b"c", RECORD)))
    assert server.call("root", "KV/Range", everything(limit=1)).count == 4
    rest = pb.RangeRequest(key=b"a\0", range_end=b"\0", limit=1)
    assert [server.call(name, "KV/Range", rest).count for name in ("all", "root")] == [2, 3]


@pytest.fixture(scope="module")
def twins(tmp_path_factory: pytest.TempPathFactory):
    """Two stores with the same history, but for the keys that begin with "a\\0"."""
    directory = tmp_path_factory.mktemp("twins")
    with closing(Store(str(directory / "with"))) as full, closing(Store(str(directory / "without"))) as bare:
        for store, hidden in ((full, b"a\x00"), (bare, b"")):
            for turn, key in enumerate(strategies.KEYS * 2):
                extra = [{"request_put": {"key": hidden + b"%d" % turn}}] if hidden else []
                visible = put(b"b" if key.startswith(b"a\x00") else key, value=b"%d" % (turn % 3))
                fill(store, pb.TxnRequest(success=[{"request_put": visible}, *extra]))
        yield full, bare, PageCache()


@pytest.mark.slow
@given(st.lists(strategies.ranges(), min_size=5, max_size=5))
def test_a_range_treats_hidden_keys_as_missing(twins, requests: list[pb.RangeRequest]) -> None:
    full, bare, pages = twins
    for request in requests:
        request.revision = min(request.revision, full.revision)
        with closing(full._view()) as view, closing(bare._view()) as bare_view:
            run_at_once(range_over(view, request, pages))
            found = run_at_once(range_over(view, request, pages, hidden=Span(b"a\x00", b"a\x01")))
            assert found == run_at_once(range_over(bare_view, request))


def test_a_watch_skips_reserved_keys(server: Server) -> None:
    server.apply(put(RECORD), put(b"old"))
    with watching(server, "root", b"") as root, watching(server, "all", b"", start_revision=1) as other:
        assert changed_keys(next(other)) == [b"old"]
        server.apply(put(RECORD))
        server.apply(put(RECORD), put(b"new"))
        assert changed_keys(next(root))[0] == RECORD
        assert changed_keys(next(other)) == [b"new"]


# -- changes, and members that lag ---------------------------------------------------------------------


@pytest.mark.sampled(cases=2)
@BOTH_PATHS
@pytest.mark.parametrize(
    "call", [("KV/Put", put(b"a/1")), ("KV/Range", pb.RangeRequest(key=b"a/1"))], ids=["put", "get"]
)
@pytest.mark.parametrize("lacking", [None, CommandKind.CHECKED], ids=["new", "upgraded"])
def test_a_member_that_lags_judges_by_the_latest_permissions(server: Server, call, path, lacking) -> None:
    server.replica.command_kinds = tuple(kind for kind in CommandKind if kind != lacking)
    assert is_allowed(server.call("ada", *call, *path))
    revision = server.store.revision
    server.unapplied = [revoke("ada", b"a/")]
    assert server.call("ada", *call, *path) == DENIED and server.store.revision == revision
    server.unapplied = [grant("ada", READWRITE, b"a/")]
    assert is_allowed(server.call("ada", *call, *path))
    server.unapplied = [new_password("ada")]
    assert server.call("ada", *call, *path) == INVALID
    server.unapplied = [DISABLE]
    assert is_allowed(server.call(None, *call, *path))


@BOTH_PATHS
@pytest.mark.parametrize(
    "call", [("KV/Put", put(b"k")), ("KV/Range", pb.RangeRequest(key=b"k"))], ids=["put", "get"]
)
def test_a_member_that_has_just_started_finds_out_that_it_must_check(disabled: Server, call, path) -> None:
    disabled.context.access.has_caught_up = False
    disabled.replica.command_kinds = ()  # its configuration may be as old as its state
    disabled.unapplied = [ENABLE]
    assert disabled.call(None, *call, *path) == ANONYMOUS and disabled.store.revision == 1


def test_a_member_that_lags_knows_all_keys_of_a_lease(server: Server) -> None:
    server.token("ada")
    is_writable = {b"a": False, b"a/": True, b"a0": False, b"w/1": True}
    cases = itertools.product(is_writable, ([], [b"a/2"], [b"a/2", b"w/2"]), range(3))
    server.apply(LeaseCommand(grant={"id": 1, "ttl_s": 1000}))
    for lease_id, (unknown_key, known_keys, number) in enumerate(cases, 2):
        own = put(b"a/1", lease=lease_id)
        calls = [
            ("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease_id)),
            ("KV/Put", own),
            ("KV/Txn", pb.TxnRequest(success=[{"request_put": put(b"a/3", lease=1)}, {"request_put": own}])),
        ]
        known = (put(key, lease=lease_id) for key in known_keys)
        server.apply(LeaseCommand(grant={"id": lease_id, "ttl_s": 1000}), *known)
        server.unapplied, revision = [put(unknown_key, lease=lease_id)], server.store.revision + 1
        answer = server.call("ada", *calls[number])
        assert is_allowed(answer) if is_writable[unknown_key] else answer == DENIED
        assert server.store.revision == revision + is_writable[unknown_key]


def test_a_write_that_only_the_leader_acknowledges_is_never_skipped(server: Server) -> None:
    server.context.settings = replace(server.context.settings, allows_leader_ack=True)
    server.token("ada")
    for change, expected in (revoke("ada", b"r/"), True), (revoke("ada", b"a/"), False):
        server.unapplied = [change]
        assert is_allowed(server.call("ada", "KV/Put", put(b"a/1"), ("x-ack", "leader"))) == expected
    assert [command[0] for command in server.replica.leader_acked] == [CommandKind.PUT]


@BOTH_PATHS
def test_constant_changes_do_not_starve_a_write(server: Server, path) -> None:
    change_users_before_writes(server, spared=0)
    assert server.call("ada", "KV/Put", put(b"a/1"), *path).header.revision == 2


def test_a_change_between_the_writes_of_a_call_repeats_none(server: Server) -> None:
    change_users_before_writes(server, spared=1)
    assert is_allowed(server.call("ada", "/v3lockpb.Lock/Lock", LockRequest(name=b"a")))
    assert len(server.store.leases) == 1


def change_users_before_writes(server: Server, spared: int) -> None:
    """Let a change overtake each write, except for the first `spared`."""
    server.token("ada")
    propose, writes = server.replica.propose, itertools.count()

    def overtaken(command: bytes, **options):
        if next(writes) >= spared:
            server.unapplied = [new_password("nobody")]
        return propose(command, **options)

    server.replica.propose = overtaken


def test_a_member_that_lags_makes_no_user_and_sends_no_backup(disabled: Server) -> None:
    assert is_allowed(disabled.call(None, "KV/Put", put(b"k")))
    disabled.unapplied = [ENABLE]
    assert disabled.call(None, "Auth/UserAdd", pb.AuthUserAddRequest(name="eve")) == ANONYMOUS
    disabled.apply(DISABLE)
    disabled.unapplied = [ENABLE]
    with pytest.raises(grpc.RpcError, match=ANONYMOUS):
        next(disabled.client.channel.unary_stream("/etcdserverpb.Maintenance/Snapshot")(b"", timeout=30))


def test_writes_wait_for_no_barrier_while_authentication_is_disabled(disabled: Server) -> None:
    disabled.context.access.has_caught_up = False
    disabled.call(None, "KV/Put", put(b"k"))
    disabled.replica.read_barrier = None
    for path in ((), GENERAL_PATH):
        assert is_allowed(disabled.call(None, "KV/Put", put(b"k"), *path))


def test_a_watch_ends_with_its_permission(server: Server) -> None:
    with watching(server, "ada", b"a/", b"r/") as responses:
        server.apply(revoke("ada", b"a/"), put(b"a/1"), put(b"r/1"))
        canceled = next(responses)
        assert (canceled.watch_id, canceled.canceled) == (0, True) and DENIED in canceled.cancel_reason
        assert changed_keys(next(responses)) == [b"r/1"]
        server.apply(new_password("ada"), put(b"r/2"))
        with pytest.raises(grpc.RpcError, match=INVALID):
            next(responses)
        assert responses.code() is grpc.StatusCode.UNAVAILABLE, "etcd's Go client logs in and resumes"


def test_a_watch_of_reserved_keys_ends_with_the_root_role(server: Server) -> None:
    server.apply(AuthCommand(user_grant_role={"user": "all", "role": "root"}))
    with watching(server, "all", b"") as responses:
        server.apply(AuthCommand(user_revoke_role={"name": "all", "role": "root"}), put(RECORD))
        assert next(responses).canceled


def test_enabling_authentication_ends_anonymous_watches(disabled: Server) -> None:
    with watching(disabled, None, b"") as responses:
        disabled.apply(grant("ada", READ, b"x"), put(b"before"))
        assert changed_keys(next(responses)) == [b"before"]
        disabled.apply(ENABLE, put(b"after"))
        with pytest.raises(grpc.RpcError, match=ANONYMOUS):
            next(responses)
        assert responses.code() is grpc.StatusCode.UNAVAILABLE


def test_a_stream_outlasts_its_token(server: Server) -> None:
    with watching(server, "ada", b"a/") as responses:
        server.context.access.tokens._ttl_s = -1
        assert server.call("ada", "KV/Put", put(b"a/1")) == INVALID
        server.apply(grant("ada", READ, b"x"), put(b"a/2"))
        assert changed_keys(next(responses)) == [b"a/2"]


# -- operators -----------------------------------------------------------------------------------------


def test_without_a_majority_an_operator_still_logs_in_and_gets_the_status(disabled: Server) -> None:
    server = disabled
    server.call(None, "Auth/AuthEnable", pb.AuthEnableRequest())
    server.replica.failure = NoQuorum("no majority")
    assert server.call("root", "Maintenance/Status", pb.StatusRequest()).version
    failure = server.client.call("KV/Put", put(b"k"), metadata=server.metadata("root"))
    assert failure.trailers["quorumlog-applied"] == "no"


def test_every_member_must_be_there_to_enable_authentication(disabled: Server) -> None:
    disabled.apply(PublishRequest(member_id=0xB, name="n2"))
    disabled.replica.members = {**disabled.replica.members, 0xB: LocalMember(()), 0xC: LocalMember(())}
    disabled.replica.unreached = {0xB: "connection refused", 0xC: "it has never run, and does not count"}
    assert "Start or remove n2 first" in disabled.call(None, "Auth/AuthEnable", pb.AuthEnableRequest())
    assert not disabled.store.auth.is_enabled


def test_a_change_is_logged_without_its_password(server: Server, caplog, monkeypatch) -> None:
    proposed, propose = [], server.replica.propose
    monkeypatch.setattr(
        server.replica,
        "propose",
        lambda command, **rest: proposed.append(command) or propose(command, **rest),
    )
    with caplog.at_level(logging.INFO):
        server.call("root", "Auth/UserAdd", pb.AuthUserAddRequest(name="eve\n", password=PASSWORD))
    assert caplog.messages == ["auth: user add 'eve\\n' by 'root'"]
    assert b"eve" in proposed[-1] and PASSWORD.encode() not in b"".join(proposed)
