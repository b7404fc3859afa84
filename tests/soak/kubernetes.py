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

import argparse
import secrets
import subprocess
import sys
from pathlib import Path
from typing import Any

from kvstore.client import Client
from tests.soak.common import parser_of, run, say
from tests.support.cluster import netns
from tests.support.cluster.cluster import HANG_S, LocalCluster, etcd_version, started
from tests.support.cluster.migration import move
from tests.support.servers.kubernetes import CONFIG_MAPS, Api, api_server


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
        await started(first)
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
