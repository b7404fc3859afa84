"""Three members with keys, their history, a compaction, labels and an ack policy; and a backup of them."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

from kvstore.client import Client, Put, Txn
from quorumlog_cli.history.rpc import Rpc
from tests.compatibility.nodes import Nodes

BACKUP = "backup.snap"
LABELS = {"n1": ["zone=a"], "n2": ["zone=b", "rack=7"], "n3": ["zone=dr"]}
POLICY = ["--replicas", "1", "--require", "zone=dr:1", "--on-timeout", "degrade", "--wait-timeout", "2s"]
UNUSUAL = {
    b"\x00\xff\n\x1b": bytes(range(256)),
    "schlüssel/漢字".encode(): "größe 🔒".encode(),
    b"empty": b"",
    b"large": random.Random(0).randbytes(1_000) * 40,  # with it, the log needs a second segment
}


async def create(directory: Path) -> dict[str, Any]:
    with Nodes(directory, size=3) as nodes:
        await nodes.serve()
        async with Client(nodes.endpoints) as client:
            compacted = await _write(client)
        for name, labels in LABELS.items():
            await nodes.ctl("ack", "labels", name, *labels)
        await nodes.ctl("ack", "set", *POLICY)
        await nodes.ctl("put", "after/policy", "yes")
        await nodes.ctl("snapshot", "save", str(directory / BACKUP))
        answers = {"compacted": compacted, "keys": await keys(nodes, compacted)}
        answers["cluster"] = await cluster(nodes)
        await nodes.shut_down()
    return answers


async def keys(nodes: Nodes, compacted: int) -> dict[str, Any]:
    """Return all keys at three revisions, and each member's hash of the whole history."""
    now = await nodes.ctl_json("get", "--from-key", "")
    revision = now["header"]["revision"]
    found = {"revision": revision, "now": now["kvs"]}
    for earlier in (compacted, compacted + 10):
        found[str(earlier)] = (await nodes.ctl_json("get", "--from-key", "", "--rev", str(earlier)))["kvs"]
    await nodes.wait_healthy()  # each member has applied that revision
    hashes = set()
    for endpoint in nodes.endpoints:
        async with Rpc(endpoint, timeout_s=60) as rpc:
            answer = await rpc.hash_kv(revision)
        hashes.add((answer.hash, answer.compact_revision))
    return found | {"hashes": sorted(map(list, hashes))}


async def cluster(nodes: Nodes) -> dict[str, Any]:
    """Return the ids, addresses and labels of the members, and the ack policy."""
    listed = await nodes.ctl_json("members")
    return {
        "id": listed["header"]["cluster_id"],
        "members": {
            each["name"]: {field: each[field] for field in ("ID", "peerURLs", "clientURLs")}
            for each in listed["members"]
        },
        "labels": {name: (await nodes.ctl("ack", "labels", name)).split()[-1] for name in LABELS},
        "policy": (await nodes.ctl_json("ack", "show"))["policy"],
    }


async def _write(client: Client) -> int:
    """Write keys with several versions, and return the revision at which their history is compacted."""
    for number in range(200):
        await client.put(f"key/{number:03}", f"first {number}")
    for key, value in UNUSUAL.items():
        await client.put(key, value)
    for number in range(0, 200, 2):
        await client.put(f"key/{number:03}", f"second {number}")
    await client.delete("key/010")
    compacted = (await client.delete("key/05", "key/06")).header.revision
    for number in range(0, 200, 5):
        await client.txn(Txn().then(Put(f"key/{number:03}", f"third {number}"), Put("count", str(number))))
    await client.delete("key/199")
    await client.compact(compacted, physical=True)
    return compacted
