"""Nodes that execute distributed transactions, and their reports about them."""

import os
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp

from quorumlog.initiator import TOKEN_VARIABLE
from tests.support.cluster.cluster import HANG_S, ClusterError, LocalCluster, command_of, wait_until
from tests.support.ports import free_port


def authorization() -> dict[str, str]:
    """Return the headers for a plain request, with the token that the library would send."""
    token = os.environ.get(TOKEN_VARIABLE)
    return {"Authorization": f"Bearer {token}"} if token else {}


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
        async with aiohttp.ClientSession(raise_for_status=True, headers=authorization()) as session:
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


class CoordinatorsOnEtcd(Coordinators):
    """Processes of `quorumlog coordinator`, and the cluster `etcd` with their records.

    The members are those processes, each with its monitor at its client port. Start `etcd` too.
    """

    def __init__(self, directory: Path, etcd: LocalCluster | None = None, **settings: Any) -> None:
        super().__init__(directory, **settings)
        self.etcd = etcd or LocalCluster(directory / "etcd", kind="etcd")
        self._flags = settings.get("extra_args", ())

    def command(self, index: int, **changed: str) -> list[str]:
        member, endpoints = self.members[index], self.etcd.endpoints
        first = index % len(endpoints)  # so that each process prefers another member
        flags = {
            "name": member.name,
            "store": f"etcd://{','.join(endpoints[first:] + endpoints[:first])}",
            "listen_coordinator_urls": self.urls[index],
            "listen_metrics_urls": f"http://{member.endpoint}",
            "participant_allow": "127.0.0.1",
        }
        words = [f"--{flag.replace('_', '-')}={value}" for flag, value in (flags | changed).items()]
        return [command_of("quorumlog")[0], "coordinator", *words, *self._flags]

    def close(self) -> None:
        super().close()
        self.etcd.close()

    async def wait_healthy(self, indices: Iterable[int] | None = None, timeout_s: float = HANG_S) -> None:
        """Return when each of the processes is up to date with etcd, and listens."""
        for index in range(len(self.members)) if indices is None else indices:
            await wait_until(
                partial(self._is_ready, index), f"{self.urls[index]} is ready", timeout_s, poll_s=0.1
            )

    async def _is_ready(self, index: int) -> bool:
        member = self.members[index]
        if not member.is_running:
            raise ClusterError(f"{member.name} has ended:\n{member.log_tail()}")
        try:
            async with aiohttp.ClientSession(raise_for_status=True) as session:
                for url in (f"http://{member.endpoint}/readyz", f"{self.urls[index]}/v1/ready"):
                    async with session.get(url):
                        pass
        except aiohttp.ClientError:
            return False
        return True
