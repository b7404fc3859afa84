"""Clients with bad manners. Each finds a server that goes on: the others are served, memory has its bounds,
and whoever still listens gets a clear answer."""

import asyncio
import itertools
import math
import random
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

import ngrpc
from ngrpc._http2 import Connection, Stream
from ngrpc.rpc.server import ServerLink
from tests.ngrpc.conftest import Serve, until
from tests.ngrpc.wire import framed
from tests.support.http2_client import REQUEST, client_of

MIB = 1024 * 1024
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS = b"\0\0\0\x04\0\0\0\0\0"


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


class Service:
    """A server with methods that behave differently."""

    def __init__(self) -> None:
        self.waiting = 0
        self.has_waited = False
        self.large_answers = 0
        self.may_end = asyncio.Event()

    async def echo(self, request: bytes, context: Any) -> bytes:
        return request

    async def wait(self, request: bytes, context: Any) -> bytes:
        self.waiting += 1
        self.has_waited = True
        try:
            await self.may_end.wait()
        finally:
            self.waiting -= 1
        return b""

    async def large(self, request: bytes, context: Any) -> bytes:
        self.large_answers += 1
        return bytes(MIB)

    async def never_reads(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        return await self.wait(b"", context)

    def handlers(self) -> dict[str, Any]:
        return {
            "/echo": ngrpc.unary_unary_rpc_method_handler(self.echo),
            "/wait": ngrpc.unary_unary_rpc_method_handler(self.wait),
            "/large": ngrpc.unary_unary_rpc_method_handler(self.large),
            "/never": ngrpc.stream_unary_rpc_method_handler(self.never_reads),
        }


@pytest.fixture
def service() -> Service:
    return Service()


async def check_others(port: int) -> None:
    """Check that another client is served."""
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        assert await channel.unary_unary("/echo")(b"hello") == b"hello"


async def link_of(serve: Serve) -> ServerLink:
    """Return the server's side of the only connection."""
    await until(lambda: serve.server.links)
    link: ServerLink
    (link,) = serve.server.links
    return link


def asked(path: bytes, body: bytes) -> bytes:
    """Return the beginning of a correct connection."""
    client = Connection(True)
    stream = client.open([(name, path if name == b":path" else value) for name, value in REQUEST])
    stream.send(body)
    stream.finish()
    return client.output()


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("seed", range(8))
async def test_noise(serve: Serve, service: Service, seed: int) -> None:
    """Frames that are cut, changed, repeated and out of order, and random bytes."""
    source = random.Random(seed)
    port = await serve(service.handlers())
    said = asked(b"/echo", b"x" * 300)
    for _ in range(60):
        async with client_of(port) as client:
            data = bytearray(said)
            for _ in range(source.randrange(4)):
                at = source.randrange(len(data))
                data[at : at + source.randrange(3)] = source.randbytes(source.randrange(3))
            start = 0 if source.random() < 0.9 else source.randrange(len(data))
            client.writer.write(bytes(data[start : source.randrange(len(data) + 1)]))
            client.writer.write_eof()
            await client.reader.read()
    await check_others(port)
    await until(lambda: not serve.server.links)
    assert serve.server.call_count == 0


@pytest.mark.parametrize(
    "said",
    [
        b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",  # the beginning of TLS
        PREFACE + frame(0, 0, 1, b"data before headers"),
        PREFACE + SETTINGS + frame(0, 0, 1, b"data of no stream"),
        PREFACE + SETTINGS + frame(1, 4, 2, b"\x82"),  # a stream of the server's
        PREFACE + SETTINGS + frame(1, 4, 1, b"\xff\xff\xff\xff\xff\xff\xff"),  # no HPACK
        PREFACE + SETTINGS + frame(9, 4, 1, b""),  # a continuation of nothing
        PREFACE + SETTINGS + frame(8, 0, 0, b"\0\0\0\0"),  # a window that grows by nothing
        PREFACE + SETTINGS + (2**24 - 1).to_bytes(3, "big") + b"\0\0\0\0\0\x01" + bytes(20_000),
        PREFACE + SETTINGS + 3000 * frame(6, 0, 0, bytes(8)) + frame(0, 0, 7, b"x"),
    ],
)
async def test_what_is_no_http2_ends_its_connection(serve: Serve, service: Service, said: bytes) -> None:
    port = await serve(service.handlers())
    async with client_of(port) as client:
        client.writer.write(said)
        with_contents = await client.reader.read()
        assert b"HTTP/1" not in with_contents
    await check_others(port)


@pytest.mark.sampled(cases=1)
async def test_calls_that_are_cancelled_at_once(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers())
    async with client_of(port) as client:
        await client.hear(_ended(client.open(b"/echo")))
        for _ in range(2000):
            stream = _ended(client.open(b"/wait"))
            said = client.http2.output()
            stream.reset(8)
            client.writer.write(said + client.http2.output())
            await asyncio.sleep(0)
            if client.writer.is_closing():
                break  # nghttp2 has had enough of it
        await check_others(port)
        await until(lambda: not service.waiting)
    await until(lambda: not serve.server.links)
    assert serve.server.call_count == 0


def _ended(stream: Stream) -> Stream:
    stream.send(b"")
    stream.finish()
    return stream


async def test_more_calls_than_are_allowed_at_a_time(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers(), options=[("grpc.max_concurrent_streams", 10)])
    headers = b"".join(
        frame(1, 4, number, b"\x83\x86\x44\x05/wait\x41\x01h\x5f\x10application/grpc")
        for number in range(1, 101, 2)
    )
    async with client_of(port) as client:
        client.writer.write(PREFACE + SETTINGS + headers)  # without a look at the server's settings
        link = await link_of(serve)
        await until(lambda: link.http2.streams)
        await check_others(port)
        assert len(link.http2.streams) <= 10


async def test_a_client_that_reads_late(serve: Serve, service: Service) -> None:
    """Its answers wait up to the limit. Above that, calls end with a status that gives the reason."""
    limit = 8 * MIB
    port = await serve(service.handlers(), options=[("ngrpc.max_connection_bytes", limit)])
    async with client_of(port) as client:
        streams = [_ended(client.open(b"/large")) for _ in range(90)]
        await client.send()
        link = await link_of(serve)
        await until(lambda: service.large_answers == len(streams))
        assert link.http2.unsent_bytes <= limit + MIB
        await check_others(port)
        heard = [await client.hear(stream) for stream in streams]
    statuses = [headers[b"grpc-status"] for headers in heard]
    assert {status: 3 < statuses.count(status) < 87 for status in statuses} == {b"0": True, b"8": True}


@pytest.mark.sampled(cases=1)
async def test_a_client_that_reads_nothing(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers(), options=[("ngrpc.stalled_write_ms", 100)])
    async with client_of(port) as client:
        for _ in range(20):
            _ended(client.open(b"/large"))
        await client.send()
        link = await link_of(serve)
        await until(lambda: not serve.server.links)
    assert link.cause == "the other side accepted no data for too long"


@pytest.mark.slow
async def test_refusals_that_nobody_reads(serve: Serve, service: Service) -> None:
    """The server reads no more requests while its answers to earlier ones fill the memory."""
    limit = MIB
    options = [("ngrpc.max_connection_bytes", limit), ("grpc.max_receive_message_length", MIB // 2)]
    port = await serve(service.handlers(), options=options)
    async with client_of(port) as client:
        request = b"\x83\x86\x44\x05/none\x41\x01h\x5f\x10application/grpc"
        client.writer.write(PREFACE + SETTINGS)
        link = await link_of(serve)
        # Otherwise the kernel takes megabytes of answers before the server must keep any.
        link.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        numbers = itertools.count(1, 2)

        def ask() -> None:
            many = itertools.islice(numbers, 1000)
            client.writer.write(b"".join(frame(1, 5, number, request) for number in many))

        while not link.is_reading_paused:
            ask()
            await asyncio.sleep(0)
            assert link.http2.queued_bytes < 3 * limit
        received = link.received_bytes
        ask()
        await check_others(port)
        assert link.received_bytes == received
        while link.is_reading_paused:
            await client.reader.read(65536)


async def test_uploads_that_nobody_reads(serve: Serve, service: Service) -> None:
    """All streams together stay below the limit, and the one that exceeds it gets an error."""
    limit = 4 * MIB
    options = [("ngrpc.max_connection_bytes", limit), ("grpc.max_receive_message_length", MIB)]
    port = await serve(service.handlers(), options=options)
    async with client_of(port) as client:
        streams = []
        for _ in range(12):
            stream = client.open(b"/never")
            for _ in range(10):
                stream.send(b"x" * 100_000)
            streams.append(stream)
        heard = [await client.hear(stream) for stream in streams[-1:]]
        link = await link_of(serve)
        assert link.http2.held_bytes < limit + 64 * 1024
        assert heard[0][b"grpc-status"] == b"8"
        assert b"too much unread data" in heard[0][b"grpc-message"]
        await check_others(port)
        service.may_end.set()


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        (framed(b"", length=5 * MIB), b"8", b"received message larger than max (5242880 vs. 4194304)"),
        (framed(b"short", length=100), b"13", b"the last message ended too early"),
        (b"\0\0", b"13", b"the last message ended too early"),
        (b"\x07\0\0\0\0", b"13", b"received message with an invalid prefix"),
        (b"", b"13", b"the call ended without a request"),
        (b"\x01\0\0\0\x01x", b"12", b"received a compressed message with an unsupported grpc-encoding"),
    ],
)
@pytest.mark.parametrize("deadline", [[], [(b"grpc-timeout", b"1H")]])
async def test_messages_with_a_wrong_length(
    serve: Serve,
    service: Service,
    body: bytes,
    status: bytes,
    text: bytes,
    deadline: list[tuple[bytes, bytes]],
) -> None:
    port = await serve(service.handlers())
    async with client_of(port) as client:
        stream = client.open(b"/echo", *deadline)
        client.writer.write(client.http2.output())
        client.writer.write(frame(0, 1, stream.id, body))
        found = await client.hear(stream)
        assert (found[b"grpc-status"], found[b"grpc-message"]) == (status, text)
        again = client.open(b"/echo")
        again.send(b"fine")
        again.finish()
        assert (await client.hear(again))[b"grpc-status"] == b"0"


async def test_headers_that_are_too_long(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers())
    async with client_of(port) as client:
        stream = _ended(client.open(b"/echo", (b"key", b"x" * 17_000)))
        found = await client.hear(stream)
        assert (found[b"grpc-status"], found[b"grpc-message"]) == (
            b"8",
            b"received more headers than max (16384 bytes)",
        )


async def test_a_request_that_is_no_grpc(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers())
    async with client_of(port) as client:
        for kind in (b"text/html", b"application/grpc-web"):
            stream = client.http2.open([*REQUEST[:4], (b"content-type", kind)])
            stream.finish()
            assert await client.hear(stream) == {b":status": b"415"}


async def test_a_bad_deadline(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers())
    async with client_of(port) as client:
        found = await client.hear(_ended(client.open(b"/echo", (b"grpc-timeout", b"soon"))))
        assert (found[b"grpc-status"], found[b"grpc-message"]) == (b"3", b"bad grpc-timeout")


async def test_a_deadline_that_has_passed_begins_no_handler(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers())
    async with client_of(port) as client:
        found = await client.hear(_ended(client.open(b"/wait", (b"grpc-timeout", b"0n"))))
        assert found[b"grpc-status"] == b"4"
    assert not service.has_waited


async def test_a_request_that_never_ends_has_its_deadline(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers())
    async with client_of(port) as client:
        stream = client.open(b"/echo", (b"grpc-timeout", b"50m"))
        stream.send(b"and then")
        assert (await client.hear(stream))[b"grpc-status"] == b"4"


async def test_too_many_connections(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers(), options=[("ngrpc.max_connections", 5)])
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        assert await channel.unary_unary("/echo")(b"first") == b"first"
        crowd = [await asyncio.open_connection("127.0.0.1", port) for _ in range(20)]
        await until(lambda: len(serve.server.links) == 5)
        for reader, _ in crowd[4:]:
            assert not (await reader.read()).startswith(b"HTTP/1")
        assert await channel.unary_unary("/echo")(b"still") == b"still"
        for _, writer in crowd:
            writer.close()
        await until(lambda: len(serve.server.links) == 1)
        await check_others(port)


async def test_connections_that_never_send_anything(serve: Serve, service: Service) -> None:
    port = await serve(service.handlers(), options=[("grpc.server_handshake_timeout_ms", 100)])
    crowd = [await asyncio.open_connection("127.0.0.1", port) for _ in range(10)]
    for number, (_, writer) in enumerate(crowd):
        writer.write(PREFACE[:number])
    for reader, writer in crowd:
        with suppress(ConnectionResetError):  # the server had not read all of it
            await reader.read()
        writer.close()
    await until(lambda: not serve.server.links)
    serve.server.settings.handshake_timeout_s = 20.0  # the next client is honest, and may be slow
    await check_others(port)


@pytest.mark.sampled(cases=1)
async def test_a_server_pings_a_client_that_only_uploads(serve: Serve, service: Service) -> None:
    """The client's own ping would wait behind its upload."""
    options = [("grpc.keepalive_time_ms", 200), ("grpc.keepalive_timeout_ms", 60_000)]
    port = await serve(service.handlers(), options=options)
    async with client_of(port) as client:
        _ended(client.open(b"/wait"))
        await client.send()
        link = await link_of(serve)
        await until(lambda: service.waiting)
        link.pinged_s = None  # a ping from before the upload is never answered, and would prevent the next
        sent_bytes = link.http2.sent_bytes

        def upload() -> bool:
            link.last_received_s = math.inf
            return link.http2.sent_bytes > sent_bytes

        await until(upload)


@pytest.mark.sampled(cases=1)
async def test_a_connection_that_falls_silent(serve: Serve, service: Service) -> None:
    options = [("grpc.keepalive_time_ms", 50), ("grpc.keepalive_timeout_ms", 50)]
    port = await serve(service.handlers(), options=options)
    async with client_of(port) as client:
        _ended(client.open(b"/wait"))
        await client.send()
        link = await link_of(serve)
        await until(lambda: not serve.server.links)
        assert link.cause == "keepalive timeout"
        await until(lambda: not service.waiting)


async def test_a_bdp_ping_is_answered_after_a_later_ping(serve: Serve, service: Service) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", await serve(service.handlers()))
    bdp = bytes([2, 4, 16, 16, 9, 14, 7, 7])
    writer.write(PREFACE + SETTINGS + frame(6, 0, 0, bdp) + frame(6, 0, 0, b"anything"))
    async with asyncio.timeout(60):
        assert frame(6, 1, 0, b"anything") in await reader.readuntil(frame(6, 1, 0, bdp))
    writer.close()
    await writer.wait_closed()
