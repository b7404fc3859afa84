"""Nodes that execute distributed transactions, and their reports about them."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import aiohttp

from tests.cluster.cluster import LocalCluster, wait_until
from tests.ports import free_port


class Coordinators(LocalCluster):
    """A cluster whose nodes may call services on 127.0.0.1."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        super().__init__(directory, **settings)
        self.ports = [free_port() for _ in self.members]
        self.urls = [f"http://127.0.0.1:{port}" for port in self.ports]

    def command(self, index: int, **changed: str) -> list[str]:
        own = {"listen_coordinator_urls": self.urls[index], "participant_allow": "127.0.0.1"}
        return super().command(index, **own, **changed)

    async def unfinished(self) -> int:
        """Return the number of unfinished transactions, as reported by the node that knows the most of
        them."""
        counts = []
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            for url in self.urls:
                async with session.get(f"{url}/v1/status") as response:
                    counts.append((await response.json())["unfinished"])
        return max(counts)

    async def finish(self, timeout_s: float) -> float:
        """Wait until all transactions are finished, and return the time. Raises ClusterError."""
        began_s = time.monotonic()
        await self.wait_healthy()

        async def is_finished() -> bool:
            try:
                return not await self.unfinished()
            except aiohttp.ClientConnectorError:
                return False  # a coordinator listens only when it has read its unfinished transactions

        await wait_until(is_finished, "every transaction is finished", timeout_s, poll_s=1.0)
        return time.monotonic() - began_s
