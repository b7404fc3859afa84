"""A node with the fingerprints of a packed saga and of a purged one."""

from __future__ import annotations

from pathlib import Path

from quorumlog._protocol.fingerprints import hash_fingerprint
from tests.compatibility.nodes import Nodes, quorumlog
from tests.compatibility.scenarios import packed
from tests.compatibility.scenarios.transactions import participant

GIDS = ("kept", "purged")


async def create(directory: Path) -> dict[str, int]:
    with Nodes(directory, has_coordinator=True) as nodes:
        async with participant({}):
            await nodes.serve()
            await packed.wait_for_packing(nodes)
            for gid in GIDS:
                await packed.submit(nodes, gid, "/a", fingerprint_hash=hash_fingerprint(gid, "same"))
            await quorumlog("tx", "purge", "purged", "--yes", "--coordinator", nodes.url)
            statuses = await retry(nodes)
        await nodes.shut_down()
    return statuses


async def retry(nodes: Nodes) -> dict[str, int]:
    """Submit each saga with only another payload, and with only another fingerprint. Return the statuses."""
    return {
        f"{gid}, {fingerprint} fingerprint": await packed.submit(
            nodes, gid, "/a", payloads=[payload], fingerprint_hash=hash_fingerprint(gid, fingerprint)
        )
        for gid in GIDS
        for fingerprint, payload in (("same", "2"), ("other", "1"))
    }
