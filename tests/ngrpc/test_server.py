"""How the server stops, limits calls, and treats its handlers."""

import asyncio
import gc
import logging
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

import ngrpc
from ngrpc._http2 import Connection
from ngrpc.rpc.link import Link
from tests.ngrpc.calls import caller, echoed, status_of
from tests.ngrpc.conftest import Serve, until
from tests.support.grpc_handlers import Paths
from tests.support.http2_client import REQUEST

unary = ngrpc.unary_unary_rpc_method_handler


class Waiting:
    """A handler that answers when the test allows it."""

    def __init__(self) -> None:
        self.begun = asyncio.Event()
        self.may_end = asyncio.Event()
        self.ended = asyncio.Event()

    async def __call__(self, request: bytes, context: Any) -> bytes:
        self.begun.set()
        try:
            await self.may_end.wait()
        finally:
            for _ in range(20):  # turns of the event loop, to put things in order
                await asyncio.sleep(0)
            self.ended.set()
        return request


# How it stops ------------------------------------------------------------------------------------------


async def test_within_the_grace_every_call_is_answered(serve: Serve) -> None:
    waiting = Waiting()
    channel, call = caller(await serve({"/a": unary(waiting), "/b": unary(echoed)}))
    under_way = asyncio.ensure_future(call(b"first"))
    await waiting.begun.wait()
    # These are on their way while the server announces that it stops.
    other = channel.unary_unary("/b")
    late = [asyncio.ensure_future(other(b"%d" % number)) for number in range(50)]
    stopping = asyncio.ensure_future(serve.server.stop(30))
    assert await asyncio.gather(*late) == [b"%d" % number for number in range(50)]
    assert not stopping.done()
    waiting.may_end.set()
    assert await under_way == b"first"
    await stopping
    assert serve.server.call_count == 0
    assert not serve.server.links
    await channel.close()


async def test_grpcio_gets_its_answers_from_a_server_that_stops(serve: Serve) -> None:
    waiting = Waiting()
    port = await serve({"/a": unary(waiting)})
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary("/a")
        under_way = [asyncio.ensure_future(call(b"%d" % number)) for number in range(50)]
        await until(lambda: serve.server.call_count == 50)
        stopping = asyncio.ensure_future(serve.server.stop(30))
        await until(lambda: not serve.server._ports._listeners)
        waiting.may_end.set()
        assert await asyncio.gather(*under_way) == [b"%d" % number for number in range(50)]
        await stopping


async def test_a_connection_that_waits_when_the_server_stops_is_served(serve: Serve) -> None:
    port = await serve({"/a": unary(echoed)})
    connected = socket.create_connection(("127.0.0.1", port))  # the event loop cannot accept it meanwhile
    client = Connection(True)
    stream = client.open([(name, b"/a" if name == b":path" else value) for name, value in REQUEST])
    stream.send(b"early")
    stream.finish()
    connected.sendall(client.output())
    stopping = asyncio.ensure_future(serve.server.stop(30))
    reader, writer = await asyncio.open_connection(sock=connected)
    while not stream.is_ended:
        client.receive(await reader.read(65536))
        writer.write(client.output())
    assert stream.take() == b"early"
    await stopping
    writer.close()


async def test_a_client_goes_elsewhere_when_the_server_leaves(tmp_path: Path) -> None:
    """After GOAWAY new calls use a new connection, and the old one completes its calls."""
    target = f"unix:{tmp_path / 'socket'}"
    waiting = Waiting()
    first = ngrpc.server(handlers=[Paths({"/a": unary(waiting)})])
    first.add_insecure_port(target)
    await first.start()
    channel, call = caller(target)
    under_way = asyncio.ensure_future(call(b"old"))
    await waiting.begun.wait()
    stopping = asyncio.ensure_future(first.stop(30))
    await until(lambda: channel.live_link is None)
    second = ngrpc.server(handlers=[Paths({"/a": unary(echoed)})])
    second.add_insecure_port(target)
    await second.start()
    assert await call(b"new") == b"new"
    waiting.may_end.set()
    assert await under_way == b"old"
    await stopping
    await channel.close()
    await second.stop(None)


async def large(request: bytes, context: Any) -> bytes:
    """Calls back when its call has ended."""
    context.add_done_callback(lambda _: OVER.append(request))
    return bytes(3_000_000)


