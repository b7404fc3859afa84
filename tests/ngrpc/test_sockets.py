"""TLS, UNIX sockets, and another protocol on the same port."""

import asyncio
import ssl
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import grpc.aio
import pytest
from aiohttp import web

import ngrpc
from ngrpc._http2 import Connection
from tests.ngrpc.conftest import until
from tests.support.grpc_handlers import Paths


async def who(request: bytes, context: Any) -> bytes:
    """Answer with the facts about the client."""
    return repr(
        (context.peer().partition(":")[0], context.peer_identity_key(), context.peer_identities())
    ).encode()


async def echoed(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
    async for request in requests:
        yield request


HANDLERS = [
    Paths(
        {
            "/who": ngrpc.unary_unary_rpc_method_handler(who),
            "/echo": ngrpc.stream_stream_rpc_method_handler(echoed),
        }
    )
]


@pytest.fixture(scope="session")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Certificates of a server and a client, each of which is its own authority."""
    directory = tmp_path_factory.mktemp("keys")
    for name, subject in (("server", "localhost"), ("client", "ada")):
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]
        command += [
            "-nodes",
            "-days",
            "2",
            "-subj",
            f"/CN={subject}",
            "-addext",
            f"subjectAltName=DNS:{subject}",
        ]
        command += ["-keyout", str(directory / f"{name}.key"), "-out", str(directory / f"{name}.crt")]
        subprocess.run(command, check=True, capture_output=True)
    return directory


def context_of(keys: Path, own: str | None, other: str | None) -> ssl.SSLContext:
    """Return the context of one side: its certificate, and the authority that it accepts."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if own == "server" else ssl.PROTOCOL_TLS_CLIENT)
    if own is not None:
        context.load_cert_chain(keys / f"{own}.crt", keys / f"{own}.key")
    if other is not None:
        context.load_verify_locations(keys / f"{other}.crt")
        context.verify_mode = ssl.CERT_REQUIRED
    return context


@pytest.fixture
async def tls_port(keys: Path, request: pytest.FixtureRequest) -> AsyncIterator[int]:
    """A server that requires a client certificate."""
    server = ngrpc.server(handlers=HANDLERS)
    port = server.add_secure_port("127.0.0.1:0", context_of(keys, "server", "client"))
    await server.start()
    yield port
    await server.stop(None)


async def test_tls_with_certificates_on_both_sides(keys: Path, tls_port: int) -> None:
    options = [("grpc.ssl_target_name_override", "localhost")]
    target = f"127.0.0.1:{tls_port}"
    expected = b"('ipv4', 'x509_subject_alternative_name', [b'ada'])"
    async with ngrpc.secure_channel(target, context_of(keys, "client", "server"), options) as channel:
        assert await channel.unary_unary("/who")(b"") == expected
    names = ("server.crt", "client.key", "client.crt")
    credentials = grpc.ssl_channel_credentials(*((keys / name).read_bytes() for name in names))
    async with grpc.aio.secure_channel(target, credentials, options) as channel:
        assert await channel.unary_unary("/who")(b"") == expected


@pytest.mark.slow
async def test_more_than_buffers_hold_through_tls(keys: Path, tls_port: int) -> None:
    options = [("grpc.ssl_target_name_override", "localhost")]
    messages = [bytes([number]) * 3_000_000 for number in range(8)]
    async with ngrpc.secure_channel(
        f"127.0.0.1:{tls_port}", context_of(keys, "client", "server"), options
    ) as channel:
        assert [message async for message in channel.stream_stream("/echo")(messages)] == messages


async def test_tls_without_the_right_certificate(keys: Path, tls_port: int) -> None:
    target = f"127.0.0.1:{tls_port}"
    for own, other, name in (
        (None, "server", "localhost"),
        ("client", "client", "localhost"),
        ("client", "server", "x"),
    ):
        options = [("grpc.ssl_target_name_override", name)]
        async with ngrpc.secure_channel(target, context_of(keys, own, other), options) as channel:
            with pytest.raises(ngrpc.AioRpcError) as caught:
                await channel.unary_unary("/who")(b"")
            assert caught.value.code() is ngrpc.StatusCode.UNAVAILABLE
            assert "Operation not permitted" not in str(caught.value)  # the number is OpenSSL's
    async with ngrpc.insecure_channel(target) as channel:
        with pytest.raises(ngrpc.AioRpcError):
            await channel.unary_unary("/who")(b"")


async def test_grpcio_serves_ngrpc_with_tls(keys: Path) -> None:
    server = grpc.aio.server()
    server.add_generic_rpc_handlers(tuple(HANDLERS))
    pairs = [((keys / "server.key").read_bytes(), (keys / "server.crt").read_bytes())]
    credentials = grpc.ssl_server_credentials(pairs, (keys / "client.crt").read_bytes(), True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    options = [("grpc.ssl_target_name_override", "localhost")]
    async with ngrpc.secure_channel(
        f"127.0.0.1:{port}", context_of(keys, "client", "server"), options
    ) as channel:
        assert b"[b'ada']" in await channel.unary_unary("/who")(b"")
    await server.stop(None)


async def test_unix_sockets(tmp_path: Path) -> None:
    path = tmp_path / "socket"
    server = ngrpc.server(handlers=HANDLERS)
    assert server.add_insecure_port(f"unix:{path}") == 1
    await server.start()
    for library in (ngrpc, grpc.aio):
        async with library.insecure_channel(f"unix:{path}") as channel:
            assert await channel.unary_unary("/who")(b"") == b"('unix', None, None)"
    await server.stop(None)
    assert not path.exists()


async def test_http1_on_the_same_port(keys: Path) -> None:
    async def page(request: web.BaseRequest) -> web.Response:
        return web.Response(text=f"{request.method} {request.path} {await request.text()}")

    http1 = web.Server(page)
    server = ngrpc.server(handlers=HANDLERS, http1=http1)
    port = server.add_insecure_port("127.0.0.1:0")
    tls = context_of(keys, "server", None)
    tls_port = server.add_secure_port("127.0.0.1:0", tls)
    await server.start()
    trusting = context_of(keys, None, "server")
    async with aiohttp.ClientSession() as session:
        for method in ("GET", "POST", "PUT"):  # HTTP/2 begins with a P, too
            async with session.request(method, f"http://127.0.0.1:{port}/page", data="body") as response:
                assert await response.text() == f"{method} /page body"
        async with session.get(f"https://localhost:{tls_port}/page", ssl=trusting) as response:
            assert await response.text() == "GET /page "
    for library in (ngrpc, grpc.aio):
        async with library.insecure_channel(f"127.0.0.1:{port}") as channel:
            assert b"ipv4" in await channel.unary_unary("/who")(b"")
    options = [("grpc.ssl_target_name_override", "localhost")]
    async with ngrpc.secure_channel(f"127.0.0.1:{tls_port}", trusting, options) as channel:
        assert b"ipv4" in await channel.unary_unary("/who")(b"")
    await server.stop(None)
    await http1.shutdown(1)


async def test_pages_over_http2(keys: Path) -> None:
    """As curl, browsers and Prometheus get them, if the server has TLS."""

    async def page(request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/large":
            response = web.StreamResponse(headers={"x-size": "large"})
            await response.prepare(request)
            for _ in range(50):
                await response.write(bytes(100_000))
            return response
        return web.Response(status=201, text=f"{request.method} {request.path_qs} {await request.text()}")

    http1 = web.Server(page)
    server = ngrpc.server(handlers=HANDLERS, http1=http1)
    tls = context_of(keys, "server", None)
    port = server.add_secure_port("127.0.0.1:0", tls)
    await server.start()
    client = context_of(keys, None, "server")
    client.set_alpn_protocols(["h2", "http/1.1"])
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=client, server_hostname="localhost")
    assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
    http2 = Connection(True, window_bytes=100_000)

    async def get(method: bytes, path: bytes, body: bytes = b"") -> tuple[dict[bytes, bytes], int]:
        """Return the headers, and how much came after them."""
        address = [(b":scheme", b"https"), (b":authority", b"localhost"), (b":path", path)]
        stream = http2.open([(b":method", method), *address])
        if body:
            stream.send(body)
        stream.finish()
        before = http2_received[0]
        while not (stream.is_ended or stream.is_closed):
            writer.write(http2.output())
            data = await reader.read(65536)
            http2_received[0] += len(data)
            http2.receive(data)
        return dict(stream.headers), http2_received[0] - before

    http2_received = [0]
    headers, _ = await get(b"GET", b"/page?a=b")
    assert (headers[b":status"], headers[b"content-type"]) == (b"201", b"text/plain; charset=utf-8")
    assert headers[b"content-length"] == b"%d" % len("GET /page?a=b ")
    headers, _ = await get(b"POST", b"/page", b"x" * 100)
    assert headers[b"content-length"] == b"%d" % len("POST /page " + "x" * 105)  # gRPC's prefix is part of it
    headers, size = await get(b"GET", b"/large")
    assert (headers[b"x-size"], size > 5_000_000) == (b"large", True)
    writer.close()
    await server.stop(None)
    await http1.shutdown(1)


async def test_a_first_byte_that_both_protocols_share() -> None:
    async def page(request: web.BaseRequest) -> web.Response:
        return web.Response(reason=request.method)

    http1 = web.Server(page)
    server = ngrpc.server(handlers=HANDLERS, http1=http1)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"P")
    await until(lambda: any(detector._received for detector in server.undecided))
    writer.write(b"UT / HTTP/1.1\r\nhost: x\r\n\r\n")
    assert await reader.readline() == b"HTTP/1.1 200 PUT\r\n"
    writer.close()
    # A client that sends nothing is disconnected.
    server.settings.handshake_timeout_s = 0.1
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"PRI")
    assert await reader.read() == b""
    writer.close()
    assert not server.undecided
    await server.stop(None)
    await http1.shutdown(1)
