"""The version of etcd that a member reports, and behaviour that it promises and no other test shows.

Members report 3.5.16, but the tests compare them with a real etcd 3.5.1. These are the changes in between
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

Some comparing tests fail if QUORUMLOG_TEST_ETCD names Debian's 3.5.16. Its HashKV of an old revision can name
an earlier compact_revision, its JSON gateway has other errors, and two tests expect 3.5.1.
"""

from __future__ import annotations

import pytest

from kvstore import ApiContext, ApiError, Store, publish_member
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.pb.rpc_pb2 import AuthRoleAddRequest, AuthRoleGrantPermissionRequest, LeaseTimeToLiveRequest
from kvstore.server.version import etcd_version
from raft import NoQuorum
from tests.kvstore.server.alarm_requests import ask
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalMember, LocalReplica


async def test_no_member_reports_what_another_lacks(store: Store) -> None:
    replica = LocalReplica(store)
    context, alone = ApiContext(store, replica), replica.members
    await publish_member(context, "n1", ())
    upgraded = store.published_members()[replica.node_id]
    upgraded.member_id = 0xB
    replica.members = {**alone, 0xB: LocalMember(())}
    assert etcd_version(context) == "3.5.16"  # it has never started
    for published, version in (
        (upgraded, "3.5.16"),
        (PublishRequest(member_id=0xB, etcd_patch=30), "3.5.16"),
        (PublishRequest(member_id=0xB), "3.5.1"),
    ):
        fill(store, published)
        assert etcd_version(context) == version
    replica.members = alone
    assert etcd_version(context) == "3.5.16"
    store.is_lost = True
    assert etcd_version(context) == "3.5.1"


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
