"""The systems to compare. Each can start, take a load, and say how durable its acknowledged writes are."""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, Protocol

from bench import h2load_driver
from bench.authentication import authenticated
from bench.embedded import Embedding, fresh_cluster
from bench.load import measure
from bench.paused_cluster import PausedCluster
from bench.syncs import count_syncs
from kvstore.client import Client, Put, Txn
from quorumlog_cli.bench.cpu import cpu_s
from quorumlog_cli.bench.figures import Options
from tests.support.cluster.cluster import Kind, LocalCluster, etcd_version

FILL_PREFIX = b"fill/"
FILL_KEYS = 100
"""Keys in each txn. etcd accepts up to 128 operations."""
FILL_IN_FLIGHT = 8
FILL_TIMEOUT_S = 60.0

DriverChoice = Literal["auto", "grpc", "ngrpc", "h2load"]


@dataclass(frozen=True, slots=True)
class Syncs:
    """The sync calls of all members, as strace counted them, and the writes acknowledged meanwhile."""

    calls: Counter[str]
    acknowledged: int


class Contender(Protocol):
    name: str
    durability: str
    """One sentence that says what must have happened to a write before it is acknowledged."""

    def open(self) -> None:
        """Start the processes that serve all rounds, and pause them."""

    def measure(self, options: Options) -> dict[str, Any]:
        """Run one load, while no other contender runs. Return its summary. Raises DriverError, MemberDied."""

    def syncs(self, options: Options) -> Syncs:
        """Count the syncs during a load. Raises CannotTrace, and what `measure` raises."""

    def idle(self, seconds: float) -> list[dict[str, float]] | None:
        """Return the CPU time and memory that each member uses without requests, or None if unknown."""

    def close(self) -> None: ...


def choose_driver(choice: DriverChoice, options: Options) -> str:
    """Prefer h2load if it can generate the load, since a client in Python would be the bottleneck."""
    if choice == "auto":
        return "ngrpc" if h2load_driver.why_not(options) else "h2load"
    return choice


class ServerCluster:
    """Three server processes with the v3 API, on loopback. They are paused between measurements."""

    def __init__(
        self,
        kind: Kind,
        directory: Path,
        *,
        target: Literal["leader", "all"],
        driver: DriverChoice,
        extra_args: Sequence[str] = (),
        has_auth: bool = False,
    ) -> None:
        """`has_auth`: enable authentication during each measurement. This needs h2load."""
        self.name: str = kind
        self.durability = "acknowledged when a majority of 3 has synced it to disk"
        if kind == "etcd":
            self.durability += f" (etcd {etcd_version()})"
        self._target, self._driver = target, driver
        self._has_auth = has_auth
        self._cluster = LocalCluster(directory / kind, kind=kind, extra_args=extra_args)
        self._turns = PausedCluster(self._cluster)

    def open(self) -> None:
        self._turns.open()

    def measure(self, options: Options) -> dict[str, Any]:
        leader = self._turns.resume()
        members = self._cluster.members
        endpoints = self._cluster.endpoints if self._target == "all" else [members[leader].endpoint]
        options = replace(options, endpoints=tuple(endpoints))
        os.sync()  # or this contender would wait while the disk writes the data of the others
        with authenticated(members[leader].endpoint) if self._has_auth else nullcontext(()) as metadata:
            before_s = [cpu_s(member.pid) for member in members]
            begun_s = time.monotonic()
            driver = choose_driver(self._driver, options)
            figures = h2load_driver.measure(options, metadata) if metadata else measure(driver, options)
            elapsed_s = time.monotonic() - begun_s
            self._turns.check_members()
            summary = figures.summary()
            summary["server_cores"] = [
                round((cpu_s(member.pid) - before) / elapsed_s, 2)
                for member, before in zip(members, before_s, strict=True)
            ]
        summary["server_rss_mib"] = [rss_mib(member.pid) for member in members]
        if self._turns.leader() != leader:
            summary["notes"].append("the leader changed during the run")
        self._turns.pause()
        return summary

    def fill(self, keys: int, value_bytes: int) -> list[float]:
        """Write this many keys. Return the memory that each member then uses, in MiB."""
        leader = self._turns.resume()
        asyncio.run(write_keys(self._cluster.members[leader].endpoint, keys, value_bytes))
        self._turns.check_members()
        found = [rss_mib(member.pid) for member in self._cluster.members]
        self._turns.pause()
        return found

    def syncs(self, options: Options) -> Syncs:
        leader = self._turns.resume()
        pids = [member.pid for member in self._cluster.members]
        endpoint = self._cluster.members[leader].endpoint
        options = replace(options, endpoints=(endpoint,), warmup_s=0.0)
        acknowledged = []

        def load() -> None:
            figures = measure("grpc", options)
            acknowledged.append(figures.tally.ok_total)

        try:
            calls = count_syncs(pids, load)
        finally:
            self._turns.pause()
        return Syncs(calls, acknowledged[0])

    def idle(self, seconds: float) -> list[dict[str, float]] | None:
        self._turns.resume()
        pids = [member.pid for member in self._cluster.members]
        time.sleep(1.0)  # lets the requests that found the leader finish
        before_s = [cpu_s(pid) for pid in pids]
        time.sleep(seconds)
        figures = [
            {"cpu_percent": round(100 * (cpu_s(pid) - before) / seconds, 2), "rss_mib": rss_mib(pid)}
            for pid, before in zip(pids, before_s, strict=True)
        ]
        self._turns.pause()
        return figures

    def close(self) -> None:
        self._cluster.close()


