#!/usr/bin/env python3
"""Measure how large numbers of leases and watches affect the latency of other clients' writes.

    python bench/crowds.py                                  100,000 leases, 1,000 watches
    python bench/crowds.py --leases 10000 --kind quorumlog

Three members get a write every 20 ms, whose latency counts from when it was due. The phases:

alone       nothing else happens
granting    the leases are granted, as fast as one client can
held        the leases exist
expiring    all leases expire in the same second, until the last one is gone
watched     many watches, all at one member, see each of these writes

It also shows the fan-out time: from the first watch that sees a write to the last.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Final

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import runner
from bench.reports import columns
from bench.runner import Result, progress
from kvstore.client import Client
from quorumlog_cli.bench.histogram import Histogram
from tests.support.cluster.cluster import Kind, LocalCluster

SCHEMA: Final = "quorumlog-bench-crowds/1"
KINDS: Final[tuple[Kind, ...]] = ("quorumlog", "etcd")
WRITE_EVERY_S: Final = 0.02
GRANTS_IN_FLIGHT: Final = 64
GRANTS_PER_S_MIN: Final = 800
"""The assumed minimum rate, which sets the TTLs so that all leases are granted before the first expires."""
EXPIRY_TIMEOUT_S: Final = 300.0


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__)
    parser.add_argument("--leases", type=int, default=100_000)
    parser.add_argument("--watches", type=int, default=1000)
    parser.add_argument(
        "--seconds", type=float, default=5.0, help="length of the phases alone, held and watched"
    )
    parser.add_argument("--kind", choices=(*KINDS, "both"), default="both")
    arguments = parser.parse_args(argv)
    return runner.run(_benchmark, arguments, starts_etcd=arguments.kind != "quorumlog")


def _benchmark(arguments: argparse.Namespace) -> Result:
    report: dict[str, Any] = {}
    for kind in KINDS if arguments.kind == "both" else (arguments.kind,):
        with runner.temporary_cluster(arguments.directory, kind=kind) as cluster:
            report[kind] = asyncio.run(_measure(cluster, arguments))
    settings = {name: getattr(arguments, name) for name in ("leases", "watches", "seconds")}
    return Result(_table(report), {"schema": SCHEMA, "settings": settings, **report})


async def _measure(cluster: LocalCluster, arguments: Any) -> dict[str, Any]:
    cluster.start()
    await cluster.wait_healthy(timeout_s=60)
    leader = cluster.members[await cluster.leader()].endpoint
    follower = next(member.endpoint for member in cluster.members if member.endpoint != leader)
    writes: dict[str, dict[str, float]] = {}
    async with Client(leader) as client, Client(follower) as watcher:

        @contextlib.asynccontextmanager
        async def phase(name: str) -> AsyncIterator[None]:
            progress(f"{cluster.kind}: {name}")
            begun_s = time.monotonic()
            latencies_s: list[float] = []
            prober = asyncio.create_task(_write_regularly(client, latencies_s))
            try:
                yield
            finally:
                prober.cancel()
                await asyncio.wait([prober])
            writes[name] = _figures(latencies_s) | {"seconds": round(time.monotonic() - begun_s, 1)}

        async with phase("alone"):
            await asyncio.sleep(arguments.seconds)
        async with phase("granting"):
            end_s = await _grant(client, arguments.leases)
        async with phase("held"):
            await asyncio.sleep(arguments.seconds)
        await asyncio.sleep(max(end_s - time.monotonic() - 1, 0))
        async with phase("expiring"), asyncio.timeout(EXPIRY_TIMEOUT_S):
            while await client.lease_list():  # noqa: ASYNC110  # expiry has no notification
                await asyncio.sleep(0.2)
        async with _watches(watcher, arguments.watches) as reached_s, phase("watched"):
            await asyncio.sleep(arguments.seconds)
    return {"writes_ms": writes, "reached_all_watches_ms": _figures(reached_s)}


async def _write_regularly(client: Client, latencies_s: list[float]) -> None:
    """Write at fixed times until cancelled, and wait for the writes in flight."""

    async def write(due_s: float) -> None:
        await client.put("crowd", "x" * 256)
        latencies_s.append(time.monotonic() - due_s)

    in_flight: set[asyncio.Task[None]] = set()
    due_s = time.monotonic()
    try:
        while True:
            in_flight.add(task := asyncio.create_task(write(due_s)))
            task.add_done_callback(in_flight.discard)
            due_s += WRITE_EVERY_S
            await asyncio.sleep(due_s - time.monotonic())
    finally:
        if in_flight:
            await asyncio.wait(in_flight)


async def _grant(client: Client, count: int) -> float:
    """Grant leases that all expire in the same second. Return when, by time.monotonic."""
    end_s = time.monotonic() + 5 + count / GRANTS_PER_S_MIN
    left = iter(range(count))

    async def grant() -> None:
        for _ in left:
            await client.lease_grant(max(round(end_s - time.monotonic()), 1))

    await asyncio.gather(*(grant() for _ in range(GRANTS_IN_FLIGHT)))
    return end_s


@contextlib.asynccontextmanager
async def _watches(client: Client, count: int) -> AsyncIterator[list[float]]:
    """Watch the written key many times. Yield the times from a write's first event to its last."""
    seen: dict[int, tuple[int, float]] = {}
    reached_s: list[float] = []

    async def watch() -> None:
        async for event in client.watch("crowd"):
            number, first_s = seen.get(event.kv.mod_revision, (0, time.monotonic()))
            seen[event.kv.mod_revision] = number + 1, first_s
            if number + 1 == count:
                reached_s.append(time.monotonic() - first_s)

    tasks = [asyncio.create_task(watch()) for _ in range(count)]
    try:
        while not reached_s:  # until all of them have begun
            await client.put("crowd", "x")
            await asyncio.sleep(0.2)
        reached_s.clear()
        yield reached_s
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _figures(durations_s: Sequence[float]) -> dict[str, float]:
    """Return percentiles in milliseconds; nothing if there are no durations."""
    if not durations_s:
        return {}
    histogram = Histogram()
    for duration_s in durations_s:
        histogram.record(round(duration_s * 1e6))
    found = histogram.summary()
    return {name: round(found[name] / 1000, 1) for name in ("p50", "p99", "max")}


def _table(report: dict[str, Any]) -> str:
    rows = [["cluster", "phase", "took", "p50", "p99", "max"]]
    for kind, found in report.items():
        for name, figures in found["writes_ms"].items():
            values = [f"{figures[key]:,.1f} ms" if key in figures else "-" for key in ("p50", "p99", "max")]
            rows.append([kind, name, f"{figures['seconds']:g} s", *values])
        reached = found["reached_all_watches_ms"]
        values = [f"{reached[key]:,.1f} ms" if key in reached else "-" for key in ("p50", "p99", "max")]
        rows.append([kind, "reached all watches", "", *values])
    return columns(rows)


if __name__ == "__main__":
    sys.exit(main())
