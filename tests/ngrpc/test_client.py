"""The client when something fails, and when its caller cancels."""

import asyncio
import gc
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import IO, Any

import pytest

import ngrpc
from ngrpc._http2 import Connection, Stream
from ngrpc.rpc.client import ClientLink
from tests.ngrpc.calls import status_of
from tests.ngrpc.conftest import Serve, until


@asynccontextmanager
async def answering(
    behaviour: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
) -> AsyncIterator[ngrpc.Channel]:
    """A channel to a server that does not speak gRPC."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await behaviour(reader, writer)
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield channel


async def respond(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, headers: list[tuple[bytes, bytes]], more: Any
) -> None:
    """Speak HTTP/2, and answer the first request with given frames."""
    http2 = Connection(False)
    while data := await reader.read(65536):
        for stream in http2.receive(data):
            if stream.is_ended and not stream.is_answered:
                more(stream)
        writer.write(http2.output())
    for stream in http2.close():
        assert stream.is_closed


async def test_nobody_listens(unused_port: int) -> None:
    async with ngrpc.insecure_channel(f"127.0.0.1:{unused_port}") as channel:
        code, text = await status_of(channel.unary_unary("/a")(b""))
        assert (code, text) == (
            "UNAVAILABLE",
            f"failed to connect to 127.0.0.1:{unused_port}: Connection refused",
        )
        call = channel.stream_stream("/a")()
        with pytest.raises(ngrpc.AioRpcError):
            await call.write(b"")
        with pytest.raises(ngrpc.AioRpcError):
            await call.read()
        with pytest.raises(ConnectionRefusedError):
            await channel.channel_ready()


@pytest.fixture
def unused_port() -> Iterator[int]:
    """A port that is bound, and on which nobody listens."""
    import socket

    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


async def test_an_invalid_host_name() -> None:
    async with ngrpc.insecure_channel(f"{'x' * 70}.example:1") as channel:
        code, text = await status_of(channel.unary_unary("/a")(b""))
        assert code == "UNAVAILABLE"
        assert "failed to connect" in text


async def test_a_server_of_another_protocol() -> None:
    async def http1(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await reader.read()

    async with answering(http1) as channel:
        code, text = await status_of(channel.unary_unary("/a")(b""))
        assert (code, text.partition(": ")[2]) == ("UNAVAILABLE", "it speaks http1.x, not HTTP/2")


async def test_a_server_that_hangs_up() -> None:
    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)

    async with answering(silent) as channel:
        assert (await status_of(channel.unary_unary("/a")(b"")))[0] == "UNAVAILABLE"


async def test_a_connection_that_ends_at_once_closes_no_other_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """uvloop closes a socket's descriptor itself. Python must not close it again: it may be another file."""

    class Ended(ClientLink):
        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            transport.abort()

        def connection_lost(self, error: Exception | None) -> None:
            super().connection_lost(error)
            self.loop.call_soon(lambda: others.extend(map(open, ["/dev/null"] * 5)))

    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()

    others: list[IO[str]] = []
    monkeypatch.setattr("ngrpc.rpc.client.ClientLink", Ended)
    async with answering(silent) as channel:
        assert (await status_of(channel.unary_unary("/a")(b"")))[0] == "UNAVAILABLE"
    del channel
    gc.collect()
    assert others
    for other in others:
        os.fstat(other.fileno())
        other.close()


async def test_an_unforeseen_error_while_dialling_ends_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect(*_: Any) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr("ngrpc.rpc.client.connect", connect)
    async with ngrpc.insecure_channel("127.0.0.1:1") as channel:
        with pytest.raises(ngrpc.AioRpcError, match="a bug"):
            await channel.stream_stream("/a")().write(b"")


async def test_a_deadline_while_dialling() -> None:
    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()

    async with answering(silent) as channel:
        code, _ = await status_of(channel.unary_unary("/a")(b"", timeout=0.05))
        assert code == "DEADLINE_EXCEEDED"
        call = channel.stream_stream("/a")(timeout=0.05)
        with pytest.raises(ngrpc.AioRpcError, match="DEADLINE_EXCEEDED"):
            await call.read()


