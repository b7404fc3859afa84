"""The version of etcd that a member reports, and behaviour that it promises and no other test shows.

Members report 3.5.24, but the tests compare them with a real etcd 3.5.1. These are the changes in between
that a client can observe, from etcd's CHANGELOG-3.5.md. quorumlog has each, unless the list says otherwise.

    3.5.2   /health?exclude= ignores an alarm that several members have
            a leader change need not reset a lease's TTL. Here it never does
    3.5.3   /health?serializable=true needs no majority
            a renewal finds a lease that another member has just granted
    3.5.5   a cluster of one acknowledges only durable writes
    3.5.6   a crash leaves no member with other data or another revision
            users and roles are loaded after a restart and a snapshot
            a refused watch has the id -1, and does not close watch 0
    3.5.7   a CORRUPT alarm names no member. Here it names those that no majority agrees with
            requests that add nothing pass while there is no space
            a learner that has not started cannot be promoted
    3.5.8   a watch does not go back in time when its member installs a snapshot
            a requested progress notification never overtakes events, and needs all watches to be synced
            a permission for an empty range is refused
    3.5.9   LeaseTimeToLive lists keys only to a user who may read them
    3.5.10  a token is ignored while authentication is disabled
            Hash and HashKV have different JSON routes
    3.5.11  /livez and /readyz
    3.5.13  a deposed leader revokes no leases
            a watch that has had no event gets progress notifications
            a compaction makes no slow watch lose events silently
    3.5.14  LeaseTimeToLive does not answer from a deposed leader
            the revision does not decrease after a crash during a compaction
            the metric etcd_disk_wal_write_duration_seconds. It is missing here
    3.5.16  a delete at exactly the compacted revision is kept for watches. In the old storage format it is
            removed, and a watch that needs it is cancelled as compacted
    3.5.17  a txn is never applied in part
            a closed watch stream leaves nothing behind
            an error during a defragmentation causes no panic. Here that is a compaction of LevelDB, whose
            errors are treated like other errors of the disk
    3.5.18  a watch from the compacted revision gets a delete of that revision, with the same exception
    3.5.19  /readyz fails at a learner
    3.5.20  a promoted learner is still a voter after a restart (also 3.5.24)
    3.5.22  a watch from a future revision gets no older event or progress notification. Here it can get a
            notification of the revision just before, from which a client resumes at the same start
            the gauge of watchers counts a watch that is cancelled and closed only once
            --force-new-cluster removes all other members. Here that is a command of its own
            the metric of a compaction's pauses covers each batch. It is missing here
    3.5.23  a lease that is revoked during its renewal is not renewed
            a defragmentation does not damage a snapshot that is installed meanwhile
    3.5.24  a watch from a negative revision is refused

tests/interop/test_etcd_releases.py runs the comparing tests with etcd 3.6 and 3.7 too.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

from kvstore.errors import ApiError
from kvstore.mvcc.keys import Span
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.command_pb2 import FormatCommand, PublishRequest
from kvstore.pb.rpc_pb2 import (
    AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest,
    CompactionRequest,
    DefragmentRequest,
    DeleteRangeRequest,
    HashKVRequest,
    HashKVResponse,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from kvstore.server import ApiContext
from kvstore.server.requests.version import etcd_version
from kvstore.server.services.lease import LeaseService
from kvstore.server.services.watch import WatchService
from kvstore.store import Store
from kvstore.tasks.publication import publish_member
from kvstore.watch.hub import WatchHub
from kvstore.watch.stream import WatchStream
from kvstore.watch.watcher import Watcher
from raft import NoQuorum
from tests.kvstore.server.alarm_requests import ask
from tests.kvstore.transfer import install, seen
from tests.support.kvstore.helpers import fill, filled, sweep_all
from tests.support.kvstore.replicas import LocalCall, LocalMember, LocalReplica


async def test_no_member_reports_what_another_lacks(store: Store) -> None:
    replica = LocalReplica(store)
    context, alone = ApiContext(store, replica), replica.members
    await publish_member(context, "n1", ())
    upgraded = store.published_members()[replica.node_id]
    upgraded.member_id = 0xB
    replica.members = {**alone, 0xB: LocalMember(())}
    assert etcd_version(context) == "3.5.24"  # it has never started
    for published, version in (
        (upgraded, "3.5.24"),
        (PublishRequest(member_id=0xB, etcd_patch=30), "3.5.24"),
        (PublishRequest(member_id=0xB, etcd_patch=16), "3.5.16"),
        (PublishRequest(member_id=0xB), "3.5.1"),
    ):
        fill(store, published)
        assert etcd_version(context) == version
    replica.members = alone
    assert etcd_version(context) == "3.5.24"
    store.is_lost = True
    assert etcd_version(context) == "3.5.1"


async def test_hashkv_names_its_revision_and_accepts_the_compact_one(store: Store) -> None:
    """As from etcd 3.6 on."""
    fill(store, PutRequest(key=b"a"), PutRequest(key=b"a"), CompactionRequest(revision=2))
    context = ApiContext(store, LocalReplica(store))
    for asked, hashed in ((0, 3), (2, 2)):
        reply = await ask(context, "Maintenance/HashKV", HashKVRequest(revision=asked))
        assert HashKVResponse.FromString(reply).hash_revision == hashed


async def test_a_member_without_a_majority_reports_no_time_to_live(store: Store) -> None:
    context = ApiContext(store, LocalReplica(store))
    context.replica.failure = NoQuorum()
    with pytest.raises(ApiError, match="timed out"):
        await ask(context, "Lease/LeaseTimeToLive", LeaseTimeToLiveRequest(ID=1))


@pytest.mark.parametrize(("key", "range_end"), [(b"", b""), (b"a", b"a"), (b"b", b"a")])
async def test_a_permission_for_no_key_is_refused(store: Store, key: bytes, range_end: bytes) -> None:
    context = ApiContext(store, LocalReplica(store))
    await publish_member(context, "n1", ())
    await ask(context, "Auth/RoleAdd", AuthRoleAddRequest(name="r"))
    grant = AuthRoleGrantPermissionRequest(name="r", perm=Permission(key=key, range_end=range_end))
    with pytest.raises(ApiError, match="invalid auth management"):
        await ask(context, "Auth/RoleGrantPermission", grant)


@pytest.mark.parametrize(("revision", "reason"), [(1, "compacted"), (9, "future revision")])
async def test_a_txn_whose_read_fails_writes_nothing(store: Store, revision: int, reason: str) -> None:
    fill(store, PutRequest(key=b"a"), CompactionRequest(revision=2))
    put = RequestOp(request_put=PutRequest(key=b"b"))
    read = RequestOp(request_range=RangeRequest(key=b"a", revision=revision))
    with pytest.raises(ApiError, match=reason):
        await ask(ApiContext(store, LocalReplica(store)), "KV/Txn", TxnRequest(success=[put, read]))
    assert (store.revision, store.get_nowait(b"b")) == (2, None)


async def test_closed_watches_are_counted_once_and_leave_no_task(store: Store) -> None:
    async def requests() -> AsyncIterator[WatchRequest]:
        for _ in range(2):
            yield WatchRequest(create_request=WatchCreateRequest(key=b"a"))
        for _ in range(2):
            yield WatchRequest(cancel_request=WatchCancelRequest(watch_id=0))
        await asyncio.Event().wait()

    context, before = ApiContext(store, LocalReplica(store)), asyncio.all_tasks()
    replies = WatchService(context).watch(requests(), LocalCall())
    assert [WatchResponse.FromString(await anext(replies)).canceled for _ in range(3)] == [False, False, True]
    assert context.watches.watcher_count == 1
    tasks = asyncio.all_tasks() - before
    await replies.aclose()
    assert context.watches.watcher_count == 0
    assert all(task.cancelling() for task in tasks)


async def next_response(stream: WatchStream) -> WatchResponse:
    await stream.wait_for_reply()
    reply = stream.take_reply()
    return WatchResponse.FromString(b"".join(reply.parts))


@pytest.mark.parametrize("is_swept", [False, True])
async def test_a_watch_from_the_compact_revision_gets_its_delete(store: Store, is_swept: bool) -> None:
    fill(store, FormatCommand(), PutRequest(key=b"a"), DeleteRangeRequest(key=b"a"))
    fill(store, PutRequest(key=b"b"), CompactionRequest(revision=3))
    if is_swept:
        sweep_all(store)
    hub = WatchHub(store, 400, lambda: True)
    stream = hub.open()
    hub.add(Watcher(stream, 0, Span(b"a", None), 3))
    (event,) = (await next_response(stream)).events
    assert (event.type, event.kv.mod_revision) == (event.DELETE, 3)
    hub.close(stream)


@pytest.mark.parametrize("by_snapshot", [False, True])
async def test_a_watch_from_a_future_revision_gets_nothing_older(
    store: Store, other: Store, by_snapshot: bool
) -> None:
    hub = WatchHub(store, 400, lambda: True)
    stream, early = hub.open(), hub.open()
    hub.add(Watcher(stream, 0, Span(b"a", None), 5, wants_progress=True))
    hub.add(Watcher(early, 0, Span(b"a", None), 2))
    hub.request_progress(stream)
    fill(other if by_snapshot else store, PutRequest(key=b"a"), PutRequest(key=b"a"))
    if by_snapshot:
        install(store, other)
    assert len((await next_response(early)).events) == 2  # so revision 3 was dispatched
    await hub.notify_progress()
    assert stream.take_reply() is None
    fill(store, PutRequest(key=b"a"), PutRequest(key=b"a"))
    assert [event.kv.mod_revision for event in (await next_response(stream)).events] == [5]
    hub.close(stream)
    hub.close(early)


async def test_a_lease_that_is_revoked_during_its_renewal_is_not_renewed(store: Store) -> None:
    context = ApiContext(store, LocalReplica(store))
    await publish_member(context, "n1", ())
    await ask(context, "Lease/LeaseGrant", LeaseGrantRequest(ID=1, TTL=60))

    async def requests() -> AsyncIterator[LeaseKeepAliveRequest]:
        yield LeaseKeepAliveRequest(ID=1)
        await ask(context, "Lease/LeaseRevoke", LeaseRevokeRequest(ID=1))  # the renewal is still queued

    assert [reply.TTL async for reply in LeaseService(context).keep_alive(requests(), LocalCall())] == [0]


@pytest.mark.slow
async def test_a_snapshot_is_installed_during_a_defragmentation(store: Store, other: Store) -> None:
    filled(store, 1000)
    filled(other, 2000)
    store.start()
    context = ApiContext(store, LocalReplica(store))
    defragmenting = asyncio.create_task(ask(context, "Maintenance/Defragment", DefragmentRequest()))
    await asyncio.sleep(0)
    assert store._sweeper._is_reclaiming
    install(store, other)
    await defragmenting
    assert await seen(store) == await seen(other)
