"""Members that use TLS, and one whose certificate the others refuse."""

import logging
import os
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

from raft import PeerTls, TransportOptions
from raft.transport.describe import describe_cluster
from raft.transport.interface import ClusterUnreachable
from raft.transport.own_certificate import OwnCertificate
from tests.support.certificates import make_authority, make_certificate
from tests.support.raft.cluster import Cluster, until


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "certificates"
    directory.mkdir()
    for authority in ("ca", "other"):
        make_authority(directory, authority)
        make_certificate(directory, f"{authority}-member", authority)
    monkeypatch.chdir(directory)
    return directory


def options(authority: str = "ca") -> TransportOptions:
    tls = PeerTls(f"{authority}-member.crt", f"{authority}-member.key", f"{authority}.crt")
    return TransportOptions(tls=tls, reconnect_max_s=0.1)


@pytest.mark.slow
async def test_members_with_certificates_are_a_cluster(tmp_path: Path, files: Path) -> None:
    async with Cluster(tmp_path, memory=False, transport=options()) as cluster:
        leader = await cluster.leader()
        for node in cluster.nodes.values():
            await node.propose(b"add x 1", timeout_s=20)
        address = cluster.members[leader].peer_urls[0].removeprefix("http://")
        described = await describe_cluster(address, timeout_s=10, options=options())
        assert len(described.members) == 3
        for stranger in (TransportOptions(), options("other")):
            with pytest.raises(ClusterUnreachable):
                await describe_cluster(address, timeout_s=10, options=stranger)


@pytest.mark.slow
async def test_a_member_with_a_certificate_of_another_authority_is_refused(
    tmp_path: Path, files: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Cluster(tmp_path, size=2, memory=False, transport=options())
    try:
        first = await cluster.start(1)
        cluster.settings["transport"] = options("other")
        second = await cluster.start(2)
        for node in ("n1 (1)", "n2 (2)"):
            await until(lambda node=node: f"no stream to {node}" in caplog.text, "it is refused")
        assert not first.status().connected and not second.status().connected
    finally:
        await cluster.__aexit__()


async def test_a_member_without_tls_is_recognized(tmp_path: Path, files: Path) -> None:
    cluster = Cluster(tmp_path, size=2, memory=False, transport=options())
    try:
        first = await cluster.start(1)
        cluster.settings["transport"] = TransportOptions(reconnect_max_s=0.1)
        await cluster.start(2)
        # Connections may have been refused before the second member listened.
        await until(lambda: first.status().unreached.get(2, "").endswith(": no TLS there"), "it finds no TLS")
    finally:
        await cluster.__aexit__()


def test_new_certificate_files_are_used_once_they_match(
    files: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tls = PeerTls("ca-member.crt", "ca-member.key", "ca.crt")
    before = tls.channel_credentials()
    shutil.copy("other-member.crt", "ca-member.crt")
    with caplog.at_level(logging.WARNING):
        assert tls.channel_credentials() is before
    assert "the key does not match the certificate" in caplog.text
    shutil.copy("other-member.key", "ca-member.key")
    assert tls.channel_credentials() is not before
    os.unlink("ca.crt")
    assert tls.channel_credentials() is not None
    with pytest.raises(FileNotFoundError, match=r"ca\.crt"):
        PeerTls("ca-member.crt", "ca-member.key", "ca.crt")


@pytest.mark.slow
def test_a_member_knows_why_others_refuse_its_certificate(files: Path) -> None:
    def examined(name: str) -> OwnCertificate:
        return PeerTls(f"{name}.crt", f"{name}.key", "ca.crt").examine()

    good = examined("ca-member")
    assert not good.problem and 29 < (good.expires_s - time.time()) / 86400 <= 30
    make_certificate(files, "half", purposes="serverAuth")
    make_certificate(files, "old", days=0)
    assert "valid both for servers and for clients" in examined("half").problem
    assert "expired" in examined("old").problem
    assert "issuer" in examined("other-member").problem


@pytest.mark.slow
async def test_a_certificate_only_for_servers_is_named_as_the_reason(tmp_path: Path, files: Path) -> None:
    """The others reach this member, but it does not reach them."""
    make_certificate(files, "half", purposes="serverAuth")
    cluster = Cluster(tmp_path, size=2, memory=False, transport=options())
    try:
        first = await cluster.start(1)
        cluster.settings["transport"] = replace(options(), tls=PeerTls("half.crt", "half.key", "ca.crt"))
        second = await cluster.start(2)
        await until(lambda: second.status().unreached, "it was refused")
        assert "own certificate is refused: unsuitable" in second.status().unreached[1]
        assert first.status().unreached == {}
    finally:
        await cluster.__aexit__()
