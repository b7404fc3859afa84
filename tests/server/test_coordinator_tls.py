"""The coordinator serves https. The library and the command reach it, or say at once why they cannot."""

import asyncio
import shutil
import sqlite3
import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import aiohttp
import grpc
import pytest

from quorumlog import (
    Coordinator,
    Rejected,
    Saga,
    SyncCoordinator,
    SyncWorkflows,
    Unavailable,
    WorkflowClient,
    Workflows,
    outbox,
    xa_branch,
)
from quorumlog_server.coordinator import service as serving
from raft import ConfigError
from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster.cluster import run
from tests.support.grpc_protos import dtm, dtm_services
from tests.support.members import config_for, running
from tests.support.outbox_producer import until
from tests.support.ports import free_port

SERVER = ("--cert-file", "server.crt", "--key-file", "server.key")
OWN = {"cacert": "ca.crt", "cert": "client.crt", "key": "client.key"}
QUORUMLOG = str(Path(sys.executable).with_name("quorumlog"))
MISTAKES = [
    ({"cacert": "ca.crt"}, "requires a client certificate"),
    (OWN | {"cert": "stranger.crt", "key": "stranger.key"}, "rejected the client certificate"),
    (OWN | {"cacert": "other.crt"}, "the server's certificate is not trusted"),
]


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    for name in ("ca", "other"):
        make_authority(directory, name)
    for name, authority in (("server", "ca"), ("client", "ca"), ("stranger", "other")):
        make_certificate(directory, name, authority)
    return directory


@pytest.fixture(autouse=True)
def _among_the_files(files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(files, tmp_path / "files"))


@asynccontextmanager
async def member(*flags: str) -> AsyncIterator[tuple[str, str]]:
    """Yield the coordinator's URLs with https and with http."""
    secure, plain = f"https://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
    config = config_for(Path.cwd() / "n1", "--listen-coordinator-urls", f"{secure},{plain}", *SERVER, *flags)
    async with running(config):
        async with Coordinator(plain) as client:
            await client.find("ready")
        yield secure, plain


@pytest.mark.slow
async def test_only_clients_of_grpc_get_http2() -> None:
    async with member("--trusted-ca-file", "ca.crt") as (url, _):
        address, pem = (
            url.removeprefix("https://"),
            [Path(OWN[name]).read_bytes() for name in ("cacert", "key", "cert")],
        )
        async with grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*pem)) as channel:
            assert (await dtm_services.DtmStub(channel).NewGid(dtm.Empty())).id
        async with grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(pem[0])) as channel:
            assert (
                await dtm_services.DtmStub(channel).NewGid(dtm.Empty()).code() is grpc.StatusCode.UNAVAILABLE
            )
        browser = ssl.create_default_context(cafile="ca.crt")
        browser.load_cert_chain("client.crt", "client.key")
        browser.set_alpn_protocols(["h2", "http/1.1"])
        _, writer = await asyncio.open_connection(*address.split(":"), ssl=browser)
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "http/1.1"
        writer.transport.abort()


@pytest.mark.slow
async def test_if_the_store_requires_a_certificate_so_does_the_coordinator() -> None:
    secure, plain, store = (f"127.0.0.1:{free_port()}" for _ in range(3))
    flags = [f"--listen-client-urls=https://{store}", f"--advertise-client-urls=https://{store}"]
    flags += [f"--listen-coordinator-urls=https://{secure},http://{plain}", "--trusted-ca-file=ca.crt"]
    pem = [Path(OWN[name]).read_bytes() for name in ("cacert", "key", "cert")]
    async with running(config_for(Path.cwd() / "n1", *SERVER, *flags)):
        async with Coordinator(f"https://{secure}", **OWN) as client:
            assert await client.find("g") is None
        async with Coordinator(f"http://{plain}") as client:
            with pytest.raises(Rejected, match="401: the store requires a client certificate"):
                await client.find("g")
        for channel, code in (
            (grpc.aio.secure_channel(secure, grpc.ssl_channel_credentials(*pem)), "OK"),
            (grpc.aio.insecure_channel(plain), "UNAUTHENTICATED"),
        ):
            async with channel:
                assert (await dtm_services.DtmStub(channel).NewGid(dtm.Empty()).code()).name == code


