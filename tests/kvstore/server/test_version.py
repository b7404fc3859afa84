"""The version of etcd that a member reports."""

from __future__ import annotations

from kvstore import ApiContext, Store, publish_member
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.server.version import etcd_version
from tests.kvstore.helpers import fill
from tests.kvstore.replicas import LocalMember, LocalReplica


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
