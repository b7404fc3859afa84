"""A request that only has to wait its turn succeeds: etcd's clients never retry `too many requests`."""

import asyncio

import pytest

from kvstore.errors import ApiError
from kvstore.mvcc.response_limits import RESPONSES_BYTES_MAX
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.server import ApiContext, answer, build_methods
from kvstore.server.requests import large_writes
from kvstore.server.requests.disk_admission import DISK_BYTES_PER_BYTE, DiskLimit
from kvstore.server.services import backups
from raft import OutcomeUnknown, Overloaded
from tests.support.kvstore.helpers import everything, fill
from tests.support.kvstore.replicas import LocalCall, LocalReplica
from tests.support.virtual_loop import run_virtually

SMALL, LARGE = PutRequest(key=b"k"), PutRequest(key=b"k", value=bytes(100_000))
OK, TOO_MANY = "OK", "etcdserver: too many requests"


class SlowReplica(LocalReplica):
    """A proposal takes two seconds."""

    pending = most_pending = 0

    async def propose(self, command, /, *, timeout_s):
        self.pending += 1
        self.most_pending = max(self.most_pending, self.pending)
        await asyncio.sleep(2)
        self.pending -= 1
        return await super().propose(command, timeout_s=timeout_s)


@pytest.fixture
def context(store):
    return ApiContext(store, SlowReplica(store))


async def outcome(context, request, timeout_s=60):
    call, now_s = LocalCall(request.SerializeToString()), asyncio.get_running_loop().time
    if timeout_s is not None:
        end_s = now_s() + timeout_s
        call.time_left_s = lambda: end_s - now_s()
    name = type(request).__name__.removesuffix("Request")
    try:
        async with asyncio.timeout(timeout_s):
            await answer(build_methods(context)[f"/etcdserverpb.KV/{name}"], call)
    except ApiError as error:
        return error.message
    return OK


def outcomes(*requests, after_50_s=lambda: None):
    async def run():
        asyncio.get_running_loop().call_later(50, after_50_s)
        return await asyncio.gather(*requests)

    return run_virtually(run())


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("timeout_s", [51, None])
def test_a_read_waits_for_memory_until_its_deadline(context, timeout_s):
    fill(context.store, *(PutRequest(key=b"%d" % i, value=LARGE.value) for i in range(50)))
    download = LocalCall()
    assert context.share_for(download).try_grow(RESPONSES_BYTES_MAX)
    read = outcome(context, everything(), timeout_s)
    assert outcomes(read, after_50_s=download.sent_callbacks[0]) == [OK]


def test_a_write_waits_for_garbage_collection_until_its_deadline(context):
    room = context.disk_admission
    room.update([DiskLimit(1, context.store.written_bytes, is_collecting=True)], is_short=False)
    writes = [outcome(context, SMALL, timeout_s) for timeout_s in (60, 40, None)]
    assert outcomes(*writes, after_50_s=lambda: room.update([], is_short=False)) == [OK, TOO_MANY, TOO_MANY]


def test_a_write_waits_for_disk_space_that_another_has_reserved(context):
    room, needed_bytes = context.disk_admission, DISK_BYTES_PER_BYTE * SMALL.ByteSize()
    room.update([DiskLimit(needed_bytes, context.store.written_bytes)], is_short=False)

    async def reserve():
        with room.reserve(needed_bytes, 0):
            await asyncio.sleep(5)

    assert outcomes(reserve(), outcome(context, SMALL)) == [None, OK]


def test_large_writes_take_turns_within_their_deadlines_and_the_limit(context, monkeypatch):
    monkeypatch.setattr(large_writes, "PROPOSED_BYTES_MAX", 2 * LARGE.ByteSize())
    monkeypatch.setattr(large_writes, "HELD_BYTES_MAX", 12 * LARGE.ByteSize())
    writes = [outcome(context, LARGE, timeout_s) for timeout_s in (60, 60, 1, *[60] * 10)]
    assert outcomes(*writes) == [OK, OK, TOO_MANY, *[OK] * 9, TOO_MANY]
    assert context.replica.most_pending == 2
    assert context._large_writes._held_bytes == context._large_writes._proposed_bytes == 0


@pytest.mark.parametrize(
    ("failure", "timeout_s", "expected"),
    [
        (Overloaded("a thin link"), 70, OK),
        (Overloaded("a thin link"), 40, TOO_MANY),
        (OutcomeUnknown("late"), 70, "etcdserver: request timed out"),
    ],
)
def test_a_large_write_is_proposed_again_only_after_a_refusal(context, failure, timeout_s, expected):
    context.access.has_caught_up, context.replica.failure = True, failure
    write = outcome(context, LARGE, timeout_s)
    assert outcomes(write, after_50_s=lambda: setattr(context.replica, "failure", None)) == [expected]


async def test_etcds_snapshot_waits_for_other_backups(context, monkeypatch):
    monkeypatch.setattr(backups, "BACKUPS_MAX", 1)
    monkeypatch.setattr(backups, "WAITING_BACKUPS_MAX", 1)
    service = backups.BackupService(context)
    first, second, third = (service.etcd_snapshot(None, LocalCall()) for _ in range(3))
    await anext(first)
    waiting = asyncio.ensure_future(anext(second))
    await asyncio.sleep(0)
    with pytest.raises(ApiError, match=TOO_MANY):
        await anext(third)
    assert context.replica.barriers == 1, "the second has begun"
    await first.aclose()
    await waiting
    await second.aclose()
