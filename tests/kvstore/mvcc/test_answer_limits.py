"""All responses that are being built or sent at the same time share one memory budget."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvstore import ApiContext, ApiError, Store, build_methods
from kvstore.mvcc import answer_limits
from kvstore.mvcc.answer_limits import AnswerMemory, AnswerShare
from kvstore.pb.rpc_pb2 import PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest
from kvstore.server import answer
from tests.support.kvstore.helpers import everything, fill
from tests.support.kvstore.replicas import LocalCall, LocalReplica

LARGE = 100_000


@pytest.fixture(autouse=True)
def limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answer_limits, "SMALL_BYTES", 1000)
    monkeypatch.setattr(answer_limits, "MEDIUM_BYTES", 10_000)
    monkeypatch.setattr(answer_limits, "HEADROOM_BYTES", 20_000)
    monkeypatch.setattr(answer_limits, "ANSWERS_BYTES_MAX", 1_000_000)


def test_a_share_grows_while_there_is_memory_and_is_given_back() -> None:
    memory = AnswerMemory()
    sent: list[Callable[[], None]] = []
    first, second = (AnswerShare(memory, sent.append) for _ in range(2))
    assert first.try_grow(1000)
    assert not memory.taken_bytes and not sent  # a small answer costs no accounts
    assert first.try_grow(700_000)
    assert second.try_grow(299_000)
    assert not second.try_grow(1)
    assert AnswerShare(memory, sent.append).try_grow(1000)
    [first_sent, second_sent] = sent
    first_sent()
    assert second.try_grow(1)
    second_sent()
    assert memory.taken_bytes == 0


async def test_reads_that_are_not_sent_yet_hold_their_memory(store: Store) -> None:
    """For ranges, sorted ranges, and ranges in a txn. Small answers are not counted."""
    fill(store, *(PutRequest(key=b"%d" % i, value=bytes(LARGE)) for i in range(6)))
    methods = build_methods(ApiContext(store, LocalReplica(store)))

    async def read(request: RangeRequest | TxnRequest) -> LocalCall:
        path = "Txn" if isinstance(request, TxnRequest) else "Range"
        call = LocalCall(request.SerializeToString())
        await answer(methods[f"/etcdserverpb.KV/{path}"], call)
        return call

    newest = everything(sort_order=RangeRequest.DESCEND, sort_target=RangeRequest.MOD, limit=6)
    for request in (everything(), newest, TxnRequest(success=[RequestOp(request_range=everything())])):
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
    memory = AnswerMemory()
    sizes = 1_000_000, 10_001, 10_000, 10_000, 10_000
    granted = [AnswerShare(memory, lambda _: None).try_grow(size) for size in sizes]
    assert granted == [True, False, True, True, False]


async def test_pages_get_shorter_while_memory_is_short(store: Store) -> None:
    keys = [b"%d" % i for i in range(6)]
    fill(store, *(PutRequest(key=key, value=bytes(LARGE)) for key in keys))
    method = build_methods(ApiContext(store, LocalReplica(store)))["/etcdserverpb.KV/Range"]
    request = everything(limit=6).SerializeToString()
    pages = [RangeResponse.FromString(await answer(method, LocalCall(request))) for _ in range(5)]
    assert (len(pages[0].kvs), len(pages[-1].kvs)) == (6, 1)
    for page in pages:
        assert [kv.key for kv in page.kvs] == keys[: len(page.kvs)]
        assert (page.count, page.more) == (6, len(page.kvs) < 6)
