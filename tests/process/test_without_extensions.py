"""A node that was installed without a C compiler serves gRPC and JSON on its client port, and knows who
calls."""

import asyncio
import os
import ssl
import sys
from pathlib import Path

import aiohttp
import pytest

from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster.cluster import run
from tests.support.etcd import ETCDCTL
from tests.support.ports import free_ports

pytestmark = pytest.mark.slow


async def test_certificates_and_the_gateway(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    make_authority(tmp_path)
    for name in ("server", "root", "guest"):
        make_certificate(tmp_path, name)
    client_port, peer_port = free_ports(2)
    url, peer = f"https://127.0.0.1:{client_port}", f"http://127.0.0.1:{peer_port}"

    async def ctl(user: str, words: str) -> str:
        own = (f"--cert={user}.crt", f"--key={user}.key") if user else ()
        _, out, err = await run(ETCDCTL, *words.split(), f"--endpoints={url}", "--cacert=ca.crt", *own)
        return out + err

    node = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorumlog", "serve", "--data-dir=data", f"--initial-cluster=default={peer}"),
        *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
        *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
        *(
            "--cert-file=server.crt",
            "--key-file=server.key",
            "--trusted-ca-file=ca.crt",
            "--client-cert-auth",
        ),
        env=os.environ | {"NGRPC": "grpcio"},
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(120):
            await node.stderr.readuntil(b"serving with grpcio")
            for words in ("user add root:secret", "user grant-role root root", "auth enable"):
                await ctl("root", words)
            assert await ctl("root", "put k v") == "OK\n"
            assert "permission denied" in await ctl("guest", "put k v")
            assert "OK" not in await ctl("", "put k v --command-timeout=1s")

            tls = ssl.create_default_context(cafile="ca.crt")
            tls.load_cert_chain("root.crt", "root.key")
            async with aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(ssl=tls)) as session:
                assert (await session.get("/health")).status == 200
                assert (await session.post("/v3/kv/range", json={"key": "aw=="})).status == 400
                login = await session.post(
                    "/v3/auth/authenticate", json={"name": "root", "password": "secret"}
                )
                token = {"Authorization": (await login.json())["token"]}
                found = await session.post("/v3/kv/range", json={"key": "aw=="}, headers=token)
                assert (await found.json())["kvs"][0]["value"] == "dg=="
    finally:
        node.terminate()
        await node.communicate()
    assert node.returncode == 0
