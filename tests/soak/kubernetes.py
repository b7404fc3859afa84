"""Moves the objects of a Kubernetes API server from three members of etcd to three of ours, and back.

It follows docs/operations/migrating-from-etcd.md. On each cluster the API server creates, changes and
deletes objects, and compacts the history. After each move these must be as before it:

* every key in the store with its revisions, version and lease, and the store's revision;
* every object that the API server lists, with its resource version, except the server's own lease;
* a list at an earlier resource version.

Everything runs in a network namespace of its own, which has only loopback.

    micromamba create -p ./build/kubernetes -c conda-forge kubernetes-server
    python -m tests.soak.kubernetes --api-server build/kubernetes/bin/kube-apiserver
"""

from __future__ import annotations

import argparse
import secrets
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from kvstore.client import Client
from tests.soak.common import parser_of, run, say
from tests.support.cluster import netns
from tests.support.cluster.cluster import HANG_S, LocalCluster, etcd_version, wait_until
from tests.support.cluster.migration import move, must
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
    port, token, key = free_port(), secrets.token_hex(), directory / "accounts.key"
    (directory / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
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


async def change(api: Api, store: LocalCluster, name: str, count: int) -> str:
    """Change what earlier calls have created, and create more. Return a resource version from in between."""
    for number in range(count):
        metadata = {"name": f"{name}-{number}"}
        await api.call(
            "POST", CONFIG_MAPS, {"metadata": metadata, "data": {"text": "x" * (number * 97 % 9000)}}
        )
        if number % 10 == 0:
            secret = {"metadata": metadata, "stringData": {"password": secrets.token_hex()}}
            await api.call("POST", "/api/v1/namespaces/default/secrets", secret)
            event = {"metadata": metadata, "involvedObject": {"namespace": "default", **metadata}}
            await api.call("POST", "/api/v1/namespaces/default/events", event)  # which has a lease
    listed = await api.call("GET", CONFIG_MAPS)
    async with Client(store.endpoints, timeout_s=HANG_S) as client:
        await client.compact(int(listed["metadata"]["resourceVersion"]) - count // 2)
    for number, item in enumerate(listed["items"]):
        path = f"{CONFIG_MAPS}/{item['metadata']['name']}"
        if number % 5 == 0:
            await api.call("DELETE", path)
        elif number % 2:
            await api.call("PUT", path, item | {"data": {"changed": name}})  # only if its version is current
    return listed["metadata"]["resourceVersion"]


async def stored(cluster: LocalCluster) -> dict[Any, Any]:
    async with Client(cluster.endpoints, timeout_s=HANG_S) as client:
        found = await client.get_prefix("/")
        leases = {
            "revision": (await client.range("/")).header.revision,
            "leases": {*await client.lease_list()},
        }
    return {kv.key: kv for kv in found} | leases


def assert_same(before: dict[Any, Any], after: dict[Any, Any]) -> None:
    differing = [name for name in before | after if before.get(name) != after.get(name)]
    assert not differing, f"{len(differing)} differ after the move: {differing[:10]}"


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    figures: dict[str, Any] = {"etcd": etcd_version()}
    with (
        LocalCluster(directory / "etcd", kind="etcd") as first,
        LocalCluster(directory / "quorumlog") as ours,
        LocalCluster(directory / "etcd-again", kind="etcd") as last,
    ):
        first.start()
        await first.wait_healthy()
        objects, earlier, earlier_list = {}, "", []
        for cluster, following in ((first, ours), (ours, last), (last, None)):
            name = cluster.directory.name
            say(f"the API server runs on {name}")
            async with api_server(arguments.api_server, cluster, directory) as api:
                if earlier:
                    assert_same(objects, await api.objects())
                    assert await api.config_maps_at(earlier) == earlier_list, "an earlier list differs"
                    figures[f"objects_unchanged_on_{name}"] = len(objects)
                earlier = await change(api, cluster, name, arguments.objects)
                objects, earlier_list = await api.objects(), await api.config_maps_at(earlier)
            if following is not None:
                before = await stored(cluster)
                await move(cluster, following)
                assert_same(before, await stored(following))
                figures[f"revision_moved_from_{name}"] = before["revision"]
    return figures


def main() -> int:
    parser = parser_of("kubernetes", __doc__)
    parser.add_argument("--api-server", required=True, metavar="PATH", help="the program kube-apiserver")
    parser.add_argument("--objects", type=int, default=300, help="config maps to create on each cluster")
    arguments = parser.parse_args()
    netns.enter()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    return run(arguments, "kubernetes", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())
