"""TLS restrictions really restrict, on either side of a connection; an intermediate CA is enough."""

import random
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from ssl import TLSVersion

import pytest

import ngrpc
from ngrpc.fallback import grpcio
from ngrpc.tls import credentials as tls
from ngrpc.tls.restrictions import UNRESTRICTED, Restrictions, revoked_serials
from tests.ngrpc.identity import Who
from tests.support.tls_files import TLS_1_2, files, made

__all__ = ["files", "made"]

AES_128, AES_256 = "ECDHE-ECDSA-AES128-GCM-SHA256", "ECDHE-ECDSA-AES256-GCM-SHA384"


@asynccontextmanager
async def serving(restrictions: Restrictions = UNRESTRICTED) -> AsyncIterator[int]:
    server = ngrpc.server(handlers=[Who()])
    credentials = tls.server_credentials("server.crt", "server.key", "ca.crt", restrictions)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


async def is_served(port: int, name: str, restrictions: Restrictions = UNRESTRICTED) -> bool:
    credentials = tls.channel_credentials("ca.crt", f"{name}.crt", f"{name}.key", restrictions)
    async with ngrpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
        try:
            return await channel.unary_unary("/who")(b"", timeout=20) == name.encode()
        except ngrpc.AioRpcError as error:
            assert error.code() is ngrpc.StatusCode.UNAVAILABLE
            return False


@pytest.mark.sampled(cases=1)
async def test_an_intermediate_ca_admits_its_own_certificates_and_not_those_of_its_root() -> None:
    async with serving() as port:
        assert [await is_served(port, name) for name in ("ada", "eve", "printer")] == [True, True, False]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("client", [UNRESTRICTED, TLS_1_2], ids=["TLS 1.3", "TLS 1.2"])
@pytest.mark.parametrize(
    ("restrictions", "reason"),
    [
        (Restrictions(crl="bob.crl"), "it is revoked"),
        (Restrictions(crl="bob.der"), "it is revoked"),
        (Restrictions(common_names=("bo", "ada")), "its common name 'bob' is not allowed"),
        (Restrictions(hosts=("other", "ada.EXAMPLE")), "it matches none of the allowed hosts"),
    ],
)
async def test_a_server_refuses_clients(
    restrictions: Restrictions, reason: str, client: Restrictions, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(restrictions) as port:
        assert [await is_served(port, name, client) for name in ("ada", "bob", "eve")] == [True, False, False]
    assert reason in caplog.text


async def test_a_client_refuses_servers() -> None:
    async with serving() as port:
        assert await is_served(port, "ada", Restrictions(crl="bob.crl", common_names=("server",)))
        assert not await is_served(port, "ada", Restrictions(crl="server.crl"))
        assert not await is_served(port, "ada", Restrictions(common_names=("ada",)))


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(
    ("host", "is_valid"),
    [("x.a.example", True), ("::1", True), ("a.example", False), ("x.y.a.example", False), ("ada", False)],
)
async def test_hosts_match_alternative_names_only(host: str, is_valid: bool) -> None:
    async with serving(Restrictions(hosts=(host,))) as port:
        assert await is_served(port, "ada") == is_valid


@pytest.mark.sampled(cases=1)
async def test_versions_and_cipher_suites() -> None:
    only_1_3 = Restrictions(min_version=TLSVersion.TLSv1_3)
    async with serving(only_1_3) as port:
        assert await is_served(port, "ada") and not await is_served(port, "ada", TLS_1_2)
    async with serving(TLS_1_2._replace(ciphers=(AES_128, "RC4-SHA"))) as port:
        assert await is_served(port, "ada") and not await is_served(port, "ada", only_1_3)
        assert not await is_served(port, "ada", Restrictions(ciphers=(AES_256,)))
    with pytest.raises(ValueError, match="none of the cipher suites"):
        tls.channel_credentials(restrictions=Restrictions(ciphers=("RC4-SHA",)))


@pytest.mark.sampled(cases=1)
async def test_a_new_crl_counts_at_once_and_a_damaged_one_does_not() -> None:
    async with serving(Restrictions(crl="empty.crl")) as port:
        assert await is_served(port, "bob")
        whole = Path("bob.crl").read_bytes()
        for content in (whole, whole[:100], b""):
            Path("empty.crl").write_bytes(content)
            assert await is_served(port, "ada") and not await is_served(port, "bob")


@pytest.mark.parametrize("name", ["bob", "eve"])
def test_resuming_a_refused_session_does_not_help(name: str) -> None:
    client = tls.channel_credentials("ca.crt", f"{name}.crt", f"{name}.key", TLS_1_2)
    server = tls.server_credentials("server.crt", "server.key", "ca.crt", Restrictions(crl="bob.crl"))
    session = None
    for is_resumed in (False, True):
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        near = client.wrap_bio(to_client, to_server, server_hostname="localhost", session=session)
        far = server.wrap_bio(to_server, to_client, server_side=True)
        with pytest.raises(ssl.SSLCertVerificationError, match="revoked"):
            for end in (near, far) * 2:
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
        near.do_handshake()
        assert near.session_reused == is_resumed
        session = near.session


def test_files_that_are_not_crls_are_refused() -> None:
    whole, pem = Path("bob.der").read_bytes(), Path("bob.crl").read_bytes()
    certificate = Path("ca.crt").read_text()
    wrong = [certificate.encode(), ssl.PEM_cert_to_DER_cert(certificate), pem + pem[:50]]
    for content in (*wrong, *(whole[:size] for size in range(len(whole)))):
        Path("wrong").write_bytes(content)
        with pytest.raises(ValueError, match="wrong is not a certificate revocation list"):
            revoked_serials("wrong")
    rng = random.Random(1)
    for _ in range(300):
        at = rng.randrange(len(whole))
        Path("wrong").write_bytes(whole[:at] + rng.randbytes(1) + whole[at + 1 :])
        with suppress(ValueError):  # and no other error
            revoked_serials("wrong")


def test_a_file_may_have_several_crls() -> None:
    Path("both").write_bytes(Path("bob.crl").read_bytes() + Path("server.crl").read_bytes())
    assert len(revoked_serials("both")) == 3


def test_grpcio_refuses_what_it_cannot_enforce() -> None:
    with pytest.raises(ValueError, match="grpcio cannot restrict"):
        grpcio.server_credentials("server.crt", "server.key", "ca.crt", TLS_1_2)
    with pytest.raises(ValueError, match="grpcio cannot restrict"):
        grpcio.channel_credentials(restrictions=TLS_1_2)