OVER: list[bytes] = []


async def test_a_call_lasts_until_its_large_answer_was_read(serve: Serve) -> None:
    """Handlers can rely on this, because the answer is in memory until then."""
    OVER.clear()
    channel = ngrpc.insecure_channel(f"127.0.0.1:{await serve({'/a': unary(large)})}")
    call = channel.unary_stream("/a")(b"1")
    await call.initial_metadata()
    assert not OVER
    assert len(await call.read()) == 3_000_000
    await until(lambda: OVER)
    assert await call.code() is ngrpc.StatusCode.OK
    await channel.close()


async def test_a_large_answer_that_its_client_does_not_read_is_cancelled(serve: Serve) -> None:
    OVER.clear()
    path = "/test.Service/Method"
    port = await serve({path: unary(large)}, options=[("ngrpc.stalled_write_ms", 50)])
    _, writer = await asyncio.open_connection("127.0.0.1", port)
    client = Connection(True)
    call = client.open(REQUEST)
    call.send(b"1")
    call.finish()
    writer.write(client.output())
    await until(lambda: OVER)
    [link] = serve.server.links
    assert link.http2.unsent_bytes == 0
    writer.close()


@pytest.mark.parametrize("grace_s", [None, 0.01])
async def test_after_the_grace_calls_are_cut_and_their_handlers_have_ended(serve: Serve, grace_s) -> None:
    waiting = Waiting()
    channel, call = caller(await serve({"/a": unary(waiting)}))
    under_way = asyncio.ensure_future(call(b""))
    await waiting.begun.wait()
    await serve.server.stop(grace_s)
    assert waiting.ended.is_set()
    assert serve.server.call_count == 0
    assert (await status_of(under_way))[0] == "UNAVAILABLE"
    assert (await status_of(call(b"")))[0] == "UNAVAILABLE"
    await channel.close()


async def test_traffic_is_counted_beyond_the_end_of_a_connection(serve: Serve) -> None:
    port = await serve({"/a": unary(echoed)})
    for round_number in range(1, 3):
        channel, call = caller(port)
        assert await call(b"x" * 10_000) == b"x" * 10_000
        living = serve.server.traffic
        assert 10_000 * round_number < min(living) and max(living) < 10_500 * round_number
        (link,) = serve.server.links
        await channel.close()
        await link.closed
        ended = serve.server.traffic
        assert ended.received >= living.received and ended.sent >= living.sent


async def test_idle_connections_do_not_use_up_the_grace(serve: Serve) -> None:
    channel, call = caller(await serve({"/a": unary(echoed)}))
    assert await call(b"x") == b"x"
    async with asyncio.timeout(30):
        await serve.server.stop(3600)
    await channel.close()


async def test_a_server_that_never_started_gives_its_port_back() -> None:
    server = ngrpc.server()
    port = server.add_insecure_port("127.0.0.1:0")
    with pytest.raises(RuntimeError, match="in use"):
        ngrpc.server().add_insecure_port(f"127.0.0.1:{port}")
    await server.stop(None)
    again = ngrpc.server()
    assert again.add_insecure_port(f"127.0.0.1:{port}") == port
    await again.stop(None)
    assert not await again.wait_for_termination()


# What it answers ---------------------------------------------------------------------------------------


async def test_methods_that_nobody_answers(serve: Serve) -> None:
    channel, call = caller(await serve({}), "/no/such")
    assert await status_of(call(b"")) == ("UNIMPLEMENTED", "Method not found!")
    await channel.close()


@pytest.mark.slow
async def test_thousands_of_paths_leave_no_trace(serve: Serve) -> None:
    class Any_(ngrpc.GenericRpcHandler):
        def service(self, handler_call_details: Any) -> Any:
            return unary(echoed)

    channel, _ = caller(await serve({}))
    serve.server.add_generic_rpc_handlers((Any_(),))
    for start in range(0, 3000, 500):
        calls = [channel.unary_unary(f"/{number}")(b"") for number in range(start, start + 500)]
        await asyncio.gather(*calls)
    assert len(serve.server.known_handlers) <= 1024
    assert await channel.unary_unary("/" + "x" * 5000)(b"x") == b"x"
    assert max(map(len, serve.server.known_handlers)) < 300
    await channel.close()


