#!/usr/bin/env python3
"""Measure what waiting workflows cost: memory, the time to take over and to restart, and the speed of sagas.

    python bench/waiting_workflows.py                       0, 10,000 and 100,000 workflows
    python bench/waiting_workflows.py --counts 0 5000 --json

There is one node and one worker. Each workflow executes a step, then waits for a message for up to 30
days. Each time the number of waiting workflows reaches one of --counts, the program measures:

worker      its current and peak resident memory
node        its resident memory, with and without LevelDB's mapped files, which can be evicted
saga        the node's CPU time for a saga of two steps, with 32 in flight
takeover    the time from `kill -9` of the worker until a new one has finished a workflow that was waiting
restart     the time from `kill -9` of the node until its coordinator answers again, and its memory then
"""

import argparse
import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import aiohttp

from bench import ROOT, runner
from bench.reports import columns
from bench.runner import Result, progress
from bench.transaction_models import MODELS
from bench.transaction_systems import Participant, idle_participant
from bench.waiting_application import SERVICE, order
from quorumlog import WorkflowClient
from quorumlog_cli.bench.cpu import cpu_s
from quorumlog_cli.bench.transactions import Client, keep_in_flight
from tests.support.cluster.cluster import wait_until
from tests.support.cluster.coordinators import Coordinators

SCHEMA: Final = "quorumlog-bench-waiting-workflows/1"
STARTS_IN_FLIGHT: Final = 256
BACKLOG_MAX: Final = 2_000
"""The most workflows that may be queued for the worker. A long queue would be mistaken for the
memory cost of waiting workflows."""
SAGAS: Final = 2_000
SAGAS_IN_FLIGHT: Final = 32
WAIT_S_MAX: Final = 1_800.0
COLUMNS: Final = {
    "waiting": "waiting",
    "worker_mib": "worker MiB",
    "worker_peak_mib": "peak",
    "node_mib": "node MiB",
    "node_private_mib": "anonymous",
    "saga_cpu_us": "saga cpu µs",
    "takeover_s": "takeover s",
    "restart_s": "restart s",
    "restarted_node_mib": "MiB after restart",
}


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__)
    parser.add_argument("--counts", type=int, nargs="+", default=[0, 10_000, 100_000], metavar="N")
    return runner.run(_benchmark, parser.parse_args(argv))


def _benchmark(arguments: argparse.Namespace) -> Result:
    with (
        runner.temporary_directory(arguments.directory) as directory,
        Coordinators(directory, size=1) as cluster,
        idle_participant() as participant,
    ):
        points = asyncio.run(Bench(cluster, participant).measure(sorted(arguments.counts)))
    rows = [[*COLUMNS.values()], *([f"{point[key]:,}" for key in COLUMNS] for point in points)]
    return Result(columns(rows), {"schema": SCHEMA, "points": points})


class Bench:
    """Measures one node and one worker with a growing number of waiting workflows."""

    def __init__(self, cluster: Coordinators, participant: Participant) -> None:
        self._cluster = cluster
        self._participant = participant
        self._url = cluster.urls[0]
        self._started = self._finished = 0
        self._sagas = count()

    async def measure(self, counts: Sequence[int]) -> list[dict[str, Any]]:
        await self._start_node()
        points = []
        async with WorkflowClient(SERVICE, self._url) as client:
            for waiting in counts:
                with self._worker() as worker:
                    await self._fill(client, waiting + 1)  # the takeover finishes one
                    point = {
                        "waiting": waiting,
                        "worker_mib": _mib(worker),
                        "worker_peak_mib": _mib(worker, "VmHWM"),
                        "node_mib": _mib(self._cluster.members[0].pid),
                        "node_private_mib": _mib(self._cluster.members[0].pid, "RssAnon"),
                        "saga_cpu_us": await self._saga_cpu_us(),
                    }
                point["takeover_s"] = await self._take_over(client)
                point["restart_s"] = await self._start_node()
                point["restarted_node_mib"] = _mib(self._cluster.members[0].pid)
                progress(str(point))
                points.append(point)
        return points

    @contextmanager
    def _worker(self) -> Iterator[int]:
        """Run a worker, yield its process id, and kill it."""
        command = [sys.executable, "-m", "bench.waiting_application"]
        with subprocess.Popen(
            command, cwd=ROOT, env=os.environ | {"QUORUMLOG_COORDINATOR": self._url}
        ) as run:
            try:
                yield run.pid
            finally:
                run.kill()

    async def _fill(self, client: WorkflowClient, waiting: int) -> None:
        """Start workflows until `waiting` of them are waiting, and return when the last ones are
        suspended."""
        first, self._started = self._started, waiting + self._finished
        for begin in range(first, self._started, STARTS_IN_FLIGHT):
            await self._until_suspended(begin - BACKLOG_MAX)
            numbers = range(begin, min(begin + STARTS_IN_FLIGHT, self._started))
            await asyncio.gather(*(client.start(order, f"order-{number}", number) for number in numbers))
        await self._until_suspended(self._started - 1)

    async def _until_suspended(self, number: int) -> None:
        async def is_suspended() -> bool:
            return bool((await self._get(f"transactions/order-{number}"))["runs_in"]["waits_for"] == "wait")

        if number >= self._finished:
            await wait_until(is_suspended, f"workflow {number} is suspended", WAIT_S_MAX, poll_s=0.2)

    async def _saga_cpu_us(self) -> int:
        client, node = Client(MODELS["saga"](f"http://127.0.0.1:{self._participant.port}")), self._cluster
        await client.connect(node.ports, self._participant.port, SAGAS_IN_FLIGHT)
        before_s = cpu_s(node.members[0].pid)
        outcome = await keep_in_flight(SAGAS_IN_FLIGHT, client.run, islice(self._sagas, SAGAS), WAIT_S_MAX)
        client.close()
        return round(1e6 * (cpu_s(node.members[0].pid) - before_s) / int(outcome.summary()["ok"]))

    async def _take_over(self, client: WorkflowClient) -> float:
        began_s, gid = time.monotonic(), f"order-{self._finished}"
        self._finished += 1
        with self._worker():
            await client.send_message(gid, "approval", "yes")
            await client.result(gid)
        return round(time.monotonic() - began_s, 1)

    async def _start_node(self) -> float:
        """Start or restart the node, and return the time until its coordinator answers."""
        if self._cluster.running():
            self._cluster.kill(0)
        began_s = time.monotonic()
        self._cluster.start()

        async def answers() -> bool:
            try:
                return bool(await self._get("status"))
            except aiohttp.ClientError:
                return False

        await wait_until(answers, "the coordinator answers", WAIT_S_MAX, poll_s=0.1)
        return round(time.monotonic() - began_s, 1)

    async def _get(self, path: str) -> Any:
        async with aiohttp.request("GET", f"{self._url}/v1/{path}", raise_for_status=True) as response:
            return await response.json()


def _mib(pid: int, field: str = "VmRSS") -> float:
    """Return a memory field of /proc/PID/status, in MiB."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return round(int(fields[field].split()[0]) / 1024, 1)


if __name__ == "__main__":
    sys.exit(main())
