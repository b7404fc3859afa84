"""grpcio on a port that serves HTTP/1.1, too. A call must never get another client's identity."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import grpc
import pytest

from ngrpc.fallback import grpcio, relay
from ngrpc.fallback.local_sockets import SocketFiles, local_sockets
from ngrpc.fallback.relay import RelayServer
from ngrpc.http_server import HttpServer, HttpSettings
from ngrpc.http_server.messages import Request, Response
from tests.ngrpc.conftest import until
from tests.support.certificates import make_authority, make_certificate
from tests.support.grpc_handlers import Paths


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    make_authority(directory)
    make_authority(directory, "other")
    for name, authority in (("server", "ca"), ("ada", "ca"), ("bob", "ca"), ("eve", "other")):
        make_certificate(directory, name, authority)
    return directory


@pytest.fixture(autouse=True, params=[local_sockets, SocketFiles], ids=["abstract", "files"])
def kind_of_sockets(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "local_sockets", request.param)


async def who(request: bytes, context) -> bytes:
    assert context.peer().startswith("ipv4:127.0.0.1:")
    return b"".join(context.auth_context().get("x509_common_name", ()))


async def echo(requests, context) -> AsyncIterator[bytes]:
    async for request in requests:
        yield await who(b"", context) + request


async def page(request: Request) -> Response:
    return Response(request.path.encode())


@asynccontextmanager
async def serving(keys: Path) -> AsyncIterator[tuple[RelayServer, int, int]]:
    """Yield a server, its plain port, and its port for clients with certificates."""
    settings = HttpSettings(body_bytes_max=0)
    pages = HttpServer(lambda _: page, settings, request_type=Request, answer_error=pytest.fail)
    handlers = {
        "/who": grpc.unary_unary_rpc_method_handler(who),
        "/echo": grpc.stream_stream_rpc_method_handler(echo),
    }
    server = grpcio.server(handlers=[Paths(handlers)], http1=pages)
    credentials = grpcio.server_credentials(*(str(keys / f) for f in ("server.crt", "server.key", "ca.crt")))
    ports = server.add_insecure_port("127.0.0.1:0"), server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    try:
        async with asyncio.timeout(10):
            yield server, *ports
    finally:
        await server.stop(None)
        pages.disconnect()


def channel_of(keys: Path, name: str, port: int):
    own = [str(keys / f"{name}.{kind}") for kind in ("crt", "key") if name]
    return grpcio.secure_channel(f"127.0.0.1:{port}", grpcio.channel_credentials(str(keys / "ca.crt"), *own))


@pytest.mark.sampled(cases=1)
async def test_each_call_has_the_identity_of_its_own_connection(keys: Path) -> None:
    async with (
        serving(keys) as (_, plain, secure),
        channel_of(keys, "ada", secure) as ada,
        channel_of(keys, "bob", secure) as bob,
        grpcio.insecure_channel(f"127.0.0.1:{plain}") as nobody,
    ):
        calls = [channel.unary_unary("/who")(b"") for channel in (ada, bob, nobody) * 3]
        assert await asyncio.gather(*calls) == [b"ada", b"bob", b""] * 3
        large = [bytes(1_000_000)] * 5
        assert [each async for each in bob.stream_stream("/echo")(large)] == [b"bob" + large[0]] * 5


async def test_a_client_that_leaves_is_forgotten(keys: Path) -> None:
    async with serving(keys) as (server, plain, _):
        reader, writer = await asyncio.open_connection("127.0.0.1", plain)
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        assert await reader.read(1) and len(server.clients) == 1
        writer.close()
        await until(lambda: not server.clients)


@pytest.mark.parametrize("name", ["", "eve"])
async def test_a_client_without_a_trusted_certificate_is_refused(keys: Path, name: str) -> None:
    async with serving(keys) as (_, _, secure), channel_of(keys, name, secure) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
            await channel.unary_unary("/who")(b"")


async def test_a_call_that_bypasses_the_ports_is_refused(keys: Path) -> None:
    async with (
        serving(keys) as (server, _, _),
        grpcio.insecure_channel(server.sockets.target) as own,
    ):
        # The stream sends nothing: if a write meets the refusal, grpcio loses the status.
        for call in (own.unary_unary("/who")(b""), own.stream_stream("/echo")()):
            assert await call.details() == "this connection bypassed the relay"


async def test_pages_are_served_on_both_ports(keys: Path) -> None:
    stranger, known = (ssl.create_default_context(cafile=keys / "ca.crt") for _ in range(2))
    known.load_cert_chain(keys / "ada.crt", keys / "ada.key")
    known.set_alpn_protocols(["h2", "http/1.1"])
    async with serving(keys) as (_, plain, secure), aiohttp.ClientSession() as session:
        async with session.get(f"http://127.0.0.1:{plain}/page") as response:
            assert await response.text() == "/page"
        with pytest.raises(aiohttp.ClientError):
            await session.get(f"https://127.0.0.1:{secure}/page", ssl=stranger)
        reader, writer = await asyncio.open_connection("127.0.0.1", secure, ssl=known)
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "http/1.1"
        writer.write(b"GET /page HTTP/1.0\r\n\r\n")
        assert (await reader.read()).endswith(b"/page")
        writer.close()
        await writer.wait_closed()
