"""All responses that are being built or sent at the same time share one memory budget."""

import asyncio
from collections.abc import Callable

import pytest

from kvstore.errors import TOO_MANY_REQUESTS, ApiError
from kvstore.mvcc import response_limits as response_limits
from kvstore.mvcc.response_limits import ResponseMemory, ResponseShare
from kvstore.pb.rpc_pb2 import PutRequest, RangeRequest, RequestOp, TxnRequest
from kvstore.server import ApiContext, answer, build_methods
from kvstore.store import Store
from tests.support.kvstore.helpers import DEADLINE_S, everything, fill, until
from tests.support.kvstore.replicas import LocalCall, LocalReplica

LARGE = 100_000


@pytest.fixture(autouse=True)
def limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(response_limits, "SMALL_BYTES", 1000)
    monkeypatch.setattr(response_limits, "MEDIUM_BYTES", 10_000)
    monkeypatch.setattr(response_limits, "HEADROOM_BYTES", 20_000)
    monkeypatch.setattr(response_limits, "RESPONSES_BYTES_MAX", 1_000_000)


def test_a_share_grows_while_there_is_memory_and_is_given_back() -> None:
    memory = ResponseMemory()
    sent: list[Callable[[], None]] = []
    first, second = (ResponseShare(memory, sent.append) for _ in range(2))
    assert first.try_grow(1000)
    assert not memory.taken_bytes and not sent  # a small answer costs no accounts
    assert first.try_grow(700_000)
    assert second.try_grow(299_000)
    assert not second.try_grow(1)
    assert ResponseShare(memory, sent.append).try_grow(1000)
    [first_sent, second_sent] = sent
    first_sent()
    assert second.try_grow(1)
    second_sent()
    assert memory.taken_bytes == 0


async def test_reads_that_are_not_sent_yet_hold_their_memory(store: Store, monkeypatch) -> None:
    """For ranges, sorted ranges, and ranges in a txn. Small answers are not counted."""
    monkeypatch.setattr(response_limits, "WAITING_READS_MAX", 0)
    fill(store, *(PutRequest(key=b"%d" % i, value=bytes(LARGE)) for i in range(6)))
    methods = build_methods(ApiContext(store, LocalReplica(store)))

    async def read(request: RangeRequest | TxnRequest) -> LocalCall:
        path = "Txn" if isinstance(request, TxnRequest) else "Range"
        call = LocalCall(request.SerializeToString())
        await answer(methods[f"/etcdserverpb.KV/{path}"], call)
        return call

    newest = everything(sort_order=RangeRequest.DESCEND, sort_target=RangeRequest.MOD, limit=6)
    txn = TxnRequest(success=[RequestOp(request_range=everything())])
    for request in (everything(), everything(limit=6), newest, txn):
        first = await read(request)
        with pytest.raises(ApiError, match="too many requests") as caught:
            await read(request)
        assert caught.value.retryable and caught.value.applied == "no"
        await read(everything(keys_only=True))
        for sent in first.sent_callbacks:
            sent()
        for sent in (await read(request)).sent_callbacks:
            sent()


def test_large_responses_leave_headroom_for_medium_ones() -> None:
    memory = ResponseMemory()
    sizes = 1_000_000, 10_001, 10_000, 10_000, 10_000
    granted = [ResponseShare(memory, lambda _: None).try_grow(size) for size in sizes]
    assert granted == [True, False, True, True, False]


class Member:
    """Has memory for one response with all of its keys, but not for two."""

    def __init__(self, store):
        fill(store, *(PutRequest(key=b"%d" % i, value=bytes(LARGE)) for i in range(8)))
        context = ApiContext(store, LocalReplica(store))
        self.memory, self._methods = context._response_memory, build_methods(context)

    async def read_unsent(self, request):
        """Return the response, and a function that reports it as sent."""
        path = "Txn" if isinstance(request, TxnRequest) else "Range"
        call = LocalCall(request.SerializeToString())
        response = await answer(self._methods[f"/etcdserverpb.KV/{path}"], call)
        return response, lambda: [sent() for sent in call.sent_callbacks]

    async def read(self, request):
        response, send = await self.read_unsent(request)
        await asyncio.sleep(0)
        send()
        return response


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    "read",
    [
        everything(),
        everything(limit=7),
        everything(limit=7, sort_order=RangeRequest.DESCEND, sort_target=RangeRequest.MOD),
        TxnRequest(success=[RequestOp(request_range=everything(limit=3))] * 2),
    ],
)
async def test_reads_wait_for_memory_and_return_the_same(store, read):
    member = Member(store)
    alone, send = await member.read_unsent(read)
    reads = asyncio.gather(*(member.read(read) for _ in range(20)))
    await until(lambda: len(member.memory.waiting) == 20)
    one_key = RangeRequest(key=b"0", range_end=b"1")  # with a limit of 1, the uncompiled code would hold two
    assert await member.read(one_key), "a read that fits does not wait for the others"
    send()
    assert set(await reads) == {alone}
    assert member.memory.taken_bytes == 0


@pytest.mark.parametrize("is_granted", [False, True])
async def test_the_queue_is_limited_and_a_cancelled_read_leaves_it(store, monkeypatch, is_granted):
    monkeypatch.setattr(response_limits, "WAITING_READS_MAX", 1)
    member = Member(store)
    _, send = await member.read_unsent(everything())
    waiting = asyncio.create_task(member.read(everything()))
    await until(lambda: member.memory.waiting)
    with pytest.raises(ApiError, match="too many requests"):
        await member.read(everything())
    if is_granted:
        send()
    waiting.cancel()
    await asyncio.wait([waiting])
    send()
    assert (member.memory.taken_bytes, member.memory.waiting) == (0, {})


async def test_a_read_that_can_never_fit_is_not_told_to_retry(store):
    member = Member(store)
    with pytest.raises(ApiError, match="response is too large"):
        await member.read(TxnRequest(success=[RequestOp(request_range=everything())] * 2))
    assert member.memory.taken_bytes == 0


async def test_a_read_does_not_miss_memory_that_is_freed_just_before_it_waits():
    memory, sent = ResponseMemory(), []
    other, share = (ResponseShare(memory, sent.append) for _ in range(2))
    assert other.try_grow(1_000_000)

    async def read():
        if not share.try_grow(LARGE):
            sent[0]()
            raise TOO_MANY_REQUESTS.error()

    await asyncio.wait_for(share.run(read), DEADLINE_S)