@pytest.mark.slow
async def test_the_library_connects_or_says_why_not(caplog, monkeypatch) -> None:
    large = Saga().step("", payload="x" * 900_000)
    async with member("--trusted-ca-file", "ca.crt") as (url, plain):
        async with Coordinator(url, **OWN) as client:
            await client.run(Saga().step(""))
        for options, reason in MISTAKES:  # `Unavailable` promises that nothing was applied
            async with Coordinator(url, timeout_s=3600, **options) as client:
                with pytest.raises(Unavailable, match=f"TLS failed.*{reason}"):
                    await client.submit(large)
            blocking = SyncCoordinator(url, timeout_s=3600, **options)
            with blocking, pytest.raises(Unavailable, match=f"TLS failed.*{reason}"):
                await asyncio.to_thread(blocking.submit, large)
        assert "was refused on" in caplog.text
        assert "peer did not return a certificate" in caplog.text
        async with Coordinator(url.replace("https", "http")) as client:
            with pytest.raises(Rejected, match="this port speaks TLS"):
                await client.submit(large)
        assert "it does not speak TLS" in caplog.text
        async with Coordinator(plain.replace("http", "https")) as client:
            with pytest.raises(Unavailable, match="does not speak TLS"):
                await client.submit(large)
        async with Coordinator([url, plain]) as client:  # one node is enough
            assert await client.find(large.gid) is None
        for name, path in (
            ("SSL_CERT_FILE", "ca.crt"),
            ("QUORUMLOG_CERT", "client.crt"),
            ("QUORUMLOG_KEY", "client.key"),
        ):
            monkeypatch.setenv(name, path)
        async with Coordinator(url) as client:
            await client.run(large)


@pytest.mark.slow
async def test_both_sides_reload_their_files() -> None:
    shutil.copy("ca.crt", "clients.crt")
    flags = ("--trusted-ca-file", "ca.crt", "--coordinator-trusted-ca-file", "clients.crt")
    async with member(*flags) as (url, _), Coordinator(url, **OWN) as client:
        shutil.copy("other.crt", "clients.crt")
        with pytest.raises(Unavailable, match="rejected the client certificate"):
            await client.find("a")
        for suffix in ("crt", "key"):
            shutil.copy(f"stranger.{suffix}", f"client.{suffix}")
        assert await client.find("a") is None


async def test_silent_clients_cannot_lock_a_browser_out(monkeypatch) -> None:
    monkeypatch.setattr(serving, "HANDSHAKES_MAX", 2)
    monkeypatch.setattr(serving, "HANDSHAKE_S_MAX", 3600)
    async with member("--trusted-ca-file", "ca.crt", "--coordinator-trusted-ca-file", "none") as (url, _):
        silent = [await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2])) for _ in range(3)]
        assert await silent[0][0].read() == b""
        tls = ssl.create_default_context(cafile="ca.crt")
        tls.verify_flags = ssl.VERIFY_DEFAULT
        async with aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(ssl=tls)) as browser:
            for path in ("/", "/page.js", "/v1/status"):
                async with browser.get(path, headers={"Host": "n1.example"}) as response:
                    assert response.status == 200
        for _, writer in silent:
            writer.close()


@pytest.mark.slow
@pytest.mark.parametrize("sent", [b"", b"\x16\x03"])
async def test_a_handshake_times_out(sent: bytes, monkeypatch) -> None:
    monkeypatch.setattr(serving, "HANDSHAKE_S_MAX", 0.01)
    async with member() as (url, _):
        reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        writer.write(sent)
        await asyncio.gather(reader.read(), return_exceptions=True)  # closed, or reset
        writer.close()


