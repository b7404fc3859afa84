"""Runs nodes on archived data.

Stored data contains addresses: those of the members, and those of the participants that unfinished
transactions will call. So these tests have fixed ports, and take turns with them unless each has a network
namespace. The ports lie between the range of `free_port` and that of outgoing connections.
"""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp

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
        self.url = f"http://127.0.0.1:{free_port()}" if has_coordinator else ""
        flags = ["--log-segment-bytes", "65536"]  # segments are preallocated
        if has_coordinator:
            flags += ["--listen-coordinator-urls", self.url, "--participant-allow", "127.0.0.1"]
            flags += self.RETENTION_FLAGS
        super().__init__(directory, size=size, extra_args=flags, token="compatibility")

    def make_member(self, *, joins: bool = False) -> int:
        index = super().make_member(joins=joins)
        member = self.members[index]
        member.client_port = FIRST_MEMBER_PORT + 2 * index
        member.peer_port = member.client_port + 1
        return index

    def command(self, index: int, **changed: str) -> list[str]:
        return [*QUORUMLOG, *super().command(index, **changed)[1:]]

    async def serve(self) -> None:
        """Start all members, and return when they serve."""

        async def coordinates() -> bool:
            with suppress(aiohttp.ClientConnectionError):
                async with aiohttp.request("GET", f"{self.url}/v1/status") as response:
                    return response.ok
            return False

        self.start()
        await self.wait_healthy()
        if self.url:
            await wait_until(coordinates, "the coordinator listens")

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
