"""Each port of a member trusts an intermediate CA, and enforces the restrictions in its settings."""

import asyncio
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

import pytest

from kvstore.client import Client
from ngrpc.tls.credentials import channel_credentials
from quorumlog.tls import ClientTls, TlsFiles
from raft import PeerTls, TransportOptions, describe_cluster
from raft.transport.interface import ClusterUnreachable
from tests.support.members import config_for, running, served
from tests.support.ports import free_ports
from tests.support.tls_files import TLS_1_2, files, made

__all__ = ["files", "made"]

pytestmark = pytest.mark.slow


async def is_answered(port: int, name: str, *, is_tls_1_2: bool = False) -> bool:
    """Ask with the TLS context of the library for services."""
    paths = ("ca.crt", f"{name}.crt", f"{name}.key")
    context = channel_credentials(*paths, TLS_1_2) if is_tls_1_2 else ClientTls(TlsFiles(*paths)).context()

    def ask() -> bool:
        connection = HTTPSConnection("127.0.0.1", port, timeout=20, context=context)
        try:
            connection.request("GET", "/health")
            connection.getresponse().read()
        except TimeoutError:
            raise
        except OSError, HTTPException:
            return False
        finally:
            connection.close()
        return True

    return await asyncio.to_thread(ask)


@pytest.mark.parametrize("without_bob", [{"client-crl-file": "bob.crl"}, {"client-cert-allowed-cn": "ada"}])
async def test_all_ports(tmp_path: Path, without_bob: dict[str, str]) -> None:
    ports = free_ports(4)
    client, metrics, coordinator, peer = (f"https://127.0.0.1:{port}" for port in ports)
    flags = {
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-metrics-urls": metrics,
        "listen-coordinator-urls": coordinator,
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": f"n1={peer}",
        "tls-min-version": "TLS1.3",
        **without_bob,
        "peer-cert-allowed-cn": "server,bob",
    }
    for name, path in (("cert", "server.crt"), ("key", "server.key"), ("trusted-ca", "ca.crt")):
        flags |= {f"{name}-file": path, f"peer-{name}-file": path}

    async def describe(name: str) -> None:
        options = TransportOptions(tls=PeerTls(f"{name}.crt", f"{name}.key", "ca.crt"))
        await describe_cluster(f"127.0.0.1:{ports[3]}", timeout_s=20, options=options)

    async with running(config_for(tmp_path / "n1", *(f"--{name}={text}" for name, text in flags.items()))):
        async with Client(client, cacert="ca.crt", cert="ada.crt", key="ada.key") as ada:
            await served(ada)
        for port in ports[:3]:
            answered = [await is_answered(port, name) for name in ("ada", "bob", "printer")]
            assert answered == [True, False, False] and not await is_answered(port, "ada", is_tls_1_2=True)
        await describe("bob")
        with pytest.raises(ClusterUnreachable):
            await describe("ada")
    assert not PeerTls("server.crt", "server.key", "ca.crt").examine().problem
