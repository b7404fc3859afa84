"""Alarms: compared with a real etcd, and where they are stored."""

from contextlib import closing
from pathlib import Path

import pytest

from kvstore.commands import CommandKind
from kvstore.errors import ApiError
from kvstore.mvcc.alarms import ALARMS_MAX, Alarm
from kvstore.mvcc.keys import META_ALARMS
from kvstore.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AlarmType,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    StatusRequest,
    TxnRequest,
)
from kvstore.server import ApiContext
from kvstore.store import Store
from kvstore.tasks.publication import publish_member
from raft import NoQuorum
from tests.kvstore.server.alarm_requests import ask
from tests.kvstore.transfer import install
from tests.support.etcd import running_etcd
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalReplica, LocalServer
from tests.support.kvstore.rpc import Client, Failure

NOSPACE, CORRUPT = AlarmType.NOSPACE, AlarmType.CORRUPT
ALARM = "Maintenance/Alarm"
PUT = PutRequest(key=b"k")


def activate(kind, member: int = 5) -> AlarmRequest:
    return AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member, alarm=kind)


def disarm(kind, member: int = 5) -> AlarmRequest:
    return AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member, alarm=kind)


def probes(lease: int):
    return [
        ("KV/Put", PUT),
        ("KV/Txn", TxnRequest(failure=[RequestOp(request_put=PUT)])),
        ("KV/Txn", TxnRequest(success=[RequestOp(request_range=RangeRequest(key=b"k"))])),
        ("KV/Range", RangeRequest(key=b"k")),
        ("KV/DeleteRange", DeleteRangeRequest(key=b"k")),
        ("KV/Txn", TxnRequest(success=[RequestOp(request_delete_range=DeleteRangeRequest(key=b"k"))])),
        ("KV/Compact", CompactionRequest(revision=1000)),
        ("Lease/LeaseGrant", LeaseGrantRequest(ID=lease, TTL=1000)),
        ("Lease/LeaseTimeToLive", LeaseTimeToLiveRequest(ID=99)),
        ("Lease/LeaseRevoke", LeaseRevokeRequest(ID=99)),
        ("Maintenance/Status", StatusRequest()),
        *((ALARM, AlarmRequest(alarm=kind, memberID=77)) for kind in AlarmType.values()),
    ]


def comparable(reply):
    if isinstance(reply, Failure):
        return reply.code, reply.message
    if isinstance(reply, AlarmResponse):
        return reply.header.revision, sorted((each.memberID, each.alarm) for each in reply.alarms)
    if hasattr(reply, "errors"):
        return sorted(line.split() for line in reply.errors if "alarm:" in line)  # 3.7 varies the spaces
    return reply.header.revision


@pytest.mark.slow
def test_alarms_do_what_those_of_etcd_do(server: LocalServer, tmp_path: Path) -> None:
    changes = [
        *(activate(AlarmType.NONE), disarm(NOSPACE)),
        *(activate(NOSPACE), activate(NOSPACE), activate(NOSPACE, 0)),
        *(disarm(NOSPACE, 6), disarm(CORRUPT), disarm(NOSPACE), disarm(NOSPACE, 0)),
        *(activate(CORRUPT, 2**64 - 1), disarm(CORRUPT, 2**64 - 1)),
    ]
    server.run(publish_member(server.context, "n1", ()))
    with (
        running_etcd(tmp_path / "etcd") as etcd,
        closing(Client(server.port)) as ours,
        closing(Client(etcd.client_port)) as theirs,
    ):
        for number, change in enumerate(changes, 1):
            for method, request in [(ALARM, change), *probes(number)]:
                found, expected = (comparable(client.call(method, request)) for client in (ours, theirs))
                assert found == expected, (change, method, request)


@pytest.fixture
async def context(store: Store) -> ApiContext:
    context = ApiContext(store, LocalReplica(store))
    await publish_member(context, "n1", ())
    return context