async def test_a_name_without_address() -> None:
    async with ngrpc.insecure_channel("a..localhost:1") as channel:  # nobody is asked about such a name
        code, text = await status_of(channel.unary_unary("/a")(b""))
        assert (code, text) == (
            "UNAVAILABLE",
            "failed to connect to a..localhost:1: Name or service not known",
        )


async def test_a_server_that_never_answers_in_http2() -> None:
    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()

    async with answering(silent) as channel:
        channel.settings.handshake_timeout_s = 0.05
        code, text = await status_of(channel.unary_unary("/a")(b""))
        assert (code, "failed to connect" in text) == ("UNAVAILABLE", True)


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (lambda stream: stream.refuse_media_type(), "UNKNOWN"),
        (lambda stream: stream.reset(7), "UNAVAILABLE"),
        (lambda stream: stream.reset(8), "CANCELLED"),
        (lambda stream: stream.reset(11), "RESOURCE_EXHAUSTED"),
        (lambda stream: stream.reset(2), "INTERNAL"),
        (lambda stream: stream.reset(0), "INTERNAL"),
        (lambda stream: stream.reset(12), "PERMISSION_DENIED"),
        (lambda stream: show_page(stream, b"200"), "UNKNOWN"),
        (lambda stream: show_page(stream, b"401"), "UNAUTHENTICATED"),
        (lambda stream: show_page(stream, b"502"), "UNAVAILABLE"),
        (lambda stream: show_page(stream, b"503"), "UNAVAILABLE"),
        (lambda stream: stream.finish(), "INTERNAL"),  # OK, and no message
        (lambda stream: stream.finish([(b"grpc-status", b"9" * 5000)]), "UNKNOWN"),
        (lambda stream: stream.finish([(b"x", b"y" * 20_000)]), "RESOURCE_EXHAUSTED"),
    ],
)
async def test_answers_that_are_no_grpc_have_the_codes_of_grpcio(
    answer: Callable[[Any], None], code: str
) -> None:
    async def odd(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await respond(reader, writer, [], answer)

    async with answering(odd) as channel:
        assert (await status_of(channel.unary_unary("/a")(b"")))[0] == code


def show_page(stream: Stream, status: bytes) -> None:
    """Answer like a proxy."""
    stream.begin_plain([(b":status", status), (b"content-type", b"text/html")])
    stream.send(b"<html><head><title>Please try again later</title></head></html>")
    stream.finish()


async def test_a_server_that_notices_the_deadline_first() -> None:
    calls: list[Any] = []

    def reset(stream: Stream) -> None:
        calls[0]._deadline_s = 0.0  # the timer is late, because the client was busy
        stream.reset(8)

    async def late(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await respond(reader, writer, [], reset)

    async with answering(late) as channel:
        calls.append(channel.unary_unary("/a")(b"", timeout=60))
        assert (await status_of(calls[0]))[0] == "DEADLINE_EXCEEDED"


async def test_a_call_that_was_refused_before_it_began_is_repeated() -> None:
    seen: list[bytes | None] = []

    def refuse_first(stream: Stream) -> None:
        seen.append(stream.take())
        if len(seen) == 1:
            stream.connection.leave()
            stream.reset(7)
        else:
            stream.send(b"answer")
            stream.finish()

    async def busy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await respond(reader, writer, [], refuse_first)

    async with answering(busy) as channel:
        assert await channel.unary_unary("/a")(b"request") == b"answer"
        assert seen == [b"request"] * 2
        seen.clear()
        messages = [message async for message in channel.unary_stream("/a")(b"request")]
        assert (messages, seen) == ([b"answer"], [b"request"] * 2)


@pytest.mark.parametrize("how", ["hangs up", "leaves"])
async def test_a_connection_that_a_stopping_server_closes_is_made_again(how: str) -> None:
    connections = 0

    def answer(stream: Stream) -> None:
        stream.send(b"answer")
        stream.finish()

    async def stopping(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        if connections == 3:
            await respond(reader, writer, [], answer)
        elif how == "leaves":
            http2 = Connection(False)
            http2.receive(await reader.read(65536))
            http2.leave()
            writer.write(http2.output())
            await reader.read()

    async with answering(stopping) as channel:
        assert await channel.unary_unary("/a")(b"") == b"answer"
    assert connections == 3


async def test_a_forgotten_channel_is_closed(serve: Serve) -> None:
    async def echoed(request: bytes, context: Any) -> bytes:
        return request

    port = await serve({"/a": ngrpc.unary_unary_rpc_method_handler(echoed)})
    assert await ngrpc.insecure_channel(f"127.0.0.1:{port}").unary_unary("/a")(b"x") == b"x"
    gc.collect()
    await until(lambda: not serve.server.links)


async def test_requests_stop_after_the_server_has_answered() -> None:
    """If a server leaves the end of the stream to the client, it must not stay open for ever."""
    ended = asyncio.Event()
    ok = b"\x88\x00\x0bgrpc-status\x010"  # :status 200, and a literal

    async def terse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        http2 = Connection(False)
        while data := await reader.read(65536):
            for stream in http2.receive(data):
                if stream.is_closed:
                    assert stream.error_code == 0
                    ended.set()
                else:
                    writer.write(http2.output())
                    writer.write(len(ok).to_bytes(3, "big") + b"\x01\x05" + stream.id.to_bytes(4, "big") + ok)
            writer.write(http2.output())

    async with answering(terse) as channel:
        call = channel.stream_stream("/a")()
        assert await call.read() is ngrpc.EOF
        await ended.wait()


async def test_requests_that_cannot_be_made(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    begun, ended = asyncio.Event(), asyncio.Event()

    async def behaviour(requests: AsyncIterator[bytes], context: Any) -> bytes:
        begun.set()
        try:
            return b"%d" % len([request async for request in requests])
        finally:
            ended.set()

    async def failing() -> AsyncIterator[bytes]:
        yield b"one"
        await begun.wait()
        raise KeyError("a secret")

    port = await serve({"/a": ngrpc.stream_unary_rpc_method_handler(behaviour)})
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        with caplog.at_level(logging.CRITICAL):
            assert await status_of(channel.stream_unary("/a")(failing())) == (
                "CANCELLED",
                "the request iterator raised KeyError",
            )
        await ended.wait()
        assert await channel.stream_unary("/a")([b"one", b"two"]) == b"2"


async def test_a_request_that_cannot_be_serialized_begins_no_call(serve: Serve) -> None:
    async def echoed(request: bytes, context: Any) -> bytes:
        return request

    port = await serve({"/a": ngrpc.unary_unary_rpc_method_handler(echoed)})
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        await channel.channel_ready()
        with pytest.raises(ZeroDivisionError):
            channel.unary_unary("/a", lambda request: 1 // request)(0)
        with pytest.raises(TypeError, match="must be bytes, not str"):
            channel.unary_unary("/a")("text")
        with pytest.raises(ValueError, match="invalid metadata key"):
            channel.unary_unary("/a")(b"", metadata=(("Bad", "x"),))
        assert channel.live_link is not None
        assert not channel.live_link.http2.streams


async def test_a_call_without_references_is_cancelled(serve: Serve) -> None:
    cancelled = asyncio.Event()

    async def numbers(request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield b"1"
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    port = await serve({"/a": ngrpc.unary_stream_rpc_method_handler(numbers)})
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        async for message in channel.unary_stream("/a")(b""):
            assert message == b"1"
            break
        gc.collect()
        await cancelled.wait()


async def test_closing_with_calls_under_way(serve: Serve) -> None:
    begun = asyncio.Event()
    may_end = asyncio.Event()

    async def wait(request: bytes, context: Any) -> bytes:
        begun.set()
        await may_end.wait()
        return request

    port = await serve({"/a": ngrpc.unary_unary_rpc_method_handler(wait)})
    channel = ngrpc.insecure_channel(f"127.0.0.1:{port}")
    call = channel.unary_unary("/a")(b"x")
    await begun.wait()
    await channel.close()
    with pytest.raises(asyncio.CancelledError):
        await call

    begun.clear()
    channel = ngrpc.insecure_channel(f"127.0.0.1:{port}")
    call = channel.unary_unary("/a")(b"x")
    await begun.wait()
    closing = asyncio.ensure_future(channel.close(30))
    await until(lambda: channel.is_closed)
    may_end.set()
    assert await call == b"x"
    await closing


async def test_a_cancelled_close_ends_the_connection(serve: Serve) -> None:
    channel = ngrpc.insecure_channel(f"127.0.0.1:{await serve({})}")
    link = await channel.link()
    closing = asyncio.create_task(channel.close())
    await asyncio.sleep(0)
    closing.cancel()
    await until(link.closed.done)


async def test_a_closed_channel_begins_no_call(serve: Serve) -> None:
    """As with grpcio. A CancelledError would end the caller's task without a word."""
    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve({})}") as channel:
        await channel.channel_ready()
    with pytest.raises(ngrpc.UsageError, match="the channel is closed"):
        await channel.unary_unary("/a")(b"")
    with pytest.raises(ngrpc.UsageError, match="the channel is closed"):
        channel.stream_stream("/a")()


async def test_closing_while_dialling() -> None:
    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()

    async with answering(silent) as channel:
        call = channel.unary_unary("/a")(b"")
        await asyncio.sleep(0)
        await channel.close()
        with pytest.raises(asyncio.CancelledError):
            await call


async def test_simultaneous_reads_are_refused(serve: Serve) -> None:
    async def silent(requests: AsyncIterator[bytes], context: Any) -> None:
        assert [request async for request in requests] == []

    port = await serve({"/a": ngrpc.stream_stream_rpc_method_handler(silent)})
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.stream_stream("/a")()
        await call.wait_for_connection()
        first = asyncio.ensure_future(call.read())
        headers = asyncio.ensure_future(call.initial_metadata())  # is no reader
        await until(lambda: call._reader is not None)
        with pytest.raises(ngrpc.UsageError, match="another read is in progress"):
            await call.read()
        await call.done_writing()
        assert await first is ngrpc.EOF
        assert await headers == ()
        assert not call.cancelled()
        with pytest.raises(ngrpc.UsageError, match="the call has already finished"):
            await call.write(b"")


async def test_cancelling_a_read_or_a_write_loses_nothing(serve: Serve) -> None:
    may_read = asyncio.Event()

    async def echoed(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        await may_read.wait()
        async for request in requests:
            yield request

    port = await serve({"/a": ngrpc.stream_stream_rpc_method_handler(echoed)})
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.stream_stream("/a")()
        await call.wait_for_connection()
        reading = asyncio.ensure_future(call.read())
        writing = asyncio.ensure_future(call.write(b"x" * 3_000_000))  # more than the server's window
        await until(lambda: call._reader is not None and call._writer is not None)
        for task in (reading, writing):
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        may_read.set()
        assert await call.read() == b"x" * 3_000_000
        await call.write(b"next")
        assert await call.read() == b"next"
        assert not call.done()
        await call.done_writing()
        assert await call.read() is ngrpc.EOF


async def test_cancelling_one_caller_does_not_stop_the_dialling(serve: Serve) -> None:
    async def echoed(request: bytes, context: Any) -> bytes:
        return request

    port = await serve({"/a": ngrpc.unary_unary_rpc_method_handler(echoed)})
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        first, second = (channel.unary_unary("/a")(b"%d" % number) for number in range(2))
        assert channel.live_link is None
        assert first.cancel()
        assert await second == b"1"
        with pytest.raises(asyncio.CancelledError):
            await first
        assert len(serve.server.links) == 1
