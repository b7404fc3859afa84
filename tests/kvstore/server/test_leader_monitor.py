"""Streams that require a leader end when the member reaches none."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from kvstore.commands import CommandKind
from kvstore.errors import ApiError
from kvstore.pb.election_pb2 import CampaignRequest, LeaderRequest
from kvstore.pb.rpc_pb2 import LeaseGrantRequest, LeaseKeepAliveRequest, WatchCreateRequest, WatchRequest
from kvstore.server import (
    ApiContext,
    ApiSettings,
    BidiMethod,
    answer,
    answer_bidi,
    answer_stream,
    build_methods,
)
from kvstore.server.requests.leader_monitor import reaches_leader
from kvstore.store import Store
from tests.support.kvstore.replicas import LocalCall, LocalReplica

REQUIRE_LEADER = (("hasleader", "true"),)
STREAMS = {
    "/etcdserverpb.Watch/Watch": WatchRequest(create_request=WatchCreateRequest(key=b"k")),
    "/etcdserverpb.Lease/LeaseKeepAlive": LeaseKeepAliveRequest(ID=7),
    "/v3electionpb.Election/Observe": LeaderRequest(name=b"e"),
}
"""For each kind of stream, a request that gets one reply."""


class Member:
    def __init__(self, store: Store) -> None:
        self.replica = LocalReplica(store)
        self.replica.command_kinds = (CommandKind.LEASE,)
        self.methods = build_methods(ApiContext(store, self.replica, ApiSettings(election_timeout_s=0.01)))

    async def ask(self, path: str, request) -> None:
        await answer(self.methods[path], LocalCall(request.SerializeToString()))

    async def open(self, path: str, metadata=()):
        """Return the replies of a stream, of which the first has been read."""
        method, request = self.methods[path], STREAMS[path].SerializeToString()

        async def requests() -> AsyncIterator[bytes]:
            yield request
            await asyncio.Event().wait()

        if isinstance(method, BidiMethod):
            replies = answer_bidi(method, requests(), LocalCall(b"", metadata=metadata))
        else:
            replies = answer_stream(method, LocalCall(request, metadata=metadata))
        await anext(replies)
        return replies


@pytest.fixture
async def member(store: Store) -> Member:
    member = Member(store)
    await member.ask("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest(ID=7, TTL=60))
    await member.ask("/v3electionpb.Election/Campaign", CampaignRequest(name=b"e", lease=7))
    return member


async def failure_of(replies) -> ApiError:
    with pytest.raises(ApiError) as caught:
        async with asyncio.timeout(20):
            await anext(replies)
    assert not asyncio.current_task().cancelling()
    return caught.value


def test_every_endless_stream_is_tested(member: Member) -> None:
    endless = [
        path
        for path, method in member.methods.items()
        if isinstance(method, BidiMethod) or (hasattr(method, "is_bulk") and method.is_endless)
    ]
    assert sorted(endless) == sorted(STREAMS)


def test_a_follower_needs_a_connection_to_its_leader(member: Member) -> None:
    assert reaches_leader(member.replica)
    member.replica.leader, member.replica.connected = 2, frozenset({3})
    assert not reaches_leader(member.replica)
    member.replica.connected = frozenset({2})
    assert reaches_leader(member.replica)


@pytest.mark.parametrize("leader", [0, 2], ids=["unknown", "unreachable"])
@pytest.mark.parametrize("path", STREAMS)
async def test_only_streams_that_require_a_leader_end(member: Member, path: str, leader: int) -> None:
    other = asyncio.ensure_future(anext(await member.open(path)))
    waiting, unread = await member.open(path, REQUIRE_LEADER), await member.open(path, REQUIRE_LEADER)
    last = await member.open(path, REQUIRE_LEADER)
    member.replica.leader = leader
    for replies in (waiting, last, unread):  # the third has ended while its client was not reading
        failure = await failure_of(replies)
        assert (failure.message, failure.retryable) == ("etcdserver: no leader", True)
    assert not other.done()
    other.cancel()
    await asyncio.wait([other])


@pytest.mark.parametrize("path", STREAMS)
async def test_a_client_that_goes_away_leaves_nothing_behind(member: Member, path: str) -> None:
    before = asyncio.all_tasks()
    waiting = asyncio.ensure_future(anext(await member.open(path, REQUIRE_LEADER)))
    await asyncio.sleep(0)
    waiting.cancel()
    async with asyncio.timeout(20):
        await asyncio.wait(asyncio.all_tasks() - before)
    assert waiting.cancelled()