async def listed(context: ApiContext, request: AlarmRequest | None = None) -> list[tuple[int, int]]:
    return comparable(AlarmResponse.FromString(await ask(context, ALARM, request or AlarmRequest())))[1]


async def test_a_member_whose_state_may_be_wrong_cannot_be_disarmed(context: ApiContext) -> None:
    own = context.replica.node_id
    context.differing = frozenset({own})
    assert await listed(context, disarm(CORRUPT, own)) == []
    for request in (activate(CORRUPT, own), disarm(CORRUPT, own)):  # not this way either
        await ask(context, ALARM, request)
    assert await listed(context) == [(own, CORRUPT)]
    with pytest.raises(ApiError, match="etcdserver: corrupt cluster") as caught:
        await ask(context, "KV/Put", PUT)
    assert (caught.value.applied, caught.value.retryable) == ("no", False)


async def test_changes_of_alarms_are_logged(context: ApiContext, caplog) -> None:
    for request in activate(NOSPACE), disarm(NOSPACE), disarm(NOSPACE):
        await ask(context, ALARM, request)
    assert [line for line in caplog.messages if "alarm" in line] == [
        f"the NOSPACE alarm was {action} by a client" for action in ("activated", "disarmed")
    ]


def test_the_fast_path_refuses_too(server: LocalServer) -> None:
    server.context.differing = frozenset({server.replica.node_id})
    server.replica.command_kinds = (CommandKind.PUTS,)
    with closing(Client(server.port)) as client:
        assert client.call("KV/Put", PUT).message == "etcdserver: corrupt cluster"
        server.context.differing = frozenset()
        server.run(publish_member(server.context, "n1", ()))
        client.call(ALARM, activate(NOSPACE))
        assert client.call("KV/Put", PUT).message == "etcdserver: mvcc: database space exceeded"


async def test_the_majority_goes_on_without_a_member_that_differs(context: ApiContext) -> None:
    context.differing = frozenset({5})
    assert await listed(context) == [(5, CORRUPT)]
    await ask(context, "KV/Put", PUT)


async def test_a_member_that_lags_behind_the_disarming_catches_up(context: ApiContext) -> None:
    async def catch_up(*, timeout_s: float) -> None:
        fill(context.store, disarm(NOSPACE))

    fill(context.store, activate(NOSPACE))
    context.replica.read_barrier = catch_up
    await ask(context, "KV/Put", PUT)


async def test_alarms_are_listed_without_a_leader(context: ApiContext) -> None:
    fill(context.store, activate(NOSPACE))
    context.replica.leader, context.replica.failure = 0, NoQuorum()
    assert await listed(context) == [(5, NOSPACE)]
    with pytest.raises(ApiError, match="no leader"):
        await ask(context, ALARM, disarm(NOSPACE))


async def test_bad_requests_and_too_many_alarms_are_refused(context: ApiContext) -> None:
    for request in (AlarmRequest(action=9), activate(9)):
        with pytest.raises(ApiError, match="unknown action or type"):
            await ask(context, ALARM, request)
        assert isinstance(fill(context.store, request)[0], ApiError)
    *_, last = fill(context.store, *(activate(NOSPACE, member) for member in range(ALARMS_MAX + 1)))
    assert "too many alarms" in last.message and len(context.store.alarms) == ALARMS_MAX


async def test_alarms_survive_restarts_and_snapshots_but_are_in_no_backup(
    other: Store, tmp_path: Path
) -> None:
    path = str(tmp_path / "first")
    with closing(Store(path)) as store:
        without = await store.hash_all()
        fill(store, activate(CORRUPT))
    with closing(Store(path)) as store:
        install(other, store)
        assert store.alarms == other.alarms == {Alarm(5, CORRUPT)}
        assert await store.hash_all() == await other.hash_all() != without
        assert META_ALARMS not in b"".join([piece async for piece in store.backup(1, 1, 1)])
        fill(store, disarm(CORRUPT))
        assert await store.hash_all() == without
