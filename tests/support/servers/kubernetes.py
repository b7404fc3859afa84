"""The API server of Kubernetes, with its objects in a cluster of the test."""

import json
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.cluster.cluster import HANG_S, LocalCluster, wait_until
from tests.support.cluster.migration import must
from tests.support.ports import free_port

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
OWN_LEASES = "/apis/coordination.k8s.io/v1/leases"
"""The API server renews one of these for as long as it runs."""
START_S_MAX = 600.0


class Api:
    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def call(self, method: str, path: str, body: Any = None) -> Any:
        async with self._session.request(method, path, json=body) as response:
            assert response.ok, f"{method} {path}: {response.status} {await response.text()}"
            return await response.json()

    async def is_ready(self) -> bool:
        try:
            async with (
                self._session.get("/readyz") as ready,
                self._session.get("/api/v1/namespaces/default") as made,
            ):
                return ready.ok and made.ok
        except aiohttp.ClientError:
            return False

    async def objects(self) -> dict[str, Any]:
        """Return all stored objects of all kinds, by their path."""
        groups = [group["preferredVersion"] for group in (await self.call("GET", "/apis"))["groups"]]
        found = {}
        for base in ("/api/v1", *(f"/apis/{group['groupVersion']}" for group in groups)):
            for kind in (await self.call("GET", base))["resources"]:
                if "watch" in kind["verbs"] and (path := f"{base}/{kind['name']}") != OWN_LEASES:
                    for item in (await self.call("GET", path))["items"]:
                        found[f"{path}/{item['metadata'].get('namespace')}/{item['metadata']['name']}"] = item
        return found

    async def config_maps_at(self, resource_version: str) -> list[Any]:
        query = f"resourceVersion={resource_version}&resourceVersionMatch=Exact"
        return (await self.call("GET", f"{CONFIG_MAPS}?{query}"))["items"]


@asynccontextmanager
async def api_server(program: str, store: LocalCluster, directory: Path) -> AsyncIterator[Api]:
    """Run the API server on loopback. Other programs reach it with the file `kubeconfig` in `directory`."""
    port, token, key = free_port(), secrets.token_hex(), directory / "accounts.key"
    (directory / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    _write_kubeconfig(directory / "kubeconfig", port, token)
    if not key.exists():
        await must("openssl", "genrsa", "-out", key, "2048")
    flags = {
        "etcd-servers": ",".join(f"http://{endpoint}" for endpoint in store.endpoints),
        "etcd-compaction-interval": "0",
        "bind-address": "127.0.0.1",
        "advertise-address": "127.0.0.1",
        "endpoint-reconciler-type": "none",
        "secure-port": port,
        "cert-dir": directory / "certificates",
        "token-auth-file": directory / "tokens.csv",
        "authorization-mode": "RBAC",
        "service-account-issuer": "https://127.0.0.1",
        "service-account-key-file": key,
        "service-account-signing-key-file": key,
        "service-cluster-ip-range": "10.96.0.0/24",
    }
    command = [program, *(f"--{flag}={value}" for flag, value in flags.items())]
    process = store.spawn(command, store.directory / "api-server.log")
    try:
        async with aiohttp.ClientSession(
            f"https://127.0.0.1:{port}",
            headers={"Authorization": f"Bearer {token}"},
            connector=aiohttp.TCPConnector(ssl=False),  # its certificate is self-signed
        ) as session:
            api = Api(session)

            async def is_ready() -> bool:
                assert process.poll() is None, f"the API server has ended: see {store.directory}"
                return await api.is_ready()

            await wait_until(is_ready, "the API server is ready", START_S_MAX, poll_s=0.5)
            yield api
    finally:
        process.terminate()
        process.wait(HANG_S)


def _write_kubeconfig(path: Path, port: int, token: str) -> None:
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "certificates/apiserver.crt"}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    path.write_text(json.dumps(config))