async def write_keys(endpoint: str, keys: int, value_bytes: int) -> None:
    """Write `keys` keys, several in each txn, with several txns in flight."""
    value = os.urandom(value_bytes)
    firsts = iter(range(0, keys, FILL_KEYS))
    async with Client(endpoint, timeout_s=FILL_TIMEOUT_S) as client:

        async def write() -> None:
            for first in firsts:
                numbers = range(first, min(first + FILL_KEYS, keys))
                await client.txn(
                    Txn().then(*(Put(FILL_PREFIX + b"%09d" % number, value) for number in numbers))
                )

        await asyncio.gather(*(write() for _ in range(FILL_IN_FLIGHT)))


class EmbeddedLibrary:
    """Three processes that embed the library, new for each measurement. The leader generates the load."""

    def __init__(self, name: str, durability: str, embedding: Embedding, directory: Path) -> None:
        self.name, self.durability = name, durability
        self._embedding, self._directory = embedding, directory

    def open(self) -> None:
        pass

    def measure(self, options: Options) -> dict[str, Any]:
        os.sync()
        with fresh_cluster(self._embedding, self._directory) as cluster:
            return cluster.load(_load_message(options))

    def syncs(self, options: Options) -> Syncs:
        with fresh_cluster(self._embedding, self._directory) as cluster:
            cluster.wait_leader()  # the syncs of its start are not those of a write
            acknowledged = []

            def load() -> None:
                figures = cluster.load(_load_message(replace(options, warmup_s=0.0)))
                acknowledged.append(figures["ok"])

            calls = count_syncs(cluster.pids, load)
        return Syncs(calls, acknowledged[0])

    def idle(self, seconds: float) -> list[dict[str, float]] | None:
        with fresh_cluster(self._embedding, self._directory) as cluster:
            cluster.wait_leader()
            time.sleep(1.0)
            before_s = [cpu_s(pid) for pid in cluster.pids]
            time.sleep(seconds)
            return [
                {"cpu_percent": round(100 * (cpu_s(pid) - before) / seconds, 2), "rss_mib": rss_mib(pid)}
                for pid, before in zip(cluster.pids, before_s, strict=True)
            ]

    def close(self) -> None:
        pass


def _load_message(options: Options) -> dict[str, Any]:
    return {
        "in_flight": options.in_flight,
        "warmup_s": options.warmup_s,
        "duration_s": options.duration_s,
        "timeout_s": options.timeout_s,
        "value_bytes": options.value_size.low,
        "keys": options.keys.count,
        "seed": options.seed,
    }


def rss_mib(pid: int, field: str = "VmRSS") -> float:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return round(int(line.split()[1]) / 1024, 1)
    return 0.0
