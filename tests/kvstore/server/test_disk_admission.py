"""What a request may write must fit on every member's disk, beside all others that are under way."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from kvstore.commands import CommandKind
from kvstore.errors import ApiError
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant
from kvstore.pb.election_pb2 import CampaignRequest, LeaderKey, ProclaimRequest
from kvstore.pb.lock_pb2 import LockRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest
from kvstore.server import ApiContext, answer, build_methods
from kvstore.server.requests.disk_admission import DISK_BYTES_PER_BYTE, FREE_DELETE_BYTES, DiskLimit
from kvstore.store import Store
from tests.support.kvstore.helpers import DELETE_ALL, fill, filled
from tests.support.kvstore.replicas import LocalCall, LocalMember, LocalReplica

NO_SPACE = "etcdserver: mvcc: database space exceeded"
TOO_MANY = "etcdserver: too many requests"
VALUE = bytes(10_000)
PUT = PutRequest(key=b"k", value=VALUE)
PUT_NEEDS = DISK_BYTES_PER_BYTE * PUT.ByteSize()


class Member:
    def __init__(self, store: Store) -> None:
        self.store = store
        self.replica = LocalReplica(store)
        self.replica.command_kinds = (CommandKind.LEASE,)
        self.context = ApiContext(store, self.replica)
        self.methods = build_methods(self.context)

    def has_room(self, room_bytes: int) -> None:
        self.store.finish_write()  # the room is what is left after all earlier writes
        self.context.disk_admission.update([DiskLimit(room_bytes, self.store.written_bytes)], is_short=False)

    def is_full(self) -> None:
        self.context.disk_admission.update([DiskLimit(1, self.store.written_bytes)], is_short=True)

    async def ask(self, path: str, request: Any) -> str:
        """Return why the request was refused, or nothing."""
        try:
            await answer(self.methods[path], LocalCall(request.SerializeToString()))
        except ApiError as error:
            assert error.applied == "no"
            return error.message
        return ""

    async def write(self, request: Any) -> str:
        names = {PutRequest: "Put", TxnRequest: "Txn", DeleteRangeRequest: "DeleteRange"}
        return await self.ask(f"/etcdserverpb.KV/{names[type(request)]}", request)


@pytest.fixture
def member(store: Store) -> Member:
    return Member(store)


class Gate:
    """Holds proposals back until it is opened. Other writes have no time to wait for them."""

    def __init__(self, member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_open = asyncio.Event()
        self.waiting = 0
        propose = member.replica.propose

        async def later(command: bytes, /, *, timeout_s: float) -> object:
            self.waiting += 1
            await self.is_open.wait()
            return await propose(command, timeout_s=timeout_s)

        monkeypatch.setattr(member.replica, "propose", later)
        monkeypatch.setattr(member.context, "_queue_timeout_s", lambda _: 0.0)


async def turns(until: Callable[[], bool]) -> None:
    for _ in range(100):
        if until():
            return
        await asyncio.sleep(0)
    raise AssertionError("it did not happen")


async def test_requests_under_way_count(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = Gate(member, monkeypatch)
    member.has_room(2 * PUT_NEEDS)
    puts = [asyncio.create_task(member.write(PUT)) for _ in range(2)]
    await turns(lambda: gate.waiting == 2)
    assert await member.write(PUT) == TOO_MANY
    gate.is_open.set()
    assert await asyncio.gather(*puts) == ["", ""]
    member.has_room(PUT_NEEDS)
    assert not await member.write(PUT)
    assert await member.write(PUT) == NO_SPACE  # it was applied since the disk was measured


async def test_a_request_counts_although_its_caller_has_gone(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = Gate(member, monkeypatch)
    member.has_room(PUT_NEEDS)
    put = asyncio.create_task(member.write(PUT))
    await turns(lambda: gate.waiting == 1)
    put.cancel()
    await asyncio.wait([put])
    assert await member.write(PUT) == TOO_MANY


async def test_members_share_the_room(member: Member) -> None:
    """They admit requests at the same time."""
    own = member.replica.node_id
    member.replica.members = {own + i: LocalMember(()) for i in range(3)}
    member.has_room(3 * PUT_NEEDS - 1)
    assert await member.write(PUT) == NO_SPACE
    member.has_room(3 * PUT_NEEDS)
    assert not await member.write(PUT)


@pytest.mark.parametrize("is_in_child", [False, True])
async def test_a_small_txn_that_copies_large_values(member: Member, is_in_child: bool) -> None:
    fill(member.store, *(PutRequest(key=b"%d" % i, value=VALUE) for i in range(100)))
    copy = TxnRequest()
    for i in range(100):
        copy.success.add().request_put.CopyFrom(PutRequest(key=b"%d" % i, ignore_value=True))
    if is_in_child:
        copy = TxnRequest(failure=[RequestOp(request_txn=copy)])
    member.has_room(4 * 100 * len(VALUE))
    assert await member.write(copy) == NO_SPACE
    assert await member.write(PutRequest(key=b"7", ignore_value=True)) == ""
    member.has_room(5 * 100 * len(VALUE))
    assert not await member.write(copy)


async def test_on_a_full_disk_locks_and_elections_put_nothing(member: Member) -> None:
    fill(member.store, LeaseCommand(grant=LeaseGrant(id=9, ttl_s=60)))
    elected = LeaderKey(name=b"e", key=b"e/9", rev=member.store.revision + 1, lease=9)
    assert not await member.ask("/v3electionpb.Election/Campaign", CampaignRequest(name=b"e", lease=9))
    member.is_full()
    proclaim = ProclaimRequest(leader=elected, value=b"v")
    assert await member.ask("/v3electionpb.Election/Proclaim", proclaim) == NO_SPACE
    assert (
        await member.ask("/v3electionpb.Election/Campaign", CampaignRequest(name=b"f", lease=9)) == NO_SPACE
    )
    assert await member.ask("/v3lockpb.Lock/Lock", LockRequest(name=b"l", lease=9)) == NO_SPACE
    assert await member.ask("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest(TTL=60)) == NO_SPACE
    member.has_room(10_000)
    assert not await member.ask("/v3electionpb.Election/Proclaim", proclaim)


@pytest.mark.slow
async def test_a_delete_is_refused_only_if_it_needs_much_space_at_once(member: Member) -> None:
    """In a txn, or with prev_kv, all tombstones are written before the answer."""
    filled(member.store, 5000)
    member.is_full()
    in_txn = TxnRequest(success=[RequestOp(request_delete_range=DELETE_ALL)])
    with_prev_kv = DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)
    assert not await member.write(with_prev_kv)
    for long in range(2):
        key = b"%d" % long + bytes(FREE_DELETE_BYTES // 4)
        fill(member.store, PutRequest(key=b"k" + key))
    assert await member.write(with_prev_kv) == await member.write(in_txn) == NO_SPACE
    assert not await member.write(DELETE_ALL)
