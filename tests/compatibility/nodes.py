"""Runs nodes on archived data.

Stored data contains addresses: those of the members, and those of the participants that unfinished
transactions will call. So these tests have fixed ports, and take turns with them unless each has a network
namespace. The ports lie between the range of `free_port` and that of outgoing connections.
"""

import json
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp

from kvstore.client import Client
from kvstore.mvcc.keys import FORMAT_WITH_VALUE_FILES
from tests.support.cluster.cluster import LocalCluster, run, wait_until
from tests.support.ports import free_port

LOCK_PORT = 32100
PARTICIPANT_PORT = 32101
FIRST_MEMBER_PORT = 32110
TURN_S_MAX = 900.0
"""The longest wait for the ports: all other tests of this directory may come first."""

QUORUMLOG = [sys.executable, "-m", "quorumlog"]


class Nodes(LocalCluster):
    """A cluster on the fixed ports."""

    RETENTION_FLAGS = ("--coordinator-retention", "900000h", "--coordinator-id-retention", "900000h")
    """Archived transactions must outlast the tests."""

    def __init__(self, directory: Path, *, size: int = 1, has_coordinator: bool = False) -> None:
        self.urls = [f"http://127.0.0.1:{free_port()}" for _ in range(size) if has_coordinator]
        flags = ["--log-segment-bytes", "65536"]  # segments are preallocated
        if has_coordinator:
            flags += ["--participant-allow", "127.0.0.1", *self.RETENTION_FLAGS]
        super().__init__(directory, size=size, extra_args=flags, token="compatibility")

    @property
    def url(self) -> str:
        return self.urls[0]

    def make_member(self, *, joins: bool = False) -> int:
        index = super().make_member(joins=joins)
        member = self.members[index]
        member.client_port = FIRST_MEMBER_PORT + 2 * index
        member.peer_port = member.client_port + 1
        return index

    def command(self, index: int, **changed: str) -> list[str]:
        own = {"listen_coordinator_urls": self.urls[index]} if self.urls else {}
        return [*QUORUMLOG, *super().command(index, **own, **changed)[1:]]

    def client(self) -> Client:
        return Client([self.endpoints[index] for index in self.running()], timeout_s=60)

    async def serve(self, *indices: int, **flags: str) -> None:
        """Start these members, or all, and return when they serve."""

        async def coordinate() -> bool:
            with suppress(aiohttp.ClientError):
                for index in self.running():
                    async with aiohttp.request("GET", f"{self.urls[index]}/v1/status") as response:
                        response.raise_for_status()
                return True
            return False

        self.start(*indices, **flags)
        await self.wait_healthy(indices or None)
        if self.urls:
            await wait_until(coordinate, "the coordinators listen")

    async def wait_for_features(self) -> None:
        """Return when the cluster has switched to sessions and the newest storage format."""

        async def has_them() -> bool:
            async with self.client() as client:
                statuses = [await client.status(endpoint) for endpoint in client.endpoints]
                formats = {status.storage_format for status in statuses}
                return formats == {FORMAT_WITH_VALUE_FILES} and await client.sessions_enabled()

        await wait_until(has_them, "all features are switched on", poll_s=0.2)

    async def restore(self, backup: Path) -> None:
        [member] = self.members
        await quorumlog(
            *("snapshot", "restore", str(backup), "--data-dir", str(member.data_dir)),
            *("--name", member.name, "--initial-cluster", f"{member.name}={member.peer_url}"),
            *("--initial-cluster-token", self.token, "--bump-revision", "0"),
        )

    async def shut_down(self) -> None:
        for index in self.running():
            assert await self.stop(index) == 0, self.members[index].log_tail()

    async def ctl(self, *arguments: str) -> str:
        """Run a command of the store, and return its output."""
        return await quorumlog("--endpoints", ",".join(self.endpoints), "--timeout", "60", *arguments)

    async def ctl_json(self, *arguments: str) -> Any:
        return json.loads(await self.ctl(*arguments, "-o", "json"))


@asynccontextmanager
async def fixed_ports() -> AsyncIterator[None]:
    """Wait until no other process uses the fixed ports. A bound socket is the lock, so it dies with us."""
    with socket.socket() as lock:

        async def is_ours() -> bool:
            with suppress(OSError):
                lock.bind(("127.0.0.1", LOCK_PORT))
                return True
            return False

        await wait_until(is_ours, f"port {LOCK_PORT} is free", TURN_S_MAX, poll_s=0.2)
        yield


async def output_of(*command: str) -> str:
    status, output, errors = await run(*command)
    assert status == 0, f"{' '.join(command)}\nexits with status {status}:\n{output}{errors}"
    return output


async def quorumlog(*arguments: str) -> str:
    return await output_of(*QUORUMLOG, *arguments)
