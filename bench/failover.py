#!/usr/bin/env python3
"""Measure how long writes stall when the leader is killed, shuts down gracefully, or transfers leadership.

    python bench/failover.py --rounds 20 --svg failover.svg
    python bench/failover.py --rounds 10 --link-delay 35
    python bench/failover.py --rounds 10 --how stop
    python bench/failover.py --rounds 10 --how transfer

All members are under write load. quorumlog and etcd alternate in batches of five rounds, so that both run
under the same conditions. Each batch starts a new cluster. --how selects the event and what is measured:

kill       The time from SIGKILL until a surviving member acknowledges a write. Only writes *sent* after the
           kill count, since one already in flight may have committed before it. A new write is sent to each
           survivor every 10 ms, so that one write waiting for its timeout does not inflate the result.
stop       The longest gap between acknowledged writes on the surviving members, from SIGTERM until one second
           after the process exits. (The leader keeps serving briefly after the signal, so the first write
           would be misleading.) The longest gap in the second before the signal is reported as a baseline.
transfer   A MoveLeader request, as sent by `etcdctl move-leader`. Measured like `stop`, but across all
           members and until one second after the response.
"""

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
FailoverMode = Literal["kill", "stop", "transfer"]
KINDS: tuple[Kind, ...] = ("quorumlog", "etcd")
ROUNDS_PER_BATCH = 5
PROBE_INTERVAL_S = 0.01
WRITE_TIMEOUT_S = 30.0
WRITERS_PER_MEMBER = 4
RAMP_UP_WRITES = 200
WARMUP_S = 4.0
"""How long to apply load before the first round, so that new members finish preparing their files."""
BASELINE_S = 1.0
SETTLE_S = 1.0
TRANSFER_TIMEOUT_S = 10.0
STOP_TIMEOUT_S = 30.0


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, rounds=5, chart_flag="--svg")
    parser.add_argument(
        "--how", choices=get_args(FailoverMode), default="kill", help="what happens to the leader"
    )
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
    for first in range(0, arguments.rounds, ROUNDS_PER_BATCH):
        for kind in kinds:
            rounds = range(first, min(first + ROUNDS_PER_BATCH, arguments.rounds))
            stalls_ms, baseline_ms = _run_batch(kind, rounds, arguments)
            report[kind] += stalls_ms
            baseline[kind] += baseline_ms
    return Result(
        f"{_table(report, baseline, arguments)}\n\n{as_text(report)}",
        {"schema": SCHEMA, "settings": runner.settings(arguments), "stalls_ms": report, "usual_ms": baseline},
        [],
        {"servers": {"etcd": etcd_version()}} if "etcd" in kinds else {},
        draw=lambda figure, document: draw(figure, document["stalls_ms"], _caption(arguments)),
    )


def _run_batch(kind: Kind, rounds: range, arguments: Any) -> tuple[list[float], list[float]]:
    with delayed_cluster(
        kind,
        arguments.directory,
        arguments.link_delay,
        size=arguments.size,
        heartbeat_ms=arguments.heartbeat_interval,
        election_ms=arguments.election_timeout,
    ) as cluster:
        return asyncio.run(_run_rounds(cluster, rounds, arguments.how))


async def _run_rounds(
    cluster: LocalCluster, rounds: range, mode: FailoverMode
) -> tuple[list[float], list[float]]:
    async with _under_load(cluster):
        await asyncio.sleep(WARMUP_S)
    stalls_ms, baseline_ms = [], []
    for number in rounds:
        if mode == "kill":
            stalls_ms.append(await kill_leader(cluster))
        else:
            stall_ms, baseline_gap_ms = await _planned_handover(cluster, mode)
            stalls_ms.append(stall_ms)
            baseline_ms.append(baseline_gap_ms)
        progress(f"{cluster.kind}, round {number + 1}: {stalls_ms[-1]:,.0f} ms")
    return stalls_ms, baseline_ms


