"""All responses that are being built or sent at the same time share one memory budget."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvstore import ApiContext, ApiError, Store, build_methods
from kvstore.mvcc import answer_limits
from kvstore.mvcc.answer_limits import AnswerMemory, AnswerShare
from kvstore.pb.rpc_pb2 import PutRequest, RangeRequest, RequestOp, TxnRequest
from kvstore.server import answer
from tests.support.kvstore.helpers import everything, fill
from tests.support.kvstore.replicas import LocalCall, LocalReplica

LARGE = 100_000


@pytest.fixture(autouse=True)
def limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answer_limits, "SMALL_BYTES", 1000)
    monkeypatch.setattr(answer_limits, "ANSWERS_BYTES_MAX", 1_000_000)


def test_a_share_grows_while_there_is_memory_and_is_given_back() -> None:
    memory = AnswerMemory()
    sent: list[Callable[[], None]] = []
    first, second = (AnswerShare(memory, sent.append) for _ in range(2))
    first.grow(1000)
    assert not memory.taken_bytes and not sent  # a small answer costs no accounts
    first.grow(700_000)
    second.grow(299_000)
    with pytest.raises(ApiError, match="too many requests") as caught:
        second.grow(1)
    assert caught.value.retryable and caught.value.applied == "no"
    AnswerShare(memory, sent.append).grow(1000)
    [first_sent, second_sent] = sent
    first_sent()
    second.grow(1)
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
        with pytest.raises(ApiError, match="too many requests"):
            await read(request)
        await read(everything(keys_only=True))
        for sent in first.sent_callbacks:
            sent()
        for sent in (await read(request)).sent_callbacks:
            sent()
