"""MemberRemove for a member that the leader has evicted already."""

from contextlib import closing
from unittest.mock import ANY, AsyncMock

import pytest

from kvstore.errors import ApiError
from kvstore.pb.rpc_pb2 import MemberRemoveRequest
from kvstore.server import ApiContext
from kvstore.server.services.cluster import NAME_KEY, ClusterService
from kvstore.store import Store
from raft import ChangeRefusal, ChangeRefused
from raft.bootstrap import id_with_name
from tests.support.kvstore.replicas import LocalCall, LocalMember, LocalReplica

FOUNDER, REJOINED = 3, id_with_name(1 << 40, "n3")


@pytest.fixture
async def context(tmp_path):
    with closing(Store(str(tmp_path / "state"))) as store:
        context = ApiContext(store, LocalReplica(store))
        context.initial_names = {FOUNDER: "n3"}
        context.replica.removed_members = (FOUNDER,)
        context.replica.retire_member = AsyncMock()
        yield context


async def remove(context: ApiContext, member_id: int, name: str = "") -> None:
    await ClusterService(context).member_remove(
        MemberRemoveRequest(ID=member_id), LocalCall(metadata=[(NAME_KEY, name)])
    )


@pytest.mark.parametrize("given", [(FOUNDER,), (0, "n3")])
async def test_the_last_member_of_the_machine_is_retired(context, given) -> None:
    context.replica.removed_members = (FOUNDER, REJOINED, 9)
    await remove(context, *given)
    context.replica.retire_member.assert_awaited_once_with(REJOINED, "n3", timeout_s=ANY)


async def test_a_machine_that_has_rejoined_is_not_reported_as_removed(context) -> None:
    context.replica.members = {**context.replica.members, REJOINED: LocalMember(("http://n3:1",))}
    with pytest.raises(ApiError, match="member not found"):
        await remove(context, FOUNDER)


async def test_an_older_leader_that_does_nothing_is_no_success(context) -> None:
    context.replica.retire_member.side_effect = ChangeRefused(ChangeRefusal.NOTHING_TO_DO)
    with pytest.raises(ApiError, match="once the leader is upgraded"):
        await remove(context, FOUNDER)
