"""A member with TLS accepts etcdctl, monitors and our own commands with certificates, and nobody without
one."""

import ssl
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

import ngrpc
from kvstore.client import Client, Permission, Unavailable, prefix_range
from ngrpc.tls.credentials import pem_in_use
from ngrpc.tls.expiry import from_pem
from quorumlog_server.member.member import Member
from quorumlog_server.settings.flags import ServeConfig
from raft import ConfigError
from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster.cluster import run
from tests.support.etcd import ETCDCTL
from tests.support.members import config_for, running, served
from tests.support.ports import free_ports


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    make_authority(directory)
    for name in ("server", "client"):
        make_certificate(directory, name)
    return directory


@pytest.fixture
def config(tmp_path: Path, files: Path) -> ServeConfig:
    client, metrics = (f"https://127.0.0.1:{port}" for port in free_ports(2))
    urls = (
        "--listen-client-urls",
        client,
        "--advertise-client-urls",
        client,
        "--listen-metrics-urls",
        metrics,
    )
    certificate = ("--cert-file", str(files / "server.crt"), "--key-file", str(files / "server.key"))
    return config_for(
        tmp_path / "n1", *urls, *certificate, "--client-cert-auth", "--trusted-ca-file", str(files / "ca.crt")
    )


@pytest.fixture
async def url(config: ServeConfig, files: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """The URL of a running member. The current directory has the certificates."""
    monkeypatch.chdir(files)
    (url,) = config.listen_client_urls
    async with running(config):
        async with Client(url, cacert="ca.crt", cert="client.crt", key="client.key") as client:
            await served(client)
        yield url


OWN = ("--cert", "client.crt", "--key", "client.key")


@pytest.mark.slow
async def test_the_common_name_of_a_certificate_is_a_user(url: str) -> None:
    async def ctl(*words: str) -> str:
        _, out, err = await run(ETCDCTL, *words, f"--endpoints={url}", "--cacert", "ca.crt", *OWN)
        return out + err

    for words in ("user add root:secret", "user grant-role root root", "auth enable"):
        await ctl(*words.split())
    assert "permission denied" in await ctl("put", "k", "v")
    for words in (
        "user add client --no-password",
        "role add writer",
        "role grant-permission writer write k",
        "user grant-role client writer",
    ):
        await ctl(*words.split(), "--user=root:secret")
    assert await ctl("put", "k", "v") == "OK\n"
    assert "permission denied" in await ctl("get", "k")


@pytest.mark.slow
async def test_an_import_by_the_user_of_a_certificate_revives_no_renamed_key(url: str, tmp_path) -> None:
    async def quorumlog(*words: str) -> tuple[int, str, str]:
        program = str(Path(sys.executable).with_name("quorumlog"))
        return await run(program, *words, f"--endpoints={url}", "--timeout=60", "--cacert", "ca.crt", *OWN)

    async with Client(url, cacert="ca.crt", cert="client.crt", key="client.key", timeout_s=60) as client:
        await client.auth.role_add("app")
        await client.auth.role_grant_permission("app", Permission("readwrite", *prefix_range("app/")))
        for user, role in (("root", "root"), ("client", "app")):
            await client.auth.user_add(user, None)
            await client.auth.user_grant_role(user, role)
        await client.auth.enable()
        await client.put("app/old", "v", ttl_s=600)
        _, exported, _ = await quorumlog("export", "app/old")
        await client.lease_revoke((await client.get("app/old")).lease)
    renamed, file = exported.replace("app/old", "app/new"), tmp_path / "export"
    for text in (renamed, renamed.splitlines()[1]):
        file.write_text(text)
        assert (await quorumlog("import", str(file)))[:2] == (0, "imported 0 keys\n"), text
    file.write_text('{"key":"app/new","value":"from another cluster","lease":"7e57"}')
    status, _, error = await quorumlog("import", str(file))
    assert status == 1 and "--skip-missing-leases" in error


@pytest.mark.slow
async def test_clients_with_certificates_are_let_in(url: str, config: ServeConfig) -> None:
    etcdctl, quorumlog = ETCDCTL, str(Path(sys.executable).with_name("quorumlog"))
    for command in (etcdctl, quorumlog):
        for endpoint in (url, url.removeprefix("https://")):
            options = (f"--endpoints={endpoint}", "--cacert", "ca.crt", *OWN)
            assert await run(command, "put", "k", command, *options) == (0, "OK\n", "")
            assert await run(command, "get", "k", *options) == (0, f"k\n{command}\n", "")
    status, out, _ = await run(etcdctl, "member", "list", f"--endpoints={url}", "--cacert", "ca.crt", *OWN)
    assert status == 0 and url in out
    monitored = [*config.listen_metrics_urls, url]
    stranger = ssl.create_default_context(cafile="ca.crt")
    known = ssl.create_default_context(cafile="ca.crt")
    known.load_cert_chain("client.crt", "client.key")
    async with aiohttp.ClientSession() as session:
        for each in monitored:
            async with session.get(f"{each}/health", ssl=known) as answer:
                assert await answer.text() == '{"health":"true","reason":""}'
            with pytest.raises(aiohttp.ClientError):
                await session.get(f"{each}/health", ssl=stranger)


@pytest.mark.skipif(ngrpc.WHY_GRPCIO is not None, reason="grpcio has its own words")
async def test_other_clients_learn_why_they_are_refused(url: str) -> None:
    for endpoint, files, reason in (
        (url, {"cacert": "ca.crt"}, "a client certificate may be required"),
        (url, {"cert": "client.crt", "key": "client.key"}, "its certificate is refused: "),
        (url.replace("https", "http"), {"cacert": "ca.crt"}, "no gRPC server, or TLS is required"),
    ):
        async with Client(endpoint, **files) as client:  # type: ignore[arg-type]
            with pytest.raises(Unavailable) as caught:
                await client.get(b"k")
            assert reason in caught.value.message


async def test_a_member_does_not_start_without_its_files(config: ServeConfig, files: Path) -> None:
    assert config.client_tls is not None
    for key, text in (("none.key", "none.key: No such file"), ("client.key", "the key does not match")):
        wrong = replace(config, client_tls=config.client_tls._replace(key=str(files / key)))
        with pytest.raises(ConfigError, match=text):
            await Member(wrong).run()
        assert not Path(config.data_dir).exists()


def days_until(unix_s: float) -> int:
    return round((unix_s - time.time()) / 86400)


@pytest.mark.slow
async def test_metrics_have_the_certificates_expiry_and_the_last_backup(url: str) -> None:
    async def timestamp(name: str) -> float:
        tls = ngrpc.channel_credentials("ca.crt", "client.crt", "client.key")
        async with aiohttp.ClientSession() as session, session.get(f"{url}/metrics", ssl=tls) as answer:
            return float((await answer.text()).split(f"\nquorumlog_{name}_timestamp_seconds ")[1].split()[0])

    assert days_until(await timestamp("server_certificate_expiry")) == 30
    assert await timestamp("last_backup") == 0
    async with Client(url, cacert="ca.crt", cert="client.crt", key="client.key") as client:
        assert [piece async for piece in client.snapshot()]
    assert days_until(await timestamp("last_backup")) == 0


@pytest.mark.slow
def test_the_expiry_is_that_of_the_certificate_in_use(files: Path) -> None:
    make_certificate(files, "old")
    make_certificate(files, "new", days=20_000)  # years from 2050 on have another encoding
    credentials = ngrpc.server_credentials(str(files / "old.crt"), str(files / "old.key"))
    for suffix, days in (("crt", 30), ("key", 20_000)):
        (files / f"new.{suffix}").replace(files / f"old.{suffix}")
        assert days_until(from_pem(pem_in_use(credentials)[0])[0].expires_s) == days
