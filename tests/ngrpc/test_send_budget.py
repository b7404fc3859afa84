"""Large responses that a client has not read harm no smaller call, and give their room back."""

import pytest

import ngrpc
from ngrpc._http2 import CANCEL
from tests.ngrpc.conftest import until
from tests.support.http2_client import client_of

HUGE = b"12000000"
"""More than the limit of the whole server."""


@pytest.fixture
async def port(serve):
    async def unary(request, context):
        return bytes(int(request.split()[0]))

    async def stream(request, context):
        yield bytes(int(request))

    async def reserving(request, context):
        await ngrpc.reserve_room(context, int(request))
        return bytes(int(request))

    handlers = {
        "/unary": ngrpc.unary_unary_rpc_method_handler(unary),
        "/stream": ngrpc.unary_stream_rpc_method_handler(stream),
        "/reserving": ngrpc.unary_unary_rpc_method_handler(reserving),
    }
    options = [("ngrpc.max_server_bytes", 6_000_000), ("grpc.max_receive_message_length", 1_000_000)]
    return await serve(handlers, options=options)


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("path", [b"/unary", b"/stream"])
async def test_an_unread_response_refuses_only_its_own_kind(serve, port, path):
    async with client_of(port, message_bytes_max=2**24) as client, client_of(port) as other:
        first = client.call(path, HUGE)
        await client.send()
        await until(lambda: serve.server.reserved_bytes.total())
        upload = other.call(b"/unary", b"200000 " + b"x" * 500_000)
        assert (await other.hear(upload))[b"grpc-status"] == b"0"
        calls = [
            first,
            client.call(b"/unary", b"10"),
            client.call(b"/unary", b"200000"),
            client.call(path, HUGE),
        ]
        assert [(await client.hear(call))[b"grpc-status"] for call in calls] == [b"0", b"0", b"0", b"8"]
    await until(lambda: not serve.server.links and not serve.server.call_count)
    assert serve.server.reserved_bytes.total() == serve.server.memory.used_bytes == 0


async def test_cancelled_calls_make_room_for_the_next(serve, port):
    async with client_of(port, message_bytes_max=2**24) as client:
        sending, waiting, last = (client.call(b"/reserving", HUGE) for _ in range(3))
        await client.send()
        await until(lambda: serve.server.call_count == 3 and serve.server.reserved_bytes.total())
        assert serve.server.reserved_bytes.total() == int(HUGE)
        waiting.reset(CANCEL)
        sending.reset(CANCEL)
        assert (await client.hear(last))[b"grpc-status"] == b"0"
    assert not serve.server.reserved_bytes.total()
