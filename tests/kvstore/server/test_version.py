"""The version of etcd that a member reports, and behaviour that it promises and no other test shows."""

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