async def test_a_generic_handler_that_fails_harms_one_call(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    class Failing(ngrpc.GenericRpcHandler):
        def service(self, handler_call_details: Any) -> Any:
            raise KeyError("a secret")

    waiting = Waiting()
    channel, call = caller(await serve({"/a": unary(waiting)}))
    serve.server.add_generic_rpc_handlers((Failing(),))
    other = asyncio.ensure_future(call(b"fine"))
    await waiting.begun.wait()
    with caplog.at_level(logging.CRITICAL):
        code, text = await status_of(channel.unary_unary("/b")(b""))
    assert (code, "secret" in text) == ("UNKNOWN", False)
    waiting.may_end.set()
    assert await other == b"fine"
    await channel.close()


async def test_a_generic_handler_sees_the_metadata_of_each_call(serve: Serve) -> None:
    async def refused(request: bytes, context: Any) -> bytes:
        await context.abort(ngrpc.StatusCode.UNAUTHENTICATED, "no token")

    class Guarded(ngrpc.GenericRpcHandler):
        def service(self, handler_call_details: Any) -> Any:
            is_known = ("token", "secret") in handler_call_details.invocation_metadata
            return unary(echoed if is_known else refused)

    port = await serve({})
    serve.server.add_generic_rpc_handlers((Guarded(),))
    channel, call = caller(port)
    assert await call(b"x", metadata=(("token", "secret"),)) == b"x"
    assert await status_of(call(b"x")) == ("UNAUTHENTICATED", "no token")
    await channel.close()


async def test_a_limit_of_calls(serve: Serve) -> None:
    waiting = Waiting()
    channel, call = caller(await serve({"/a": unary(waiting)}, maximum_concurrent_rpcs=1))
    first = asyncio.ensure_future(call(b"first"))
    await waiting.begun.wait()
    assert await status_of(call(b"")) == ("RESOURCE_EXHAUSTED", "Concurrent RPC limit exceeded!")
    waiting.may_end.set()
    assert await first == b"first"
    assert await call(b"second") == b"second"
    await channel.close()


async def test_handlers_may_cancel_or_abort_in_any_way(serve: Serve) -> None:
    async def cancelled(request: bytes, context: Any) -> bytes:
        raise asyncio.CancelledError

    async def others_abort(request: bytes, context: Any) -> bytes:
        raise ngrpc.AbortError("of another call")

    async def aborts_well(request: bytes, context: Any) -> bytes:
        await context.abort(ngrpc.StatusCode.OK, "fine?")
        return b""

    async def swallows(request: bytes, context: Any) -> bytes:
        try:
            await context.abort(7, "no")
        except ngrpc.AbortError:
            return b"yes"
        return b""

    behaviours = {"/a": cancelled, "/b": others_abort, "/c": aborts_well, "/d": swallows}
    channel, call = caller(await serve({path: unary(behaviour) for path, behaviour in behaviours.items()}))
    assert await status_of(call(b"")) == ("CANCELLED", "the handler was cancelled")
    assert await status_of(channel.unary_unary("/b")(b"")) == ("UNKNOWN", "another call was aborted")
    assert await status_of(channel.unary_unary("/c")(b"")) == ("UNKNOWN", "fine?")
    assert await status_of(channel.unary_unary("/d")(b"")) == ("PERMISSION_DENIED", "no")
    assert serve.server.call_count == 0
    await channel.close()


async def test_a_handler_that_stops_reading_closes_what_it_read_from(serve: Serve) -> None:
    closed = asyncio.Event()

    async def numbers(request: bytes, context: Any) -> AsyncIterator[bytes]:
        try:
            while True:
                yield b"x" * 10_000
        finally:
            closed.set()

    channel, _ = caller(await serve({"/a": ngrpc.unary_stream_rpc_method_handler(numbers)}))
    call = channel.unary_stream("/a")(b"")
    assert len(await call.read()) == 10_000
    call.cancel()
    await closed.wait()
    await channel.close()


async def test_simultaneous_writes_are_refused(serve: Serve) -> None:
    async def behaviour(request: bytes, context: Any) -> None:
        big = b"x" * 3_000_000
        first = asyncio.ensure_future(context.write(big))
        await asyncio.sleep(0)
        with pytest.raises(ngrpc.UsageError, match="another write is in progress"):
            await context.write(b"lost")
        await first

    channel, _ = caller(await serve({"/a": ngrpc.unary_stream_rpc_method_handler(behaviour)}))
    assert [len(message) async for message in channel.unary_stream("/a")(b"")] == [3_000_000]
    await channel.close()


async def test_a_slow_reader_gets_everything(serve: Serve) -> None:
    """Neither side sends anything else while windows open again."""
    total = 40

    async def count(requests: AsyncIterator[bytes], context: Any) -> bytes:
        await client_waits.wait()
        return b"%d" % len([len(request) async for request in requests])

    channel, _ = caller(await serve({"/a": ngrpc.stream_unary_rpc_method_handler(count)}))
    client_waits = asyncio.Event()
    call = channel.stream_unary("/a")()

    async def write() -> None:
        for _ in range(total):
            await call.write(b"x" * 60_000)
        await call.done_writing()

    writing = asyncio.ensure_future(write())
    await until(lambda: call._writer is not None)
    client_waits.set()
    await writing
    assert await call == b"%d" % total
    await channel.close()


# Nothing is left behind --------------------------------------------------------------------------------


@pytest.mark.sampled(cases=1)
async def test_calls_leave_no_garbage(serve: Serve) -> None:
    channel, call = caller(await serve({"/a": unary(echoed)}))
    await call(b"")
    gc.collect()
    gc.disable()
    try:
        before = len(gc.get_objects())
        for _ in range(200):
            assert await call(b"x", timeout=5) == b"x"
        after = len(gc.get_objects())
    finally:
        gc.enable()
    assert after - before < 200, "something is left of each call"
    await channel.close()


async def test_a_task_that_is_cancelled_before_it_begins_is_counted_out(serve: Serve) -> None:
    waiting = Waiting()
    port = await serve({"/a": unary(waiting)})
    channel, call = caller(port)
    await channel.channel_ready()
    await until(lambda: serve.server.links)
    (link,) = serve.server.links
    call(b"")
    client = channel.live_link
    assert client is not None
    asked = client.http2.output()
    for stream in client.http2.streams.values():
        stream.reset(8)
    given_up = client.http2.output()
    # Both arrive before the event loop runs a task.
    link.data_received(asked)
    assert serve.server.call_count == 1
    link.data_received(given_up)
    assert serve.server.call_count == 0
    await asyncio.sleep(0)
    assert not waiting.begun.is_set()
    await channel.close()


async def test_links_are_garbage_at_once(serve: Serve) -> None:
    def links() -> list[Link]:
        return [found for found in gc.get_objects() if type(found) is Link]

    port = await serve({"/a": unary(echoed)})
    gc.collect()
    others = links()  # which are held by errors of other tests
    gc.disable()
    try:
        channel, call = caller(port)
        assert await call(b"x") == b"x"
        await channel.close()
        await until(lambda: not serve.server.links)
        await asyncio.sleep(0)
        del channel, call
        assert links() == others
    finally:
        gc.enable()


async def test_calls_refused_before_their_handler_get_the_refusal_metadata(serve: Serve) -> None:
    async def refuse(request: bytes, context: Any) -> bytes:
        await context.abort(ngrpc.StatusCode.RESOURCE_EXHAUSTED)

    waiting = Waiting()
    port = await serve(
        {"/a": unary(waiting), "/b": unary(refuse)},
        options=[("grpc.max_receive_message_length", 100)],
        maximum_concurrent_rpcs=1,
        refusal_metadata=(("seen", "no"),),
    )
    channel, call = caller(port)

    async def trailers_of(path: str, request: bytes) -> dict[str, str]:
        with pytest.raises(ngrpc.AioRpcError, match="RESOURCE_EXHAUSTED") as caught:
            await channel.unary_unary(path)(request, timeout=30)
        return dict(caught.value.trailing_metadata())

    assert await trailers_of("/b", b"") == {}
    assert await trailers_of("/b", bytes(101)) == {"seen": "no"}
    under_way = asyncio.ensure_future(call(b""))
    await waiting.begun.wait()
    assert await trailers_of("/b", b"") == {"seen": "no"}
    waiting.may_end.set()
    await under_way
    await channel.close()