@pytest.mark.slow
async def test_workers_and_the_command_connect() -> None:
    async with member("--trusted-ca-file", "ca.crt") as (url, _):
        flows, blocking = Workflows("shop", url, **OWN), SyncWorkflows("mill", url, **OWN)

        @flows.workflow
        async def order(run) -> int:
            return 1

        @blocking.workflow
        def grind(run) -> int:
            return 2

        async with flows:
            assert await order.run("order-1") == 1
        assert await asyncio.to_thread(grind.run, "grind-1") == 2
        await asyncio.to_thread(blocking.close)

        async def tx(options: dict[str, str], *words: str, at: str = url):
            flags = [f"--{name}={path}" for name, path in options.items()]
            return await run(QUORUMLOG, "tx", *words, "--coordinator", at, *flags)

        assert "order-1" in (await tx(OWN, "list"))[1]
        for options, reason in MISTAKES:
            status, _, error = await tx(options, "retry", "order-1")
            assert status == 3
            assert reason in error
            assert "nothing was changed" in error
        assert "use https://" in (await tx({}, "list", at=url.replace("https", "http")))[2]


@pytest.mark.slow
async def test_the_relay_and_xa_use_their_arguments() -> None:
    def connect() -> sqlite3.Connection:
        return sqlite3.connect("shop.db")

    outbox.create_table(connect)
    with closing(connect()) as connection, connection:
        outbox.add(connection, "topic://orders")
        WorkflowClient("shop").start_in_transaction(connection, "order", "order-1")
    async with (
        member("--trusted-ca-file", "ca.crt") as (url, _),
        outbox.Relay(connect, coordinator=url, **OWN),
    ):
        await until(lambda: outbox.status(connect).stuck and outbox.status(connect).waiting == 1)
    assert "nobody subscribes" in outbox.status(connect).stuck[0].reason
    with pytest.raises(ValueError, match="cannot read missing"):
        outbox.Relay(connect, cacert="missing")
    query = {"gid": "a", "trans_type": "xa", "branch_id": "01", "op": "action", "phase2_url": "http://a/"}
    with pytest.raises(ValueError, match="cannot read missing"):
        async with xa_branch(connect, query, url, cacert="missing"):
            pass


def test_beyond_loopback_clients_need_a_token_or_a_certificate(tmp_path: Path) -> None:
    def warnings(url: str, *flags: str) -> str:
        return " ".join(config_for(tmp_path, "--listen-coordinator-urls", url, *flags).warnings)

    secure, tokens = "https://10.0.0.1:1", ("--coordinator-token-file", "tokens")
    for flags in (tokens, ("--trusted-ca-file", "ca.crt"), ("--coordinator-trusted-ca-file", "ca.crt")):
        assert "tokens are sent" not in warnings(secure, *SERVER, *flags)
    assert "tokens are sent unencrypted" in warnings("http://10.0.0.1:1", *tokens)
    for url, flags, fault in (
        (secure, SERVER, "is not on loopback"),
        (secure, (*SERVER, "--trusted-ca-file", "a", "--coordinator-trusted-ca-file", "none"), "loopback"),
        ("http://10.0.0.1:1", (*SERVER, "--trusted-ca-file", "a"), "is not on loopback"),
        (secure, tokens, "needs --cert-file and --key-file"),
        ("http://127.0.0.1:1", ("--coordinator-trusted-ca-file", "a"), "needs https"),
    ):
        with pytest.raises(ConfigError, match=fault):
            warnings(url, *flags)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"cacert": "missing"}, "cannot read missing"),
        ({"cacert": "ca.key"}, "ca.key contains no PEM certificates"),
        ({"cert": "client.crt"}, "must be given together"),
        (OWN | {"key": "server.key"}, "are not a certificate and its key"),
        (OWN | {"key": "-----BEGIN PRIVATE KEY-----"}, "file paths, not file contents$"),
    ],
)
def test_bad_files_are_refused_at_once(options: dict[str, str], reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        SyncCoordinator("https://127.0.0.1:1", **options)
