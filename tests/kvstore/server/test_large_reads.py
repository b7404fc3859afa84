"""RangeStream, and clients that read large responses slowly."""

from contextlib import aclosing

import pytest

from kvstore.errors import ApiError, Code
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    RequestOp,
    TxnRequest,
)
from kvstore.server import ApiContext, build_methods
from kvstore.server.ports.grpc_server import GrpcServer, GrpcServerSettings
from kvstore.server.requests.dispatch import answer, answer_stream
from kvstore.server.services import kv
from tests.support.http2_client import client_of
from tests.support.kvstore.helpers import everything, fill, until
from tests.support.kvstore.replicas import LocalCall, LocalReplica

MIB = 1024 * 1024
KV = "/etcdserverpb.KV/"


@pytest.fixture
def methods(store):
    return build_methods(ApiContext(store, LocalReplica(store)))


@pytest.fixture
def small_pages(store, monkeypatch):
    monkeypatch.setattr(kv, "BULK_REPLY_BYTES", 1000)
    monkeypatch.setattr(kv, "STREAM_PAGE_KEYS", 4)
    fill(store, *(PutRequest(key=b"%02d" % i, value=bytes(3 * i * i)) for i in range(20)))


def stream(methods, request):
    return answer_stream(methods[KV + "RangeStream"], LocalCall(request.SerializeToString()))


@pytest.mark.sampled(cases=8)
@pytest.mark.parametrize(
    "read",
    [
        *(everything(limit=limit) for limit in (-1, 0, 1, 4, 15, 20, 21, 2**63 - 1)),
        everything(revision=15),
        everything(keys_only=True, sort_order=RangeRequest.ASCEND),
        everything(count_only=True),
        RangeRequest(key=b"03", range_end=b"17"),
        RangeRequest(key=b"19"),
        RangeRequest(key=b"none"),
    ],
)
async def test_a_stream_equals_a_range_despite_writes(store, methods, small_pages, read):
    whole = RangeResponse.FromString(await answer(methods[KV + "Range"], LocalCall(read.SerializeToString())))
    merged = RangeResponse()
    async for reply in stream(methods, read):
        assert merged == RangeResponse(kvs=merged.kvs), "only the last message has other fields"
        page = RangeStreamResponse.FromString(reply).range_response
        assert len(page.kvs) <= (4 if len(reply) < 1000 else 1)
        merged.MergeFrom(page)
        fill(store, PutRequest(key=b"12"), PutRequest(key=b"13a"), DeleteRangeRequest(key=b"14"))
    assert merged == whole


async def test_a_compaction_ends_a_stream(store, methods, small_pages):
    async with aclosing(stream(methods, everything())) as replies:
        await anext(replies)
        fill(store, PutRequest(key=b"x"), CompactionRequest(revision=store.revision + 1))
        with pytest.raises(ApiError, match="compacted"):
            await anext(replies)


@pytest.mark.parametrize("options", [{"sort_order": 2}, {"sort_target": 3}, {"max_create_revision": 3}])
async def test_a_stream_neither_sorts_nor_filters(methods, options):
    with pytest.raises(ApiError) as caught:
        await anext(stream(methods, everything(**options)))
    assert caught.value.code is Code.UNIMPLEMENTED


class LittleMemory(GrpcServerSettings):
    def options(self):
        return [*super().options(), ("ngrpc.max_connection_bytes", 3 * MIB)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "read", "values"),
    [
        ("Range", RangeRequest(key=b"0"), 1),
        ("Range", everything(), 4),
        ("Txn", TxnRequest(success=[RequestOp(request_range=everything())]), 4),
        ("RangeStream", everything(), 4),
    ],
)
async def test_a_slow_reader_gets_backpressure_and_no_error(store, methods, method, read, values):
    value_bytes, reads = 1_200_000, 24 // values
    fill(store, *(PutRequest(key=b"%d" % i, value=bytes(value_bytes)) for i in range(4)))
    server = GrpcServer(methods, LittleMemory())
    async with client_of(await server.start("127.0.0.1:0"), message_bytes_max=8 * MIB) as client:
        streams = [client.call((KV + method).encode(), read.SerializeToString()) for _ in range(reads)]
        await client.send()
        await until(lambda: server._server.links)
        [link] = server._server.links
        await until(lambda: any(budget._waiting for budget in link._send_budgets.values()))

        put = client.call(KV.encode() + b"Put", PutRequest(key=b"small").SerializeToString())
        await client.send()
        await until(lambda: store.get_nowait(b"small"))
        received_bytes = 0
        while not all(each.is_ended for each in streams):
            assert link.http2.unsent_bytes < 3 * MIB + 4 * value_bytes
            client.http2.receive(await client.reader.read(MIB))
            received_bytes += sum(len(message) for each in streams for message in iter(each.take, None))
            await client.send()
        assert {(await client.hear(each))[b"grpc-status"] for each in [put, *streams]} == {b"0"}
        assert received_bytes // value_bytes == 24
        assert not server._server.reserved_bytes.total()
    await server.stop(0)
