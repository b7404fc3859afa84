"""A node with packed transactions, and the remembered ids of purged ones."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import aiohttp

from coordinator.storage import keys, packing
from coordinator.storage.format_record import Format
from kvstore.client import Client
from tests.compatibility.nodes import Nodes, quorumlog
from tests.compatibility.scenarios.transactions import PARTICIPANT, participant
from tests.support.cluster.cluster import wait_until

SAGAS = {"kept-done": "/a", "kept-refused": "/refuse", "purged-done": "/a", "purged-refused": "/refuse"}


async def create(directory: Path) -> dict[str, Any]:
    with Nodes(directory, has_coordinator=True) as nodes:
        async with participant({"/refuse": 409}), Client(nodes.endpoints, timeout_s=60) as client:
            await nodes.serve()
            await wait_for_packing(nodes)
            statuses = await submit_all(nodes)
            await quorumlog(
                "tx", "purge", "purged-done", "purged-refused", "--yes", "--coordinator", nodes.url
            )
            assert packing.is_packed((await client.get(keys.state_key("kept-done"))).value)
            assert await client.get(keys.state_key("purged-done")) is None
        await nodes.shut_down()
    return statuses


async def wait_for_packing(nodes: Nodes) -> None:
    async def packs() -> bool:
        async with Client(nodes.endpoints, timeout_s=60) as client:
            record = await client.get(keys.FORMAT)
        return Format.decode(record.value if record else b"").is_packed

    await submit(nodes, "first", "/a")
    await wait_until(packs, "transactions are packed")


async def submit_all(nodes: Nodes) -> dict[str, int]:
    return {gid: await submit(nodes, gid, path) for gid, path in SAGAS.items()}


async def submit(nodes: Nodes, gid: str, path: str, **fields: Any) -> int:
    """Run a saga, or retry it. Return the HTTP status of its outcome."""
    steps = [{"action": PARTICIPANT + path, "compensate": f"{PARTICIPANT}/undo"}]
    body = {"gid": gid, "trans_type": "saga", "steps": steps, "payloads": ["1"], "wait_result": True}
    async with aiohttp.request("POST", f"{nodes.url}/api/dtmsvr/submit", json=body | fields) as response:
        return response.status
