"""A member in storage format 5, with large values and their history, of which some were moved to another
value file; and a backup of it."""

from __future__ import annotations

import hashlib
import random
from pathlib import Path
from typing import Any

from kvstore.client import Client, Put, Txn
from tests.compatibility.nodes import Nodes
from tests.compatibility.scenarios.store import BACKUP

SIZES_BYTES = (0, 900, 1_023, 1_024, 1_025, 70_000, 1_200_000)
"""Values are large from 1 KB on."""
TEN_YEARS_S = 10 * 365 * 86_400


def _value(seed: int, size_bytes: int) -> bytes:
    """Return a value that takes little space in the archive."""
    return (random.Random(seed).randbytes(61) * (size_bytes // 61 + 1))[:size_bytes]


async def create(directory: Path) -> dict[str, Any]:
    with Nodes(directory) as nodes:
        await nodes.serve()
        await nodes.wait_for_features()
        async with nodes.client() as client:
            for seed in range(3):
                for size_bytes in SIZES_BYTES:
                    written = await client.put(f"size/{size_bytes}", _value(seed, size_bytes))
            compacted = written.header.revision
            await client.compact(compacted, physical=True)
            await client.defragment(nodes.endpoints[0])
            await client.put("size/900", _value(3, 5_000))
            await client.put("size/70000", "small")
            await client.delete("size/1025")
            await client.txn(Txn().then(Put("twin/a", _value(4, 3_000)), Put("twin/b", _value(4, 3_000))))
            await client.put("leased", _value(5, 2_000), lease=await client.lease_grant(TEN_YEARS_S))
        await nodes.ctl("snapshot", "save", str(directory / BACKUP))
        answers = await history(nodes, compacted)
        await nodes.shut_down()
    return answers


async def history(nodes: Nodes, compacted: int) -> dict[str, Any]:
    """Return the storage format, and the keys at each revision, with hashes in place of their values."""
    revisions = []
    async with Client(nodes.endpoints, timeout_s=60) as client:
        newest = (await client.range("leased")).header.revision
        for revision in range(compacted, newest + 1):
            revisions.append(
                {
                    each.key.decode(): [each.mod_revision, each.lease, hashlib.sha256(each.value).hexdigest()]
                    for each in await client.get_prefix("", revision=revision)
                }
            )
        status = await client.status(nodes.endpoints[0])
        hashed = await client.hash_kv(nodes.endpoints[0], revision=newest)
    return {
        "compacted": compacted,
        "revisions": revisions,
        "hash": hashed.hash,
        "format": status.storage_format,
    }
