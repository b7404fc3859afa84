"""Certificates from files: accepted clients, bad files, and files that change."""

import asyncio
import logging
import shutil
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import ngrpc
from ngrpc.fallback import grpcio
from ngrpc.sockets import listener
from ngrpc.tls import credentials as tls
from tests.ngrpc.conftest import until
from tests.ngrpc.identity import Who
from tests.support.certificates import make_authority, make_certificate


@pytest.fixture(scope="session")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    for authority in ("ca", "other-ca"):
        make_authority(directory, authority)
    for name, authority in (("server", "ca"), ("client", "ca"), ("server2", "other-ca")):
        make_certificate(directory, name, authority)
    return directory


@pytest.fixture
def files(made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the certificates, and the current directory."""
    shutil.copytree(made, tmp_path / "files")
    monkeypatch.chdir(tmp_path / "files")
    return tmp_path / "files"


@pytest.fixture
async def port(files: Path) -> AsyncIterator[int]:
    server = ngrpc.server(handlers=[Who()])
    port = server.add_secure_port(
        "127.0.0.1:0", ngrpc.server_credentials("server.crt", "server.key", "ca.crt")
    )
    await server.start()
    yield port
    await server.stop(None)


async def ask(port: int, *credentials: str) -> bytes:
    options = [("grpc.max_reconnect_backoff_ms", 100)]
    async with ngrpc.secure_channel(
        f"127.0.0.1:{port}", ngrpc.channel_credentials(*credentials), options
    ) as channel:
        answer: bytes = await channel.unary_unary("/who")(b"", timeout=20)
        return answer


async def test_both_sides_show_certificates(port: int) -> None:
    assert await ask(port, "ca.crt", "client.crt", "client.key") == b"client"


@pytest.mark.sampled(cases=1)
async def test_clients_without_a_valid_certificate_are_refused(port: int) -> None:
    for credentials in (
        ("ca.crt",),
        ("other-ca.crt", "client.crt", "client.key"),
        ("ca.crt", "server2.crt", "server2.key"),
        ("", "client.crt", "client.key"),  # the system does not know our authority
    ):
        with pytest.raises(ngrpc.AioRpcError) as caught:
            await ask(port, *credentials)
        assert caught.value.code() is ngrpc.StatusCode.UNAVAILABLE, credentials


@pytest.mark.sampled(cases=1)
async def test_the_log_says_once_why_a_client_is_refused(
    port: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for credentials in (("ca.crt", "server2.crt", "server2.key"), ("ca.crt",)) * 3:
        with pytest.raises(ngrpc.AioRpcError):
            await ask(port, *credentials)
    await until(lambda: len(caplog.records) >= 2)
    prefix = f"a client from 127.0.0.1 was refused on 127.0.0.1:{port}: "
    assert {record.getMessage().removeprefix(prefix) for record in caplog.records} == {
        "its certificate is not valid: unable to get local issuer certificate",
        "TLS failed: peer did not return a certificate",
    }
    assert len(caplog.records) == 2
    monkeypatch.setattr(listener, "_WARNING_INTERVAL_S", 0.0)
    with pytest.raises(ngrpc.AioRpcError):
        await ask(port, "ca.crt")
    await until(lambda: len(caplog.records) >= 3)


@pytest.mark.sampled(cases=1)
@pytest.mark.skipif(ngrpc.WHY_GRPCIO is not None, reason="grpcio reads the files once")
async def test_a_changed_certificate_is_used(port: int, caplog: pytest.LogCaptureFixture) -> None:
    own = ("client.crt", "client.key")
    shutil.copy("server2.crt", "server.crt")
    with caplog.at_level(logging.WARNING):  # half of the change: as before
        assert await ask(port, "ca.crt", *own) == b"client"
    assert "server.key: the key does not match the certificate in server.crt" in caplog.text
    shutil.copy("server2.key", "server.key")
    assert await ask(port, "other-ca.crt", *own) == b"client"
    shutil.copy("other-ca.crt", "ca.crt")
    with pytest.raises(ngrpc.AioRpcError):
        await ask(port, "other-ca.crt", *own)
    assert await ask(port, "other-ca.crt", "server2.crt", "server2.key") == b"server2"


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_an_earlier_tls_session_does_not_replace_a_valid_certificate(
    port: int, version: ssl.TLSVersion
) -> None:
    context = ssl.create_default_context(cafile="ca.crt")
    context.load_cert_chain("client.crt", "client.key")
    context.maximum_version = version
    session = await asyncio.to_thread(_session, port, context)
    shutil.copy("other-ca.crt", "ca.crt")  # the authorities of clients
    assert session is not None
    assert await asyncio.to_thread(_session, port, context, session) is None


def _session(port: int, context: ssl.SSLContext, earlier: ssl.SSLSession | None = None) -> Any:
    """Connect, and return the TLS session. Return None if the server does not begin with HTTP/2."""
    with (
        suppress(OSError),
        socket.create_connection(("127.0.0.1", port), 10) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1", session=earlier) as secure,
    ):
        secure.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        return secure.session if secure.recv(1) else None
    return None


@pytest.mark.parametrize("module", [tls, grpcio])
def test_errors_name_the_bad_file(files: Path, module: object) -> None:
    locked = ("openssl", "ec", "-in", "server.key", "-aes128", "-passout", "pass:x", "-out", "locked.key")
    subprocess.run(locked, check=True, capture_output=True)
    for arguments, text in (
        (("none.crt", "server.key"), "No such file or directory: 'none.crt'"),
        (("server.crt", "none.key"), "No such file or directory: 'none.key'"),
        (("server.crt", "client.key"), "client.key: the key does not match the certificate in server.crt"),
        (("server.crt", "locked.key"), "unencrypted key"),
        (("server.key", "server.key"), "are not a PEM certificate and its unencrypted key"),
        (("server.crt", "server.key", "server.key"), "server.key contains no PEM certificates"),
        (("server.crt", "server.key", "none"), "No such file or directory: 'none'"),
    ):
        with pytest.raises((OSError, ValueError)) as caught:
            module.server_credentials(*arguments)  # type: ignore[attr-defined]
        assert text in str(caught.value)
        assert not isinstance(caught.value, ssl.SSLError)
    with pytest.raises(ValueError, match="contains no PEM certificates"):
        module.channel_credentials("client.key")  # type: ignore[attr-defined]


async def test_a_client_presents_its_renewed_certificate(port: int) -> None:
    credentials = ngrpc.channel_credentials("ca.crt", "client.crt", "client.key")
    for kind, expected in ("crt", b"client"), ("key", b"server"):  # the old one, until both files are new
        shutil.copy(f"server.{kind}", f"client.{kind}")
        async with ngrpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
            assert await channel.unary_unary("/who")(b"", timeout=20) == expected