@contextlib.asynccontextmanager
async def _under_load(cluster: LocalCluster) -> AsyncIterator[tuple[list[Rpc], list[list[float]]]]:
    """Write continuously to all members. Yield the connections and each member's acknowledgement times."""
    async with contextlib.AsyncExitStack() as stack:
        rpcs = [
            await stack.enter_async_context(Rpc(member.endpoint, timeout_s=WRITE_TIMEOUT_S))
            for member in cluster.members
        ]
        ack_times_s: list[list[float]] = [[] for _ in rpcs]
        writers = [
            asyncio.create_task(_write_loop(rpc, times_s))
            for rpc, times_s in zip(rpcs, ack_times_s, strict=True)
            for _ in range(WRITERS_PER_MEMBER)
        ]
        try:
            await wait_until(lambda: _has_ramped_up(ack_times_s), "the load is running")
            yield rpcs, ack_times_s
        finally:
            for task in writers:
                task.cancel()
            await asyncio.gather(*writers, return_exceptions=True)


async def kill_leader(cluster: LocalCluster) -> float:
    """Kill the leader under load, then restart it. Return how long writes stalled, in milliseconds."""
    leader = await cluster.leader()
    async with _under_load(cluster) as (rpcs, _):
        killed_s = time.monotonic()
        cluster.kill(leader)
        stalled_s = await _time_to_first_write([rpc for i, rpc in enumerate(rpcs) if i != leader], killed_s)
    cluster.start(leader)
    await cluster.wait_healthy()
    return stalled_s * 1000


async def _planned_handover(cluster: LocalCluster, mode: FailoverMode) -> tuple[float, float]:
    """Stop the leader or transfer leadership. Return the longest stall and its baseline, in milliseconds."""
    leader = await cluster.leader()
    others = [i for i in range(len(cluster.members)) if i != leader]
    async with _under_load(cluster) as (rpcs, ack_times_s):
        await asyncio.sleep(BASELINE_S)
        begin_s = time.monotonic()
        if mode == "stop":
            await cluster.stop(leader, STOP_TIMEOUT_S)
        else:
            await _move_leader(rpcs[leader], rpcs[random.choice(others)])
        await asyncio.sleep(SETTLE_S)
        end_s = time.monotonic()
    measured_members = others if mode == "stop" else range(len(rpcs))
    acknowledged_s = sorted(at_s for i in measured_members for at_s in ack_times_s[i])
    if mode == "stop":
        cluster.start(leader)
        await cluster.wait_healthy()
    return (
        _longest_gap_s(acknowledged_s, begin_s, end_s) * 1000,
        _longest_gap_s(acknowledged_s, begin_s - BASELINE_S, begin_s) * 1000,
    )


async def _move_leader(leader: Rpc, target: Rpc) -> None:
    member_id = (await target.status()).header.member_id
    request = MoveLeaderRequest(targetID=member_id)
    await leader.start("Maintenance/MoveLeader", request, raw, TRANSFER_TIMEOUT_S)


def _longest_gap_s(times_s: Sequence[float], begin_s: float, end_s: float) -> float:
    """Return the longest gap between consecutive `times_s` that overlaps the interval from `begin_s` to
    `end_s`. The last gap ends at `end_s`, since writes may never resume."""
    longest_s = 0.0
    for earlier_s, later_s in pairwise([*times_s, end_s]):
        if later_s > begin_s and earlier_s < end_s:
            longest_s = max(longest_s, later_s - earlier_s)
    return longest_s


async def _has_ramped_up(ack_times_s: Sequence[Sequence[float]]) -> bool:
    return sum(map(len, ack_times_s)) >= RAMP_UP_WRITES


async def _write_loop(rpc: Rpc, ack_times_s: list[float]) -> None:
    while True:
        try:
            await rpc.start("KV/Put", PutRequest(key=b"load", value=b"x" * 256), raw)
            ack_times_s.append(time.monotonic())
        except grpc.aio.AioRpcError:
            await asyncio.sleep(0.02)


async def _time_to_first_write(rpcs: Sequence[Rpc], killed_s: float) -> float:
    """Send writes until one is acknowledged. Return the time from `killed_s` to that acknowledgement."""
    pending: set[asyncio.Task[float]] = set()
    try:
        while time.monotonic() < killed_s + WRITE_TIMEOUT_S:
            pending |= {asyncio.create_task(_probe(rpc)) for rpc in rpcs}
            done, pending = await asyncio.wait(
                pending, timeout=PROBE_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED
            )
            ack_times_s = [task.result() for task in done if task.exception() is None]
            if ack_times_s:
                return min(ack_times_s) - killed_s
        raise RuntimeError(f"no write acknowledged within {WRITE_TIMEOUT_S:g} s of the kill")
    finally:
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)


async def _probe(rpc: Rpc) -> float:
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
