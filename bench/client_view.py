#!/usr/bin/env python3
"""Measure what a client notices when a node fails or its disk turns slow, and what sessions cost.

    python bench/client_view.py --rounds 3

One Python client is given all three members, and connects to the leader first. Each round starts a new
cluster of each system. With etcd the client has no sessions, and so behaves like etcd's own clients.

kill       The leader gets SIGKILL while 16 writers send puts back to back.
slow disk  Each of the leader's fsyncs is delayed by 300 ms. This needs strace, which also slows down
           the leader's other system calls a little.
sessions   No fault. Compares put throughput with and without sessions, alternating on one quorumlog cluster.
services   Runs sagas and workflows with default settings while the first node in the URL list, either the
           leader or a follower, is killed, paused (SIGSTOP) or partitioned. quorumlog only.
"""

import argparse
import asyncio
import shutil
import statistics
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import NamedTuple

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import runner, service_view
from bench.reports import columns
from bench.runner import Result, progress
from kvstore.client import Client, ClientError
from tests.support.cluster.cluster import Kind, LocalCluster

KINDS: tuple[Kind, ...] = ("quorumlog", "etcd")
WRITERS = 16
TIMEOUT_S = 10.0
WARMUP_S = 2.0
FAULTS = ("kill", "slow disk")
OBSERVED_S = 12.0
SYNC_DELAY_US = 300_000
TURN_S = 1.0
TURNS_PER_ROUND = 3


class Put(NamedTuple):
    began_s: float
    took_s: float
    has_failed: bool


class Impact(NamedTuple):
    errors: int
    longest_s: float
    """The longest that one call took, whether or not it succeeded."""
    final_s: float
    """The median latency of the calls that began in the last two seconds."""


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, rounds=3, has_json=False)
    parser.add_argument("--only", choices=(*FAULTS, "sessions", "services"), help="measure only this")
    arguments = parser.parse_args(argv)
    if arguments.only in (None, "slow disk") and not shutil.which("strace"):
        parser.error("the slow-disk case requires strace. Install it, or select another case with --only")
    return runner.run(_benchmark, arguments, starts_etcd=arguments.only in (None, *FAULTS))


def _benchmark(arguments: argparse.Namespace) -> Result:
    rounds, directory = arguments.rounds, arguments.directory.resolve()
    tables = []
    if faults := [fault for fault in FAULTS if arguments.only in (None, fault)]:
        tables.append(asyncio.run(_faults(faults, rounds, directory)))
    if arguments.only in (None, "sessions"):
        tables.append(asyncio.run(_cost(rounds, directory)))
    if arguments.only in (None, "services"):
        tables.append(asyncio.run(service_view.measure(rounds, directory)))
    return Result("\n\n".join(tables))


async def _faults(faults: Sequence[str], rounds: int, directory: Path) -> str:
    results: dict[tuple[str, Kind], list[Impact]] = {(fault, kind): [] for fault in faults for kind in KINDS}
    for number in range(1, rounds + 1):
        for (fault, kind), impacts in results.items():
            async with _cluster(kind, directory) as cluster:
                impacts.append(await _observe(cluster, fault))
            progress(f"round {number}, {fault}, {kind}: {impacts[-1]}")
    rows = [["fault", "cluster", "total errors", "longest call, median", "worst", "final latency"]]
    for (fault, kind), impacts in results.items():
        errors, longest_s, final_s = zip(*impacts, strict=True)
        times_s = (statistics.median(longest_s), max(longest_s), statistics.median(final_s))
        rows.append([fault, kind, str(sum(errors)), *(f"{1000 * time_s:,.0f} ms" for time_s in times_s)])
    return columns(rows)


async def _observe(cluster: LocalCluster, fault: str) -> Impact:
    leader = await cluster.leader()
    endpoints = [cluster.members[index].endpoint for index in (leader, *cluster.others(leader))]
    async with Client(endpoints, timeout_s=TIMEOUT_S) as client, AsyncExitStack() as faults:
        writing = asyncio.create_task(_write(client, WRITERS, WARMUP_S + OBSERVED_S))
        await asyncio.sleep(WARMUP_S)
        began_s = time.monotonic()
        if fault == "kill":
            cluster.kill(leader)
        else:
            await faults.enter_async_context(_slow_disk(cluster.members[leader].pid))
        puts = [put for put in await writing if put.began_s + put.took_s > began_s]
    last_s = max(put.began_s for put in puts)
    return Impact(
        errors=sum(put.has_failed for put in puts),
        longest_s=max(put.took_s for put in puts),
        final_s=statistics.median(put.took_s for put in puts if put.began_s > last_s - 2),
    )


async def _cost(rounds: int, directory: Path) -> str:
    rows = [["puts in flight", "without sessions", "with sessions", "median ratio", "min", "max"]]
    async with _cluster("quorumlog", directory) as cluster:
        endpoint = cluster.members[await cluster.leader()].endpoint
        for in_flight in (1, 32, 256):
            rates: dict[bool, list[float]] = {False: [], True: []}
            for order in runner.alternating((True, False), rounds * TURNS_PER_ROUND):
                for exactly_once in order:
                    async with Client(endpoint, timeout_s=TIMEOUT_S, exactly_once=exactly_once) as client:
                        puts = await _write(client, in_flight, TURN_S)
                    rates[exactly_once].append(sum(not put.has_failed for put in puts) / TURN_S)
            ratios = [safe / plain for plain, safe in zip(*rates.values(), strict=True)]
            medians = (f"{statistics.median(samples):,.0f}/s" for samples in rates.values())
            spread = (f"{ratio:.2f}" for ratio in (statistics.median(ratios), min(ratios), max(ratios)))
            rows.append([str(in_flight), *medians, *spread])
    return columns(rows)


async def _write(client: Client, writers: int, duration_s: float) -> list[Put]:
    puts: list[Put] = []
    end_s = time.monotonic() + duration_s

    async def write(key: str) -> None:
        while (began_s := time.monotonic()) < end_s:
            has_failed = False
            try:
                await client.put(key, bytes(256))
            except ClientError:
                has_failed = True
            puts.append(Put(began_s, time.monotonic() - began_s, has_failed))

    await asyncio.gather(*(write(f"writer/{number}") for number in range(writers)))
    return puts


@asynccontextmanager
async def _cluster(kind: Kind, directory: Path) -> AsyncIterator[LocalCluster]:
    with runner.temporary_cluster(directory, kind=kind, heartbeat_ms=100, election_ms=1000) as cluster:
        cluster.start()
        await cluster.wait_healthy(timeout_s=60)
        yield cluster


@asynccontextmanager
async def _slow_disk(pid: int) -> AsyncIterator[None]:
    """Delay the syncs of a process. A preloaded library would not intercept a Go program's."""
    options = ("--trace=fsync,fdatasync", f"--inject=fsync,fdatasync:delay_exit={SYNC_DELAY_US}")
    tracer = await asyncio.create_subprocess_exec(
        "strace", "-f", "-qq", "-o", "/dev/null", *options, f"-p{pid}"
    )
    try:
        yield
    finally:
        if tracer.returncode is not None:
            raise RuntimeError("strace could not attach to the leader, so no disk delay was injected")
        tracer.terminate()
        await tracer.wait()


if __name__ == "__main__":
    sys.exit(main())
