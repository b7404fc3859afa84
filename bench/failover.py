#!/usr/bin/env python3
"""Measure how long writes stall when the leader is killed, shuts down gracefully, or transfers leadership.

    python bench/failover.py --rounds 20 --svg failover.svg
    python bench/failover.py --rounds 10 --link-delay 35
    python bench/failover.py --rounds 10 --how stop
    python bench/failover.py --rounds 10 --how transfer

All members are under load. quorumlog and etcd take turns of a few rounds, so that both see the same
conditions. Each turn starts a new cluster.

kill       The time from SIGKILL to the first acknowledged write at a survivor. Only writes that were *sent*
           after the kill count, since one in flight may have been committed before it. Each survivor gets a
           new write every few milliseconds, so that the timeout of a single write does not raise the figure.
stop       After SIGTERM the leader serves for some more milliseconds. So this is the longest time without an
           acknowledged write at the survivors, from the signal until a second after the process has ended.
           For comparison, the program also shows the longest such time in the second before the signal.
transfer   MoveLeader, as with `etcdctl move-leader`. The figures are those of `stop`, but at all members and
           until a second after the reply.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import statistics
import sys
import time
from collections.abc import AsyncIterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal, get_args

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import grpc.aio

from bench import runner
from bench.distance.cluster import delayed_cluster
from bench.distribution import as_text, draw
from bench.reports import columns
from bench.runner import Result, progress
from kvstore.pb.rpc_pb2 import MoveLeaderRequest, PutRequest
from quorumlog_cli.history.rpc import Rpc, raw
from tests.support.cluster.cluster import Kind, LocalCluster, etcd_version, wait_until

SCHEMA = "quorumlog-bench-failover/1"
How = Literal["kill", "stop", "transfer"]
KINDS: tuple[Kind, ...] = ("quorumlog", "etcd")
TURN_ROUNDS = 5
PROBE_EVERY_S = 0.01
WRITE_TIMEOUT_S = 30.0
LOADERS = 4
LOADED_WRITES = 200
WARMUP_S = 4.0
"""The duration of the load before the first round, while new members are still preparing their files."""
BEFORE_S = 1.0
AFTER_S = 1.0
TRANSFER_TIMEOUT_S = 10.0
STOP_TIMEOUT_S = 30.0


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, rounds=5, chart_flag="--svg")
    parser.add_argument("--how", choices=get_args(How), default="kill", help="what happens to the leader")
    parser.add_argument("--kind", choices=(*KINDS, "both"), default="both")
    parser.add_argument("--size", type=int, default=3)
    parser.add_argument("--heartbeat-interval", type=int, default=100, metavar="MS")
    parser.add_argument("--election-timeout", type=int, default=1000, metavar="MS")
    parser.add_argument(
        "--link-delay",
        type=runner.positive_int,
        default=0,
        metavar="MS",
        help="one-way delay of every link between members",
    )
    arguments = parser.parse_args(argv)
    return runner.run(_benchmark, arguments, starts_etcd=arguments.kind != "quorumlog")


def _benchmark(arguments: argparse.Namespace) -> Result:
    kinds = KINDS if arguments.kind == "both" else (arguments.kind,)
    report: dict[str, list[float]] = {kind: [] for kind in kinds}
    baseline: dict[str, list[float]] = {kind: [] for kind in kinds}
    for first in range(0, arguments.rounds, TURN_ROUNDS):
        for kind in kinds:
            rounds = range(first, min(first + TURN_ROUNDS, arguments.rounds))
            stalls_ms, usual_ms = _turn(kind, rounds, arguments)
            report[kind] += stalls_ms
            baseline[kind] += usual_ms
    return Result(
        f"{_table(report, baseline, arguments)}\n\n{as_text(report)}",
        {"schema": SCHEMA, "settings": runner.settings(arguments), "stalls_ms": report, "usual_ms": baseline},
        [],
        {"servers": {"etcd": etcd_version()}} if "etcd" in kinds else {},
        draw=lambda figure, whole: draw(figure, whole["stalls_ms"], _caption(arguments)),
    )


def _turn(kind: Kind, rounds: range, arguments: Any) -> tuple[list[float], list[float]]:
    with delayed_cluster(
        kind,
        arguments.directory,
        arguments.link_delay,
        size=arguments.size,
        heartbeat_ms=arguments.heartbeat_interval,
        election_ms=arguments.election_timeout,
    ) as cluster:
        return asyncio.run(_rounds(cluster, rounds, arguments.how))


async def _rounds(cluster: LocalCluster, rounds: range, how: How) -> tuple[list[float], list[float]]:
    async with _loaded(cluster):
        await asyncio.sleep(WARMUP_S)
    stalls_ms, usual_ms = [], []
    for number in rounds:
        if how == "kill":
            stalls_ms.append(await kill_leader(cluster))
        else:
            stall_ms, before_ms = await _planned_handover(cluster, how)
            stalls_ms.append(stall_ms)
            usual_ms.append(before_ms)
        progress(f"{cluster.kind}, round {number + 1}: {stalls_ms[-1]:,.0f} ms")
    return stalls_ms, usual_ms


@contextlib.asynccontextmanager
async def _loaded(cluster: LocalCluster) -> AsyncIterator[tuple[list[Rpc], list[list[float]]]]:
    """Put all members under load. Yield the connections, and when each member acknowledged writes."""
    async with contextlib.AsyncExitStack() as stack:
        rpcs = [
            await stack.enter_async_context(Rpc(member.endpoint, timeout_s=WRITE_TIMEOUT_S))
            for member in cluster.members
        ]
        ends_s: list[list[float]] = [[] for _ in rpcs]
        load = [
            asyncio.create_task(_load(rpc, ends))
            for rpc, ends in zip(rpcs, ends_s, strict=True)
            for _ in range(LOADERS)
        ]
        try:
            await wait_until(lambda: _is_loaded(ends_s), "the load is running")
            yield rpcs, ends_s
        finally:
            for task in load:
                task.cancel()
            await asyncio.gather(*load, return_exceptions=True)


async def kill_leader(cluster: LocalCluster) -> float:
    """Kill the leader under load, and restart it. Return the milliseconds until a survivor acknowledged a
    write."""
    leader = await cluster.leader()
    async with _loaded(cluster) as (rpcs, _):
        killed_s = time.monotonic()
        cluster.kill(leader)
        stalled_s = await _first_write([rpc for i, rpc in enumerate(rpcs) if i != leader], killed_s)
    cluster.start(leader)
    await cluster.wait_healthy()
    return stalled_s * 1000


async def _planned_handover(cluster: LocalCluster, how: How) -> tuple[float, float]:
    """Stop or move the leader. Return the longest stalls after and before that, in milliseconds."""
    leader = await cluster.leader()
    others = [i for i in range(len(cluster.members)) if i != leader]
    async with _loaded(cluster) as (rpcs, ends_s):
        await asyncio.sleep(BEFORE_S)
        begin_s = time.monotonic()
        if how == "stop":
            await cluster.stop(leader, STOP_TIMEOUT_S)
        else:
            await _move_leader(rpcs[leader], rpcs[random.choice(others)])
        await asyncio.sleep(AFTER_S)
        end_s = time.monotonic()
    counted = others if how == "stop" else range(len(rpcs))
    acknowledged_s = sorted(at_s for i in counted for at_s in ends_s[i])
    if how == "stop":
        cluster.start(leader)
        await cluster.wait_healthy()
    return (
        _longest_gap_s(acknowledged_s, begin_s, end_s) * 1000,
        _longest_gap_s(acknowledged_s, begin_s - BEFORE_S, begin_s) * 1000,
    )


async def _move_leader(leader: Rpc, target: Rpc) -> None:
    member_id = (await target.status()).header.member_id
    request = MoveLeaderRequest(targetID=member_id)
    await leader.start("Maintenance/MoveLeader", request, raw, TRANSFER_TIMEOUT_S)


def _longest_gap_s(times_s: Sequence[float], begin_s: float, end_s: float) -> float:
    """Return the longest gap between consecutive `times_s` that overlaps the time from begin to end. The end
    closes the last gap, since there may be no write after the event."""
    longest_s = 0.0
    for earlier_s, later_s in pairwise([*times_s, end_s]):
        if later_s > begin_s and earlier_s < end_s:
            longest_s = max(longest_s, later_s - earlier_s)
    return longest_s


async def _is_loaded(ends_s: Sequence[Sequence[float]]) -> bool:
    return sum(map(len, ends_s)) >= LOADED_WRITES


async def _load(rpc: Rpc, ends_s: list[float]) -> None:
    while True:
        try:
            await rpc.start("KV/Put", PutRequest(key=b"load", value=b"x" * 256), raw)
            ends_s.append(time.monotonic())
        except grpc.aio.AioRpcError:
            await asyncio.sleep(0.02)


async def _first_write(rpcs: Sequence[Rpc], killed_s: float) -> float:
    """Send writes until one is acknowledged. Return the seconds from `killed_s` to that moment."""
    pending: set[asyncio.Task[float]] = set()
    try:
        while time.monotonic() < killed_s + WRITE_TIMEOUT_S:
            pending |= {asyncio.create_task(_write(rpc)) for rpc in rpcs}
            done, pending = await asyncio.wait(
                pending, timeout=PROBE_EVERY_S, return_when=asyncio.FIRST_COMPLETED
            )
            ends_s = [task.result() for task in done if task.exception() is None]
            if ends_s:
                return min(ends_s) - killed_s
        raise RuntimeError(f"no write acknowledged within {WRITE_TIMEOUT_S:g} s of the kill")
    finally:
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)


async def _write(rpc: Rpc) -> float:
    await rpc.start("KV/Put", PutRequest(key=b"probe", value=b"x"), raw)
    return time.monotonic()


def _table(report: dict[str, list[float]], baseline: dict[str, list[float]], arguments: Any) -> str:
    is_planned = arguments.how != "kill"
    rows = [["cluster", "rounds", "median", "min", "max", *(["baseline median"] if is_planned else [])]]
    for kind, stalls in report.items():
        figures = [statistics.median(stalls), min(stalls), max(stalls)]
        if is_planned:
            figures.append(statistics.median(baseline[kind]))
        rows.append([kind, str(len(stalls)), *(f"{value:,.0f} ms" for value in figures)])
    return f"{columns(rows)}\n{_caption(arguments)}"


def _caption(arguments: Any) -> str:
    distance = f", round trip {2 * arguments.link_delay} ms" if arguments.link_delay else ""
    return (
        f"{arguments.how}; {arguments.size} members{distance}, heartbeat "
        f"{arguments.heartbeat_interval} ms, election timeout {arguments.election_timeout} ms"
    )


if __name__ == "__main__":
    sys.exit(main())
